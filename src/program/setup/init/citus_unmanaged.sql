-- Returns the application's tables that Citus does not manage, if it manages any on a worker. Unlogged and
-- columnar tables are not replicated.
SELECT nspname::text AS schema, relname::text AS name, c.oid::regclass::text AS quoted
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace LEFT JOIN pg_am a ON a.oid = relam
WHERE relkind IN ('r', 'p') AND relpersistence = 'p' AND NOT relispartition AND amname IS DISTINCT FROM 'columnar'
    AND nspname !~ '^(pg_|information_schema$|untorn($|_notes_))'
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
    AND c.oid NOT IN (SELECT logicalrelid::oid FROM pg_dist_partition)
    AND NOT relation_is_a_known_shard(c.oid)
    AND EXISTS (SELECT FROM pg_dist_placement WHERE groupid <> 0)
ORDER BY quoted
