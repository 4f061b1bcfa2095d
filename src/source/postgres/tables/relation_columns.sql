-- Returns the columns of the table $1, and whether the publication $2 may omit each.
SELECT a.attname::text,
    a.atthasdef OR a.atthasmissing OR a.attnotnull AS filled,
    a.attnum,
    a.atttypid,
    a.attgenerated <> '' OR EXISTS (
        SELECT FROM pg_catalog.pg_publication_rel r
        JOIN pg_catalog.pg_publication p ON p.oid = r.prpubid
        WHERE r.prrelid = a.attrelid AND p.pubname = $2 AND r.prattrs IS NOT NULL
    ) AS is_omitted,
    a.atttypmod
FROM pg_catalog.pg_attribute a
WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped
