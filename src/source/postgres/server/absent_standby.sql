-- Returns a slot in synchronized_standby_slots that keeps the slot $1 from decoding up to $2, and whose
-- standby is not connected. Before PostgreSQL 17, there is neither that setting nor the column failover.
SELECT name
FROM pg_catalog.regexp_split_to_table(
    pg_catalog.lower(pg_catalog.current_setting('synchronized_standby_slots', true)), '[\s,"]+') AS name
WHERE name <> ''
    AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_replication_slots
        WHERE slot_name = name AND (active OR restart_lsn >= $2::text::pg_lsn))
    AND EXISTS (
        SELECT FROM pg_catalog.pg_replication_slots AS own
        WHERE slot_name = $1 AND pg_catalog.to_jsonb(own) ->> 'failover' = 'true')
LIMIT 1
