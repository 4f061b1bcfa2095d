-- Returns untorn's SECURITY DEFINER functions that Citus has distributed although PUBLIC may not call
-- them. Their statements drop them on all nodes, and create them again only at the coordinator, with
-- the same owner and privileges. That works in every version of Citus, and within a transaction.
SELECT name, concat_ws(E';\n',
    'DROP FUNCTION ' || name,
    'SET LOCAL citus.enable_ddl_propagation = off',
    pg_get_functiondef(p.oid),
    -- Default privileges may have granted more than the function had.
    format('REVOKE ALL ON FUNCTION %s FROM PUBLIC%s', name, (
        SELECT string_agg(DISTINCT ', ' || grantee::regrole, '')
        FROM pg_default_acl, aclexplode(defaclacl)
        WHERE defaclobjtype = 'f' AND pg_get_userbyid(defaclrole) = current_user AND grantee <> 0)),
    format('ALTER FUNCTION %s OWNER TO %s', name, proowner::regrole),
    (SELECT string_agg(format('GRANT EXECUTE ON FUNCTION %s TO %s', name, grantee::regrole), E';\n')
        FROM aclexplode(proacl)),
    'SET LOCAL citus.enable_ddl_propagation = on;') AS statements
FROM pg_proc p
JOIN pg_namespace n ON n.oid = pronamespace
JOIN pg_dist_object ON (classid, objid) = (p.tableoid, p.oid),
    format('%I.%I(%s)', nspname, proname, oidvectortypes(proargtypes)) AS name
WHERE nspname IN ('untorn', 'untorn_notes_own') AND prosecdef
    AND NOT has_function_privilege('public', p.oid, 'EXECUTE')
ORDER BY name
