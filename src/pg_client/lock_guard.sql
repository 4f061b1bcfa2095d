DO $$
DECLARE
    guarded int[];
    conflict record;
    builds text;
    reported text;
BEGIN
    RAISE NOTICE 'started' USING ERRCODE = ':code';
    LOOP
        guarded := ARRAY(SELECT pid FROM pg_stat_get_activity(NULL)
            WHERE application_name = ':name' AND pg_get_userbyid(usesysid) = session_user);
        EXIT WHEN guarded = '{}';
        builds := NULL;
        FOR conflict IN
            -- pg_blocking_pids is expensive, and a reader is never in the way of the other waits.
            SELECT l.pid, blocker, coalesce(waitstart, now()) AS since,
                locktype = 'virtualxid' AND l.pid IN (SELECT pid FROM pg_stat_progress_create_index) AS is_build
            FROM pg_locks l, unnest(pg_blocking_pids(l.pid)) AS blocker
            WHERE NOT granted AND (mode = 'AccessExclusiveLock' AND locktype = 'relation' OR locktype = 'virtualxid')
                AND blocker = ANY (guarded)
            ORDER BY l.pid
        LOOP
            IF conflict.is_build THEN
                builds := coalesce(builds, conflict.pid::text);
            ELSIF clock_timestamp() - conflict.since >= interval ':grace ms' THEN
                RAISE NOTICE 'yielded % %', conflict.blocker, conflict.pid USING ERRCODE = ':code';
                PERFORM pg_terminate_backend(conflict.blocker);
            END IF;
        END LOOP;
        IF builds IS DISTINCT FROM reported THEN
            RAISE NOTICE 'delays %', builds USING ERRCODE = ':code';
            reported := builds;
        END IF;
        -- This session must not keep locks or a snapshot either.
        COMMIT;
        PERFORM pg_sleep(0.1);
    END LOOP;
END $$
