-- The roles of the sessions that may still write to this database, apart from untorn's own.
SELECT DISTINCT usename::text AS role FROM pg_catalog.pg_stat_activity
WHERE datname = pg_catalog.current_database() AND usename IS NOT NULL
    AND NOT (usename = session_user AND (pg_catalog.starts_with(application_name, $1)
        OR application_name = pg_catalog.current_setting('application_name')))
    AND NOT pg_catalog.starts_with(application_name, $2)
    AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_replication)
    -- Citus keeps its connections between the nodes open. A client that uses them counts at its own node.
    AND (backend_xid IS NOT NULL OR application_name !~ '^citus_(internal|run_command)')
    -- A background worker counts only while it writes, unless it applies a subscription. If the type of a
    -- session is hidden from this role, the common workers are recognized by their names.
    AND (backend_xid IS NOT NULL OR coalesce(:backend_type ~ '^(client backend|logical replication|pglogical apply)',
        application_name !~ '^(pg_cron scheduler|pg_net|pglogical manager|TimescaleDB Background Worker Scheduler|Citus Maintenance Daemon)'))
ORDER BY role
