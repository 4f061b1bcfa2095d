-- Returns how much WAL the slot $1 retains, and the age of the database's oldest prepared
-- transaction. There is no row if the slot is missing or lost.
SELECT greatest(pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_current_wal_lsn(), s.restart_lsn), 0)::int8
        AS retained,
    s.safe_wal_size,
    s.wal_status,
    COALESCE((
        SELECT EXTRACT(EPOCH FROM now() - min(p.prepared))
        FROM pg_catalog.pg_prepared_xacts p
        WHERE p.database = pg_catalog.current_database()
    ), 0)::float8 AS prepared_seconds
FROM pg_catalog.pg_replication_slots s
WHERE s.slot_name = $1 AND s.wal_status <> 'lost'
