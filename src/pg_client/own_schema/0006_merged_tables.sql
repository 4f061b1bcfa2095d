-- The tables in which `replica.ignore_default_times` goes on applying: those whose shared keys differ in nothing but
-- columns whose default is the current time.
CREATE TABLE IF NOT EXISTS untorn.merged_tables (table_name text PRIMARY KEY);

INSERT INTO untorn.merged_tables
SELECT DISTINCT table_name FROM untorn.shared_keys
EXCEPT
SELECT table_name
FROM (SELECT DISTINCT table_id, table_name, pg_catalog.jsonb_object_keys(differences) AS column_name
      FROM untorn.shared_keys WHERE differences IS NOT NULL) AS differing
WHERE NOT EXISTS (
    SELECT FROM untorn.relations r
    JOIN pg_catalog.pg_attrdef ON adrelid = pg_catalog.to_regclass(r.name)
    JOIN pg_catalog.pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
    JOIN pg_catalog.pg_type t ON t.oid = atttypid
    WHERE r.table_id = differing.table_id AND attname = column_name AND typcategory = 'D'
        -- This is the test of 0.5.0, and must stay so when `IS_DEFAULT_TIME` changes.
        AND adbin::text ~ pg_catalog.format('(SQLVALUEFUNCTION :op [0-8]|:funcid (%s|%s|%s|%s)) ',
            'pg_catalog.now'::regproc::oid, 'pg_catalog.transaction_timestamp'::regproc::oid,
            'pg_catalog.statement_timestamp'::regproc::oid, 'pg_catalog.clock_timestamp'::regproc::oid))
ON CONFLICT DO NOTHING;
