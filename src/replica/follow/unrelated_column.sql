-- Returns one of the columns $2 of table $1 whose type does not contain the enum $3.
WITH RECURSIVE contained_types (name, part) AS (
    SELECT attname::text, atttypid FROM pg_catalog.pg_attribute
    WHERE attrelid = pg_catalog.to_regclass($1) AND attname = ANY ($2::text[])
    UNION
    SELECT name, inner_type
    FROM contained_types JOIN pg_catalog.pg_type t ON t.oid = part, LATERAL (
        -- Arrays, domains, composite types and ranges contain other types.
        SELECT typelem
        UNION ALL SELECT typbasetype
        UNION ALL SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = typrelid
        UNION ALL SELECT rngsubtype FROM pg_catalog.pg_range
                  WHERE t.oid IN (rngtypid, rngmultitypid)
    ) p (inner_type)
)
SELECT name FROM contained_types
GROUP BY name
HAVING pg_catalog.bool_or(part = pg_catalog.to_regtype($3)) IS NOT TRUE
LIMIT 1
