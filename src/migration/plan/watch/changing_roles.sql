-- Finds the changes of roles that may be in the stream up to `wal_end`, although no snapshot sees them. A commit is sent
-- at once, but becomes visible only when the synchronous standby has it. A prepared part can be committed by another
-- source's part, if $1 says that there are several. Both keep their locks until they are visible.
WITH locks AS MATERIALIZED (
    SELECT pid, virtualtransaction, mode, relation, transactionid FROM pg_catalog.pg_locks
    WHERE granted AND ($1::boolean OR pg_catalog.current_setting('synchronous_standby_names') <> '')),
changing AS MATERIALIZED (
    SELECT pid, virtualtransaction FROM locks
    WHERE mode = 'RowExclusiveLock' AND relation IN ('pg_catalog.pg_authid'::regclass,
        'pg_catalog.pg_auth_members'::regclass, 'pg_catalog.pg_db_role_setting'::regclass))
SELECT pg_catalog.pg_current_wal_flush_lsn()::text AS wal_end,
    (SELECT pg_catalog.min(pid) FROM changing
     WHERE pg_catalog.current_setting('synchronous_standby_names') <> '') AS process,
    ARRAY(
        SELECT transactionid::text::oid FROM locks
        WHERE mode = 'ExclusiveLock' AND transactionid IS NOT NULL
            AND virtualtransaction = ANY (ARRAY(SELECT virtualtransaction FROM changing))) AS xids
