-- Returns those of the tables $1, their partitions and their ancestors that lack the trigger, and
-- whether the role may create it. $2 says whether a trigger with a built-in function counts.
WITH RECURSIVE below (part) AS (
    SELECT pg_catalog.unnest($1::oid[])
    UNION
    SELECT c.oid FROM below
    JOIN pg_catalog.pg_inherits ON inhparent = part
    JOIN pg_catalog.pg_class c ON c.oid = inhrelid AND c.relispartition
)
SELECT part::regclass::text AS name,
    pg_catalog.has_table_privilege(part, 'TRIGGER') IS NOT FALSE AS is_allowed
FROM (
    TABLE below
    UNION
    SELECT relid::oid
    FROM pg_catalog.unnest($1::oid[]) AS t (oid), pg_catalog.pg_partition_ancestors(t.oid)
) AS parts
-- PostgreSQL 15 has no TRUNCATE triggers on foreign tables.
WHERE (SELECT relkind FROM pg_catalog.pg_class WHERE oid = part) IN ('r', 'p') AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_trigger
    JOIN pg_catalog.pg_proc p ON p.oid = tgfoid
    JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    JOIN pg_catalog.pg_namespace own ON own.nspname = 'untorn'
    WHERE tgrelid = part AND tgname = 'untorn_guard'
        -- A trigger from a restored dump may call a function that untorn cannot switch.
        AND CASE n.nspname WHEN 'pg_catalog' THEN $2::boolean ELSE own.nspowner = n.nspowner END
)
