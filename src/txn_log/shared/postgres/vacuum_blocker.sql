-- Returns the holder of the oldest snapshot, if that is more than $1 transactions old and old
-- heartbeats have piled up to more than $2 bytes. untorn's own transactions do not count: ending
-- one that writes a large copy would only make it start again.
WITH sessions AS (
    SELECT * FROM pg_stat_activity WHERE NOT starts_with(coalesce(application_name, ''), 'untorn')
)
SELECT holder
FROM (
    SELECT 'the transaction of process ' || pid, greatest(age(backend_xmin), age(backend_xid))
    FROM sessions
    WHERE datname = current_database() OR datname IS NULL
    UNION ALL
    SELECT 'prepared transaction ' || quote_literal(gid), age(transaction) FROM pg_prepared_xacts
    UNION ALL
    SELECT 'the transaction of process ' || pid, age(backend_xid) FROM sessions
    UNION ALL
    SELECT 'replication slot ' || slot_name, age(xmin) FROM pg_replication_slots
) AS holders (holder, age)
WHERE age > $1 AND pg_relation_size('heartbeat') > $2
ORDER BY age DESC
LIMIT 1
