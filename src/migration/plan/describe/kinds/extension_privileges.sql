-- The privileges on the objects of extensions.
-- An extension's objects belong to a superuser, so only revocations that hide rows follow (access/extensions.rs).
SELECT 'other', '', NULL, statement, statement, '',
    json_strip_nulls(json_build_object('of', 'extension_privilege', 'grantee', role, 'is_definer', nullif(is_definer, false))),
    10, statement, 0, oid
FROM (SELECT tableoid, oid, 'ROUTINE ' || oid::regprocedure, proowner, proacl, acldefault('f', proowner), prosecdef
    FROM pg_proc WHERE oid >= 16384 AND proacl IS NOT NULL AND (oid = ANY ($1) OR $1 IS NULL)
    UNION ALL SELECT tableoid, oid, 'TABLE ' || oid::regclass, relowner, relacl, NULL, false
    FROM pg_class WHERE oid >= 16384 AND relacl IS NOT NULL AND relkind IN ('r', 'p', 'v') AND (oid = ANY ($1) OR $1 IS NULL)
    ) o (catalog, oid, target, owner, acl, built_in, is_definer), LATERAL (
    SELECT role, format(CASE WHEN bool_or(is_current) THEN 'GRANT %s ON %s TO %s' ELSE 'REVOKE %s ON %s FROM %s' END, privilege_type, target, role)
    FROM (VALUES (acl, true), (coalesce((SELECT initprivs FROM pg_init_privs
            WHERE (objoid, classoid, objsubid) = (oid, catalog, 0)), built_in), false)) a (list, is_current),
        aclexplode(list), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS role
    WHERE grantee <> owner AND role <> quote_ident(current_user) AND privilege_type <> 'MAINTAIN'
    GROUP BY role, privilege_type HAVING bool_or(is_current) = bool_and(is_current)) s (role, statement)
WHERE (catalog, oid) IN (TABLE members)
