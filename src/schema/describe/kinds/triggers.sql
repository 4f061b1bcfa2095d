-- Triggers, rules and policies.
SELECT lower(a.class), r.name, quote_ident(a.name),
    definition || CASE WHEN is_disabled THEN format('; ALTER TABLE %s DISABLE %s %I', r.name, a.class, a.name) ELSE '' END,
    format('DROP %s %I ON %s', a.class, a.name, r.name),
    ARRAY(SELECT 'restrictive' FROM pg_policy p WHERE (p.tableoid, p.oid) = (catalog, a.oid) AND NOT polpermissive),
    relowner, a.oid::text, 0, r.oid
FROM attached a JOIN relations r ON r.oid = relation
UNION ALL SELECT 'property', name, format('the state of trigger %I', t.tgname),
    format('ALTER TABLE ONLY %s %s TRIGGER %I', name, own, t.tgname),
    format('ALTER TABLE ONLY %s %s TRIGGER %I', name, inherited, t.tgname), NULL, relowner, t.oid::text, 0, r.oid
FROM relations r JOIN pg_trigger t ON tgrelid = r.oid AND NOT tgisinternal JOIN pg_trigger p ON p.oid = t.tgparentid,
    LATERAL (SELECT CASE WHEN t.tgenabled IN ('D', 'R') THEN 'DISABLE' ELSE 'ENABLE' END,
        CASE WHEN p.tgenabled IN ('D', 'R') THEN 'DISABLE' ELSE 'ENABLE' END) s (own, inherited)
WHERE relispartition AND own <> inherited AND t.tgname <> 'untorn_guard'
UNION ALL SELECT 'detail', r.name, what, '', '', NULL, relowner, r.oid || what, 0, r.oid
FROM relations r JOIN (
    SELECT relation, format('ENABLE %s of %s %I', CASE state WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END, class, name)
    FROM (SELECT tgrelid, 'TRIGGER', tgname, tgenabled FROM pg_trigger WHERE NOT tgisinternal AND tgname <> 'repack_trigger'
            AND NOT starts_with(tgname, 'untorn_mirror_')
        UNION ALL SELECT ev_class, 'RULE', rulename, ev_enabled FROM pg_rewrite) s (relation, class, name, state)
    WHERE state IN ('A', 'R') AND (relation = ANY ($1) OR $1 IS NULL)
    -- The condition of this trigger names the table that shows a detached partition's rows.
    UNION ALL SELECT tgrelid, 'the mirror in ' || refobjid::regclass
    FROM pg_trigger t JOIN pg_depend ON (classid, objid, refclassid) = (t.tableoid, t.oid, 'pg_class'::regclass)
    WHERE tgname = 'untorn_mirror_insert' AND refobjid <> tgrelid AND (tgrelid = ANY ($1) OR $1 IS NULL)
    ) d (relation, what) ON relation = r.oid
