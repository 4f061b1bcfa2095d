-- The columns of table $1. CatalogColumn describes the fields.
SELECT
    a.attname::text AS name,
    pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(t.typname) AS type_name,
    a.attnum AS number,
    (WITH RECURSIVE based(base) AS (
         SELECT t.oid
         UNION ALL SELECT d.typbasetype FROM based JOIN pg_catalog.pg_type d ON d.oid = base
         WHERE d.typtype = 'd')
     SELECT b.typname::text FROM based JOIN pg_catalog.pg_type b ON b.oid = base
     WHERE b.typtype <> 'd') AS base_type,
    (WITH RECURSIVE parts(part) AS (
         SELECT t.oid
         UNION ALL SELECT CASE p.typtype WHEN 'd' THEN p.typbasetype ELSE p.typelem END
         FROM parts JOIN pg_catalog.pg_type p ON p.oid = part)
     SELECT pg_catalog.bool_or(p.oid >= 16384 AND p.typtype IN ('e', 'c', 'r'))
     FROM parts JOIN pg_catalog.pg_type p ON p.oid = part) AS has_defined_type,
    EXISTS (SELECT FROM pg_catalog.pg_collation c
            WHERE c.oid = a.attcollation AND NOT c.collisdeterministic) AS is_nondeterministic,
    pg_catalog.format_type(a.atttypid, a.atttypmod) AS exact_type,
    a.attgenerated::text AS generated,
    a.attidentity = 'a' AS is_identity,
    a.attnotnull AND NOT a.atthasdef AND a.attidentity = '' AND t.typdefault IS NULL AS is_required,
    -- The polymorphic operators for enums, arrays and ranges do not accept a domain over one.
    (WITH RECURSIVE based(base) AS (
         SELECT t.oid
         UNION ALL SELECT d.typbasetype FROM based JOIN pg_catalog.pg_type d ON d.oid = base
         WHERE d.typtype = 'd')
     SELECT '::' || pg_catalog.quote_ident(m.nspname) || '.' || pg_catalog.quote_ident(b.typname)
     FROM based
     JOIN pg_catalog.pg_type b ON b.oid = base
     JOIN pg_catalog.pg_namespace m ON m.oid = b.typnamespace
     WHERE b.typtype <> 'd' AND t.typtype = 'd') AS comparison_cast,
    EXISTS (SELECT FROM pg_catalog.pg_index
            WHERE indrelid = a.attrelid AND indisprimary
              AND a.attnum = ANY (indkey::int2[])) AS is_primary
FROM pg_catalog.pg_attribute a
JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace
WHERE a.attrelid = pg_catalog.to_regclass($1) AND a.attnum > 0 AND NOT a.attisdropped
