-- The objects whose descriptions may differ if the objects $1 have changed: those, what depends on them,
-- and the tables and types that any of them belongs to. The result is NULL if more than about $2 objects
-- depend on them. An OID in $1 or in the result stands for the objects of all catalogs that have it, so the result
-- may have more than is needed. OFFSET 0 forces index lookups, because the catalog often has no statistics.
WITH RECURSIVE dependents (classid, objid) AS (
    SELECT class::oid, changed FROM pg_catalog.unnest($1::oid[]) AS changed, pg_catalog.unnest(
        '{pg_catalog.pg_class, pg_catalog.pg_type, pg_catalog.pg_proc, pg_catalog.pg_namespace, pg_catalog.pg_collation,
          pg_catalog.pg_operator, pg_catalog.pg_opclass, pg_catalog.pg_ts_config, pg_catalog.pg_ts_dict,
          pg_catalog.pg_ts_parser, pg_catalog.pg_ts_template}'::regclass[]) AS class
    UNION SELECT next.* FROM dependents known, LATERAL (
        SELECT classid, objid FROM pg_catalog.pg_depend WHERE refclassid = known.classid AND refobjid = known.objid
        UNION ALL SELECT 'pg_catalog.pg_type'::regclass, reltype FROM pg_catalog.pg_class
        WHERE tableoid = known.classid AND oid = known.objid AND relkind = 'c'
        OFFSET 0) next),
-- Each changed object is there once for each of the 11 catalogs above.
most (count) AS (SELECT 11 * pg_catalog.cardinality($1) + $2::int4),
listed AS MATERIALIZED (SELECT objid FROM dependents LIMIT (TABLE most))
SELECT CASE WHEN (SELECT pg_catalog.count(*) FROM listed) < (TABLE most) THEN ARRAY(
SELECT DISTINCT object FROM (SELECT DISTINCT objid FROM listed) found, LATERAL (
    SELECT found.objid
    UNION ALL SELECT indrelid FROM pg_catalog.pg_index WHERE indexrelid = found.objid
    UNION ALL SELECT greatest(conrelid, contypid) FROM pg_catalog.pg_constraint WHERE oid = found.objid
    UNION ALL SELECT adrelid FROM pg_catalog.pg_attrdef WHERE oid = found.objid
    UNION ALL SELECT ev_class FROM pg_catalog.pg_rewrite WHERE oid = found.objid
    UNION ALL SELECT tgrelid FROM pg_catalog.pg_trigger WHERE oid = found.objid
    UNION ALL SELECT polrelid FROM pg_catalog.pg_policy WHERE oid = found.objid
    UNION ALL SELECT stxrelid FROM pg_catalog.pg_statistic_ext WHERE oid = found.objid
    UNION ALL SELECT amopfamily FROM pg_catalog.pg_amop WHERE oid = found.objid
    UNION ALL SELECT amprocfamily FROM pg_catalog.pg_amproc WHERE oid = found.objid
    -- These name an object that depends on them.
    UNION ALL SELECT rngtypid FROM pg_catalog.pg_range WHERE rngmultitypid = found.objid
    UNION ALL SELECT other FROM pg_catalog.pg_operator, pg_catalog.unnest(ARRAY[oprcom, oprnegate]) AS other
    WHERE oid = found.objid AND other <> 0
    -- The sequence of an identity column.
    UNION ALL SELECT refobjid FROM pg_catalog.pg_depend d
    WHERE classid = 'pg_catalog.pg_class'::regclass AND d.objid = found.objid AND deptype = 'i' AND refobjsubid > 0
    OFFSET 0) objects (object)) END AS objects
