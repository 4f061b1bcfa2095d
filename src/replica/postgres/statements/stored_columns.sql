-- Each column of table $1 that is not generated, with the expression for its value in the
-- displaced row d. A column that the displaced row lacks gets its default.
SELECT name,
       pg_catalog.format(
           'CASE WHEN d.columns ? %1$L THEN (d.columns ->> %1$L)::%2$s ELSE (%3$s)::%2$s END',
           name,
           pg_catalog.format_type(atttypid, atttypmod),
           coalesce(pg_catalog.pg_get_expr(adbin, adrelid),
                    pg_catalog.format('d.columns ->> %L', name))
       ) AS displaced_value
FROM pg_catalog.pg_attribute
LEFT JOIN pg_catalog.pg_attrdef ON adrelid = attrelid AND adnum = attnum
-- A displaced row has the real name of a column that is being backfilled.
CROSS JOIN pg_catalog.regexp_replace(attname, '^untorn_unfilled_', '') AS name
WHERE attrelid = pg_catalog.to_regclass($1)
  AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
ORDER BY attnum
