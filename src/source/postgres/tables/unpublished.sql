-- Returns how the publication $1 treats the tables with the names $2 or the OIDs $3, or all tables if $2 is NULL.
WITH published AS MATERIALIZED (SELECT relid FROM pg_catalog.pg_get_publication_tables($1)),
above AS MATERIALIZED (
    SELECT a.relid::oid FROM published p, pg_catalog.pg_partition_ancestors(p.relid) a
)
SELECT c.oid,
    n.nspname::text,
    c.relname::text,
    c.relpersistence = 'u' AS is_unlogged,
    -- Rows may be sent under the name of their table, of its partitions, or of its root.
    c.oid IN (SELECT relid FROM published)
        OR c.oid IN (SELECT relid FROM above)
        OR c.relispartition AND EXISTS (
            SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) a
            WHERE a.relid::oid IN (SELECT relid FROM published)
        ) AS is_sent,
    b.puballtables OR EXISTS (
        SELECT FROM pg_catalog.pg_publication_namespace s WHERE pnpubid = b.oid AND pnnspid = n.oid
    ) AS is_covered,
    c.relkind = 'p' AS is_partitioned
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace,
    pg_catalog.pg_publication b
WHERE b.pubname = $1 AND c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
    AND ($2::text[] IS NULL OR c.relname = ANY ($2) OR c.oid = ANY ($3::oid[]))
