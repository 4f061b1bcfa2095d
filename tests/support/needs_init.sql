-- Whether a source has roles, settings or objects that the daemon's own role cannot set up, or another publication
-- or replica identity than `untorn init` would give it.
SELECT EXISTS (SELECT FROM pg_authid WHERE oid >= 16384 AND rolname <> 'untorn_reader')
    OR EXISTS (SELECT FROM pg_db_role_setting WHERE setrole <> 'untorn_reader'::regrole)
    OR EXISTS (SELECT FROM pg_event_trigger WHERE NOT starts_with(evtname, 'untorn_notes_untorn_reader'))
    OR EXISTS (SELECT FROM (SELECT oid FROM pg_extension UNION ALL SELECT oid FROM pg_default_acl
        UNION ALL SELECT oid FROM pg_cast UNION ALL SELECT oid FROM pg_opfamily
        UNION ALL SELECT oid FROM pg_foreign_data_wrapper) objects WHERE oid >= 16384)
    OR NOT EXISTS (SELECT FROM pg_publication p
        WHERE pubname = 'untorn' AND puballtables AND to_jsonb(p) ->> 'pubgencols' IS DISTINCT FROM 'n')
    OR EXISTS (SELECT FROM pg_class c WHERE oid >= 16384 AND relkind = 'r' AND relreplident IN ('d', 'n')
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary))
