-- Returns each table that has a key, may have rows and can be read in full, with its columns.
SELECT nspname::text AS schema,
    relname::text AS name,
    ARRAY(SELECT attname::text
          FROM unnest(indkey::int2[]) WITH ORDINALITY AS key (number, place)
          JOIN pg_attribute ON (attrelid, attnum) = (c.oid, number)
          WHERE place <= indnkeyatts ORDER BY place) AS key,
    ARRAY(SELECT attname::text FROM pg_attribute
          WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
          ORDER BY attnum) AS columns,
    ARRAY(SELECT attname::text FROM pg_attrdef
          JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
          WHERE adrelid = c.oid AND {is_default_time}) AS default_times
FROM pg_index
JOIN pg_class c ON c.oid = indrelid
JOIN pg_namespace n ON n.oid = relnamespace
WHERE CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
    AND c.oid >= 16384 AND relkind = 'r' AND relpersistence = 'p'
    -- The rows of an extension's table are not the application's.
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
    AND CASE
        WHEN NOT has_schema_privilege(n.oid, 'USAGE') OR NOT has_table_privilege(c.oid, 'SELECT') THEN false
        WHEN row_security_active(c.oid) THEN false
        -- Reading a table that is being altered would wait.
        WHEN c.oid IN (SELECT relation FROM pg_locks
                       WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock') THEN false
        ELSE pg_relation_size(c.oid) > 0 END
