-- Returns one warning for each kind of relation that applications may find incomplete.
-- $1 is the comment on the tables that untorn created, and $2 whether it refreshes the views.
SELECT pg_catalog.format(text, pg_catalog.count(*), pg_catalog.min(c.oid::regclass::text))
       AS warning
FROM pg_catalog.pg_class c, LATERAL (VALUES
    (relkind = 'm' AND NOT $2, 'materialized views need a refresh: %s, such as %s'),
    (relkind = 'r' AND pg_catalog.starts_with(relname, 'untorn_overflow_'),
     'the sources'' partition bounds differed, so these partitions have the rows of detached ones, which are now only copies: %s, such as %s'),
    (relkind = 'r' AND NOT relispartition AND pg_catalog.obj_description(c.oid, 'pg_class') = $1,
     'tables that untorn created lack defaults, constraints and indexes: %s, such as %s')
) AS w (applies, text)
WHERE applies AND relnamespace <> 'untorn'::regnamespace
GROUP BY text
ORDER BY text
