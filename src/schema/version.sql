-- A fingerprint of the catalog rows that describe.sql reads, without those of temporary tables.
WITH temporary AS MATERIALIZED (SELECT oid FROM pg_class WHERE relpersistence = 't')
SELECT concat_ws(' ', count(*), sum(hashint8extended(entry::int8, writer::text::int8)),
    (SELECT sum(hashtext(concat(rolname, rolsuper, pg_has_role(oid, 'USAGE')))) FROM pg_roles)) AS version
FROM (
    SELECT oid, xmin FROM pg_class
    UNION ALL SELECT attrelid, xmin FROM pg_attribute WHERE attnum > 0
    UNION ALL SELECT adrelid, xmin FROM pg_attrdef
    UNION ALL SELECT indrelid, xmin FROM pg_index
    UNION ALL SELECT greatest(conrelid, contypid), xmin FROM pg_constraint
    UNION ALL SELECT inhrelid, xmin FROM pg_inherits
    UNION ALL SELECT seqrelid, xmin FROM pg_sequence
    UNION ALL SELECT ev_class, xmin FROM pg_rewrite
    UNION ALL SELECT tgrelid, xmin FROM pg_trigger
    UNION ALL SELECT polrelid, xmin FROM pg_policy
    UNION ALL SELECT stxrelid, xmin FROM pg_statistic_ext
    UNION ALL SELECT objoid, xmin FROM pg_description
    UNION ALL SELECT greatest(oid, 16384), xmin FROM pg_namespace WHERE nspname !~ '^pg_'
    UNION ALL SELECT oid, xmin FROM pg_type WHERE typelem = 0 AND typrelid NOT IN (TABLE temporary)
    UNION ALL SELECT oid, xmin FROM pg_enum
    UNION ALL SELECT oid, xmin FROM pg_proc
    UNION ALL SELECT oid, xmin FROM pg_extension
    UNION ALL SELECT oid, xmin FROM pg_default_acl
    UNION ALL SELECT oid, xmin FROM pg_event_trigger
    UNION ALL SELECT oid, xmin FROM pg_collation
    UNION ALL SELECT oid, xmin FROM pg_operator
    UNION ALL SELECT oid, xmin FROM pg_opclass
    UNION ALL SELECT oid, xmin FROM pg_cast
    UNION ALL SELECT oid, xmin FROM pg_ts_parser
    UNION ALL SELECT oid, xmin FROM pg_ts_template
    UNION ALL SELECT oid, xmin FROM pg_ts_config
    UNION ALL SELECT mapcfg, xmin FROM pg_ts_config_map
    UNION ALL SELECT oid, xmin FROM pg_ts_dict) written (entry, writer)
WHERE entry >= 16384 AND entry NOT IN (TABLE temporary)
