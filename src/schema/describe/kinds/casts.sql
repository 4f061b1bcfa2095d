-- Casts.
-- untorn writes and compares values by casting them from and to text, so a function must not take that over.
SELECT CASE WHEN castmethod = 'f' AND 'text'::regtype IN (castsource, casttarget) THEN 'other' ELSE 'cast' END,
    '', name, format('CREATE %s %s%s', name,
        CASE castmethod WHEN 'f' THEN 'WITH FUNCTION ' || castfunc::regprocedure WHEN 'i' THEN 'WITH INOUT' ELSE 'WITHOUT FUNCTION' END,
        CASE castcontext WHEN 'a' THEN ' AS ASSIGNMENT' WHEN 'i' THEN ' AS IMPLICIT' END),
    format('DROP %s CASCADE', name), NULL, coalesce((SELECT proowner FROM pg_proc f WHERE f.oid = castfunc), 10),
    oid::text, oid::int8, oid
FROM pg_cast c, format('CAST (%s AS %s)', castsource::regtype, casttarget::regtype) AS name
WHERE oid >= 16384 AND (c.tableoid, oid) NOT IN (TABLE members) AND (oid = ANY ($1) OR $1 IS NULL)
