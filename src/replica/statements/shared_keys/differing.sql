-- One version of each table that differs from its visible row. $1 are the streams that have not left.
SELECT table_name, pg_catalog.left(key, 200) AS key,
    ARRAY(SELECT pg_catalog.jsonb_object_keys(differences)) AS columns,
    ARRAY(SELECT stream FROM untorn.shared_keys AS other
          WHERE (other.table_id, other.key_hash) = (version.table_id, version.key_hash)
          ORDER BY stream) AS streams
FROM pg_catalog.unnest($2::int8[]) AS id, LATERAL (
    SELECT * FROM untorn.shared_keys
    WHERE table_id = id AND differences IS NOT NULL AND (stream IS NULL OR stream = ANY ($1))
    LIMIT 1) AS version
