-- Describes the backend $1, which started at least $2 seconds ago, or returns no row if it is gone. With $3,
-- it terminates a backend that still waits for its client, which releases the backend's locks.
--
-- A session that has set another role may hide its start time. The margin allows for a clock that was set.
SELECT wait_event IN ('ClientRead', 'ClientWrite') IS TRUE AS waits_for_client,
    CASE WHEN $3 AND wait_event IN ('ClientRead', 'ClientWrite') THEN pg_catalog.pg_terminate_backend(pid) END
        AS is_terminated
FROM pg_catalog.pg_stat_activity
WHERE pid = $1 AND pid <> pg_catalog.pg_backend_pid() AND usename = session_user
    AND (backend_start > pg_catalog.now() - ($2::float8 * 0.99 - 5) * interval '1 second') IS NOT TRUE
