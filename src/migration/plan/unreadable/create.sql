-- Returns the statements that mark those of the tables $2 that exist, with the cause $1.
SELECT name, pg_catalog.format('CREATE STATISTICS untorn.%I ON (untorn.unreadable(%L, %L, %L)) FROM %s',
    'unreadable_' || $1::text || '_' || pg_catalog.gen_random_uuid(), name, $1::text, current_user, name) AS statement
FROM pg_catalog.unnest($2::text[]) AS name
JOIN pg_catalog.pg_class ON oid = pg_catalog.to_regclass(name) AND relkind IN ('r', 'p')
-- Older versions of Citus reject statistics on expressions, and newer ones could not move a marked shard.
WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus')
