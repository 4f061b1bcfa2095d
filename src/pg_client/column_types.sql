-- The exact type of each column of some tables, as JSON.
WITH RECURSIVE used AS MATERIALIZED (
    SELECT attrelid, attname, atttypid, atttypmod FROM pg_catalog.pg_attribute
    WHERE attrelid = :tables AND attnum > 0 AND NOT attisdropped),
part (top, top_modifier, path, attribute, type, modifier) AS (
    SELECT DISTINCT atttypid, atttypmod, ARRAY[]::int2[], ''::text COLLATE "C", atttypid, atttypmod FROM used
    UNION ALL
    SELECT p.top, p.top_modifier, p.path || i.nth, p.attribute || i.attribute, i.type, i.modifier
    FROM part p, LATERAL (SELECT * FROM pg_catalog.pg_type WHERE oid = p.type OFFSET 0) t, LATERAL (
        SELECT 0::int2, '', t.typbasetype, t.typtypmod WHERE t.typtype = 'd'
        UNION ALL SELECT 0::int2, '', t.typelem, p.modifier WHERE t.typtype = 'b' AND t.typcategory = 'A'
        UNION ALL SELECT a.attnum, '.' || a.attname, a.atttypid, a.atttypmod FROM pg_catalog.pg_attribute a
            WHERE t.typtype = 'c' AND a.attrelid = t.typrelid AND a.attnum > 0 AND NOT a.attisdropped) i (nth, attribute, type, modifier)),
resolved AS MATERIALIZED (
    SELECT top, top_modifier, pg_catalog.json_agg(pg_catalog.json_build_object(
        'name', CASE t.typtype WHEN 'e' THEN 'enum' ELSE t.typname::text END,
        'modifier', modifier, 'attribute', attribute) ORDER BY path) AS scalars
    FROM part, LATERAL (SELECT typname, typtype, typcategory FROM pg_catalog.pg_type WHERE oid = type OFFSET 0) t
    WHERE t.typtype NOT IN ('d', 'c') AND t.typcategory <> 'A' GROUP BY top, top_modifier)
SELECT attrelid, attname::text AS column_name, pg_catalog.json_build_object(
    'sql', CASE WHEN scalars IS NULL THEN '' ELSE pg_catalog.format_type(top, top_modifier) END,
    'scalars', coalesce(scalars, '[]')) AS exact
FROM used LEFT JOIN resolved ON top = atttypid AND top_modifier = atttypmod
