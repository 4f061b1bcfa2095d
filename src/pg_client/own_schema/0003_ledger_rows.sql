-- Gives each top-level object its own row in untorn.schema_ledger. Version 0.2.0 kept all entries in one.
DO $$
DECLARE
    all_entries jsonb;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = 'untorn.schema_ledger'::regclass AND attname = 'one') THEN
        RETURN;
    END IF;
    SELECT entries::jsonb INTO all_entries FROM untorn.schema_ledger;
    DROP TABLE untorn.schema_ledger;
    CREATE TABLE untorn.schema_ledger (digest bytea PRIMARY KEY, entries text NOT NULL);
    INSERT INTO untorn.schema_ledger
    SELECT pg_catalog.sha256(pg_catalog.convert_to(coalesce(nullif(entry -> 0 ->> 'parent', ''), entry -> 0 ->> 'name'), 'UTF8')),
        pg_catalog.jsonb_agg(entry)::text
    FROM pg_catalog.jsonb_array_elements(all_entries) AS entry
    GROUP BY 1;
END $$;
