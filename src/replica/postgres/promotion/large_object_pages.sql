-- Returns at most $3 pages of large objects, after the page $2 of the object $1.
SELECT loid, pageno, pageno::int8 * (pg_catalog.current_setting('block_size')::int8 / 4) AS start, data
FROM pg_catalog.pg_largeobject
WHERE (loid, pageno) > ($1::oid, $2::int4)
ORDER BY loid, pageno LIMIT $3
