-- The roles, which together form the unit 0.
SELECT 'role', '', quote_ident(rolname), '', '',
    array_remove(ARRAY[CASE WHEN rolsuper THEN 'superuser' END,
        CASE WHEN pg_has_role(oid, 'USAGE') THEN 'inherited' END,
        CASE WHEN pg_has_role(oid, 'MEMBER') THEN 'member' END], NULL),
    oid, oid::text, 0::int8, 0::oid
FROM pg_roles WHERE (0 = ANY ($1) OR $1 IS NULL)
