WITH differing AS (
    SELECT DISTINCT table_id, pg_catalog.jsonb_object_keys(differences) AS column_name
    FROM untorn.shared_keys WHERE differences IS NOT NULL),
dropped AS (
    SELECT table_id, pg_catalog.array_agg(column_name) AS names
    FROM differing JOIN untorn.relations USING (table_id)
    WHERE pg_catalog.to_regclass(name) IS NOT NULL AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_attribute
        WHERE attrelid = pg_catalog.to_regclass(name) AND attname IN (column_name, 'untorn_unfilled_' || column_name))
    GROUP BY table_id)
UPDATE untorn.shared_keys AS version SET differences = NULLIF(differences - names, '{}')
FROM dropped WHERE version.table_id = dropped.table_id AND differences ?| names
