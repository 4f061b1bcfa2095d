DO $$
DECLARE
    lost constant regclass := :oid;
    statement text;
BEGIN
    FOR statement IN
        SELECT format(CASE WHEN relispartition THEN 'ALTER TABLE %2$s DETACH PARTITION %1$s' ELSE 'ALTER TABLE %s NO INHERIT %s' END,
            inhrelid::regclass, inhparent::regclass)
        FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE lost IN (inhrelid, inhparent)
    LOOP
        EXECUTE statement;
    END LOOP;
    FOR statement IN
        SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname)
        FROM pg_constraint WHERE contype = 'f' AND conparentid = 0 AND lost IN (conrelid, confrelid)
        -- Its indexes and sequences move with it, and need names that are free there.
        UNION ALL SELECT format('ALTER TABLE %s RENAME TO missing_part_%s', oid::regclass, oid) FROM pg_class
        WHERE oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = lost)
            OR relkind = 'S' AND oid IN (SELECT objid FROM pg_depend WHERE refobjid = lost AND deptype IN ('a', 'i'))
    LOOP
        EXECUTE statement;
    END LOOP;
    EXECUTE format('ALTER TABLE %s RENAME TO missing_table_:oid', lost);
    EXECUTE format('ALTER TABLE %s SET SCHEMA untorn', lost);
END $$
