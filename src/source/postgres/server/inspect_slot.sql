-- The slot $1. Columns that not every version has are read through JSON.
SELECT coalesce(plugin::text, '') AS plugin,
    coalesce(active_pid, (SELECT active_pid FROM pg_catalog.pg_replication_slots
        WHERE slot_name = :copy)) AS active_pid,
    coalesce(wal_status, '') AS wal_status,
    two_phase,
    coalesce(database::text, '') AS database,
    coalesce(confirmed_flush_lsn::text, '') AS confirmed,
    coalesce(columns ->> 'invalidation_reason', '') AS invalidation_reason,
    columns @> '{"conflicting": true}' AS conflicting,
    columns @> '{"failover": true}'
        AND pg_catalog.current_setting('synchronized_standby_slots', true) <> ''
        AS waits_for_standbys,
    EXISTS (SELECT FROM pg_catalog.pg_stat_replication_slots r
        WHERE r.slot_name = s.slot_name::text AND total_txns > 0) AS was_read
FROM pg_catalog.pg_replication_slots s, pg_catalog.to_jsonb(s) AS columns WHERE slot_name = $1
