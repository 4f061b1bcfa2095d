-- Returns the statements that mark those of the tables $2 that exist, with the cause $1. $3 is whether the server has
-- Citus, which creates a table's shards before the workers know the table.
SELECT name, CASE
    WHEN $3 THEN pg_catalog.format('SELECT untorn.mark_on_citus(%L, %L, %L)', name, mark,
        pg_catalog.format('untorn_notes_marks.unreadable(%L::text, %L::text, %L::text)',
            name, $1::text, current_user))
    ELSE pg_catalog.format('CREATE STATISTICS untorn.%I ON (untorn.unreadable(%L::regclass, %L, %L)) FROM %s',
        mark, name, $1::text, current_user, name) END AS statement
FROM (
    -- A shard's ID must fit after the mark's name.
    SELECT name, 'unreadable_' || $1::text || '_' || pg_catalog.right(pg_catalog.gen_random_uuid()::text, 17) AS mark
    FROM pg_catalog.unnest($2::text[]) AS name
    JOIN pg_catalog.pg_class ON oid = pg_catalog.to_regclass(name) AND relkind IN ('r', 'p')) AS tables
