-- The fields of `Traces`, in order, for the table `c` in the publication `b`.
SELECT ARRAY[
    b.pubowner || '.' || :options_version,
    (SELECT t.typowner || '.' || t.xmin FROM pg_catalog.pg_type t WHERE t.oid = c.reltype),
    (SELECT pg_catalog.min(d.xmin::text) FROM pg_catalog.pg_depend d
     WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
        AND d.refclassid::int8 = 'pg_catalog.pg_namespace'::regclass::int8),
    CASE WHEN c.relkind = 'r' AND r.oid IS NULL
        THEN pg_catalog.concat_ws('.', c.reltoastrelid, c.relfilenode, c.reltuples >= 0) END,
    -- A partition that was attached by a later transaction than the one that created it may already
    -- have had rows.
    CASE WHEN c.relkind = 'p' THEN (
        WITH RECURSIVE tree (part, attached) AS (
            SELECT inhrelid, xmin FROM pg_catalog.pg_inherits WHERE inhparent = c.oid
            UNION ALL SELECT i.inhrelid, i.xmin FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = part)
        SELECT coalesce(pg_catalog.string_agg(
            part || '-' || attached || '-' || p.reltoastrelid || p.relpersistence::text || CASE
                WHEN a.xmin = attached THEN ''
                WHEN p.relkind = 'r' AND pg_catalog.pg_relation_size(part) = 0 THEN ''
                ELSE '+' END, '.' ORDER BY part), '')
        FROM tree JOIN pg_catalog.pg_class p ON p.oid = part
        JOIN pg_catalog.pg_attribute a ON a.attrelid = part AND a.attname = 'tableoid') END,
    (SELECT e.xmin || '.' || (SELECT f.xmin FROM pg_catalog.pg_proc f WHERE f.oid = e.evtfoid)
     FROM pg_catalog.pg_event_trigger e WHERE e.evtname = :rewrite_trigger AND e.evtenabled = 'A'),
    c.relnamespace::text,
    pg_catalog.concat_ws('.', c.relnatts, dropped),
    bases, missing, cleared]
FROM (
    SELECT pg_catalog.string_agg(attnum::text, '.' ORDER BY attnum) FILTER (WHERE attisdropped) AS dropped,
        pg_catalog.string_agg(attnum || '-' || CASE WHEN atttypid >= 16384 THEN (
            SELECT nullif(typbasetype, 0) FROM pg_catalog.pg_type WHERE oid = atttypid) END,
            '.' ORDER BY attnum) AS bases,
        pg_catalog.string_agg(attnum || '-' || a.xmin, '.' ORDER BY attnum) FILTER (WHERE atthasmissing) AS missing,
        pg_catalog.string_agg(attnum || '-' || a.xmin, '.' ORDER BY attnum) FILTER (
            WHERE c.relfilenode <> c.oid AND a.xmin = c.xmin AND a.cmin::text::int8 > c.cmin::text::int8) AS cleared
    FROM pg_catalog.pg_attribute a WHERE attrelid = c.oid AND attnum > 0) attributes
