-- Returns the tables of Citus that the open transaction has written, with their partitions and parents,
-- and the transaction's age in seconds. The coordinator's own tables need no lock, because it has snapshots.
WITH written AS MATERIALIZED (
    SELECT relation::regclass FROM pg_catalog.pg_locks
    WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'RowExclusiveLock'
        AND relation IN (SELECT logicalrelid::oid FROM pg_catalog.pg_dist_partition)
)
SELECT oid, oid::regclass::text AS name,
    pg_catalog.date_part('epoch', pg_catalog.clock_timestamp() - pg_catalog.now()) AS age
FROM pg_catalog.pg_class
WHERE oid = ANY (ARRAY(
        TABLE written
        UNION SELECT relid FROM written, pg_catalog.pg_partition_ancestors(relation)
        UNION SELECT relid FROM written, pg_catalog.pg_partition_tree(relation))::oid[])
    AND relkind IN ('r', 'p') AND pg_catalog.has_table_privilege(oid, 'UPDATE, DELETE, TRUNCATE')
ORDER BY relispartition, oid
