-- Sequences, except those of identity columns.
SELECT 'sequence', '', name, format('AS %s %s', seqtypid::regtype, options),
    format('DROP SEQUENCE %s CASCADE', name), NULL, relowner, oid::text, 0, oid
FROM relations JOIN sequences ON seqrelid = oid
UNION ALL SELECT 'property', r.name, 'OWNED BY', format('ALTER SEQUENCE %s OWNED BY %s.%I', r.name, attrelid::regclass, attname),
    format('ALTER SEQUENCE %s OWNED BY NONE', r.name), NULL, r.relowner, r.oid || 'OWNED BY', 0, r.oid
FROM relations r JOIN sequences ON seqrelid = r.oid JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
