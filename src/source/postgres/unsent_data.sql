-- Returns one row, with the unlogged tables and whether the database has large objects. On Citus, a further condition
-- is appended.
SELECT coalesce(pg_catalog.array_agg(nspname::text ORDER BY c.oid), '{}') AS schemas,
    coalesce(pg_catalog.array_agg(relname::text ORDER BY c.oid), '{}') AS tables,
    EXISTS (SELECT FROM pg_catalog.pg_largeobject_metadata) AS has_large_objects
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND relpersistence = 'u' AND nspname <> 'untorn'
    -- An extension decides itself which of its tables matter.
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
