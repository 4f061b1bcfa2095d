-- Returns a row for each generated column of the table $1 that is not among the columns $2, and
-- that the publication $3 does not send. Such columns matter only since PostgreSQL 18.
SELECT
FROM pg_catalog.pg_attribute
WHERE attrelid = $1 AND attgenerated <> '' AND attname <> ALL ($2::text[])
    AND pg_catalog.current_setting('server_version_num')::int >= 180000
    AND (attgenerated = 'v' OR NOT EXISTS (
        SELECT FROM pg_catalog.pg_publication p
        WHERE pubname = $3 AND pg_catalog.to_jsonb(p) ->> 'pubgencols' = 's'))
