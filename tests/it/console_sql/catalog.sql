-- Like values.sql, for the queries that tools send when they connect.
SELECT current_schema(), current_database() = current_catalog, session_user = current_user, (current_schemas(true))[1], version() LIKE 'PostgreSQL %';
SELECT n.nspname FROM pg_catalog.pg_namespace n LEFT OUTER JOIN pg_catalog.pg_description d ON d.objoid = n.oid AND d.classoid = 'pg_namespace'::regclass WHERE nspname IN ('public', 'pg_catalog');
SELECT t.oid, typname, typlen, typtype, typcategory, typelem, typarray, typinput = 'pg_catalog.array_in'::regproc, format_type(t.oid, NULL) FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace AND nspname = ANY (current_schemas(true)) WHERE t.oid IN (16, 20, 23, 25, 1007, 1043, 1184, 1700, 3802, 3904);
SELECT relname, relkind, relnatts, relhasindex, pg_table_is_visible(c.oid), c.oid::regclass, relnamespace::regnamespace FROM pg_class c WHERE relnamespace = 'public'::regnamespace;
SELECT attname, attnum, format_type(atttypid, atttypmod), attnotnull, atttypid::regtype FROM pg_attribute WHERE attrelid = 'accounts'::regclass AND attnum > 0 ORDER BY attnum;
SELECT conname, contype, conkey, pg_get_constraintdef(c.oid), indkey, indkey[0], pg_get_indexdef(indexrelid), pg_get_indexdef(indexrelid, 2, true) FROM pg_constraint c JOIN pg_index ON indexrelid = conindid WHERE conrelid = to_regclass('public.pairs');
SELECT attname, (keys).n FROM (SELECT indrelid, information_schema._pg_expandarray(indkey) AS keys FROM pg_index) i JOIN pg_attribute ON attrelid = indrelid AND attnum = (i.keys).x WHERE indrelid = 'pairs'::regclass;
SELECT schemaname, tablename, hasindexes, has_table_privilege(current_user, quote_ident(tablename), 'select') FROM pg_tables WHERE schemaname !~ '^pg_' AND schemaname = 'public';
SELECT indexname, indexdef FROM pg_indexes WHERE schemaname = 'public';
SELECT table_name, table_type FROM information_schema.tables WHERE quote_ident(table_schema) IN (SELECT trim(s[i]) FROM string_to_array('"$user", public', ',') s, generate_series(array_lower(s, 1), array_upper(s, 1)) i);
SELECT table_name, column_name, ordinal_position, data_type, udt_name, is_nullable, numeric_precision, datetime_precision FROM information_schema.columns WHERE table_schema = (parse_ident('Public.x'))[1];
SELECT c.table_name, constraint_name, column_name, ordinal_position FROM information_schema.table_constraints c JOIN information_schema.key_column_usage USING (constraint_schema, constraint_name) WHERE constraint_type = 'PRIMARY KEY' AND c.table_schema = 'public';
SELECT relname FROM pg_class WHERE relkind = ANY (ARRAY['r'::varchar]) AND relname = 'pairs'::varchar AND current_setting('default_table_access_method') = 'heap';
SELECT name, setting FROM pg_settings WHERE name IN ('standard_conforming_strings', 'max_index_keys');
SELECT string_agg(word, ',' ORDER BY word) FROM pg_get_keywords() WHERE word <> ALL ('{all}'::text[]) AND word LIKE 'an_' AND catcode = 'R';
SELECT * FROM pg_enum WHERE 1 <> 1 LIMIT 1;
SELECT to_regclass('nowhere'), to_regtype('hstore'), 'integer[]'::regtype, 'pg_class'::regclass::oid;
SELECT 'nowhere'::regclass;
