-- The statistics targets of indexes, and the index on which a table is clustered.
SELECT 'property', parent, format('STATISTICS of column %s of INDEX %s', attnum, name),
    format('ALTER INDEX %s ALTER %s SET STATISTICS %s', indexrelid::regclass, attnum, attstattarget),
    format('ALTER INDEX %s ALTER %s SET STATISTICS -1', indexrelid::regclass, attnum), NULL, relowner,
    indexrelid || '.' || attnum || 'STATISTICS', 0, indrelid
FROM indexes JOIN pg_attribute ON attrelid = indexrelid AND attstattarget >= 0 AND indexprs IS NOT NULL AND indisvalid
UNION ALL SELECT 'property', parent, 'CLUSTER', format('ALTER TABLE %s CLUSTER ON %s', parent, name),
    format('ALTER TABLE %s SET WITHOUT CLUSTER', parent), NULL, relowner, indrelid || 'CLUSTER', 0, indrelid
FROM indexes WHERE indisclustered
