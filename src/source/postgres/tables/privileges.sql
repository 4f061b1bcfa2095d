-- Returns for each table whether the user may read its published columns. The arrays $1 and $2 have
-- the table and the attribute number of each column.
SELECT c.oid,
    pg_catalog.has_schema_privilege(c.relnamespace, 'USAGE') IS NOT FALSE AS has_usage,
    pg_catalog.bool_and(pg_catalog.has_table_privilege(c.oid, 'SELECT')
        OR pg_catalog.has_column_privilege(c.oid, sent.number, 'SELECT')) AS has_select,
    pg_catalog.row_security_active(c.oid) AS rows_hidden
FROM ROWS FROM (pg_catalog.unnest($1::oid[]), pg_catalog.unnest($2::int2[])) sent(relation, number)
JOIN pg_catalog.pg_class c ON c.oid = sent.relation
GROUP BY c.oid, c.relnamespace
