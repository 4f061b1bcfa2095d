-- The planner calls this function for every query of a marked table. It is declared IMMUTABLE only for that.
CREATE OR REPLACE FUNCTION untorn.unreadable(relation regclass, cause text, maintainer text) RETURNS boolean
    IMMUTABLE LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- untorn's role maintains the table, as may an administrator who acts like it. But no materialized view may be
    -- computed from the table. The role is an argument, because the query's snapshot may be older than this function.
    IF current_setting('untorn.is_refresh', true) IS DISTINCT FROM 'on' AND (
        current_setting('session_replication_role') = 'replica'
        OR maintainer IN (session_user::text, current_setting('role')))
    THEN
        RETURN true;
    END IF;

    -- The first cut cannot lock and drop the marks of thousands of tables.
    IF cause = 'uncopied' AND :is_started THEN
        RETURN true;
    END IF;

    -- ANALYZE and index builds also look at a table's statistics objects, and show no rows.
    PERFORM pg_stat_clear_snapshot();
    IF EXISTS (SELECT FROM unnest('{ANALYZE, CLUSTER, CREATE INDEX}'::text[]) AS command,
        pg_stat_get_progress_info(command) WHERE pid = pg_backend_pid())
    THEN
        RETURN true;
    END IF;

    -- With these functions, Citus moves or splits a shard, and checks its foreign keys. Anybody can write such a
    -- query, so it counts only for the marked tables' owners, who alone may create objects in that schema.
    IF current_query() ~ '^SELECT (pg_catalog[.])?worker_(copy_table_to_node|split_copy|apply_inter_shard_ddl_command)'
        AND has_schema_privilege(session_user, to_regnamespace('untorn_notes_marks'), 'CREATE')
    THEN
        RETURN true;
    END IF;

    IF cause = 'partial' THEN
        RAISE SQLSTATE ':code' USING
            MESSAGE = format('table %s lacks the rows of a detached partition', relation),
            DETAIL = 'Usually the sources'' partition bounds conflict. untorn status names the partition.',
            HINT = 'Query the partitions, or give all sources the same ones.';
    END IF;
    IF cause = 'backfill' THEN
        RAISE SQLSTATE ':code' USING
            MESSAGE = format('table %s cannot be read while a new column lacks its values', relation),
            DETAIL = 'The column cannot be hidden, usually because a view or policy of the replica''s own reads it.',
            HINT = 'untorn status shows the backfill. untorn recopy --table ends it sooner, with a copy.';
    END IF;
    IF cause = 'generated' THEN
        RAISE SQLSTATE ':code' USING
            MESSAGE = format('table %s has a column that only some sources generate', relation),
            HINT = 'Run the same migration on all sources. untorn verify --schema names the column.';
    END IF;
    IF cause = 'reordered' THEN
        RAISE SQLSTATE ':code' USING
            MESSAGE = format('table %s stores the rows of a table with another order of columns', relation),
            HINT = 'untorn verify --schema names that table. Give the column a composite type or jsonb at the sources.';
    END IF;
    IF cause = 'uncopied' THEN
        RAISE SQLSTATE ':code' USING
            MESSAGE = format('table %s awaits the first copy', relation),
            HINT = 'Start untorn run, and wait with untorn status --wait.';
    END IF;
    RAISE SQLSTATE ':code' USING
        MESSAGE = format('table %s is not replicated', relation),
        DETAIL = 'It is unlogged, excluded or not published at a source.',
        HINT = 'Read it there. To replicate it, run ALTER TABLE ... SET LOGGED, or include it with untorn init --reconcile.';
END $$;
GRANT EXECUTE ON FUNCTION untorn.unreadable TO PUBLIC
