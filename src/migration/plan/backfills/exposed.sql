-- Returns those of the tables $1 whose column $2 a query could read, because it lacks the prefix $3, or because a
-- view, policy, function or generated column refers to it by its number.
SELECT name
FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[])) AS listed (name, column_name)
JOIN pg_catalog.pg_attribute a ON attrelid = pg_catalog.to_regclass(name)
WHERE attname = column_name OR attname = $3::text || column_name AND EXISTS (
    WITH RECURSIVE lineage (relation) AS (
        SELECT a.attrelid
        UNION SELECT inhparent FROM lineage JOIN pg_catalog.pg_inherits ON inhrelid = relation)
    SELECT FROM lineage
    JOIN pg_catalog.pg_attribute used ON (used.attrelid, used.attname) = (relation, a.attname)
    JOIN pg_catalog.pg_depend ON (refclassid, refobjid, refobjsubid) = ('pg_catalog.pg_class'::regclass, relation, used.attnum)
    LEFT JOIN pg_catalog.pg_rewrite w ON (w.tableoid, w.oid) = (classid, objid)
    WHERE deptype = 'n' AND classid <> ALL ('{pg_catalog.pg_constraint, pg_catalog.pg_trigger}'::regclass[])
        AND (ev_action IS NULL OR pg_catalog.strpos(ev_action::text, 'untorn_suspended') = 0))
