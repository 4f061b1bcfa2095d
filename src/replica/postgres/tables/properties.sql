-- The properties of table $1, especially the side effects of writing to it.
SELECT
    c.relkind::text AS kind,
    EXISTS (SELECT FROM pg_catalog.pg_class u
            WHERE u.relpersistence = 'u' AND u.relkind = 'r'
              AND u.oid = ANY (tree.parts)) AS is_unlogged,
    -- Even rules that do not fire count, because the server refuses an upsert on their table.
    t.fires OR r.fires IS NOT NULL OR coalesce(k.is_mutable, false) AS is_order_sensitive,
    t.leaves_out OR coalesce(r.fires, false) AS may_suppress_rows,
    ARRAY(SELECT a.attname::text
          FROM pg_catalog.pg_partitioned_table p
          JOIN pg_catalog.pg_attribute a
            ON a.attrelid = p.partrelid AND a.attnum = ANY (p.partattrs::int2[])
          WHERE p.partrelid = c.oid) AS partition_key,
    ARRAY(SELECT pg_catalog.quote_ident(g.tgname)
          FROM pg_catalog.pg_trigger g
          JOIN pg_catalog.pg_constraint f ON f.oid = g.tgconstraint AND f.contype = 'f'
          WHERE g.tgrelid = c.oid AND g.tgisinternal AND g.tgenabled IN ('A', 'R')) AS firing_foreign_keys,
    EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus') AS has_citus,
    k.is_mutable IS NOT NULL AS has_check_functions,
    EXISTS (SELECT FROM pg_catalog.pg_trigger
            WHERE tgrelid = c.oid AND tgname = 'untorn_mirror_insert') AS is_mirrored,
    pg_catalog.obj_description(c.oid, 'pg_class') AS comment,
    pg_catalog.pg_has_role(c.relowner, 'USAGE') AS is_owned,
    (SELECT conname::text FROM pg_catalog.pg_constraint
     WHERE conrelid = c.oid AND contype = 'p') AS primary_key,
    ARRAY(SELECT conname::text FROM pg_catalog.pg_constraint
          WHERE conrelid = c.oid AND contype = 'c' AND NOT convalidated) AS not_valid
FROM pg_catalog.pg_class c,
-- The table and its partitions. pg_partition_tree would lock the partitions but not their parent.
-- A write to the parent could then deadlock with an ALTER TABLE, which locks the parent first.
LATERAL (
    WITH RECURSIVE below (part) AS (
        SELECT c.oid
        UNION ALL SELECT inhrelid FROM below JOIN pg_catalog.pg_inherits ON inhparent = part
        WHERE c.relkind = 'p')
    SELECT pg_catalog.array_agg(part) FROM below) AS tree (parts),
-- The functions in the constraints of the table and of its domains. OFFSET makes the server look each
-- constraint up. A join might read the dependencies of all constraints for every table.
LATERAL (
    SELECT pg_catalog.bool_or(f.provolatile <> 'i') AS is_mutable
    FROM pg_catalog.pg_constraint k
    CROSS JOIN LATERAL (
        SELECT refclassid, refobjid FROM pg_catalog.pg_depend
        WHERE classid = 'pg_catalog.pg_constraint'::regclass AND objid = k.oid OFFSET 0) AS d
    JOIN pg_catalog.pg_proc f
      ON d.refclassid = 'pg_catalog.pg_proc'::regclass AND f.oid = d.refobjid
    WHERE k.conrelid = c.oid
       OR k.contypid = ANY (ARRAY(SELECT atttypid FROM pg_catalog.pg_attribute
                                  WHERE attrelid = c.oid AND atttypid <> 0))) AS k,
-- The triggers that fire on replicated changes, including those of partitions. In tgtype, 3 means
-- BEFORE and FOR EACH ROW, and 28 has the bits for INSERT, DELETE and UPDATE.
LATERAL (
    SELECT pg_catalog.count(*) > 0 AS fires,
           coalesce(pg_catalog.bool_or(tgtype & 3 = 3), false) AS leaves_out
    FROM pg_catalog.pg_trigger
    WHERE tgrelid = ANY (tree.parts)
      AND tgenabled IN ('A', 'R') AND tgtype & 28 <> 0 AND NOT tgisinternal
      AND NOT pg_catalog.starts_with(tgname, 'untorn_mirror_')) AS t,
-- The rules, except ON SELECT. The result is NULL if there are none.
LATERAL (
    SELECT pg_catalog.bool_or(ev_enabled IN ('A', 'R')) AS fires
    FROM pg_catalog.pg_rewrite
    WHERE ev_class = c.oid AND ev_type <> '1') AS r
WHERE c.oid = pg_catalog.to_regclass($1::text)
