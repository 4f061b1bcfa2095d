-- The comments on the objects in `owned`, and on columns.
SELECT 'property', parent, 'COMMENT' || what, format('COMMENT ON %s IS %L', target, description),
    format('COMMENT ON %s IS NULL', target), ARRAY[description], owner, objoid || '.' || objsubid, 0, unit
FROM pg_description JOIN (
    SELECT catalog::oid, oid, 0, name, '', class || ' ' || name, owner, oid FROM owned
    UNION ALL SELECT 'pg_class'::regclass, attrelid, attnum, parent, ' on ' || name,
        format('COLUMN %s.%s', parent, name), relowner, attrelid FROM columns
    ) t (classoid, objoid, objsubid, parent, what, target, owner, unit) USING (classoid, objoid, objsubid)
