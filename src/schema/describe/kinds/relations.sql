-- Tables and views, with their columns, constraints and indexes.
SELECT CASE relkind WHEN 'v' THEN 'view' WHEN 'm' THEN 'materialized view' ELSE 'table' END, '', name,
    CASE WHEN relkind = 'r' THEN '' WHEN relkind = 'p' THEN 'PARTITION BY ' || pg_get_partkeydef(oid)
        WHEN oid IN (SELECT ev_class FROM pg_rewrite w WHERE (w.tableoid, w.oid) IN (TABLE locked)) THEN 'LOCKED'
        WHEN relkind = 'v' THEN format('CREATE OR REPLACE VIEW %s%s AS', name,
            ' WITH (' || array_to_string(reloptions, ', ') || ')') || pg_get_viewdef(oid)
        ELSE 'CREATE MATERIALIZED VIEW ' || name || ' AS' || rtrim(pg_get_viewdef(oid), ';') || ' WITH NO DATA' END,
    format('DROP %s %s CASCADE', class, name),
    CASE WHEN relkind IN ('r', 'p') THEN ARRAY[relnamespace::regnamespace::text, quote_ident(relname)] END,
    relowner, oid::text, oid::int8, oid
FROM relations WHERE relkind <> 'S'
UNION ALL SELECT CASE attgenerated WHEN '' THEN 'column' ELSE 'generated column' END, parent, name,
    type || CASE attgenerated WHEN '' THEN '' ELSE collated || ' GENERATED ALWAYS AS (' || expression
        || CASE attgenerated WHEN 's' THEN ') STORED' ELSE ') VIRTUAL' END END,
    format('ALTER TABLE %s DROP %s CASCADE', parent, name),
    CASE attgenerated WHEN '' THEN ARRAY[collated, typname::text, CASE typbasetype WHEN 0 THEN typname::text
        ELSE (SELECT b.typname::text FROM bases b WHERE b.domain = atttypid AND b.next = 0) END] END,
    relowner, origin, attnum, attrelid
FROM columns WHERE relkind IN ('r', 'p')
UNION ALL SELECT p.kind, parent, p.what || ' of ' || name, CASE WHEN p.kind = 'restriction' AND EXISTS (
            SELECT FROM pg_constraint WHERE (conrelid, conkey[1], contype) = (attrelid, attnum, 'n') AND NOT convalidated)
        THEN format('ALTER TABLE %s ADD NOT NULL %s NOT VALID', parent, name) ELSE altered || p.added END,
    altered || p.removed, NULL,
    relowner, origin || p.what, 0, attrelid
FROM columns, LATERAL (VALUES
    (attnotnull, 'restriction', 'NOT NULL', 'SET NOT NULL', 'DROP NOT NULL'),
    (atthasdef AND attgenerated = '', 'default', 'DEFAULT', 'SET DEFAULT ' || expression, 'DROP DEFAULT'),
    (attstattarget >= 0, 'property', 'STATISTICS', 'SET STATISTICS ' || attstattarget, 'SET STATISTICS -1'),
    (attcompression <> '', 'property', 'COMPRESSION',
        CASE attcompression WHEN 'l' THEN 'SET COMPRESSION lz4' ELSE 'SET COMPRESSION pglz' END, 'SET COMPRESSION default'),
    (attstorage <> typstorage, 'property', 'STORAGE',
        'SET STORAGE ' || (ARRAY['plain', 'external', 'extended', 'main'])[strpos('pexm', attstorage::text)],
        'SET STORAGE ' || (ARRAY['plain', 'external', 'extended', 'main'])[strpos('pexm', typstorage::text)])
    ) p (applies, kind, what, added, removed)
WHERE applies
UNION ALL SELECT CASE contype WHEN 'c' THEN 'check' WHEN 'f' THEN 'foreign key' ELSE 'key' END, r.name,
    quote_ident(conname), CASE WHEN NOT indisvalid THEN 'INVALID' ELSE pg_get_constraintdef(k.oid) END,
    format('ALTER TABLE %s DROP CONSTRAINT %I CASCADE', r.name, conname), i.key, r.relowner, k.oid::text, k.oid::int8, r.oid
FROM relations r JOIN pg_constraint k ON conrelid = r.oid LEFT JOIN indexes i ON indexrelid = conindid AND contype <> 'f'
WHERE contype IN ('c', 'p', 'u', 'x') OR contype = 'f' AND conparentid = 0
UNION ALL SELECT CASE WHEN indisunique THEN 'unique index' ELSE 'index' END, parent, name,
    CASE WHEN indisvalid THEN method ELSE 'INVALID' END, format('DROP INDEX %s CASCADE', indexrelid::regclass),
    key, relowner, indexrelid::text, indexrelid::int8, indrelid
FROM indexes WHERE ('pg_class'::regclass::oid, indexrelid) NOT IN (TABLE members)
