-- Describes the event triggers whose functions are in the schema $1. Returns no row unless that
-- schema exists and belongs to an administrator.
SELECT
    (SELECT pg_catalog.count(*) FROM pg_catalog.pg_event_trigger
     WHERE evtenabled = 'A'
         AND n.oid = (SELECT pronamespace FROM pg_catalog.pg_proc WHERE oid = evtfoid))
        AS enabled_triggers,
    (SELECT pg_catalog.substring(prosrc, '[-0-9a-f]{36}') FROM pg_catalog.pg_proc
     WHERE proname = 'write_note' AND pronamespace = n.oid)
        AS token,
    EXISTS (SELECT FROM pg_catalog.pg_proc WHERE proname = 'definitions' AND pronamespace = n.oid)
        AS has_definitions,
    (SELECT pg_catalog.substring(prosrc, 'revision ([0-9a-f]{16})') FROM pg_catalog.pg_proc
     WHERE proname = 'definitions' AND pronamespace = n.oid)
        AS revision
FROM pg_catalog.pg_namespace n
WHERE nspname = $1::pg_catalog.name AND nspowner IN (:administrators)
