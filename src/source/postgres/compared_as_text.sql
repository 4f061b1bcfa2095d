-- Returns the columns of the table $1 whose values may contain enum labels or object names.
SELECT a.attname::text
FROM pg_catalog.pg_attribute a
JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
JOIN pg_catalog.pg_type b ON b.oid = CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.oid END
WHERE a.attrelid = $1 AND a.attnum > 0
    AND (b.oid >= 16384 AND (b.typtype <> 'b' OR b.typcategory = 'A')
        OR b.typname ~ '^_?reg' AND b.oid < 16384)
