-- Returns the operators that an object uses, except the built-in ones.
CREATE FUNCTION untorn_notes_own.operators(catalog oid, object oid, part int) RETURNS jsonb
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT coalesce(jsonb_agg(DISTINCT jsonb_build_object('id', o.oid, 'schema', oprnamespace::regnamespace, 'name', oprname)), '[]')
    FROM (
        SELECT catalog, object WHERE part = 0
        UNION ALL SELECT tableoid, oid FROM pg_rewrite WHERE catalog = 'pg_class'::regclass AND ev_class = object AND ev_type = '1'
        UNION ALL SELECT tableoid, oid FROM pg_attrdef WHERE catalog = 'pg_class'::regclass AND (adrelid, adnum) = (object, part)
        UNION ALL SELECT 'pg_class'::regclass, conindid FROM pg_constraint WHERE (tableoid, oid) = (catalog, object) AND contype = 'x'
    ) AS users (classid, objid)
    JOIN pg_depend USING (classid, objid)
    JOIN pg_operator o ON (o.tableoid, o.oid) = (refclassid, refobjid)
$$;

-- Returns what is needed to drop an object and to create it again, or NULL if it is gone.
--
-- The statement that creates it is `head` followed by `body`. `details` follow it.
CREATE FUNCTION untorn_notes_own.describe(catalog oid, object oid, part int) RETURNS jsonb
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET DateStyle = ISO SET IntervalStyle = postgres
    SET extra_float_digits = 3 SET standard_conforming_strings = on AS $$
DECLARE
    identified constant record := pg_identify_object(catalog, object, part);
    class text := upper(identified.type);
    name constant text := identified.identity;
    -- The table or view that the object belongs to, or that it is.
    relation regclass;
    owner regrole;
    acl aclitem[];
    head text;
    body text := '';
    removal text := format('DROP %s IF EXISTS %s', class, name);
    details text[];
    extra jsonb := '{}';
    own_index oid;
    c pg_class;
BEGIN
    IF name IS NULL THEN
        RETURN NULL;
    END IF;

    CASE identified.type
    WHEN 'view', 'materialized view' THEN
        SELECT * INTO c FROM pg_class WHERE oid = object;
        relation := object;
        owner := c.relowner;
        acl := c.relacl;
        head := format('CREATE %s %s', class, name);
        body := concat(' USING ' || (SELECT quote_ident(amname) FROM pg_am WHERE oid = c.relam),
            ' WITH (' || (SELECT string_agg(format('%s%I = %L', prefix, option_name, option_value), ', ')
                FROM (VALUES ('', c.reloptions), ('toast.', (SELECT reloptions FROM pg_class WHERE oid = c.reltoastrelid)))
                    AS lists (prefix, options), pg_options_to_table(options)) || ')',
            ' TABLESPACE ' || (SELECT quote_ident(spcname) FROM pg_tablespace WHERE oid = c.reltablespace),
            ' AS', rtrim(pg_get_viewdef(object), ';'), CASE c.relkind WHEN 'm' THEN ' WITH NO DATA' END);
        extra := jsonb_build_object(
            'columns', (SELECT jsonb_agg(jsonb_build_object('name', attname, 'type', format_type(atttypid, atttypmod)) ORDER BY attnum)
                FROM pg_attribute WHERE attrelid = object AND attnum > 0),
            'had_rows', c.relkind = 'm' AND (c.relispopulated OR EXISTS (
                SELECT FROM untorn_notes_own.saved() s WHERE (s.saved ->> 'relation')::oid = object)));
    WHEN 'index' THEN
        SELECT * INTO c FROM pg_class WHERE oid = object;
        SELECT indrelid, format('CREATE %sINDEX %I ON ', CASE WHEN indisunique THEN 'UNIQUE ' END, c.relname)
        INTO relation, head FROM pg_index WHERE indexrelid = object;
        -- Without ONLY, the partitions get their indexes too.
        body := regexp_replace(substr(pg_get_indexdef(object), length(head) + 1), '^ONLY ', '');
        own_index := object;
    WHEN 'table constraint' THEN
        SELECT conrelid, format('ALTER TABLE %s ADD CONSTRAINT %I ', conrelid::regclass, conname), pg_get_constraintdef(oid),
            format('ALTER TABLE IF EXISTS %s DROP CONSTRAINT IF EXISTS %I', conrelid::regclass, conname),
            CASE WHEN contype <> 'f' THEN conindid END, jsonb_build_object('computes', contype = 'c')
        INTO relation, head, body, removal, own_index, extra FROM pg_constraint WHERE oid = object;
    WHEN 'trigger' THEN
        SELECT tgrelid, pg_get_triggerdef(oid),
            ARRAY(SELECT untorn_notes_own.enabling(tgrelid, format('TRIGGER %I', tgname), tgenabled) WHERE tgenabled <> 'O')
        INTO relation, head, details FROM pg_trigger WHERE oid = object;
        details := details || ARRAY(
            WITH RECURSIVE clones AS (
                SELECT oid, tgrelid, tgname, tgenabled, false AS differs, 0 AS depth FROM pg_trigger WHERE oid = object
                UNION ALL SELECT t.oid, t.tgrelid, t.tgname, t.tgenabled, t.tgenabled <> p.tgenabled, depth + 1
                FROM clones p JOIN pg_inherits ON inhparent = p.tgrelid
                JOIN pg_trigger t ON (t.tgrelid, t.tgparentid) = (inhrelid, p.oid))
            SELECT untorn_notes_own.enabling(tgrelid, format('TRIGGER %I', tgname), tgenabled)
            FROM clones WHERE differs ORDER BY depth);
    WHEN 'rule' THEN
        SELECT ev_class, pg_get_ruledef(oid),
            ARRAY(SELECT untorn_notes_own.enabling(ev_class, format('RULE %I', rulename), ev_enabled) WHERE ev_enabled <> 'O')
        INTO relation, head, details FROM pg_rewrite WHERE oid = object;
    WHEN 'policy' THEN
        SELECT polrelid,
            format('CREATE POLICY %s AS %s FOR %s TO %s', name, CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END,
                CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE' WHEN 'd' THEN 'DELETE' ELSE 'ALL' END,
                (SELECT string_agg(coalesce(nullif(role, 0)::regrole::text, 'PUBLIC'), ', ') FROM unnest(polroles) AS role)),
            concat(' USING (' || pg_get_expr(polqual, polrelid) || ')', ' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')'),
            jsonb_build_object('condition', CASE polcmd WHEN 'a' THEN 'WITH CHECK' ELSE 'USING' END)
        INTO relation, head, body, extra FROM pg_policy WHERE oid = object;
    WHEN 'function', 'procedure' THEN
        -- OR REPLACE could overwrite a function that somebody has created since.
        SELECT proowner, proacl, regexp_replace(pg_get_functiondef(oid), '^CREATE OR REPLACE', 'CREATE')
        INTO owner, acl, head FROM pg_proc WHERE oid = object;
    WHEN 'statistics object' THEN
        class := 'STATISTICS';
        removal := 'DROP STATISTICS IF EXISTS ' || name;
        SELECT stxowner, pg_get_statisticsobjdef(oid),
            ARRAY(SELECT format('ALTER STATISTICS %s SET STATISTICS %s', name, stxstattarget) WHERE stxstattarget >= 0)
        INTO owner, head, details FROM pg_statistic_ext WHERE oid = object;
    WHEN 'default value' THEN
        SELECT adrelid, format('ALTER TABLE ONLY %s ALTER %I SET DEFAULT %s', adrelid::regclass, attname, pg_get_expr(adbin, adrelid)),
            format('ALTER TABLE IF EXISTS ONLY %s ALTER %I DROP DEFAULT', adrelid::regclass, attname)
        INTO relation, head, removal
        FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE oid = object;
    WHEN 'table column' THEN
        relation := object;
        extra := '{"computes": true}';
        SELECT format('ALTER TABLE %s ADD %I %s%s GENERATED ALWAYS AS (%s) %s%s', relation, attname, format_type(atttypid, atttypmod),
                ' COLLATE ' || nullif(attcollation, 0)::regcollation, pg_get_expr(adbin, adrelid),
                CASE attgenerated WHEN 's' THEN 'STORED' ELSE 'VIRTUAL' END, CASE WHEN attnotnull THEN ' NOT NULL' END),
            format('ALTER TABLE %s DROP IF EXISTS %I', relation, attname)
        INTO STRICT head, removal
        FROM pg_attribute JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE (attrelid, attnum) = (object, part) AND attgenerated <> '';
    WHEN 'publication relation' THEN
        SELECT prrelid, format('ALTER PUBLICATION %I ADD TABLE ONLY %s%s%s', pubname, prrelid::regclass,
                ' (' || (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) FROM pg_attribute
                    WHERE attrelid = prrelid AND attnum = ANY (prattrs)) || ')',
                ' WHERE (' || pg_get_expr(prqual, prrelid) || ')'),
            format('ALTER PUBLICATION %I DROP TABLE ONLY %s', pubname, prrelid::regclass)
        INTO relation, head, removal
        FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid WHERE r.oid = object;
    END CASE;

    details := details || ARRAY(
        SELECT statement FROM pg_index JOIN pg_class i ON i.oid = indexrelid, LATERAL (
            SELECT format('ALTER TABLE %s CLUSTER ON %I', relation, relname) WHERE indisclustered
            UNION ALL SELECT format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %I', relation, relname) WHERE indisreplident
            UNION ALL SELECT format('ALTER INDEX %s SET TABLESPACE %I', indexrelid::regclass, spcname)
            FROM pg_tablespace WHERE oid = reltablespace
            UNION ALL SELECT format('ALTER INDEX %s SET (%I = %L)', indexrelid::regclass, option_name, option_value)
            FROM pg_options_to_table(reloptions)
            UNION ALL SELECT format('ALTER INDEX %s ALTER %s SET STATISTICS %s', indexrelid::regclass, attnum, attstattarget)
            FROM pg_attribute WHERE attrelid = indexrelid AND attstattarget >= 0
        ) AS statements (statement)
        WHERE indexrelid = own_index);

    details := details || ARRAY(
        SELECT format('ALTER TABLE %s ALTER %I SET %s', relation, attname, setting)
        FROM pg_attribute JOIN pg_type t ON t.oid = atttypid, LATERAL (VALUES
            (CASE WHEN attstattarget >= 0 THEN 'STATISTICS ' || attstattarget END),
            ('STORAGE ' || (ARRAY['plain', 'external', 'extended', 'main'])[strpos('pexm', nullif(attstorage, typstorage)::text)]),
            (CASE attcompression WHEN 'l' THEN 'COMPRESSION lz4' WHEN 'p' THEN 'COMPRESSION pglz' END),
            ('(' || (SELECT string_agg(format('%I = %L', option_name, option_value), ', ') FROM pg_options_to_table(attoptions)
                WHERE option_name ^@ 'n_distinct') || ')')
        ) AS settings (setting)
        WHERE class IN ('MATERIALIZED VIEW', 'TABLE COLUMN') AND attrelid = object AND attnum > 0
            AND part IN (0, attnum) AND setting IS NOT NULL);

    details := details || ARRAY(
        SELECT format('%s ON %s %s IS %L', command,
            CASE WHEN type ~ ' column$' THEN 'COLUMN' ELSE regexp_replace(type, '^table | object$', '') END, identity, content)
        FROM (SELECT classoid, objoid, objsubid, 'COMMENT', description FROM pg_description
            UNION ALL SELECT classoid, objoid, objsubid, format('SECURITY LABEL FOR %I', provider), label FROM pg_seclabel
        ) AS labels (classoid, objoid, objsubid, command, content), pg_identify_object(classoid, objoid, objsubid)
        WHERE (classoid, objoid) IN ((catalog, object), ('pg_class'::regclass, own_index)) AND part IN (0, objsubid));

    -- A delegated privilege comes after the owner's grants, which include its grant option.
    extra := extra || jsonb_build_object('has_privileges', acl IS NOT NULL, 'grants', (
        SELECT jsonb_agg(jsonb_build_object('grantor', grantor::regrole, 'is_on_column', attname IS NOT NULL, 'statement',
            format('GRANT %s%s ON %s %s TO %s%s', privilege_type, ' (' || quote_ident(attname) || ')',
                CASE WHEN relation IS NULL THEN 'ROUTINE' ELSE 'TABLE' END, coalesce(relation::text, name),
                coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'), CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END))
            ORDER BY grantor <> owner, attname NULLS FIRST, ordinality)
        FROM (
            SELECT NULL::name, coalesce(acl, acldefault(CASE WHEN relation IS NULL THEN 'f' ELSE 'r' END::"char", owner))
            WHERE class IN ('VIEW', 'MATERIALIZED VIEW', 'FUNCTION', 'PROCEDURE')
            UNION ALL SELECT attname, attacl FROM pg_attribute
            WHERE catalog = 'pg_class'::regclass AND attrelid = object AND part IN (0, attnum)
        ) AS lists (attname, list), aclexplode(list) WITH ORDINALITY));

    -- See `check_meaning`.
    extra := extra || jsonb_build_object('uses', (
        SELECT coalesce(jsonb_agg(DISTINCT jsonb_build_object('relation', refobjid, 'number', refobjsubid,
            'relation_name', refobjid::regclass, 'column_name', attname, 'type', atttypid)), '[]')
        FROM (SELECT catalog, object UNION ALL SELECT tableoid, oid FROM pg_rewrite WHERE ev_class = c.oid AND ev_type = '1')
            AS users (classid, objid)
        JOIN pg_depend USING (classid, objid)
        LEFT JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
        WHERE refclassid = 'pg_class'::regclass AND part = 0));

    RETURN extra || jsonb_build_object('class', class, 'name', name, 'schema', identified.schema,
        'description', pg_describe_object(catalog, object, part), 'has_owner', owner IS NOT NULL,
        'owner', coalesce(owner, (SELECT relowner::regrole FROM pg_class WHERE oid = relation)),
        'operators', untorn_notes_own.operators(catalog, object, part),
        'head', head, 'body', body, 'removal', removal, 'details', details,
        'address', to_jsonb(pg_identify_object_as_address(catalog, object, part)),
        'is_temporary', c.relpersistence IS NOT DISTINCT FROM 't');
END $$;

CREATE FUNCTION untorn_notes_own.enabling(relation regclass, subject text, state "char") RETURNS text
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT format('ALTER TABLE IF EXISTS %s %s %s', relation,
        CASE state WHEN 'O' THEN 'ENABLE' WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'DISABLE' END, subject)
$$;
