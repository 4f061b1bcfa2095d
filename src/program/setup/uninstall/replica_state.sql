-- Describes the schema untorn, or returns no row if it does not exist.
SELECT pg_get_userbyid(nspowner)::text AS owner,
    pg_has_role(nspowner, 'USAGE') AS may_drop,
    -- DROP SCHEMA would take these objects with it. untorn's own triggers are not listed.
    ARRAY(
        SELECT DISTINCT pg_describe_object(d.classid, d.objid, d.objsubid)
        FROM (
            SELECT tableoid, oid FROM pg_class WHERE relnamespace = n.oid
            UNION ALL SELECT tableoid, oid FROM pg_type WHERE typnamespace = n.oid
            UNION ALL SELECT tableoid, oid FROM pg_proc WHERE pronamespace = n.oid
        ) inside (class, id)
        JOIN pg_depend d ON (d.refclassid, d.refobjid) = (class, id)
        WHERE d.deptype = 'n'
            AND (pg_identify_object_as_address(d.classid, d.objid, 0)).object_names[1]
                !~ '^untorn($|[._])'
            AND NOT EXISTS (
                SELECT FROM pg_trigger t
                WHERE (t.tableoid, t.oid) = (d.classid, d.objid)
                    -- Citus appends a shard's ID.
                    AND tgname ~ '^untorn_guard(_[0-9]+)?$'
            )
        -- The definition of a suspended object would be lost.
        UNION SELECT 'the suspended ' || (obj_description(oid, 'pg_proc')::jsonb ->> 'description')
        FROM pg_proc
        WHERE pronamespace = to_regnamespace('untorn_notes_own') AND proname ^@ 'saved_'
            AND obj_description(oid, 'pg_proc')::jsonb ->> 'state' = 'suspended'
    ) AS dependents
FROM pg_namespace n
WHERE nspname = 'untorn'
