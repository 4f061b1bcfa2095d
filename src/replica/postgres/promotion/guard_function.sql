-- Returns the bodies of the functions `guard` in the schemas untorn and $1, whether everybody may use
-- $1, whether it can be created, and whether the database has Citus. A schema $1 that another role has
-- created, as by restoring a dump, is not used.
WITH own AS (
    SELECT nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'untorn'
), guards AS (
    SELECT nspname, prosrc
    FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    WHERE proname = 'guard' AND pronargs = 0 AND nspowner = (TABLE own)
)
SELECT (SELECT prosrc FROM guards WHERE nspname = 'untorn') AS inner_body,
    (SELECT prosrc FROM guards WHERE nspname = $1::text) AS outer_body,
    pg_catalog.has_schema_privilege('public', pg_catalog.to_regnamespace($1::text), 'USAGE') IS TRUE AS is_schema_public,
    pg_catalog.to_regnamespace($1::text) IS NULL
        AND pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE')
        AND pg_catalog.pg_get_userbyid((TABLE own)) IS NOT DISTINCT FROM current_user AS may_create_schema,
    EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus') AS has_citus
