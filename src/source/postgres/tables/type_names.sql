-- Returns the name of each of the types $1 or, for a domain, the name of its base type.
WITH RECURSIVE based(oid, base) AS (
    SELECT oid, oid FROM pg_catalog.pg_type WHERE oid = ANY ($1)
    UNION ALL
    SELECT b.oid, t.typbasetype
    FROM based b JOIN pg_catalog.pg_type t ON t.oid = b.base
    WHERE t.typtype = 'd'
)
SELECT b.oid, t.typname::text
FROM based b JOIN pg_catalog.pg_type t ON t.oid = b.base
WHERE t.typtype <> 'd'
