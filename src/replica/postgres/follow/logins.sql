-- A number that changes whenever somebody may have gained the use of a role.
SELECT (SELECT coalesce(pg_catalog.sum(pg_catalog.hashoid(oid)), 0) FROM pg_catalog.pg_roles WHERE rolcanlogin AND NOT rolsuper)
    + (SELECT coalesce(pg_catalog.sum((pg_catalog.hashoidextended(member, roleid::int8) >> 32)::int4), 0)
       FROM pg_catalog.pg_auth_members) AS logins
