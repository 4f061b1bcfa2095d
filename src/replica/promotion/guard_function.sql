-- Describes the function of the guard triggers, which is in the schema $1 or in untorn. It returns one
-- row, also if there is no such function. A schema $1 that another role has created is not used.
SELECT guard.*,
    pg_catalog.to_regnamespace($1::text) IS NULL
        AND pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE')
        AND pg_catalog.pg_get_userbyid(own.nspowner) IS NOT DISTINCT FROM current_user
        -- Citus runs the triggers on its workers, which may lack a schema that no object needs.
        AND NOT EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus') AS may_create_schema
FROM (SELECT) AS one
LEFT JOIN pg_catalog.pg_namespace own ON own.nspname = 'untorn'
LEFT JOIN LATERAL (
    SELECT n.nspname::text AS schema, prosrc AS body
    FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    WHERE proname = 'guard' AND n.nspname IN ($1::text, 'untorn') AND n.nspowner = own.nspowner
    ORDER BY n.nspname LIMIT 1
) AS guard ON true
