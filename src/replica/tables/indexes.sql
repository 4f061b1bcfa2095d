-- The unique indexes and exclusion constraints of table $1: their column numbers, whether an upsert
-- can use them, and the equality operator of each column.
SELECT
    (i.indkey::int2[])[0:i.indnkeyatts - 1] AS numbers,
    -- A key WITHOUT OVERLAPS is both unique and an exclusion constraint, and cannot be an arbiter.
    i.indisunique AND NOT i.indisexclusion AND i.indisvalid AND i.indimmediate
        AND i.indpred IS NULL AND i.indexprs IS NULL AS is_arbiter,
    ARRAY(SELECT CASE WHEN o.oid IS NULL THEN '='
                      ELSE pg_catalog.format('OPERATOR(%I.%s)', n.nspname, o.oprname) END
          FROM pg_catalog.unnest(i.indclass::oid[]) WITH ORDINALITY AS k (class, nth)
          JOIN pg_catalog.pg_opclass c ON c.oid = k.class
          -- Strategy 3 of a B-tree is equality.
          LEFT JOIN pg_catalog.pg_amop a ON a.amopfamily = c.opcfamily AND a.amopstrategy = 3
              AND a.amoplefttype = c.opcintype AND a.amoprighttype = c.opcintype
          LEFT JOIN pg_catalog.pg_operator o ON o.oid = a.amopopr
          LEFT JOIN pg_catalog.pg_namespace n ON n.oid = o.oprnamespace
          ORDER BY k.nth) AS operators
FROM pg_catalog.pg_index i
WHERE i.indrelid = pg_catalog.to_regclass($1) AND (i.indisunique OR i.indisexclusion)
