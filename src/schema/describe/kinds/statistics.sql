-- Extended statistics.
SELECT p.kind, parent, what || name, added, removed, NULL, owner, oid || what, 0, stxrelid
FROM statistics, LATERAL (VALUES
    (true, 'property', '', CASE WHEN (catalog, oid) IN (TABLE locked) THEN 'LOCKED' ELSE pg_get_statisticsobjdef(oid) END,
        'DROP ' || target, relowner),
    (stxstattarget >= 0, 'property', 'the target of ', format('ALTER %s SET STATISTICS %s', target, stxstattarget),
        format('ALTER %s SET STATISTICS -1', target), relowner),
    (stxowner NOT IN (TABLE writer), 'owner', 'OWNER of ', format('ALTER %s OWNER TO %s', target, stxowner::regrole),
        format('ALTER %s OWNER TO CURRENT_USER', target), stxowner)) p (applies, kind, what, added, removed, owner)
WHERE applies
