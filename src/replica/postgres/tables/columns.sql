-- The columns of table $1. CatalogColumn describes the fields.
--
-- Each LIMIT makes the server look one type up. A join would read all types for every column.
SELECT
    a.attname::text AS name,
    pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(t.typname) AS type_name,
    a.attnum AS number,
    b.typname::text AS base_type,
    (WITH RECURSIVE parts (part, is_defined) AS (
         SELECT t.oid, false
         UNION ALL SELECT p.* FROM parts, LATERAL (
             SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
                 oid >= 16384 AND typtype IN ('e', 'c', 'r')
             FROM pg_catalog.pg_type WHERE oid = part LIMIT 1) AS p)
     SELECT pg_catalog.bool_or(is_defined) FROM parts) AS has_defined_type,
    pg_catalog.format_type(a.atttypid, a.atttypmod) AS exact_type,
    ARRAY(WITH RECURSIVE parts (part, modifier, path) AS (
              SELECT t.oid, a.atttypmod, ''::text WHERE t.oid >= 16384
              UNION ALL SELECT next.* FROM parts,
                  LATERAL (SELECT * FROM pg_catalog.pg_type WHERE oid = part LIMIT 1) AS p,
                  LATERAL (
                      SELECT p.typbasetype, p.typtypmod, path WHERE p.typtype = 'd'
                      UNION ALL SELECT p.typelem, modifier, path || '0 ' WHERE p.typtype = 'b' AND p.typelem <> 0
                      UNION ALL SELECT atttypid, atttypmod, path || pg_catalog.row_number() OVER (ORDER BY attnum) || ' '
                      FROM pg_catalog.pg_attribute
                      WHERE attrelid = p.typrelid AND attnum > 0 AND NOT attisdropped) AS next)
          SELECT path || ':' || pg_catalog.format_type(part, modifier) FROM parts
          WHERE part < 16384 AND modifier >= 0) AS inner_limits,
    a.attgenerated::text AS generated,
    a.attidentity = 'a' AS is_identity,
    a.attnotnull AND NOT a.atthasdef AND a.attidentity = '' AND t.typdefault IS NULL AS is_required,
    -- The polymorphic operators for enums, arrays and ranges do not accept a domain over one.
    (SELECT '::' || pg_catalog.quote_ident(nspname) || '.' || pg_catalog.quote_ident(b.typname)
     FROM pg_catalog.pg_namespace WHERE oid = b.typnamespace AND t.typtype = 'd') AS comparison_cast,
    EXISTS (SELECT FROM pg_catalog.pg_index
            WHERE indrelid = a.attrelid AND indisprimary
              AND a.attnum = ANY (indkey::int2[])) AS is_primary
FROM pg_catalog.pg_attribute a
CROSS JOIN LATERAL (SELECT * FROM pg_catalog.pg_type WHERE oid = a.atttypid LIMIT 1) AS t
JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace
-- The base type of a domain, or else the type itself.
CROSS JOIN LATERAL (
    WITH RECURSIVE based AS (
        SELECT t.typname, t.typnamespace, t.typbasetype
        UNION ALL SELECT d.* FROM based, LATERAL (
            SELECT typname, typnamespace, typbasetype
            FROM pg_catalog.pg_type WHERE oid = based.typbasetype LIMIT 1) AS d)
    SELECT * FROM based WHERE typbasetype = 0) AS b
WHERE a.attrelid = pg_catalog.to_regclass($1) AND a.attnum > 0 AND NOT a.attisdropped
