-- Returns the statements after which exactly the columns $2 of the tables $1 have the prefix $3, as far as possible.
WITH wanted AS (
    SELECT relation::oid, column_name
    FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[])) AS listed (name, column_name),
        pg_catalog.to_regclass(name) AS relation
    WHERE pg_catalog.octet_length($3::text || column_name) < 64
        -- A trigger that fires for untorn's writes, as those of a mirror do, may name the column.
        AND NOT EXISTS (
            WITH RECURSIVE tree (part) AS (
                SELECT relation::oid
                UNION SELECT inhrelid FROM tree JOIN pg_catalog.pg_inherits ON inhparent = part)
            SELECT FROM tree JOIN pg_catalog.pg_class c ON c.oid = part
            WHERE pg_catalog.starts_with(relname, 'untorn_overflow_')
                OR EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = part AND tgenabled IN ('A', 'R'))))
SELECT pg_catalog.format('ALTER TABLE %s RENAME %I TO %I', attrelid::regclass, attname, $3 || attname) AS statement
FROM wanted JOIN pg_catalog.pg_attribute ON attrelid = relation AND attname = column_name
-- An inherited column is renamed with its parent's.
WHERE attinhcount = 0
UNION ALL
SELECT pg_catalog.format('ALTER TABLE %s RENAME %I TO %I', attrelid::regclass, attname, column_name)
FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class c ON c.oid = attrelid,
    pg_catalog.substr(attname, pg_catalog.length($3) + 1) AS column_name
WHERE pg_catalog.starts_with(attname, $3) AND attinhcount = 0 AND relkind IN ('r', 'p')
    AND pg_catalog.pg_has_role(relowner, 'USAGE') AND (attrelid, column_name) NOT IN (TABLE wanted)
