-- The transactions that the process $1 waits for. If it is NULL, the process is the owner's.
WITH locks AS MATERIALIZED (
    SELECT *,
           (locktype, database, relation, page, tuple, transactionid, classid, objid)::text AS tag
    FROM pg_locks
), waiting AS MATERIALIZED (
    SELECT pid, pg_blocking_pids(pid) AS blockers
    FROM pg_stat_get_activity(coalesce($1, (SELECT backend FROM untorn.progress), 0))
    WHERE wait_event_type = 'Lock'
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
