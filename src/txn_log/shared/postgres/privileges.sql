-- Returns one row with the privileges on the log's tables that the user lacks, and whether the user
-- may vacuum them. VACUUM itself only warns if it is not allowed.
SELECT string_agg(wanted || ' on ' || name, ', ')
           FILTER (WHERE NOT has_table_privilege(c.oid, wanted)) AS missing,
       bool_and(pg_has_role(relowner, 'USAGE'))
           OR (SELECT pg_has_role(datdba, 'USAGE') FROM pg_database
               WHERE datname = current_database()) AS may_vacuum
FROM (VALUES ('head', 'UPDATE'),
             ('entry', 'DELETE'),
             ('part', 'DELETE'),
             ('heartbeat', 'UPDATE'),
             ('heartbeat', 'DELETE')) AS t (name, extra),
     LATERAL unnest(ARRAY['SELECT', 'INSERT', extra]) AS wanted,
     pg_class c
WHERE c.oid = name::regclass
  -- The table heartbeat is listed twice, but its SELECT and INSERT are reported only once.
  AND (extra = wanted OR (name, extra) <> ('heartbeat', 'DELETE'))
