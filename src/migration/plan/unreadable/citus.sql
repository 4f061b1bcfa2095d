-- Marks the shard on which it fires. The mark has the name that Citus would give it, so that Citus drops it too.
CREATE OR REPLACE FUNCTION untorn.mark_shard() RETURNS trigger
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('CREATE STATISTICS untorn_notes_marks.%I ON (%s) FROM %s',
        TG_ARGV[0] || '_' || split_part(TG_TABLE_NAME, '_', -1), TG_ARGV[1], TG_RELID::regclass);
    RETURN NULL;
END $$;

-- Marks a table and its shards. Citus plans simple queries only at the workers, and refuses to pass on statistics on
-- an expression. A trigger is the way to run a statement on every shard within the coordinator's transaction.
CREATE OR REPLACE FUNCTION untorn.mark_on_citus(relation regclass, mark text, expression text) RETURNS void
    LANGUAGE plpgsql AS $$
DECLARE
    owner regrole := relowner FROM pg_catalog.pg_class WHERE oid = relation;
BEGIN
    -- When Citus moves a shard, the table's owner creates its mark again.
    IF NOT pg_catalog.has_schema_privilege(owner, 'untorn_notes_marks', 'CREATE') THEN
        EXECUTE format('GRANT USAGE, CREATE ON SCHEMA untorn_notes_marks TO %s', owner);
    END IF;
    SET LOCAL citus.enable_ddl_propagation = off;
    EXECUTE format('CREATE STATISTICS untorn_notes_marks.%I ON (%s) FROM %s', mark, expression, relation);
    EXECUTE format('ALTER STATISTICS untorn_notes_marks.%I OWNER TO %s', mark, owner);
    SET LOCAL citus.enable_ddl_propagation = on;
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = relation) THEN
        RETURN;
    END IF;

    -- The table's other triggers must not fire.
    SET LOCAL citus.propagate_set_commands = local;
    SET LOCAL session_replication_role = replica;
    SET LOCAL citus.propagate_set_commands = none;
    EXECUTE format('CREATE TRIGGER untorn_mark BEFORE DELETE ON %s EXECUTE FUNCTION untorn.mark_shard(%L, %L)',
        relation, mark, expression);
    EXECUTE format('ALTER TABLE %s ENABLE REPLICA TRIGGER untorn_mark', relation);
    -- No row has this address, which Citus cannot know.
    EXECUTE format('DELETE FROM %s WHERE ctid = %L', relation, '(0,0)');
    EXECUTE format('DROP TRIGGER untorn_mark ON %s', relation);
END $$
