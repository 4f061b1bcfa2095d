-- Those of the tables with the IDs $1 and the names $2 that a crash has emptied: they were written
-- to and are at least partly unlogged, but their row in untorn.unlogged is gone.
--
-- The last subquery refers to no table of $1, so pg_class is scanned once, and the result is hashed.
SELECT t.id
FROM ROWS FROM (pg_catalog.unnest($1::int8[]), pg_catalog.unnest($2::text[])) AS t (id, name)
WHERE CASE WHEN EXISTS (SELECT FROM untorn.writers w WHERE w.table_id = t.id)
        AND NOT EXISTS (SELECT FROM untorn.unlogged u WHERE u.table_id = t.id)
    THEN pg_catalog.to_regclass(t.name)::oid IN (
        SELECT coalesce(ancestor.relid::oid, c.oid)
        FROM pg_catalog.pg_class c
        LEFT JOIN pg_catalog.pg_partition_ancestors(c.oid) AS ancestor ON true
        WHERE c.relpersistence = 'u' AND c.relkind = 'r')
    END
