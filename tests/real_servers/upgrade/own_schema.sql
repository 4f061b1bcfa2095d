-- Describes the objects that the migrations create. It leaves out what only `init` or a running copy creates.
WITH tables AS (
    SELECT c.*, relowner = nspowner AS has_schemas_owner FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = 'untorn' AND relkind = 'r' AND relname !~ '^(logins|cop(y|ied)_.*|listed_rows|(changed|kept|outdated|written)_keys)$')
SELECT concat_ws(' ', relname, relpersistence, relreplident, has_schemas_owner, has_table_privilege('public', oid, 'SELECT'))
FROM tables
UNION ALL
SELECT concat_ws(' ', relname, attnum, attname, format_type(atttypid, atttypmod), attnotnull, pg_get_expr(adbin, adrelid))
FROM tables t JOIN pg_attribute ON attrelid = t.oid AND attnum > 0 LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
UNION ALL
SELECT pg_get_indexdef(indexrelid) FROM tables t JOIN pg_index ON indrelid = t.oid
UNION ALL
SELECT concat_ws(' ', relname, conname, pg_get_constraintdef(c.oid)) FROM tables t JOIN pg_constraint c ON conrelid = t.oid
UNION ALL
SELECT pg_get_functiondef(oid) FROM pg_proc
WHERE pronamespace = 'untorn'::regnamespace AND proname IN ('schema_version', 'wait_for')
ORDER BY 1
