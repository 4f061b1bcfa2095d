-- Returns how far this server and its standby $1 have flushed the WAL, and whether the role lacks
-- the privilege to see the state of the standby.
SELECT pg_catalog.pg_current_wal_flush_lsn()::text AS own,
    coalesce(
        (SELECT restart_lsn FROM pg_catalog.pg_replication_slots
         WHERE slot_name = $1::text AND slot_type = 'physical'),
        (SELECT pg_catalog.min(flush_lsn) FROM pg_catalog.pg_stat_replication
         WHERE application_name = $1)
    )::text AS standby,
    EXISTS (
        SELECT FROM pg_catalog.pg_stat_replication WHERE application_name = $1 AND state IS NULL
    ) AS is_hidden
