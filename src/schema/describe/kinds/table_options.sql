-- The tables' row security, persistence, replica identity, storage parameters and type.
SELECT 'property', name, what, format('ALTER %s %s %s', class, name, added),
    format('ALTER %s %s %s', class, name, removed), NULL, relowner, oid || what, 0, oid
FROM relations r, LATERAL (
    VALUES (relrowsecurity, 'ROW LEVEL SECURITY', 'ENABLE ROW LEVEL SECURITY', 'DISABLE ROW LEVEL SECURITY'),
        (relforcerowsecurity, 'FORCE ROW LEVEL SECURITY', 'FORCE ROW LEVEL SECURITY', 'NO FORCE ROW LEVEL SECURITY'),
        (relpersistence = 'u', 'UNLOGGED', 'SET UNLOGGED', 'SET LOGGED'),
        (relreplident <> 'd', 'REPLICA IDENTITY', 'REPLICA IDENTITY ' || CASE relreplident WHEN 'f' THEN 'FULL'
            ELSE coalesce((SELECT 'USING INDEX ' || quote_ident(c.relname) FROM pg_index
                JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = r.oid AND indisreplident), 'NOTHING') END,
            'REPLICA IDENTITY DEFAULT')
    UNION ALL SELECT true, option_name, format('SET (%I = %L)', option_name, option_value), format('RESET (%I)', option_name)
    FROM pg_options_to_table(reloptions)
    UNION ALL SELECT true, 'toast.' || option_name, format('SET (toast.%I = %L)', option_name, option_value),
        format('RESET (toast.%I)', option_name)
    FROM pg_options_to_table((SELECT t.reloptions FROM pg_class t WHERE t.oid = r.reltoastrelid))) p (applies, what, added, removed)
WHERE applies AND relkind IN ('r', 'p')
-- A typed table would reject the columns that rows need.
UNION ALL SELECT 'detail', name, what, '', '', NULL, relowner, oid || what, 0, oid
FROM (SELECT oid, name, relowner, 'the clause OF ' || reloftype::regtype AS what FROM relations WHERE reloftype <> 0) d
