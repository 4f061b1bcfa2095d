DO $$
DECLARE
    allowed name[];
    candidates name[];
    statement text;
BEGIN
    WITH tables AS MATERIALIZED (
        SELECT c.oid, relowner, relnamespace, relrowsecurity, relforcerowsecurity
        FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
        WHERE c.oid >= 16384 AND relkind IN ('r', 'p') AND relpersistence <> 't' AND nspname <> 'untorn'),
    owners AS MATERIALIZED (
        SELECT * FROM pg_catalog.pg_roles WHERE NOT rolsuper AND rolname <> current_user AND oid IN (
            SELECT relowner FROM tables
            UNION SELECT datdba FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))
    SELECT coalesce(pg_catalog.array_agg(rolname), '{}'), ARRAY(SELECT rolname FROM owners) INTO allowed, candidates
    FROM owners r WHERE NOT EXISTS (
        SELECT FROM tables t
        WHERE NOT pg_catalog.has_table_privilege(r.oid, t.oid, 'SELECT')
            OR NOT pg_catalog.has_schema_privilege(r.oid, relnamespace, 'USAGE')
            OR relrowsecurity AND NOT rolbypassrls
                AND (relforcerowsecurity OR NOT pg_catalog.pg_has_role(r.oid, relowner, 'USAGE')));
    -- The privileges on a table that the replica does not have are unknown.
    IF pg_catalog.to_regclass('untorn.missing') IS NOT NULL THEN
        IF EXISTS (SELECT table_name FROM untorn.missing
                   EXCEPT SELECT schemaname || '.' || tablename FROM pg_catalog.pg_tables) THEN
            allowed := '{}';
        END IF;
    END IF;

    -- This table tells these privileges from those that an administrator has granted.
    INSERT INTO untorn.dump_roles
    SELECT role, pg_catalog.has_schema_privilege(role, 'untorn', 'USAGE'), true FROM pg_catalog.unnest(allowed) AS role
    ON CONFLICT DO NOTHING;
    FOR statement IN
        SELECT pg_catalog.format('GRANT USAGE ON SCHEMA untorn TO %I', role) FROM pg_catalog.unnest(allowed) AS role
        WHERE NOT pg_catalog.has_schema_privilege(role, 'untorn', 'USAGE')
        UNION ALL SELECT pg_catalog.format('GRANT SELECT ON untorn.%I TO %I', relname, role)
        FROM pg_catalog.unnest(allowed) AS role, pg_catalog.pg_class c
        WHERE relnamespace = 'untorn'::regnamespace AND relkind IN ('r', 'S')
            AND NOT pg_catalog.has_table_privilege(role, c.oid, 'SELECT')
            AND (relname !~ '^copy_' OR pg_catalog.split_part(relname, '_', 2) IN (SELECT table_id::text FROM untorn.relations))
        UNION ALL SELECT pg_catalog.format('REVOKE SELECT ON ALL TABLES IN SCHEMA untorn FROM %1$I;
            REVOKE SELECT ON ALL SEQUENCES IN SCHEMA untorn FROM %1$I', role)
        FROM untorn.dump_roles JOIN pg_catalog.pg_roles ON rolname = role WHERE role <> ALL (allowed) AND may_read
        -- An owner may need it for untorn.wait_for. For any other role, it would only prevent DROP ROLE.
        UNION ALL SELECT pg_catalog.format('REVOKE USAGE ON SCHEMA untorn FROM %I', role)
        FROM untorn.dump_roles JOIN pg_catalog.pg_roles ON rolname = role WHERE role <> ALL (candidates) AND NOT had_usage
    LOOP
        EXECUTE statement;
    END LOOP;
    DELETE FROM untorn.dump_roles WHERE role <> ALL (candidates);
    UPDATE untorn.dump_roles SET may_read = NOT may_read WHERE may_read <> (role = ANY (allowed));
END $$
