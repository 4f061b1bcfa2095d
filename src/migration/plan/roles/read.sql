-- A server's roles as JSON: see `Roles` in mod.rs. It takes no lock on any table of a user.
WITH here AS (
    SELECT oid, coalesce(datacl, pg_catalog.acldefault('d', datdba)) AS acl,
        'created by untorn for database ' || oid AS mark, datname, datdba, datconnlimit, encoding, pg_catalog.to_jsonb(d) AS properties
    FROM pg_catalog.pg_database d WHERE datname = pg_catalog.current_database()),
roles AS MATERIALIZED (
    SELECT oid, rolname, rolsuper, rolinherit, rolcanlogin, rolbypassrls, rolreplication, rolconnlimit,
        '"' || pg_catalog.replace(rolname, '"', '""') || '"' AS name
    FROM pg_catalog.pg_roles),
settings AS MATERIALIZED (
:settings),
-- Since version 16, a membership has options, and each grantor has a row.
memberships AS (
    SELECT g.name AS "group", r.name AS member,
        pg_catalog.bool_or(coalesce((options ->> 'inherit_option')::boolean, r.rolinherit)) AS inherit,
        pg_catalog.bool_or(coalesce((options ->> 'set_option')::boolean, true)) AS set
    FROM pg_catalog.pg_auth_members m JOIN roles g ON g.oid = roleid JOIN roles r ON r.oid = m.member,
        pg_catalog.to_jsonb(m) AS options
    GROUP BY g.name, r.name)
SELECT pg_catalog.jsonb_build_object(
    'cluster', pg_catalog.concat(pg_catalog.pg_postmaster_start_time(), pg_catalog.current_setting('port')),
    'database', datname,
    'mark', mark,
    'has_options', pg_catalog.current_setting('server_version_num')::int >= 160000,
    'function', (SELECT prosrc FROM pg_catalog.pg_proc
        WHERE proname = 'change_role' AND pronamespace = pg_catalog.to_regnamespace('untorn')),
    'roles', (SELECT pg_catalog.jsonb_object_agg(name, CASE
        WHEN rolsuper THEN 'superuser'
        WHEN pg_catalog.starts_with(rolname, 'pg_') THEN 'predefined'
        WHEN r.oid IN (SELECT nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'untorn')
            OR rolname IN (SELECT pubname || '_reader' FROM pg_catalog.pg_publication)
                AND (rolreplication OR pg_catalog.pg_has_role(r.oid, pg_catalog.to_regrole('rds_replication'), 'MEMBER')) THEN 'untorns'
        WHEN r.oid IN (SELECT objoid FROM pg_catalog.pg_shdescription
            WHERE classoid = 'pg_catalog.pg_authid'::regclass AND description = mark) THEN 'created'
        ELSE 'ordinary' END) FROM roles r),
    'administrators', ARRAY(
        SELECT name FROM roles r, pg_catalog.pg_namespace
        WHERE nspname = 'untorn' AND NOT pg_catalog.pg_has_role(nspowner, r.oid, 'MEMBER') AND (
            r.oid IN (SELECT member FROM pg_catalog.pg_auth_members WHERE roleid = nspowner)
            OR rolname ~ '^(rds_superuser|rds_replication|(cloudsql|alloydb|neon_)superuser|azure_pg_admin|supabase_.*)$'
                AND pg_catalog.starts_with(pg_catalog.shobj_description(r.oid, 'pg_authid'), 'created by untorn') IS NOT TRUE)),
    'locale', pg_catalog.jsonb_build_object('encoding', pg_catalog.pg_encoding_to_char(encoding),
        'collate', properties -> 'datcollate', 'ctype', properties -> 'datctype', 'provider', properties -> 'datlocprovider',
        'name', coalesce(properties ->> 'datlocale', properties ->> 'daticulocale'), 'rules', properties -> 'daticurules'),
    'user_settings', ARRAY(
        SELECT name FROM settings LEFT JOIN pg_catalog.pg_settings USING (name)
        WHERE coalesce(context = 'user', pg_catalog.strpos(name, '.') > 0)),
    'custom_values', (
        SELECT coalesce(pg_catalog.jsonb_object_agg(digest, value), '{}') FROM settings WHERE pg_catalog.strpos(name, '.') > 0),
    'barred', ARRAY(SELECT name FROM roles WHERE rolcanlogin AND 0 IN (rolconnlimit, datconnlimit)),
    'replicators', ARRAY(SELECT name FROM roles WHERE rolreplication),
    'unreplicated', ARRAY(
        SELECT ARRAY['publication', pubname] FROM pg_catalog.pg_publication
        UNION SELECT ARRAY['replication slot', slot_name] FROM pg_catalog.pg_replication_slots WHERE datoid = here.oid AND NOT temporary
        UNION SELECT ARRAY['columnar table', relname] FROM pg_catalog.pg_am a,
            LATERAL (SELECT relname FROM pg_catalog.pg_class WHERE relam = a.oid OFFSET 0) c WHERE amname = 'columnar'
        UNION SELECT ARRAY['subscription', subname] FROM pg_catalog.pg_subscription WHERE subdbid = here.oid),
    'creators', ARRAY(
        SELECT coalesce(name, 'PUBLIC') FROM pg_catalog.aclexplode(acl) LEFT JOIN roles r ON r.oid = grantee
        WHERE privilege_type = 'CREATE'),
    'facts', ARRAY(
        SELECT pg_catalog.jsonb_build_object('member', m) FROM memberships m WHERE m.inherit OR m.set
        UNION SELECT pg_catalog.jsonb_build_object(fact, name)
        FROM roles, LATERAL (VALUES ('login', rolcanlogin), ('bypassrls', rolbypassrls), ('noinherit', NOT rolinherit)) a (fact, holds)
        WHERE holds
        UNION SELECT pg_catalog.jsonb_build_object('connect', coalesce(name, 'PUBLIC'))
        FROM pg_catalog.aclexplode(acl) LEFT JOIN roles r ON r.oid = grantee WHERE privilege_type = 'CONNECT'
        UNION SELECT pg_catalog.jsonb_build_object('ownsdatabase', name) FROM roles r WHERE r.oid = datdba
        UNION SELECT pg_catalog.jsonb_build_object('setting', pg_catalog.to_jsonb(s) - 'value') FROM settings s
        ORDER BY 1))::text
FROM here
