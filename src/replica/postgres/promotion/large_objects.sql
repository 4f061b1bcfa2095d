-- Returns a source's large objects by their owners and privileges, with the statements that grant those to the object %s.
-- `owner` is NULL for the objects that belong to untorn's role at the replica, as a superuser's tables do.
SELECT CASE WHEN NOT rolsuper AND rolname <> $1 THEN rolname::text END AS owner,
    ARRAY(
        SELECT pg_catalog.format('%s ON LARGE OBJECT %%s TO %s%s', 'GRANT ' || privilege_type,
            pg_catalog.replace(coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'), '%', '%%'),
            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
        FROM pg_catalog.aclexplode(nullif(acl, '{}')::aclitem[]) WHERE grantee <> lomowner) AS grants,
    oids
FROM (SELECT lomowner, lomacl::text AS acl, pg_catalog.array_agg(oid) AS oids
    FROM pg_catalog.pg_largeobject_metadata GROUP BY 1, 2) AS groups
JOIN pg_catalog.pg_roles ON oid = lomowner
