-- These event triggers tell untorn which transactions change the schema.
DROP SCHEMA IF EXISTS :schema CASCADE;
CREATE SCHEMA :schema;
CREATE MATERIALIZED VIEW :schema.secret AS SELECT pg_catalog.gen_random_uuid()::text AS secret;
CREATE FUNCTION :schema.write_note() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET lock_timeout = '10ms' AS $$
BEGIN
    IF TG_EVENT = 'sql_drop' THEN
        PERFORM FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary;
    ELSE
        PERFORM FROM pg_event_trigger_ddl_commands()
        WHERE schema_name IS DISTINCT FROM 'pg_temp' AND command_tag NOT IN ('REFRESH MATERIALIZED VIEW', 'REINDEX');
    END IF;
    IF FOUND THEN
        PERFORM pg_logical_emit_message(true, ':schema', secret) FROM :schema.secret;
    END IF;
EXCEPTION WHEN OTHERS THEN
    NULL;  -- untorn also polls the catalog.
END $$;
CREATE FUNCTION :schema.uninstall() RETURNS void LANGUAGE sql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS 'DROP SCHEMA :schema CASCADE';
DO $$ DECLARE grantees text := (  -- Undo any default privileges.
    SELECT pg_catalog.concat_ws(', ', 'PUBLIC', pg_catalog.string_agg(DISTINCT grantee::regrole::text, ', '))
    FROM pg_catalog.pg_default_acl, pg_catalog.aclexplode(defaclacl)
    WHERE grantee <> 0 AND pg_catalog.pg_get_userbyid(grantee) <> current_user);
BEGIN
    EXECUTE pg_catalog.format('REVOKE ALL ON SCHEMA :schema FROM %1$s; REVOKE ALL ON :schema.secret FROM %1$s;
        REVOKE ALL ON ALL FUNCTIONS IN SCHEMA :schema FROM %1$s', grantees);
END $$;
GRANT USAGE ON SCHEMA :schema TO :role;
GRANT SELECT ON :schema.secret TO :role;
GRANT EXECUTE ON FUNCTION :schema.uninstall() TO :role;
CREATE EVENT TRIGGER :schema_ddl ON ddl_command_end EXECUTE FUNCTION :schema.write_note();
CREATE EVENT TRIGGER :schema_drop ON sql_drop EXECUTE FUNCTION :schema.write_note();
ALTER EVENT TRIGGER :schema_ddl ENABLE ALWAYS;
ALTER EVENT TRIGGER :schema_drop ENABLE ALWAYS;
