-- Returns an unused name for untorn's role $1, if that owns a SECURITY DEFINER function outside the
-- schemas $2, which are dropped. Otherwise there is no row.
SELECT name
FROM generate_series(1, 1000) AS number, concat('replicated_owner', '_' || nullif(number, 1)) AS name
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = name) AND EXISTS (
    SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
    WHERE prosecdef AND proowner = (SELECT oid FROM pg_roles WHERE rolname = $1)
        AND nspname::text <> ALL ($2) AND NOT starts_with(nspname, 'untorn_notes_'))
ORDER BY number LIMIT 1
