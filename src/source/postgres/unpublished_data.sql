-- Describes the tables that the publication $1 does not send, except those of unsent_data.sql.
WITH published AS (SELECT relid FROM pg_catalog.pg_get_publication_tables($1))
SELECT pg_catalog.format('unpublished tables: %s, such as %s',
    pg_catalog.count(*), pg_catalog.min(oid::regclass::text)) AS description
FROM pg_catalog.pg_class
WHERE relkind = 'r' AND oid >= 16384
    AND relpersistence = 'p'
    AND oid NOT IN (TABLE published)
    AND relnamespace::regnamespace::text <> 'untorn'
    AND coalesce(pg_catalog.pg_partition_root(oid), 0) NOT IN (TABLE published)
HAVING pg_catalog.count(*) > 0
