-- Returns the transactions that may have written to the tables $1 or their partitions, or to any
-- table if $1 is NULL. A transaction without an XID has written nothing.
--
-- pg_locks has no statistics, so the planner would join it in nested loops. To take linear time, it
-- is grouped once, and tables and prepared transactions are looked up in JSON objects.
WITH RECURSIVE tree (root, part) AS (
    SELECT root, root FROM pg_catalog.unnest($1::oid[]) AS root
    UNION ALL
    SELECT root, inhrelid
    FROM tree
    JOIN pg_catalog.pg_inherits ON inhparent = part
    JOIN pg_catalog.pg_partitioned_table ON partrelid = part
),
roots_by_part AS (
    SELECT pg_catalog.jsonb_object_agg(part, roots)
    FROM (SELECT part, pg_catalog.array_agg(root) AS roots FROM tree GROUP BY part) AS parts
),
prepared_by_xid AS (
    SELECT pg_catalog.jsonb_object_agg(transaction::text, p) FROM pg_catalog.pg_prepared_xacts p
),
transactions AS (
    SELECT pid,
        pg_catalog.array_agg(transactionid::text) FILTER (WHERE relation IS NULL) AS xids,
        pg_catalog.array_agg(relation::text) FILTER (WHERE relation IS NOT NULL) AS relations
    FROM pg_catalog.pg_locks
    WHERE granted AND CASE locktype
        WHEN 'transactionid' THEN mode = 'ExclusiveLock'
        WHEN 'relation' THEN
            mode IN ('RowExclusiveLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
            AND database = (
                SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())
            AND ($1 IS NULL OR (TABLE roots_by_part) ? relation::text)
        END
    GROUP BY virtualtransaction, pid
),
writers AS (
    SELECT DISTINCT root::oid, xid, pid
    FROM transactions, pg_catalog.unnest(xids) AS xid, pg_catalog.unnest(relations) AS relation
    LEFT JOIN pg_catalog.jsonb_array_elements_text((TABLE roots_by_part) -> relation) AS root ON true
)
SELECT root, xid, pid, (TABLE prepared_by_xid) -> xid ->> 'gid' AS gid,
    EXTRACT(EPOCH FROM pg_catalog.now() - CASE WHEN pid IS NULL
        THEN ((TABLE prepared_by_xid) -> xid ->> 'prepared')::timestamptz
        ELSE (SELECT xact_start FROM pg_catalog.pg_stat_activity a WHERE a.pid = writers.pid)
    END)::int8 AS seconds
FROM writers
ORDER BY pid, gid
