-- Returns a prepared transaction that has created or renamed one of the tables $1 or, if $1 is
-- NULL, one that has created any table and written to it. Its locks belong to no process.
WITH l AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks WHERE pid IS NULL)
SELECT gid
FROM l
JOIN l x USING (virtualtransaction)
JOIN pg_catalog.pg_prepared_xacts p
    ON p.transaction = x.transactionid AND p.database = pg_catalog.current_database()
WHERE CASE WHEN $1::oid[] IS NULL
    THEN l.mode = 'RowExclusiveLock' AND l.relation NOT IN (SELECT oid FROM pg_catalog.pg_class)
    ELSE l.mode = 'AccessExclusiveLock' AND l.relation = ANY ($1)
END
LIMIT 1
