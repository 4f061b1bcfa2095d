-- Returns the marks, each with its cause and its table.
SELECT pg_catalog.format('%s.%I', stxnamespace::regnamespace, stxname) AS mark,
    pg_catalog.split_part(stxname, '_', 2) AS cause,
    nspname::text AS schema, relname::text AS name
FROM pg_catalog.pg_statistic_ext
JOIN pg_catalog.pg_class c ON c.oid = stxrelid
JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
WHERE stxnamespace IN (pg_catalog.to_regnamespace('untorn'), pg_catalog.to_regnamespace('untorn_notes_marks'))
    AND pg_catalog.starts_with(stxname, 'unreadable_')
    -- A Citus shard's mark has a further part.
    AND pg_catalog.split_part(stxname, '_', 4) = ''
