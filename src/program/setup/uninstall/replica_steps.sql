-- Returns the statements that release a replica's objects from untorn's role $1, each with its
-- stage and the table that it locks. The schemas $2 are dropped, and need no new owner.
--
-- Each statement is a transaction of its own. One for all would block every reader, and exceed the
-- lock table.
SELECT 'drop' AS stage,
    format('DROP TRIGGER untorn_guard ON %s;', tgrelid::regclass) AS sql,
    tgrelid::regclass::text AS locked
FROM pg_trigger
JOIN pg_proc p ON p.oid = tgfoid
JOIN pg_namespace n ON n.oid = pronamespace
WHERE tgname = 'untorn_guard' AND nspname IN ('pg_catalog', 'untorn', 'untorn_notes_guard')

UNION ALL
SELECT 'schema', format('ALTER %sDATABASE %I RESET default_transaction_read_only;',
    'ROLE ' || nullif(setrole, 0)::regrole || ' IN ', datname), NULL
FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase AND datname = current_database()
WHERE 'default_transaction_read_only=' || CASE setrole WHEN 0 THEN 'yes' ELSE 'no' END = ANY (setconfig)
    AND EXISTS (SELECT FROM pg_proc WHERE proname = 'set_read_only' AND pronamespace = to_regnamespace('untorn'))

UNION ALL
SELECT 'schema', format('DROP SCHEMA %I CASCADE;', nspname), NULL
FROM pg_namespace WHERE nspname IN ('untorn_notes_guard', 'untorn_notes_marks', 'untorn_notes_own')

UNION ALL
SELECT 'drop', format('DROP INDEX %s;', indexrelid::regclass), indrelid::regclass::text
FROM pg_index
JOIN pg_class c ON c.oid = indexrelid
WHERE relname ~ '^untorn_rows_[0-9]+$' AND NOT relispartition

UNION ALL
SELECT 'owner',
    format('ALTER TABLE %s OWNER TO CURRENT_USER;', c.oid::regclass),
    CASE WHEN relkind IN ('r', 'p') THEN c.oid::regclass::text END
FROM pg_class c
JOIN pg_namespace n ON n.oid = relnamespace
WHERE relowner = (SELECT oid FROM pg_roles WHERE rolname = $1)
    AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
    AND relpersistence <> 't'
    AND nspname::text <> ALL ($2)
    -- A sequence that belongs to a column changes its owner with its table.
    AND NOT (relkind = 'S' AND EXISTS (
        SELECT FROM pg_depend WHERE (classid, objid) = (c.tableoid, c.oid) AND deptype IN ('a', 'i')
    ))

-- A role's comment tells a daemon that the role is not the administrator's, so the comment stays
-- while another replica uses the role.
UNION ALL
SELECT 'comment', format('COMMENT ON ROLE %I IS NULL;', r.rolname), NULL
FROM pg_roles r, pg_database here, pg_roles me
WHERE datname = current_database()
    AND me.rolname = current_user
    AND shobj_description(r.oid, 'pg_authid') = 'created by untorn for database ' || here.oid
    AND NOT EXISTS (
        SELECT FROM pg_shdepend
        WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid AND dbid NOT IN (0, here.oid)
    )
    AND (me.rolsuper OR me.rolcreaterole AND NOT r.rolsuper AND (
        current_setting('server_version_num')::int < 160000
        OR pg_has_role(r.oid, 'MEMBER WITH ADMIN OPTION')
    ))

-- An administrator who is not a superuser controls the sources' owners through untorn's role, and
-- needs direct memberships once that is gone.
UNION ALL
SELECT DISTINCT 'membership',
    format('GRANT %s TO CURRENT_USER%s;', m.roleid::regrole,
        CASE WHEN has_options THEN ' WITH INHERIT TRUE, SET TRUE' END),
    NULL
FROM pg_auth_members m, pg_roles me,
    LATERAL (SELECT current_setting('server_version_num')::int >= 160000) v (has_options)
WHERE m.member = (SELECT oid FROM pg_roles WHERE rolname = $1)
    AND me.rolname = current_user AND me.rolcreaterole AND NOT me.rolsuper
    AND NOT pg_has_role(m.roleid, me.oid, 'MEMBER')
    AND (NOT has_options OR pg_has_role(m.roleid, 'MEMBER WITH ADMIN OPTION'))
    AND EXISTS (
        SELECT FROM pg_shdepend JOIN pg_database d ON d.oid = dbid
        WHERE refclassid = 'pg_authid'::regclass AND refobjid = m.roleid
            AND deptype = 'o' AND datname = current_database()
    )
    AND NOT EXISTS (
        SELECT FROM pg_auth_members own
        WHERE (own.roleid, own.member) = (m.roleid, me.oid)
            AND to_jsonb(own) ->> 'inherit_option' IS DISTINCT FROM 'false'
    )

ORDER BY sql
