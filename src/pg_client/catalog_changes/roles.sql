-- A fingerprint of what src/migration/plan/roles/read.sql returns. It is much faster if there are
-- thousands of roles.
SELECT pg_catalog.sum(pg_catalog.hashtextextended(entry, 0))::text FROM (
    SELECT m::text FROM pg_catalog.pg_auth_members m
    UNION ALL SELECT (oid, rolname, rolsuper, rolinherit, rolcanlogin, rolbypassrls, rolreplication, rolconnlimit = 0)::text
    FROM pg_catalog.pg_roles
    UNION ALL SELECT (datdba, datacl, datconnlimit = 0, pg_catalog.pg_postmaster_start_time())::text
    FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()
    UNION ALL SELECT s::text FROM pg_catalog.pg_db_role_setting s
    UNION ALL SELECT pubname::text FROM pg_catalog.pg_publication
    UNION ALL SELECT subname::text FROM pg_catalog.pg_subscription
    UNION ALL SELECT slot_name::text FROM pg_catalog.pg_get_replication_slots() WHERE NOT temporary
    UNION ALL SELECT nspowner::text FROM pg_catalog.pg_namespace WHERE nspname = 'untorn'
    UNION ALL SELECT oid::text FROM pg_catalog.pg_proc WHERE proname = 'change_role') entries (entry)
