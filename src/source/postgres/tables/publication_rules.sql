-- Returns the rules by which the publication $1 covers new tables. See RULES in new_tables.rs.
WITH RECURSIVE b AS (
    SELECT oid, xmin AS altered, puballtables FROM pg_catalog.pg_publication WHERE pubname = $1
),
parents(oid, version) AS (
    SELECT prrelid, r.oid::text
    FROM pg_catalog.pg_publication_rel r
    JOIN b ON b.oid = prpubid
    JOIN pg_catalog.pg_class c ON c.oid = prrelid AND c.relkind = 'p'
    UNION ALL
    SELECT inhrelid, version || '.' || i.xmin
    FROM parents
    JOIN pg_catalog.pg_inherits i ON inhparent = parents.oid
    JOIN pg_catalog.pg_class c ON c.oid = inhrelid AND c.relkind = 'p'
),
rules(rule, version) AS (
    SELECT 'all', '' FROM b WHERE puballtables
    UNION ALL
    SELECT 'schema ' || pnnspid, s.oid::text
    FROM pg_catalog.pg_publication_namespace s JOIN b ON b.oid = pnpubid
    UNION ALL
    SELECT 'parent ' || oid, pg_catalog.min(version) FROM parents GROUP BY oid
)
SELECT rule,
    pg_catalog.concat_ws('.', b.oid, b.altered, version) AS version,
    bound::text::int8 + pg_catalog.age(bound::xid) AS next_xid
FROM rules, b, pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) AS s (bound)
