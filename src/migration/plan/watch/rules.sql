-- What `Watch::read_rules` compares with its last reading, and which transactions it has seen. `age` counts up to the
-- next XID, and is evaluated after the position of the WAL.
SELECT pg_catalog.pg_postmaster_start_time() AS server,
    pg_catalog.pg_current_wal_flush_lsn()::text AS wal_end,
    pg_catalog.pg_conf_load_time()::text AS loaded_at,
    seen::text AS snapshot,
    oldest::text::int8 AS oldest_xid,
    oldest::text::int8 + pg_catalog.age(oldest::xid) AS next_xid,
    ({has_notes}) AS has_notes,
    ({roles}) AS roles,
    (SELECT pg_catalog.sum(pg_catalog.hashtext(version::text))::text FROM (
        SELECT xmin FROM pg_catalog.pg_policy
        UNION ALL SELECT xmin FROM pg_catalog.pg_rewrite WHERE oid >= 16384
        UNION ALL SELECT xmin FROM pg_catalog.pg_proc WHERE oid >= 16384) AS versions (version)) AS filters,
    pg_catalog.has_column_privilege('pg_catalog.pg_authid', 'rolpassword', 'SELECT') AS may_read_passwords
FROM pg_catalog.pg_current_snapshot() AS seen, pg_catalog.pg_snapshot_xmin(seen) AS oldest
