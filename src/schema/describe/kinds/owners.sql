-- The owner of each object in `owned`.
SELECT 'owner', name, 'OWNER', format('ALTER %s %s OWNER TO %s', class, name, owner::regrole),
    format('ALTER %s %s OWNER TO CURRENT_USER', class, name), NULL, owner, oid::text, 0, oid
FROM owned WHERE owner NOT IN (TABLE writer)
