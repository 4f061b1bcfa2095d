-- Sets search_path to the schemas of the base types of the columns $2 of the table $1.
-- Without such a type outside pg_catalog, it returns no row and changes nothing.
SELECT pg_catalog.set_config(
    'search_path', pg_catalog.string_agg(DISTINCT pg_catalog.quote_ident(n.nspname), ', '), false)
FROM pg_catalog.pg_attribute a
JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
JOIN pg_catalog.pg_type b ON b.oid = CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.oid END
JOIN pg_catalog.pg_namespace n ON n.oid = b.typnamespace
WHERE a.attrelid = pg_catalog.to_regclass($1)
    AND a.attname = ANY ($2)
    AND b.typtype = 'b'
    AND b.typcategory <> 'A'
    AND n.nspname <> 'pg_catalog'
HAVING pg_catalog.count(*) > 0
