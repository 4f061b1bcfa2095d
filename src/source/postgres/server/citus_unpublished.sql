-- Returns what ALTER PUBLICATION must add to the publication $1, so that it has the schemas $2 and
-- the catalog tables of Citus that the stream needs. The result is NULL if nothing is missing.
SELECT pg_catalog.string_agg(lacks, ', ' ORDER BY lacks) AS missing
FROM pg_catalog.pg_publication p, LATERAL (
    SELECT pg_catalog.format('TABLES IN SCHEMA %I', n.nspname)
    FROM pg_catalog.pg_namespace n
    WHERE n.nspname = ANY ($2) AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_publication_namespace WHERE pnpubid = p.oid AND pnnspid = n.oid)
    UNION ALL
    SELECT 'TABLE ' || own
    FROM (VALUES ('pg_dist_placement'), ('pg_dist_transaction')) AS t (own)
    WHERE NOT EXISTS (
        SELECT FROM pg_catalog.pg_publication_rel
        WHERE prpubid = p.oid AND prrelid = own::regclass AND prqual IS NULL)
) AS l (lacks)
WHERE p.pubname = $1 AND NOT p.puballtables
