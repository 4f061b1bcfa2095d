DECLARE
    -- The sources' roles that existed before `untorn init`. Those that untorn has created have a comment.
    adopted constant text[] := :adopted;
    -- The applications' own settings that the sources had then. Other names could configure an extension.
    settings constant text[] := :settings;
    -- A change of a setting, a password or an extension's privilege continues with its details.
    action constant text := split_part(change, ' {', 1);
    details constant jsonb := substring(change FROM '[{].*');
    here constant oid := (SELECT oid FROM pg_database WHERE datname = current_database());
    mark constant text := 'created by untorn for database ' || here;
    target constant regrole := to_regrole(role_name);
    container constant regrole := to_regrole(group_name);
    is_created constant boolean := shobj_description(target, 'pg_authid') = mark;
    is_followed constant boolean := is_created OR role_name = ANY (adopted);
    grantee constant text := CASE role_name WHEN 'PUBLIC' THEN role_name ELSE target::text END;
    has_options constant boolean := current_setting('server_version_num')::int >= 160000;
    reach record;
    granted_by regrole;
    revoked_on text;
BEGIN
    -- What the group of a membership gives access to, or else the role itself.
    WITH RECURSIVE reached (id) AS (
        SELECT coalesce(container, target)::oid UNION SELECT roleid FROM reached JOIN pg_auth_members ON member = id)
    SELECT bool_or(rolsuper) AS has_superuser, bool_or(rolcreaterole OR rolcreatedb OR rolreplication) AS has_powers,
        bool_and((shobj_description(id, 'pg_authid') = mark OR '"' || replace(rolname, '"', '""') || '"' = ANY (adopted)) IS TRUE) AS is_followed,
        bool_or(used.elsewhere) IS TRUE AS has_other_database,
        bool_or(used.as_owner AND NOT pg_has_role(session_user, id, 'MEMBER')) IS TRUE AS has_untrusted_owner
    INTO reach
    FROM reached, LATERAL (SELECT * FROM pg_roles WHERE oid = id OFFSET 0) r, LATERAL (
        SELECT bool_or(dbid <> here AND (classid, objid) <> ('pg_database'::regclass, here)), bool_or(deptype = 'o')
        FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = id AND classid <> 'pg_auth_members'::regclass
        ) used (elsewhere, as_owner);

    IF change = 'CREATE' THEN
        EXECUTE format('CREATE ROLE %1$I NOLOGIN; COMMENT ON ROLE %1$I IS %2$L', (parse_ident(role_name))[1], mark);
    ELSIF change = 'GRANT CONNECT' THEN
        EXECUTE format('GRANT CONNECT ON DATABASE %I TO %s', current_database(), grantee);
    ELSIF change = 'REVOKE CONNECT' THEN
        EXECUTE format('REVOKE CONNECT ON DATABASE %I FROM %s CASCADE', current_database(), grantee);
    -- The privilege to read from an extension's object. A REVOKE without an effect would still change the catalog.
    ELSIF action IN ('REVOKE SELECT', 'REVOKE EXECUTE') THEN
        SELECT description INTO revoked_on
        FROM (SELECT tableoid, oid, 'TABLE ' || oid::regclass, relacl
            FROM pg_class WHERE oid = to_regclass(details ->> 'TABLE')
            UNION ALL SELECT tableoid, oid, 'ROUTINE ' || oid::regprocedure, coalesce(proacl, acldefault('f', proowner))
            FROM pg_proc WHERE oid = to_regprocedure(details ->> 'ROUTINE')) o (catalog, id, description, acl)
        JOIN pg_depend ON (classid, objid, deptype) = (catalog, id, 'e'), aclexplode(acl) a (giver, holder, privilege)
        WHERE holder = CASE role_name WHEN 'PUBLIC' THEN 0 ELSE target::oid END AND action = 'REVOKE ' || privilege;
        IF FOUND THEN
            EXECUTE format('%s ON %s FROM %s CASCADE', action, revoked_on, grantee);
        END IF;
    ELSIF change = 'REVOKE'
        AND (is_followed OR reach.is_followed OR NOT (reach.has_superuser OR reach.has_powers OR reach.has_other_database))
    THEN
        FOR granted_by IN SELECT grantor FROM pg_auth_members WHERE roleid = container AND member = target LOOP
            EXECUTE format('REVOKE %s FROM %s %s CASCADE', container, target,
                CASE WHEN has_options THEN 'GRANTED BY ' || granted_by END);
        END LOOP;
    -- A new member must gain nothing outside this database, and untorn must not come to trust another owner.
    ELSIF change = 'GRANT' AND reach.is_followed AND NOT (reach.has_superuser OR reach.has_powers OR reach.has_other_database)
        AND NOT (reach.has_untrusted_owner AND pg_has_role(session_user, target, 'MEMBER'))
    THEN
        EXECUTE format('GRANT %s TO %s %s', container, target,
            CASE WHEN has_options THEN format('WITH INHERIT %s, SET %s', inherits::text, sets::text) END);
    ELSIF container IS NOT NULL OR reach.has_superuser THEN
        RAISE insufficient_privilege;
    ELSIF action IN ('SET', 'RESET') AND details ->> 'name' = ANY (settings) THEN
        -- The server would log the context of an error, which has the value.
        BEGIN
            EXECUTE format('ALTER %s DATABASE %I %s %I %s',
                CASE WHEN role_name <> 'PUBLIC' THEN format('ROLE %s IN', target) END, current_database(),
                action, details ->> 'name', CASE action WHEN 'SET' THEN format('= %L', details ->> 'value') END);
        EXCEPTION WHEN OTHERS THEN
            RAISE insufficient_privilege;
        END;
    ELSIF action = 'PASSWORD' AND is_followed AND NOT (reach.has_powers OR reach.has_other_database) THEN
        -- A password that the replica's administrator has chosen has another fingerprint, and stays.
        PERFORM FROM pg_authid WHERE oid = target AND rolpassword IS NOT NULL AND :fingerprint = details ->> 'replaces';
        IF NOT FOUND THEN
            RAISE insufficient_privilege;
        END IF;
        EXECUTE format('ALTER ROLE %s PASSWORD %L VALID UNTIL %L',
            target, details ->> 'verifier', (details ->> 'expiry')::timestamp AT TIME ZONE 'UTC');
    ELSIF change = 'DROP' AND is_created THEN
        EXECUTE format('DROP ROLE %s', target);
    ELSIF change IN ('LOGIN', 'NOLOGIN', 'INHERIT', 'NOINHERIT', 'NOBYPASSRLS')
        AND (is_created OR NOT reach.has_other_database AND (is_followed OR NOT reach.has_powers))
    THEN
        EXECUTE format('ALTER ROLE %s %s', target, change);
    ELSE
        RAISE insufficient_privilege;
    END IF;
END
