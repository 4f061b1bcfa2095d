-- One row for each table of the publication $1 that `members` lists. The subqueries look up one table
-- each, so the time grows with the number of tables, whatever the planner assumes about the catalog.
SELECT pg_catalog.row_to_json(entry)::text AS entry
FROM (:members) m (relation, row_filter, sent), LATERAL (
SELECT c.oid::int8, n.nspname AS namespace, c.relname AS name, c.reltuples AS estimate,
    m.row_filter, r.prattrs::text AS column_list, b.oid::text AS publication,
    pg_catalog.concat_ws('.', b.pubinsert, b.pubupdate, b.pubdelete, b.pubtruncate, coalesce(
        r.oid::text,
        (SELECT s.oid::text FROM pg_catalog.pg_publication_namespace s
         WHERE s.pnpubid = b.oid AND s.pnnspid = c.relnamespace),
        CASE WHEN c.relispartition THEN (
            SELECT pg_catalog.string_agg(l.oid::text, '.' ORDER BY l.oid) FROM pg_catalog.pg_publication_rel l
            WHERE l.prpubid = b.oid
                AND l.prrelid = ANY (ARRAY(SELECT relid FROM pg_catalog.pg_partition_ancestors(c.oid))))
        || '.' || (SELECT pg_catalog.sum(h.xmin::text::int8) FROM pg_catalog.pg_inherits h WHERE h.inhrelid = c.oid) END)) AS since,
    a.altered, a.generated, coalesce(a.columns, '[]') AS columns,
    -- pg_partition_tree() would lock every partition for as long as a copy's snapshot is held.
    (WITH RECURSIVE tree (part) AS (
         SELECT c.oid UNION ALL SELECT i.inhrelid FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = part)
     SELECT f.oid || ':' || f.relfilenode FROM pg_catalog.pg_class f
     WHERE f.oid = ANY (ARRAY(SELECT part FROM tree)) AND f.relfilenode <> 0 ORDER BY f.oid LIMIT 1) AS file,
    (:traces) AS traces,
    (:keys) AS keys,
    (SELECT coalesce(pg_catalog.json_object_agg(column_name, exact), '{}') FROM (:column_types) types) AS exact_types,
    CASE WHEN a.types IS NOT NULL THEN (:types) END AS types,
    -- pg_get_expr takes no lock if it is not given the table.
    CASE WHEN c.relispartition THEN (
        SELECT pg_catalog.json_build_object(
            'namespace', (SELECT nspname FROM pg_catalog.pg_namespace WHERE oid = p.relnamespace),
            'name', p.relname, 'bound', pg_catalog.pg_get_expr(c.relpartbound, 0))
        FROM pg_catalog.pg_class p
        WHERE p.oid = (SELECT inhparent FROM pg_catalog.pg_inherits WHERE inhrelid = c.oid)) END AS parent,
    (:creation) AS creation
FROM pg_catalog.pg_publication b
JOIN pg_catalog.pg_class c ON c.oid = m.relation
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
JOIN pg_catalog.pg_attribute made ON made.attrelid = c.oid AND made.attname = 'tableoid'
LEFT JOIN pg_catalog.pg_publication_rel r ON r.prpubid = b.oid AND r.prrelid = c.oid
CROSS JOIN LATERAL (SELECT :ignores_generated AS ignores_generated OFFSET 0) g
CROSS JOIN LATERAL (:columns) a
WHERE b.pubname = $1
OFFSET 0) entry
