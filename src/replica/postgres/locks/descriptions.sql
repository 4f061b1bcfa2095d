-- Describes those of the transactions $1 that still lock the relations $2, oldest first. The caller
-- fills in the name of the function that reports a session's activity.
--
-- These views have no statistics, so the planner would join them in nested loops. A window, a JSON
-- object and an IN under IS TRUE, which is hashed instead of joined, take linear time.
WITH locks AS (
    SELECT virtualtransaction, pid, relation,
        max(transactionid::text) OVER (PARTITION BY virtualtransaction) AS xid
    FROM pg_locks
    WHERE (virtualtransaction IN (SELECT unnest($1::text[]))) IS TRUE
),
prepared_by_xid AS (SELECT jsonb_object_agg(transaction::text, p) FROM pg_prepared_xacts p),
held AS (
    -- Any lock of a transaction matches if its relation in $2 is NULL.
    SELECT DISTINCT virtualtransaction, pid, matched.relation,
        (TABLE prepared_by_xid) -> xid AS prepared
    FROM locks, unnest(ARRAY[locks.relation, NULL]) AS matched (relation)
    WHERE (concat_ws(' ', virtualtransaction, matched.relation) IN (
        SELECT concat_ws(' ', b.virtualtransaction, b.relation)
        FROM unnest($1, $2::oid[]) AS b (virtualtransaction, relation))) IS TRUE
)
SELECT
    CASE WHEN h.pid IS NULL
    THEN format('the prepared transaction %L of user %s', prepared ->> 'gid', prepared ->> 'owner')
    ELSE format('process %s (%s)', h.pid, concat_ws(', ',
        coalesce('user ' || usename, 'autovacuum'),
        'application ' || quote_literal(nullif(a.application_name, '')),
        s.state,
        'its query began '
            || ceil(extract(epoch FROM clock_timestamp() - s.query_start)) || ' s ago',
        'its transaction '
            || ceil(extract(epoch FROM clock_timestamp() - s.xact_start)) || ' s ago'))
    END AS description,
    coalesce(relation::regclass::text, 'a row or another object') AS locked_object,
    coalesce('SELECT pg_terminate_backend(' || h.pid || ')',
             'COMMIT PREPARED or ROLLBACK PREPARED') AS end_statement,
    h.virtualtransaction
FROM held h
LEFT JOIN pg_stat_activity a USING (pid)
LEFT JOIN :activity(coalesce(h.pid, 0)) s ON true
ORDER BY s.xact_start, h.pid
