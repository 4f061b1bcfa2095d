-- The objects that would be dropped with the table $1, and whether the description of a schema
-- covers each completely. A sequence that the table only owns is kept.
WITH RECURSIVE dropped (catalog, object, part, how) AS (
    SELECT 'pg_catalog.pg_class'::regclass::oid, pg_catalog.to_regclass($1)::oid, 0, 'i'::"char"
    UNION
    SELECT next.*
    FROM dropped, LATERAL (
        SELECT classid, objid, objsubid, deptype
        FROM pg_catalog.pg_depend
        WHERE (refclassid, refobjid) = (catalog, object)
            AND NOT (
                deptype = 'a'
                AND classid = refclassid
                AND EXISTS (SELECT FROM pg_catalog.pg_sequence WHERE seqrelid = objid)
            )
        UNION ALL
        -- A view depends on its tables only through its SELECT rule.
        SELECT 'pg_catalog.pg_class'::regclass::oid, ev_class, 0, 'n'
        FROM pg_catalog.pg_rewrite w
        WHERE (w.tableoid, w.oid) = (catalog, object) AND ev_type = '1'
    ) AS next
)
SELECT
    coalesce(pg_catalog.pg_describe_object(catalog, object, part), $1) AS name,

    -- LOCK would lock a view's tables too, and with its owner's privileges.
    CASE relkind WHEN 'v'
        THEN pg_catalog.format('ALTER VIEW %s OWNER TO %s', object::regclass, relowner::regrole)
    END AS lock,

    coalesce(
        CASE catalog::regclass::text
            WHEN 'pg_class' THEN relpersistence = 'p' AND reltablespace = 0
                AND pg_catalog.pg_has_role(relowner, 'USAGE')
                AND CASE relkind
                    WHEN 'r' THEN object = pg_catalog.to_regclass($1) AND reloftype = 0
                        AND relam = (SELECT oid FROM pg_catalog.pg_am WHERE amname = 'heap')
                        AND (relispartition OR NOT EXISTS (
                            SELECT FROM pg_catalog.pg_inherits WHERE inhrelid = object))
                    WHEN 'm' THEN NOT relispopulated AND reloptions IS NULL
                    ELSE relkind IN ('i', 't', 'S', 'v')
                END
            WHEN 'pg_type' THEN how = 'i'
            WHEN 'pg_proc' THEN (
                SELECT pg_catalog.pg_has_role(proowner, 'USAGE') FROM pg_catalog.pg_proc f
                WHERE f.oid = object)
            -- A migration may yet replace a function with which a column is generated.
            WHEN 'pg_attrdef' THEN NOT EXISTS (
                SELECT FROM pg_catalog.pg_attrdef d
                JOIN pg_catalog.pg_attribute
                    ON (attrelid, attnum) = (adrelid, adnum) AND attgenerated <> ''
                JOIN pg_catalog.pg_depend
                    ON (classid, objid) = (catalog, object)
                    AND (refclassid, refobjid) <> ('pg_catalog.pg_class'::regclass, adrelid)
                WHERE d.oid = object)
            ELSE catalog = ANY (
                '{pg_constraint, pg_trigger, pg_policy, pg_rewrite, pg_statistic_ext}'
                    ::regclass[]::oid[])
        END,
        false
    )
    AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_depend
        WHERE (classid, objid) = (catalog, object) AND deptype IN ('e', 'x'))
    AND coalesce((pg_catalog.pg_identify_object(catalog, object, 0)).schema, '')
        !~ '^(untorn$|pg_temp)'
    -- A privilege that another role has granted would come back as the owner's grant.
    AND NOT EXISTS (
        SELECT FROM (
            SELECT relacl
            UNION ALL SELECT attacl FROM pg_catalog.pg_attribute WHERE attrelid = c.oid
        ) AS lists (acl), pg_catalog.aclexplode(acl)
        WHERE grantor <> relowner)
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_seclabel WHERE (classoid, objoid) = (catalog, object))
        AS is_described
FROM dropped
LEFT JOIN pg_catalog.pg_class c ON (c.tableoid, c.oid) = (catalog, object)
-- A table needs this mark only until the first cut.
WHERE NOT EXISTS (
    SELECT FROM pg_catalog.pg_statistic_ext x
    WHERE (x.tableoid, x.oid) = (catalog, object) AND stxname ^@ 'unreadable_uncopied_')
-- A view is usually newer than those that it reads, and a reader locks it before them.
ORDER BY object DESC
