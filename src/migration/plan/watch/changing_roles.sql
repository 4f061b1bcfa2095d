-- A backend whose change of the roles may be in the stream, although no snapshot sees it: a commit is sent at once, but
-- becomes visible only when the synchronous standby has it. The backend keeps these locks until then.
SELECT CASE WHEN pg_catalog.current_setting('synchronous_standby_names') <> '' THEN (
    SELECT pg_catalog.min(pid) FROM pg_catalog.pg_locks
    WHERE mode = 'RowExclusiveLock' AND granted AND relation IN ('pg_catalog.pg_authid'::regclass,
        'pg_catalog.pg_auth_members'::regclass, 'pg_catalog.pg_db_role_setting'::regclass)
    ) END AS process
