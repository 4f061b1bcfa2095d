-- Returns the populated materialized views that read the tables $1, also through a parent or
-- another view. Those of other roles, such as an analyst's, are not untorn's to change.
WITH RECURSIVE uses (used, reader) AS (
    SELECT refobjid, ev_class
    FROM pg_catalog.pg_rewrite w
    JOIN pg_catalog.pg_depend ON (classid, objid) = (w.tableoid, w.oid)
    WHERE ev_type = '1' AND refclassid = 'pg_catalog.pg_class'::regclass
    UNION SELECT inhrelid, inhparent FROM pg_catalog.pg_inherits
), readers (relation) AS (
    SELECT pg_catalog.to_regclass(quoted)::oid FROM pg_catalog.unnest($1::text[]) AS quoted
    UNION SELECT reader FROM readers JOIN uses ON used = relation
)
SELECT c.oid::regclass::text AS name
FROM readers JOIN pg_catalog.pg_class c ON c.oid = relation
WHERE relkind = 'm' AND relispopulated AND pg_catalog.pg_has_role(relowner, 'USAGE')
