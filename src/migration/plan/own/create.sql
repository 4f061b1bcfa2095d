-- Whether the server may run a user's code when it only parses a statement. It does so for a
-- literal of a type that contains a domain, whose constraints it checks.
CREATE FUNCTION untorn_notes_own.may_run_code(statement text) RETURNS boolean
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT EXISTS (
        SELECT FROM string_to_table(statement, '''::') WITH ORDINALITY AS pieces (piece, number),
            substring(piece || ' ' FROM '^(?:(?:(?:"[^"]*")+|[a-z0-9_]+)[.])?((?:"[^"]*")+|[a-z0-9_]+)[^."a-z0-9_]') AS type
        WHERE number > 1 AND (type IS NULL OR EXISTS (
            SELECT FROM pg_type
            WHERE typname = regexp_replace(replace(type, '""', '"'), '^"|"$', '', 'g')::name AND oid >= 16384
                AND NOT (typtype IN ('b', 'e') AND typelem = 0))))
$$;

CREATE FUNCTION untorn_notes_own.run(statement text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE statement;
    RETURN true;
END $$;

-- Runs a statement with the privileges of a role. SET ROLE is not allowed here, and the role's code
-- could undo it. A refresh runs as the view's owner, and keeps that code from affecting the session.
CREATE FUNCTION untorn_notes_own.run_as(role regrole, statement text) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('CREATE MATERIALIZED VIEW untorn_notes_own.runner AS SELECT untorn_notes_own.run(%L) WITH NO DATA', statement);
    PERFORM untorn_notes_own.give('MATERIALIZED VIEW untorn_notes_own.runner', 'untorn_notes_own', role);
    REFRESH MATERIALIZED VIEW untorn_notes_own.runner;
    DROP MATERIALIZED VIEW untorn_notes_own.runner;
END $$;

CREATE FUNCTION untorn_notes_own.give(target text, schema regnamespace, role regrole) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    -- Only a superuser can give an object to a role that could not create it.
    lacks_privilege constant boolean := NOT has_schema_privilege(role, schema, 'CREATE')
        AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user);
BEGIN
    IF lacks_privilege THEN
        EXECUTE format('GRANT CREATE ON SCHEMA %s TO %s', schema, role);
    END IF;
    EXECUTE format('ALTER %s OWNER TO %s', target, role);
    IF lacks_privilege THEN
        EXECUTE format('REVOKE CREATE ON SCHEMA %s FROM %s', schema, role);
    END IF;
END $$;

-- Returns the operators of a saved object, with the schemas that they have now.
CREATE FUNCTION untorn_notes_own.former_operators(saved jsonb) RETURNS TABLE (schema text, name text)
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT DISTINCT coalesce(oprnamespace::regnamespace::text, used.schema), used.name
    FROM jsonb_to_recordset(nullif(saved -> 'operators', 'null')) AS used (id oid, schema text, name text)
    LEFT JOIN pg_operator ON oid = id
$$;

-- Runs a statement that contains a saved definition. No user's code runs as this function's caller.
CREATE FUNCTION untorn_notes_own.define(saved jsonb, statement text) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET check_function_bodies = off
    SET standard_conforming_strings = on SET default_tablespace = '' AS $$
DECLARE
    owner constant regrole := saved ->> 'owner';
    may_run_code constant boolean := untorn_notes_own.may_run_code(statement);
    schemas constant text := (SELECT string_agg(DISTINCT schema, ', ') FROM untorn_notes_own.former_operators(saved));
BEGIN
    -- USING, IS DISTINCT FROM, NULLIF and CASE have no place for an operator's schema.
    IF schemas IS NOT NULL THEN
        statement := format('SET LOCAL search_path = pg_catalog, %s, pg_temp; %s; SET LOCAL search_path = pg_catalog, pg_temp',
            schemas, statement);
    END IF;

    IF (saved -> 'computes')::boolean OR may_run_code THEN
        PERFORM untorn_notes_own.run_as(owner, statement);
        RETURN;
    END IF;

    -- The caller's default privileges would give the object a list of privileges, which it lacked.
    IF (saved -> 'has_owner')::boolean AND NOT (saved -> 'has_privileges')::boolean THEN
        BEGIN
            PERFORM untorn_notes_own.run_as(owner, statement);
            RETURN;
        -- An owner need not be able to create its object.
        EXCEPTION WHEN insufficient_privilege OR feature_not_supported THEN
            NULL;
        END;
    END IF;
    EXECUTE statement;
END $$;

-- Fails if a saved definition would still be accepted, but would show other values.
CREATE FUNCTION untorn_notes_own.check_meaning(saved jsonb) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    cause text;
BEGIN
    SELECT reason INTO cause
    FROM jsonb_to_recordset(saved -> 'uses') AS u (relation oid, number int, relation_name text, column_name name, type oid)
    JOIN pg_class c ON c.oid = relation AND NOT relname ^@ 'untorn_provisional_'
    LEFT JOIN pg_attribute ON (attrelid, attnum) = (relation, number) AND NOT attisdropped AND NOT attname ^@ 'untorn_',
    LATERAL (
        -- Another table or column may have taken the name.
        SELECT format('%s has been renamed', relation_name) WHERE c.oid::regclass::text <> relation_name
        UNION ALL SELECT format('column %I of %s has been renamed', column_name, relation_name) WHERE attname <> column_name
        -- The server prints an implicit cast like an explicit one, which can round the new type.
        UNION ALL SELECT format('its cast of column %I to %s could round values', attname, casttarget::regtype)
        FROM pg_cast JOIN pg_type target ON target.oid = casttarget
        JOIN pg_type now ON now.oid = atttypid AND now.oid <> target.oid AND now.typcategory = target.typcategory
        WHERE (castsource, castcontext) = (type, 'i') AND target.typcategory IN ('N', 'D')
            AND strpos(concat(saved ->> 'head', saved ->> 'body'), format('%I)::%s', attname, casttarget::regtype)) > 0
            AND NOT EXISTS (SELECT FROM pg_cast k WHERE (k.castsource, k.casttarget, k.castcontext) = (now.oid, target.oid, 'i'))
    ) AS reasons (reason);
    IF FOUND THEN
        RAISE datatype_mismatch USING MESSAGE = cause;
    END IF;
END $$;

-- Fails if an object that has been created again lacks one of its operators, and so compares otherwise.
CREATE FUNCTION untorn_notes_own.check_operators(saved jsonb) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    lost text;
BEGIN
    -- A column's new type has operators of its own.
    IF NOT EXISTS (SELECT FROM untorn_notes_own.former_operators(saved)) OR EXISTS (
        SELECT FROM jsonb_to_recordset(saved -> 'uses') AS u (relation oid, number int, type oid)
        LEFT JOIN pg_attribute ON (attrelid, attnum) = (relation, number)
        WHERE type >= 16384 AND atttypid IS DISTINCT FROM type)
    THEN
        RETURN;
    END IF;
    SELECT format('%s.%s', schema, name) INTO lost FROM (
        SELECT * FROM untorn_notes_own.former_operators(saved)
        EXCEPT SELECT used.*
        FROM jsonb_to_record(saved -> 'address') AS a (type text, object_names text[], object_args text[]),
            pg_get_object_address(type, object_names, object_args),
            jsonb_to_recordset(untorn_notes_own.operators(classid, objid, objsubid)) AS used (schema text, name text)
    ) AS operators;
    IF FOUND THEN
        RAISE datatype_mismatch USING MESSAGE = format('it would no longer use the operator %s', lost);
    END IF;
END $$;

-- Creates a saved object with this body, and gives it its owner, privileges and details.
CREATE FUNCTION untorn_notes_own.create_object(saved jsonb, body text) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    name constant text := saved ->> 'name';
    owner constant regrole := saved ->> 'owner';
    schema constant regnamespace := saved ->> 'schema';
    is_view constant boolean := saved ->> 'class' IN ('VIEW', 'MATERIALIZED VIEW');
    acl aclitem[];
    statement text;
    grantor regrole;
BEGIN
    PERFORM untorn_notes_own.define(saved, (saved ->> 'head') || body);
    IF (saved -> 'has_owner')::boolean THEN
        PERFORM untorn_notes_own.give(concat(saved ->> 'class', ' ', name), schema, owner);
    END IF;

    -- Default privileges may have granted what the object did not have.
    IF is_view THEN
        acl := (SELECT coalesce(relacl, acldefault('r', owner)) FROM pg_class
            WHERE oid = name::regclass AND (relacl IS NOT NULL OR (saved -> 'has_privileges')::boolean));
    ELSIF saved ->> 'class' IN ('FUNCTION', 'PROCEDURE') THEN
        acl := (SELECT coalesce(proacl, acldefault('f', owner)) FROM pg_proc
            WHERE oid = name::regprocedure AND (proacl IS NOT NULL OR (saved -> 'has_privileges')::boolean));
    END IF;
    FOR statement IN
        SELECT DISTINCT format('REVOKE ALL ON %s %s FROM %s', CASE WHEN is_view THEN 'TABLE' ELSE 'ROUTINE' END, name,
            coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM aclexplode(acl)
    LOOP
        EXECUTE statement;
    END LOOP;

    FOR statement, grantor IN
        SELECT g.statement, to_regrole(g.grantor)
        FROM jsonb_to_recordset(nullif(saved -> 'grants', 'null')) AS g (statement text, grantor text, is_on_column boolean)
        WHERE acl IS NOT NULL OR is_on_column
    LOOP
        IF grantor IS NULL OR grantor = owner THEN
            EXECUTE statement;
        ELSIF has_schema_privilege(grantor, schema, 'USAGE') THEN
            PERFORM untorn_notes_own.run_as(grantor, statement);
        ELSE
            -- GRANT runs none of the grantor's code, which could use this privilege.
            EXECUTE format('GRANT USAGE ON SCHEMA %s TO %s', schema, grantor);
            PERFORM untorn_notes_own.run_as(grantor, statement);
            EXECUTE format('REVOKE USAGE ON SCHEMA %s FROM %s', schema, grantor);
        END IF;
    END LOOP;

    FOR statement IN SELECT jsonb_array_elements_text(saved -> 'details') LOOP
        EXECUTE statement;
    END LOOP;
END $$;

-- Returns the body of a view or policy that only calls a function, or NULL for other objects.
CREATE FUNCTION untorn_notes_own.placeholder(saved jsonb, call text) RETURNS text
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT CASE
        WHEN saved ? 'condition' THEN format(' %s (%s)', saved ->> 'condition', call)
        WHEN saved ? 'columns' THEN format(' AS SELECT %s WHERE %s%s',
            (SELECT string_agg(format('NULL::%s AS %I', CASE WHEN to_regtype(type) IS NULL THEN 'text' ELSE type END, name), ', ')
             FROM jsonb_to_recordset(nullif(saved -> 'columns', 'null')) AS c (name text, type text)),
            call, CASE saved ->> 'class' WHEN 'MATERIALIZED VIEW' THEN ' WITH NO DATA' END)
    END
$$;
