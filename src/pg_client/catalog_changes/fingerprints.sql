-- A fingerprint of the catalog rows of each object that is not temporary. The second column lists them,
-- unless their total is $1: eight bytes each, an OID and a hash. mod.rs explains the entries 0 to 3.
-- Only the rows of relations are compared with `hidden`, because another catalog may use the same OIDs.
WITH hidden AS MATERIALIZED (
    SELECT oid FROM pg_catalog.pg_class WHERE relpersistence = 't' OR relnamespace = 'pg_toast'::regnamespace),
written (entry, place, writer) AS NOT MATERIALIZED (
    SELECT * FROM (
        SELECT oid, ctid, xmin FROM pg_catalog.pg_class
        UNION ALL SELECT attrelid, ctid, xmin FROM pg_catalog.pg_attribute WHERE attnum > 0
        UNION ALL SELECT adrelid, ctid, xmin FROM pg_catalog.pg_attrdef
        UNION ALL SELECT indrelid, ctid, xmin FROM pg_catalog.pg_index
        UNION ALL SELECT conrelid, ctid, xmin FROM pg_catalog.pg_constraint
        UNION ALL SELECT inhrelid, ctid, xmin FROM pg_catalog.pg_inherits
        UNION ALL SELECT seqrelid, ctid, xmin FROM pg_catalog.pg_sequence
        UNION ALL SELECT ev_class, ctid, xmin FROM pg_catalog.pg_rewrite
        UNION ALL SELECT tgrelid, ctid, xmin FROM pg_catalog.pg_trigger WHERE NOT tgisinternal
        UNION ALL SELECT polrelid, ctid, xmin FROM pg_catalog.pg_policy
        UNION ALL SELECT stxrelid, ctid, xmin FROM pg_catalog.pg_statistic_ext
        UNION ALL SELECT prrelid, ctid, xmin FROM pg_catalog.pg_publication_rel
        ) relations (entry, place, writer)
    WHERE entry >= 16384 AND entry NOT IN (TABLE hidden)
    UNION ALL SELECT * FROM (
        SELECT contypid, ctid, xmin FROM pg_catalog.pg_constraint
        UNION ALL SELECT objoid, ctid, xmin FROM pg_catalog.pg_description
        WHERE classoid <> 'pg_catalog.pg_class'::regclass OR objoid NOT IN (TABLE hidden)
        UNION ALL SELECT objid, ctid, xmin FROM pg_catalog.pg_depend
        WHERE deptype = 'e' AND (classid <> 'pg_catalog.pg_class'::regclass OR objid NOT IN (TABLE hidden))
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_type WHERE typelem = 0 AND typrelid NOT IN (TABLE hidden)
        UNION ALL SELECT enumtypid, ctid, xmin FROM pg_catalog.pg_enum
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_proc
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_default_acl
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_collation
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_operator
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_opclass
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_opfamily
        UNION ALL SELECT amopfamily, ctid, xmin FROM pg_catalog.pg_amop WHERE oid >= 16384
        UNION ALL SELECT amprocfamily, ctid, xmin FROM pg_catalog.pg_amproc WHERE oid >= 16384
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_event_trigger
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_conversion
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_language
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_am
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_foreign_data_wrapper
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_foreign_server
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_cast
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_ts_parser
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_ts_template
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_ts_config
        UNION ALL SELECT mapcfg, ctid, xmin FROM pg_catalog.pg_ts_config_map
        UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_ts_dict) objects (entry, place, writer)
    WHERE entry >= 16384
    UNION ALL SELECT oid, ctid, xmin FROM pg_catalog.pg_namespace WHERE nspname !~ '^pg_'
    UNION ALL SELECT objoid, ctid, xmin FROM pg_catalog.pg_description WHERE objoid = 2200 AND classoid = 'pg_catalog.pg_namespace'::regclass
    UNION ALL SELECT 0, ctid, xmin FROM pg_catalog.pg_extension
    UNION ALL SELECT 1, ctid, xmin FROM pg_catalog.pg_publication
    UNION ALL SELECT 1, ctid, xmin FROM pg_catalog.pg_publication_namespace
    UNION ALL SELECT 1, ctid, xmin FROM pg_catalog.pg_event_trigger
    UNION ALL SELECT 1, ctid, xmin FROM pg_catalog.pg_proc
        WHERE oid = ANY (ARRAY(SELECT evtfoid FROM pg_catalog.pg_event_trigger))
    UNION ALL SELECT 2, ctid, xmin FROM pg_catalog.pg_enum),
-- The place tells apart the versions that one transaction wrote. The difference of two ages identifies
-- an XID as well as its text does, and is much faster. A permanent XID has the highest age.
hashes (entry, hash) AS NOT MATERIALIZED (
    SELECT entry, pg_catalog.hashtidextended(place, coalesce(
        (nullif(pg_catalog.age(writer), 2147483647) - (SELECT pg_catalog.age('3'::xid)::int8)) & 4294967295, 0)) >> 32
    FROM written
    UNION ALL SELECT 3, pg_catalog.hashtext(pg_catalog.concat(oid, rolname, rolsuper,
        pg_catalog.pg_has_role(oid, 'USAGE'), pg_catalog.pg_has_role(oid, 'MEMBER'))) FROM pg_catalog.pg_roles
    UNION ALL SELECT 0, pg_catalog.hashoid(datdba) FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()
    UNION ALL SELECT 0, pg_catalog.hashtext(pg_catalog.version())),
entries (entry, hash) AS MATERIALIZED (SELECT entry, pg_catalog.sum(hash::int4) FROM hashes GROUP BY entry)
SELECT total, CASE WHEN total <> $1 THEN (
    SELECT pg_catalog.string_agg(pg_catalog.int8send((entry::int8 << 32) | (hash & 4294967295)), '') FROM entries) END AS entries
FROM (SELECT pg_catalog.sum(hash)::int8 FROM entries) t (total)
