-- Returns a source's replicated tables and its views, with what a reader should see of each at the
-- replica. The names of excluded schemas and columns are those that the histories give them.
--
-- Without event triggers ($1), a generated column arrives after the rows, as a view does. A table
-- that has any is then listed twice: without them, and as if it were a view.
SELECT format('%I.%I', nspname, relname) AS name,
       relkind IN ('r', 'p') AND NOT is_late AS is_table,
       relispartition AS is_partition,
       (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attname)
        FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attname !~ '^(secret|hash_)'
          AND (attgenerated = '' OR is_late OR NOT $1)
          AND (prattrs IS NULL OR attnum = ANY (prattrs) OR attgenerated <> '')) AS columns,
       coalesce(pg_get_expr(prqual, prrelid), 'true') AS filter,
       EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indexprs IS NOT NULL) AS has_index,
       EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype = 'c') AS has_check,
       relname ~ 'cache$' AND (SELECT relpersistence = 'u' FROM pg_class WHERE relname = 'cache') AS is_unlogged
FROM pg_class c
JOIN pg_namespace n ON n.oid = relnamespace
LEFT JOIN pg_publication_rel ON prrelid = coalesce(pg_partition_root(c.oid), c.oid)
CROSS JOIN unnest(ARRAY[false, true]) AS is_late
WHERE nspname ~ '^(public|live_)'
  AND (NOT is_late
       OR $1 AND EXISTS (SELECT FROM pg_attribute
                         WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped))
  AND (relkind IN ('v', 'm')
       OR relkind = 'r' AND relpersistence = 'u'
       OR relkind IN ('r', 'p')
          AND (prrelid IS NOT NULL OR EXISTS (SELECT FROM pg_publication WHERE puballtables)))
