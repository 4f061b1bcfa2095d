-- Returns the table $1 and then its ancestors, following the first parent of each.
WITH RECURSIVE above (relation, height) AS (
    SELECT pg_catalog.to_regclass($1)::oid, 0
    UNION ALL
    SELECT inhparent, height + 1
    FROM above, LATERAL (
        SELECT inhparent FROM pg_catalog.pg_inherits
        WHERE inhrelid = relation
        ORDER BY inhseqno LIMIT 1
    ) first
)
SELECT nspname::text, relname::text, relispartition,
       EXISTS (
           SELECT FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attname = $2::text
       ) AS has_column
FROM above
JOIN pg_catalog.pg_class c ON c.oid = relation
JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
ORDER BY height
