-- Moves the sources' pg_cron jobs to untorn.cron_job. Version 0.2.0 replicated them into cron.job, where they run.
DO $$
DECLARE
    former_role text := pg_catalog.current_setting('session_replication_role');
BEGIN
    IF NOT EXISTS (SELECT FROM untorn.relations WHERE name = '"cron"."job"')
        OR NOT EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'pg_cron')
        OR pg_catalog.to_regclass('untorn.cron_job') IS NOT NULL
        -- A promoted server has another format, and its jobs are the application's.
        OR NOT EXISTS (SELECT FROM untorn.progress WHERE format = 1)
    THEN
        RETURN;
    END IF;
    CREATE TABLE untorn.cron_job (LIKE cron.job INCLUDING INDEXES);
    WITH moved AS (DELETE FROM cron.job RETURNING *) INSERT INTO untorn.cron_job TABLE moved;

    -- The scheduler reloads its jobs when a statement trigger fires, which untorn's sessions disable. If the table
    -- rejects writes, the jobs stay loaded until the server restarts.
    BEGIN
        SET LOCAL session_replication_role = origin;
        DELETE FROM cron.job WHERE false;
        PERFORM pg_catalog.set_config('session_replication_role', former_role, true);
    EXCEPTION WHEN read_only_sql_transaction OR insufficient_privilege THEN
        NULL;
    END;
END $$;
