-- Returns a text that changes when the statistics show a write to a system catalog. It also changes
-- every minute, and with every transaction if statistics are turned off.
SELECT pg_catalog.concat_ws(' ',
    pg_catalog.pg_postmaster_start_time(),
    pg_catalog.date_trunc('minute', pg_catalog.now()),
    CASE WHEN NOT pg_catalog.current_setting('track_counts')::boolean THEN pg_catalog.now() END,
    (SELECT pg_catalog.sum(
         pg_catalog.pg_stat_get_tuples_inserted(oid)
         + pg_catalog.pg_stat_get_tuples_updated(oid)
         + pg_catalog.pg_stat_get_tuples_deleted(oid))
     FROM pg_catalog.pg_class
     WHERE oid < 16384 AND relkind = 'r' AND relname <> 'pg_statistic'))
