-- The fields of `Traces`, for the table `c` in the publication `b`.
SELECT pg_catalog.json_build_object(
    'options', pg_catalog.json_build_object('owner', b.pubowner::int8, 'version', :options_version),
    'name', (SELECT pg_catalog.json_build_object('owner', t.typowner::int8, 'version', t.xmin::text)
        FROM pg_catalog.pg_type t WHERE t.oid = c.reltype),
    'schema', (SELECT pg_catalog.min(d.xmin::text)::int8 FROM pg_catalog.pg_depend d
        WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
            AND d.refclassid::int8 = 'pg_catalog.pg_namespace'::regclass::int8),
    -- TRUNCATE resets the row count, and gives consecutive numbers to the files of the table and an index.
    -- A rewrite uses the numbers in between for the types of its temporary table.
    'storage', CASE WHEN c.relkind = 'r' AND r.oid IS NULL THEN pg_catalog.json_build_object(
        'toast', c.reltoastrelid::int8, 'file', c.relfilenode::int8,
        'is_counted', c.reltuples >= 0 OR c.reltoastrelid = 0 AND c.relfilenode <> c.oid
            AND c.relfilenode::int8 + 1 <> ALL (ARRAY(
                SELECT (SELECT f.relfilenode::int8 FROM pg_catalog.pg_class f WHERE f.oid = x.indexrelid)
                FROM pg_catalog.pg_index x WHERE x.indrelid = c.oid))) END,
    -- A partition's token has its file, because neither its TRUNCATE nor its time as UNLOGGED is sent.
    -- It may already have had rows, unless the command that created it has also attached it. Another file
    -- than its first may mean that it has lost rows.
    'partitions', CASE WHEN c.relkind = 'p' THEN (
        WITH RECURSIVE tree (part, attached) AS (
            SELECT inhrelid, xmin FROM pg_catalog.pg_inherits WHERE inhparent = c.oid
            UNION ALL SELECT i.inhrelid, i.xmin FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = part)
        SELECT coalesce(pg_catalog.json_object_agg(
            part || '-' || attached || '-' || p.reltoastrelid || p.relpersistence::text
                || CASE WHEN p.relfilenode IN (0, part) THEN '' ELSE p.relfilenode::text END,
            CASE
                WHEN p.relfilenode NOT IN (0, part) THEN true
                WHEN a.xmin = attached AND EXISTS (SELECT FROM pg_catalog.pg_attribute h
                    WHERE h.attrelid = part AND h.attinhcount > 0 AND h.xmin = a.xmin AND h.cmin = a.cmin) THEN false
                WHEN p.relkind = 'r' AND pg_catalog.pg_relation_size(part) = 0 THEN false
                ELSE true END ORDER BY part), '{}')
        FROM tree JOIN pg_catalog.pg_class p ON p.oid = part
        JOIN pg_catalog.pg_attribute a ON a.attrelid = part AND a.attname = 'tableoid') END,
    'trigger', (SELECT e.xmin || '.' || (SELECT f.xmin FROM pg_catalog.pg_proc f WHERE f.oid = e.evtfoid)
        FROM pg_catalog.pg_event_trigger e WHERE e.evtname = :rewrite_trigger AND e.evtenabled = 'A'),
    'namespace', c.relnamespace::int8,
    'highest_column', c.relnatts,
    'dropped_columns', dropped, 'base_types', bases, 'missing', missing, 'cleared', cleared)
FROM (
    SELECT pg_catalog.array_agg(attnum ORDER BY attnum) FILTER (WHERE attisdropped) AS dropped,
        pg_catalog.json_object_agg(attnum, (
            SELECT nullif(typbasetype, 0)::int8 FROM pg_catalog.pg_type WHERE oid = atttypid) ORDER BY attnum)
            FILTER (WHERE atttypid >= 16384) AS bases,
        pg_catalog.json_object_agg(attnum, a.xmin::text::int8 ORDER BY attnum) FILTER (WHERE atthasmissing) AS missing,
        pg_catalog.json_object_agg(attnum, a.xmin::text::int8 ORDER BY attnum) FILTER (
            WHERE c.relfilenode <> c.oid AND a.xmin = c.xmin AND a.cmin::text::int8 > c.cmin::text::int8) AS cleared
    FROM pg_catalog.pg_attribute a WHERE attrelid = c.oid AND attnum > 0) attributes
