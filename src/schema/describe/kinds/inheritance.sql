-- The parents of partitions and child tables, and what these inherit.
SELECT 'parent', name, inhparent::regclass::text,
    CASE WHEN relispartition
        THEN format('ALTER TABLE %s ATTACH PARTITION %s %s', inhparent::regclass, name, pg_get_expr(relpartbound, 0))
        ELSE format('ALTER TABLE %s INHERIT %s', name, inhparent::regclass) END,
    CASE WHEN relispartition THEN format('ALTER TABLE %s DETACH PARTITION %s', inhparent::regclass, name)
        ELSE format('ALTER TABLE %s NO INHERIT %s', name, inhparent::regclass) END,
    NULL, relowner, oid || '.' || inhparent, inhseqno, oid
FROM relations JOIN pg_inherits ON inhrelid = oid
UNION ALL SELECT 'detail', r.name, what, '', '', NULL, relowner, r.oid || what, 0, r.oid
FROM relations r JOIN (
    SELECT attrelid, 'the inheritance of column ' || name, false FROM columns WHERE NOT attislocal
    UNION ALL SELECT conrelid, CASE contype WHEN 'c' THEN format('the inheritance of check %I', conname)
        ELSE (SELECT format('the local copy of NOT NULL of %I', attname) FROM pg_attribute
            WHERE (attrelid, attnum) = (conrelid, conkey[1])) END, false
    FROM pg_constraint WHERE CASE contype WHEN 'c' THEN NOT conislocal WHEN 'n' THEN conislocal AND coninhcount > 0 END
        AND (conrelid = ANY ($1) OR $1 IS NULL)
    UNION ALL SELECT indrelid, format('the attachment to %s of INDEX %s', inhparent::regclass, name), true
    FROM indexes JOIN pg_inherits ON inhrelid = indexrelid
    ) d (relation, what, applies_to_partitions) ON relation = r.oid AND (applies_to_partitions OR NOT relispartition)
