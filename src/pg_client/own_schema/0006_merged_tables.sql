-- The tables in which `replica.ignore_default_times` goes on applying: those whose shared keys differ in nothing but
-- date and time columns with a default.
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
    WHERE r.table_id = differing.table_id AND attname = column_name AND typcategory = 'D')
ON CONFLICT DO NOTHING;
