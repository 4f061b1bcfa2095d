-- Returns the fields of `Settings` as JSON, with the values that the session had when it began.
WITH functions AS MATERIALIZED (
    SELECT p.oid, prosrc, provolatile FROM pg_catalog.pg_proc p
    JOIN pg_catalog.pg_language l ON l.oid = prolang
    WHERE p.oid >= 16384 AND lanname NOT IN ('c', 'internal')),
-- The functions that generated columns, indexes, partition keys, constraints and materialized views
-- call.
called (oid) AS MATERIALIZED (
    SELECT refobjid FROM pg_catalog.pg_depend
    WHERE refclassid = 'pg_catalog.pg_proc'::regclass
        AND refobjid = ANY (ARRAY(SELECT oid FROM functions))
        AND CASE classid
            WHEN 'pg_catalog.pg_attrdef'::regclass THEN (
                SELECT attgenerated <> '' FROM pg_catalog.pg_attrdef d
                JOIN pg_catalog.pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
                WHERE d.oid = objid)
            WHEN 'pg_catalog.pg_rewrite'::regclass THEN (
                SELECT relkind = 'm' FROM pg_catalog.pg_rewrite w
                JOIN pg_catalog.pg_class c ON c.oid = ev_class WHERE w.oid = objid)
            ELSE classid IN ('pg_catalog.pg_class'::regclass, 'pg_catalog.pg_constraint'::regclass)
        END),
-- An application's own settings may be secrets, so only those are read that such expressions may
-- name.
named (name) AS (
    SELECT pg_catalog.lower(found[1]) FROM functions f, pg_catalog.regexp_matches(
        CASE WHEN provolatile <> 'i' AND oid NOT IN (TABLE called) THEN ''
            -- Printing a body in standard SQL would lock its tables.
            WHEN prosrc <> '' OR EXISTS (
                SELECT FROM pg_catalog.pg_depend
                WHERE (classid, objid, refclassid)
                    = ('pg_catalog.pg_proc'::regclass, f.oid, 'pg_catalog.pg_class'::regclass))
            THEN prosrc ELSE pg_catalog.pg_get_function_sqlbody(oid) END,
        'current_setting"?\s*\(\s*\x27(\w+\.[\w.]+)\x27', 'gi') AS found
    UNION VALUES ('pg_trgm.similarity_threshold'), ('pg_trgm.word_similarity_threshold'),
        ('pg_trgm.strict_word_similarity_threshold')),
stored AS MATERIALIZED (
    SELECT setrole <> 0 AS is_own, setdatabase, name,
        pg_catalog.substr(setting, pg_catalog.length(name) + 2) AS value
    FROM pg_catalog.pg_db_role_setting, pg_catalog.unnest(setconfig) AS setting,
        pg_catalog.split_part(setting, '=', 1) AS name
    WHERE setdatabase IN (0, (
            SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))
        AND setrole IN (0, (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = session_user))),
-- The applications' own settings that policies and views read, also in a function that they call.
-- Printing an expression would lock its tables, so the names are decoded from the stored trees, in
-- which `current_setting` has the OID 2077 or 3294.
helpers AS MATERIALIZED (
    SELECT prosrc, prosqlbody FROM pg_catalog.pg_proc WHERE oid = ANY (ARRAY(
        SELECT refobjid FROM pg_catalog.pg_depend
        WHERE refclassid = 'pg_catalog.pg_proc'::regclass AND refobjid = ANY (ARRAY(SELECT oid FROM functions))
            AND classid IN ('pg_catalog.pg_policy'::regclass, 'pg_catalog.pg_rewrite'::regclass)))),
filters (name) AS MATERIALIZED (
    SELECT pg_catalog.lower((
        SELECT pg_catalog.string_agg(pg_catalog.chr(least(code::int, 127)), '' ORDER BY place)
        FROM pg_catalog.string_to_table(found[1], ' ') WITH ORDINALITY AS bytes (code, place)))
    FROM (
        SELECT polqual::text FROM pg_catalog.pg_policy
        UNION ALL SELECT ev_action::text FROM pg_catalog.pg_rewrite WHERE oid >= 16384
        UNION ALL SELECT prosqlbody::text FROM helpers) AS trees (tree),
        pg_catalog.regexp_matches(
            CASE WHEN tree LIKE '%:funcid 2077 %' OR tree LIKE '%:funcid 3294 %' THEN tree END,
            ':funcid (?:2077|3294) [^{]*[{]CONST [^[}]*[[] (?:-?[0-9]+ ){4}([1-9][0-9]*(?: [1-9][0-9]*)*) []]', 'g') AS found
    UNION SELECT pg_catalog.lower(found[1]) FROM helpers,
        pg_catalog.regexp_matches(prosrc, 'current_setting"?\s*\(\s*\x27(\w+\.[\w.]+)\x27', 'gi') AS found),
server_wide AS (
    SELECT name, value, pg_catalog.encode(pg_catalog.sha256(pg_catalog.textsend(value)), 'hex') AS digest
    FROM (
        SELECT name, pg_catalog.current_setting(name, true) AS value FROM filters
        -- These are the flags of a setting that has a value, and that no extension has defined.
        WHERE pg_catalog.pg_settings_get_flags(name) = '{NO_SHOW_ALL,NOT_IN_SAMPLE}'
            AND pg_catalog.strpos(name, '.') > 0 AND NOT pg_catalog.starts_with(name, 'untorn.')
            AND name NOT IN (SELECT pg_catalog.lower(s.name) FROM stored s)) AS found),
effective (name, value) AS (
    -- A setting of the session's own role is not the application's.
    SELECT name, coalesce((
        SELECT s.value FROM stored s WHERE s.name = given.name AND NOT is_own
            AND s.name IN (SELECT o.name FROM stored o WHERE o.is_own)
        ORDER BY setdatabase DESC LIMIT 1), value)
    FROM (
        SELECT name, reset_val FROM pg_catalog.pg_settings WHERE name IN (
            'DateStyle', 'IntervalStyle', 'TimeZone', 'array_nulls', 'bytea_output',
            'default_text_search_config', 'default_toast_compression', 'extra_float_digits',
            'lc_monetary', 'lc_numeric', 'lc_time', 'quote_all_identifiers', 'search_path',
            'standard_conforming_strings', 'timezone_abbreviations', 'transform_null_equals',
            'xmlbinary', 'xmloption')
        UNION ALL SELECT name, pg_catalog.current_setting(name, true) FROM named
        WHERE NOT pg_catalog.starts_with(name, 'untorn.')) given (name, value))
SELECT pg_catalog.json_build_object(
    'values', (
        SELECT pg_catalog.json_strip_nulls(pg_catalog.json_object_agg(name,
        CASE WHEN name <> 'default_text_search_config' THEN value ELSE (
            SELECT pg_catalog.format('%I.%I', nspname, cfgname)
            FROM pg_catalog.pg_ts_config c JOIN pg_catalog.pg_namespace n ON n.oid = cfgnamespace
            WHERE pg_catalog.lower(pg_catalog.replace(value, '"', ''))
                IN (pg_catalog.lower(cfgname), pg_catalog.lower(nspname || '.' || cfgname))
            ORDER BY c.oid LIMIT 1) END))
        FROM effective),
    'server_wide', (SELECT coalesce(pg_catalog.json_object_agg(name, digest), '{}') FROM server_wide),
    'server_wide_values', (SELECT coalesce(pg_catalog.json_object_agg(digest, value), '{}') FROM server_wide),
    'function', (SELECT pg_catalog.min(proname::text) FROM pg_catalog.pg_proc
        WHERE oid = ANY (ARRAY(TABLE called))),
    'has_citus', EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus'))::text
