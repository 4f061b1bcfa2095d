-- Returns the application's unlogged tables.
SELECT nspname::text AS schema, relname::text AS name, c.oid::regclass::text AS quoted
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND relpersistence = 'u' AND nspname !~ '^untorn($|_notes_)'
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
ORDER BY quoted
