-- Returns an unused schema name, and the statements that move the tables with lost changes there.
-- There is no row if they are all empty. Their sizes show that, because the administrator may not
-- be allowed to read them yet.
WITH tables AS (
    SELECT c.oid, relname, relowner, relacl, pg_relation_size(c.oid) > 0 AS has_rows
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = 'untorn' AND relkind = 'r' AND relname ~ '^missing(_sources|_(table_)?[0-9]+)?$'
), destination AS (
    SELECT name
    FROM generate_series(1, 1000) AS number, concat('untorn_missing', '_' || nullif(number, 1)) AS name
    WHERE NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = name)
    ORDER BY number LIMIT 1
)
SELECT name AS schema, concat_ws(' ',
    format('CREATE SCHEMA %I;', name),
    (
        SELECT string_agg(format('ALTER TABLE untorn.%I SET SCHEMA %I;', relname, name), ' ')
        FROM tables WHERE has_rows
    ),
    -- Whoever could read the tables, or dump the database, still can.
    (
        SELECT string_agg(DISTINCT format('GRANT USAGE ON SCHEMA %I TO %s;', name,
            coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')), ' ')
        FROM tables, aclexplode(relacl) WHERE has_rows AND grantee <> relowner
    )) AS sql
FROM destination
WHERE EXISTS (SELECT FROM tables WHERE has_rows AND relname <> 'missing_sources')
