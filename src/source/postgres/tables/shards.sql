-- Returns each shard of the tables that Citus manages, with its active placement in the lowest
-- group. A table without shards has one row whose shardid is NULL.
SELECT c.oid, n.nspname::text, c.relname::text,
    CASE d.partmethod
        WHEN 'h' THEN pg_catalog.column_to_column_name(d.logicalrelid, d.partkey)
    END AS hashed_by,
    s.shardid, s.shardminvalue, s.shardmaxvalue, p.groupid::oid, p.written
FROM pg_catalog.pg_dist_partition d
JOIN pg_catalog.pg_class c ON c.oid = d.logicalrelid
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN pg_catalog.pg_dist_shard s ON s.logicalrelid = d.logicalrelid
LEFT JOIN (
    SELECT DISTINCT ON (shardid) shardid, groupid, xmin::text AS written
    FROM pg_catalog.pg_dist_placement
    WHERE shardstate = 1
    ORDER BY shardid, groupid
) p USING (shardid)
ORDER BY c.oid, s.shardid
