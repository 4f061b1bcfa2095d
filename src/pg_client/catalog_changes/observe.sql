-- The fields of an `Observation`. The fingerprints are computed only if a transaction has ended since the last one.
WITH server (commits) AS MATERIALIZED (
    SELECT pg_catalog.concat_ws(' ', pg_catalog.pg_postmaster_start_time(), pg_catalog.pg_current_snapshot()))
SELECT commits, total, entries,
    ({activity}) AS activity,
    pg_catalog.pg_current_snapshot()::text AS snapshot,
    pg_catalog.pg_current_wal_insert_lsn()::text AS wal_end,
    ({has_notes}) AS has_notes,
    ({roles}) AS roles
FROM server LEFT JOIN (
    SELECT * FROM ({fingerprints}) AS computed
    WHERE (TABLE server) <> pg_catalog.current_setting('untorn.known_commits') OFFSET 0) AS fingerprints ON true
