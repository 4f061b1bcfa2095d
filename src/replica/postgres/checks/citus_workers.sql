-- Logs in to every worker as the current role, and returns what keeps that role from creating and writing
-- shards there. A worker answers with the GRANT statements that it lacks.
SELECT pg_catalog.concat(nodename, ':', nodeport) AS worker, success, result
FROM pg_catalog.run_command_on_workers(pg_catalog.format($probe$
    SELECT pg_catalog.string_agg(pg_catalog.format('GRANT %%s TO %%I;', privilege, current_user), ' ')
    FROM (SELECT 'SET ON PARAMETER session_replication_role'
          WHERE NOT pg_catalog.has_parameter_privilege('session_replication_role', 'SET')
          UNION ALL SELECT 'CREATE ON DATABASE ' || pg_catalog.quote_ident(pg_catalog.current_database())
          WHERE %L AND NOT pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE')
          UNION ALL SELECT 'USAGE, CREATE ON SCHEMA ' || oid::regnamespace FROM pg_catalog.pg_namespace
          WHERE nspname = ANY (%L) AND NOT pg_catalog.has_schema_privilege(oid, 'CREATE')) lacking (privilege)
    $probe$,
    pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE'),
    ARRAY(SELECT nspname FROM pg_catalog.pg_namespace
          WHERE nspname !~ '^(pg_|untorn($|_notes_))' AND pg_catalog.has_schema_privilege(oid, 'CREATE'))))
WHERE NOT success OR result <> ''
