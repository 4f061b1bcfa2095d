-- The ancestors of the table $1, and its columns other than those with the names $2. A column is
-- `is_generated` only if the role may read it.
WITH RECURSIVE ancestors (parent) AS (
    SELECT inhparent FROM pg_catalog.pg_inherits WHERE inhrelid = $1
    UNION SELECT inhparent FROM ancestors JOIN pg_catalog.pg_inherits ON inhrelid = parent
)
SELECT nspname::text AS schema_name, relname::text AS name, 0::int2 AS number, 0::oid AS type_id,
    false AS is_generated
FROM ancestors
JOIN pg_catalog.pg_class c ON c.oid = parent
JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
UNION ALL
SELECT NULL, attname::text, attnum, atttypid,
    attgenerated <> '' AND pg_catalog.has_column_privilege(attrelid, attnum, 'SELECT')
FROM pg_catalog.pg_attribute
WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attname::text <> ALL ($2)
