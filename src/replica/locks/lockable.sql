-- Returns the tables and views that a migration of the objects $1 and of the replicated tables $2 may lock.
-- If $1 is NULL, that is any of them.
WITH own AS (
    SELECT c.oid, '"' || pg_catalog.replace(nspname, '"', '""') || '"."' || pg_catalog.replace(relname, '"', '""') || '"'
        AS name
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'v') AND relpersistence <> 't' AND nspname <> 'untorn'
        AND pg_catalog.pg_has_role(relowner, 'USAGE')
), named (oid) AS (
    SELECT oid FROM own
    WHERE name IN (SELECT pg_catalog.unnest($1::text[]))
        OR oid IN (SELECT relation FROM untorn.relations WHERE table_id = ANY ($2))
), affected (oid) AS (
    TABLE named UNION SELECT oid FROM own WHERE $1 IS NULL
)
SELECT oid, name, oid IN (TABLE named) AS is_named
FROM own
-- Dropping a foreign key also locks the table that it references.
WHERE oid IN (TABLE affected UNION SELECT confrelid FROM pg_catalog.pg_constraint WHERE conrelid IN (TABLE affected))
