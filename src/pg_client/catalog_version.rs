//! Two cheap queries that detect whether a server's tables may have changed since they were last
//! read.

/// A fingerprint that changes whenever a publication's tables, their types or event triggers change: the
/// number of catalog rows and a hash of their `xmin` values. Temporary tables, table row types and
/// array types are excluded.
pub const CATALOG: &str = "
    WITH c AS MATERIALIZED (
        SELECT oid, xmin FROM pg_catalog.pg_class WHERE relkind IN ('r', 'p', 'c') AND relpersistence <> 't'),
    written(catalog, entry, writer) AS (
        SELECT 1, oid, xmin FROM c
        UNION ALL SELECT 2, attrelid, xmin FROM pg_catalog.pg_attribute
            WHERE attnum > 0 AND attrelid >= 16384 AND attrelid IN (SELECT oid FROM c)
        UNION ALL SELECT 3, indexrelid, xmin FROM pg_catalog.pg_index WHERE indrelid >= 16384 AND indrelid IN (SELECT oid FROM c)
        UNION ALL SELECT 4, inhrelid, xmin FROM pg_catalog.pg_inherits
        UNION ALL SELECT 5, oid, xmin FROM pg_catalog.pg_namespace WHERE nspname NOT LIKE 'pg\\_%'
        UNION ALL SELECT 6, oid, xmin FROM pg_catalog.pg_type WHERE oid >= 16384 AND typelem = 0 AND typrelid = 0
        UNION ALL SELECT 7, oid, xmin FROM pg_catalog.pg_enum
        UNION ALL SELECT 8, oid, xmin FROM pg_catalog.pg_publication
        UNION ALL SELECT 9, oid, xmin FROM pg_catalog.pg_publication_rel
        UNION ALL SELECT 10, oid, xmin FROM pg_catalog.pg_publication_namespace
        UNION ALL SELECT 11, oid, xmin FROM pg_catalog.pg_event_trigger)
    SELECT pg_catalog.concat_ws(' ', pg_catalog.count(*),
        pg_catalog.sum(pg_catalog.hashint8extended(entry::int8 * 16 + catalog, writer::text::int8)))
    FROM written";

/// A fingerprint of the server's write activity: the end of the WAL; the start time, because
/// another server may reach the same LSN; and the current snapshot, because a commit becomes
/// visible some time after its WAL is written.
pub const WAL: &str = "SELECT pg_catalog.concat_ws(' ', pg_catalog.pg_current_wal_insert_lsn(),
    pg_catalog.pg_postmaster_start_time(), pg_catalog.pg_current_snapshot())";
