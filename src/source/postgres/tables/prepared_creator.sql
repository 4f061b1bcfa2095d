-- Returns a prepared transaction that has created or renamed one of the tables $1 or, if $1 is
-- NULL, one that has created any table and written to it. Its locks belong to no process.
--
-- These views have no statistics, so the planner would join them in nested loops. A window and an IN
-- under IS TRUE, which is hashed instead of joined, take linear time.
WITH locks AS (
    SELECT transactionid,
        pg_catalog.bool_or(CASE WHEN $1::oid[] IS NULL
            THEN mode = 'RowExclusiveLock' AND relation IS NOT NULL
                AND NOT EXISTS (SELECT FROM pg_catalog.pg_class c WHERE c.oid = relation)
            ELSE mode = 'AccessExclusiveLock' AND relation IN (SELECT pg_catalog.unnest($1))
        END) OVER (PARTITION BY virtualtransaction) AS is_creator
    FROM pg_catalog.pg_locks
    WHERE pid IS NULL
        AND (locktype = 'transactionid' OR mode IN ('RowExclusiveLock', 'AccessExclusiveLock'))
)
SELECT gid
FROM pg_catalog.pg_prepared_xacts
WHERE database = pg_catalog.current_database()
    AND (transaction IN (
        SELECT transactionid FROM locks WHERE is_creator AND transactionid IS NOT NULL)) IS TRUE
LIMIT 1
