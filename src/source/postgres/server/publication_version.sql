-- A text that changes whenever ALTER PUBLICATION may have published more changes. Every other way to publish
-- a table waits for its writers.
SELECT pg_catalog.concat_ws(' ', b.oid, b.xmin,
    (SELECT pg_catalog.count(*) || ':' || pg_catalog.sum(oid::int8)
     FROM (SELECT oid FROM pg_catalog.pg_publication_rel WHERE prpubid = b.oid
           UNION ALL SELECT oid FROM pg_catalog.pg_publication_namespace WHERE pnpubid = b.oid) members))
FROM pg_catalog.pg_publication b WHERE b.pubname = :publication
