-- Returns the transactions that may have written to the tables $1 or their partitions, or to any
-- table if $1 is NULL. A transaction without an XID has written nothing.
WITH RECURSIVE tree (root, part) AS (
    SELECT root, root FROM pg_catalog.unnest($1::oid[]) AS root
    UNION ALL
    SELECT root, inhrelid
    FROM tree
    JOIN pg_catalog.pg_inherits ON inhparent = part
    JOIN pg_catalog.pg_partitioned_table ON partrelid = part
),
locks AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks WHERE granted)
SELECT DISTINCT root, x.transactionid::text AS xid, x.pid, gid,
    EXTRACT(EPOCH FROM pg_catalog.now() - coalesce(prepared, xact_start))::int8 AS seconds
FROM locks l
JOIN locks x USING (virtualtransaction)
LEFT JOIN tree ON part = l.relation
LEFT JOIN pg_catalog.pg_prepared_xacts p ON p.transaction = x.transactionid
LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = x.pid
WHERE l.locktype = 'relation' AND (root IS NOT NULL OR $1 IS NULL)
    AND l.database = (
        SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())
    AND l.mode IN (
        'RowExclusiveLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
    AND x.locktype = 'transactionid' AND x.mode = 'ExclusiveLock'
ORDER BY x.pid, gid
