-- Splits the names in untorn.schema_ledger into an aspect and a name. Before 0.5.0, they were phrases such as
-- NOT NULL of "id". A row is a JSON array of pairs, each of an ID and its entry.
WITH prefixes (kind, prefix, aspect) AS (VALUES
    ('version', 'VERSION', '"itself"'),
    ('restriction', 'CONSTRAINT ', '"itself"'),
    ('restriction', 'NOT NULL', '"not_null"'),
    ('default', 'DEFAULT', '"default"'),
    ('default', 'IDENTITY', '"identity"'),
    ('owner', 'OWNER of STATISTICS ', '"statistics_owner"'),
    ('owner', 'OWNER', '"itself"'),
    ('privileges', 'for ', '"itself"'),
    ('property', 'CLUSTER', '"cluster"'),
    ('property', 'COMMENT on CONSTRAINT ', '{"comment_on": "constraint"}'),
    ('property', 'COMMENT on INDEX ', '{"comment_on": "index"}'),
    ('property', 'COMMENT on POLICY ', '{"comment_on": "policy"}'),
    ('property', 'COMMENT on RULE ', '{"comment_on": "rule"}'),
    ('property', 'COMMENT on STATISTICS ', '{"comment_on": "statistics"}'),
    ('property', 'COMMENT on TRIGGER ', '{"comment_on": "trigger"}'),
    ('property', 'COMMENT on ', '{"comment_on": "column"}'),
    ('property', 'COMMENT', '"comment"'),
    ('property', 'COMPRESSION', '"compression"'),
    ('property', 'FORCE ROW LEVEL SECURITY', '"forced_row_security"'),
    ('property', 'OWNED BY', '"owned_by"'),
    ('property', 'REPLICA IDENTITY', '"replica_identity"'),
    ('property', 'ROW LEVEL SECURITY', '"row_security"'),
    ('property', 'STATISTICS of ', '"column_statistics"'),
    ('property', 'STATISTICS ', '"statistics"'),
    ('property', 'STORAGE', '"storage"'),
    ('property', 'UNLOGGED', '"unlogged"'),
    ('property', 'the state of trigger ', '"trigger_state"'),
    ('property', 'the target of STATISTICS ', '"statistics_target"'),
    ('detail', 'ENABLE ALWAYS of RULE ', '{"fires_always": "rule"}'),
    ('detail', 'ENABLE ALWAYS of TRIGGER ', '{"fires_always": "trigger"}'),
    ('detail', 'ENABLE REPLICA of RULE ', '{"fires_on_replica": "rule"}'),
    ('detail', 'ENABLE REPLICA of TRIGGER ', '{"fires_on_replica": "trigger"}'),
    ('detail', 'GENERATED ALWAYS', '"generated_always"'),
    ('detail', 'the clause OF ', '"typed_table"'),
    ('detail', 'the inheritance of check ', '"inherited_check"'),
    ('detail', 'the inheritance of column ', '"inherited_column"'),
    ('detail', 'the local copy of NOT NULL', '"local_not_null"'),
    ('detail', 'the mirror in ', '"mirror"'),
    ('detail', 'the name of NOT NULL', '"not_null_name"'),
    ('detail', 'the overloading of an extension''s name', '"overloads_extension"'),
    ('detail', 'the owner''s privileges', '"owners_privileges"'),
    ('detail', 'coordinator', '"citus_coordinator"'),
    ('detail', 'worker', '"citus_worker"')
), patterns (quoted_name) AS (
    VALUES ('(?:"[^"]*")+(?:[.](?:"[^"]*")+)*')
)
UPDATE untorn.schema_ledger SET entries = (
    SELECT pg_catalog.jsonb_agg(pg_catalog.jsonb_build_array(
        (pair -> 0) || pg_catalog.jsonb_build_object('aspect', converted.aspect, 'name', converted.name), pair -> 1))::text
    FROM pg_catalog.jsonb_array_elements(entries::jsonb) AS pair,
        LATERAL (VALUES (pair -> 0 ->> 'kind', pair -> 0 ->> 'name')) AS id (kind, phrase),
        -- Of the readings that fit a phrase, the one with the lowest rank applies.
        LATERAL (
            -- These three have another value before their name.
            SELECT 1, pg_catalog.jsonb_build_object('sequence_privileges', pg_catalog.jsonb_build_object('grantee', part[1])), part[2]
            FROM patterns, pg_catalog.regexp_match(phrase, '^for (PUBLIC|' || quoted_name || ') on the sequence of (.*)') AS part
            WHERE id.kind = 'privileges' AND part IS NOT NULL
            UNION ALL
            SELECT 1, pg_catalog.jsonb_build_object('index_statistics', pg_catalog.jsonb_build_object('position', part[1]::int)), part[2]
            FROM pg_catalog.regexp_match(phrase, '^STATISTICS of column ([0-9]+) of INDEX (.*)') AS part
            WHERE id.kind = 'property' AND part IS NOT NULL
            UNION ALL
            SELECT 1, pg_catalog.jsonb_build_object('attached_to', part[1]), part[2]
            FROM patterns, pg_catalog.regexp_match(phrase, '^the attachment to (' || quoted_name || ') of INDEX (.*)') AS part
            WHERE id.kind = 'detail' AND part IS NOT NULL
            UNION ALL (
                SELECT 2, aspect::jsonb, pg_catalog.regexp_replace(pg_catalog.substr(phrase, pg_catalog.length(prefix) + 1), '^ of ', '')
                FROM prefixes WHERE prefixes.kind = id.kind AND pg_catalog.starts_with(phrase, prefix)
                ORDER BY pg_catalog.length(prefix) DESC LIMIT 1)
            UNION ALL
            SELECT 3, '"collation"', phrase WHERE id.kind = 'type' AND pg_catalog.starts_with(phrase, 'collation ')
            UNION ALL
            SELECT 3, '"extension_table"', phrase WHERE id.kind = 'detail' AND pg_catalog.starts_with(phrase, '"')
            UNION ALL
            SELECT 3, pg_catalog.jsonb_build_object('parameter', parameter), pg_catalog.substr(phrase, pg_catalog.length(parameter || ' of ') + 1)
            FROM pg_catalog.split_part(phrase, ' of ', 1) AS parameter WHERE id.kind = 'property'
            UNION ALL
            SELECT 4, '"itself"', phrase
            ORDER BY 1 LIMIT 1
        ) AS converted (rank, aspect, name))
WHERE NOT (entries::jsonb -> 0 -> 0) ? 'aspect';
