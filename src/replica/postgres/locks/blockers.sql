-- The transactions that the process $1 waits for. If it is NULL, the process is the owner's.
-- At a commit on Citus, its gate waits in its place.
WITH locks AS MATERIALIZED (
    SELECT *,
           (locktype, database, relation, page, tuple, transactionid, classid, objid)::text AS tag
    FROM pg_locks
), waiting AS MATERIALIZED (
    SELECT pid, array_remove(pg_blocking_pids(pid), worker) AS blockers
    FROM coalesce($1::int, (SELECT backend FROM untorn.progress), 0) AS worker, pg_stat_get_activity(NULL)
    WHERE wait_event_type = 'Lock' AND (pid = worker OR application_name = 'untorn gate of ' || worker)
)
SELECT virtualtransaction, l.pid, relation,
       bool_and(mode IN ('AccessShareLock', 'RowShareLock')) AS is_reader
FROM waiting, locks l
-- Reading pg_locks is expensive, so that happens only while the process waits.
WHERE EXISTS (TABLE waiting)
  AND coalesce(l.pid, 0) = ANY (blockers)
  -- An array is computed once, whereas a join might scan the locks again for each lock.
  AND tag = ANY (ARRAY(SELECT tag FROM locks JOIN waiting USING (pid) WHERE NOT granted))
GROUP BY 1, 2, 3
