-- Returns each table whose primary key is a single column that a sequence fills, with the state of
-- that sequence.
SELECT DISTINCT nspname::text AS schema,
    relname::text AS name,
    -- The query for its lowest key above $1, if this user can read all rows.
    CASE WHEN has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
        AND NOT row_security_active(c.oid)
    THEN (SELECT format('SELECT min(%1$I)::int8 AS key FROM %2$s WHERE %1$I > $1::int8', attname, c.oid::regclass)
          FROM pg_attribute
          WHERE (attrelid, attnum) = (c.oid, indkey[0]) AND atttypid = ANY ('{int2,int4,int8}'::regtype[]))
    END AS next_key_query,
    -- After a RESTART, only the sequence itself has the value that it will give out next.
    CASE WHEN NOT has_sequence_privilege(seqrelid, 'SELECT') THEN seqstart
        WHEN pg_sequence_last_value(seqrelid) IS NOT NULL THEN seqstart
        ELSE substring(
            query_to_xml('SELECT last_value FROM ' || seqrelid::regclass, false, true, '')::text
            FROM '<last_value>(-?[0-9]+)<'
        )::int8
    END AS first,
    seqincrement AS step,
    seqmin AS lowest,
    seqmax AS highest,
    CASE WHEN has_sequence_privilege(seqrelid, 'SELECT, USAGE')
        THEN pg_sequence_last_value(seqrelid)
    END AS last
FROM pg_index
JOIN pg_class c ON c.oid = indrelid
JOIN pg_namespace n ON n.oid = relnamespace,
LATERAL (
    -- The sequence belongs to an identity column, or the column's default calls it.
    SELECT objid FROM pg_depend
    WHERE (refclassid, refobjid, refobjsubid, classid, deptype)
        = (c.tableoid, c.oid, indkey[0], c.tableoid, 'i')
    UNION
    SELECT refobjid FROM pg_attrdef d
    JOIN pg_depend ON (classid, objid, refclassid) = (d.tableoid, d.oid, c.tableoid)
    WHERE (adrelid, adnum) = (c.oid, indkey[0]) AND pg_get_expr(adbin, 0) ~ '^nextval[(]'
) s (id)
JOIN pg_sequence ON seqrelid = id
WHERE indisprimary AND indnkeyatts = 1
    AND c.oid >= 16384 AND relpersistence = 'p' AND NOT relispartition
    -- A sequence that is being altered is skipped, because reading it would wait.
    AND seqrelid NOT IN (
        SELECT relation FROM pg_locks
        WHERE locktype = 'relation' AND mode ~ '^(ShareRow|Access)Exclusive'
    )
