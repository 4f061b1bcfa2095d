-- The columns of table $1 that a version has: the sources' columns $2, and any that a source may have
-- added since. Those are NULL in a row that lacks them.
SELECT attname::text AS name, pg_catalog.format_type(atttypid, -1) AS type_name,
    pg_catalog.format_type(atttypid, atttypmod) AS exact_type
FROM pg_catalog.pg_attribute
WHERE attrelid = pg_catalog.to_regclass($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
    AND (attname = ANY ($2::text[]) OR NOT atthasdef AND NOT attnotnull
        OR pg_catalog.starts_with(attname, 'untorn_unfilled_'))
ORDER BY attnum
