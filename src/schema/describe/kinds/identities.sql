-- Identity columns.
-- UPDATE cannot write a column that is GENERATED ALWAYS, so only key columns may be.
SELECT 'default', parent, 'IDENTITY of ' || name,
    format('%sADD GENERATED %s AS IDENTITY (SEQUENCE NAME %s %s)', altered,
        CASE WHEN attidentity = 'a' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid
            AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END AND attnum <> ALL (indkey))
        THEN 'ALWAYS' ELSE 'BY DEFAULT' END, seqrelid::regclass, options),
    altered || 'DROP IDENTITY', NULL, relowner, origin || 'IDENTITY', 0, attrelid
FROM columns JOIN sequences ON (refobjid, refobjsubid, deptype) = (attrelid, attnum, 'i')
UNION ALL SELECT 'detail', parent, what, '', '', NULL, relowner, attrelid || what, 0, attrelid
FROM (SELECT attrelid, parent, relowner, 'GENERATED ALWAYS of ' || name AS what FROM columns WHERE attidentity = 'a') d
