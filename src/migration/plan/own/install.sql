-- With this, untorn drops the replica's own views and similar objects for a migration, and creates
-- them again. The functions read all definitions from the catalog, and accept no SQL. They have a
-- schema of their own, because the owner of a schema can replace what it contains.
DROP SCHEMA IF EXISTS untorn_notes_own CASCADE;
CREATE SCHEMA untorn_notes_own;

CREATE FUNCTION untorn_notes_own.saved() RETURNS TABLE (number int, saved jsonb)
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
:saved
$$;

CREATE FUNCTION untorn_notes_own.dependents(text, oid, text, text[]) RETURNS TABLE (catalog oid, object oid, part int,
        needs_cascade boolean, unit oid, origin text, description text, owner text, nature text, lock text)
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
:dependents
$$;

:describe

:create

-- Saves an object. Its function raises the error that a placeholder's users get.
CREATE FUNCTION untorn_notes_own.save(number int, saved jsonb) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION untorn_notes_own.saved_%1$s() RETURNS boolean STABLE LANGUAGE plpgsql AS %2$L;
        GRANT EXECUTE ON FUNCTION untorn_notes_own.saved_%1$s TO PUBLIC;
        COMMENT ON FUNCTION untorn_notes_own.saved_%1$s IS %3$L',
        number,
        format('BEGIN RAISE object_not_in_prerequisite_state USING MESSAGE = %L, DETAIL = %L, HINT = %L; END',
            format('%s is suspended: %s', saved ->> 'description', saved ->> 'error'),
            format('It does not fit a migration of %s.', saved ->> 'cause'),
            'Replace or drop it. untorn verify --schema prints its definition.'),
        saved);
END $$;

CREATE FUNCTION untorn_notes_own.forget(number int) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('DROP FUNCTION IF EXISTS untorn_notes_own.saved_%s', number);
END $$;

-- The view or policy that takes the place of each suspended object.
CREATE FUNCTION untorn_notes_own.placeholders() RETURNS TABLE (number int, saved jsonb, catalog oid, object oid)
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT number, saved, coalesce(c.tableoid, classid), coalesce(c.oid, objid)
    FROM untorn_notes_own.saved()
    JOIN pg_depend ON (refclassid, refobjid) = ('pg_proc'::regclass, to_regproc('untorn_notes_own.saved_' || number))
    LEFT JOIN pg_rewrite w ON (w.tableoid, w.oid) = (classid, objid)
    LEFT JOIN pg_class c ON c.oid = ev_class
$$;

-- The message of an error, unless it may contain the values of rows.
CREATE FUNCTION untorn_notes_own.redacted(code text, message text) RETURNS jsonb
    LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT jsonb_build_object('code', code, 'error',
        CASE WHEN code ~ '^(22|P0|38|39|XX)' THEN 'it fails with SQLSTATE ' || code ELSE message END)
$$;

-- Fails unless the session's role could drop an object itself, with CASCADE.
CREATE FUNCTION untorn_notes_own.check_privilege(catalog oid, object oid, part int) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF pg_describe_object(catalog, object, part) IS NOT NULL AND NOT EXISTS (
        WITH RECURSIVE used (class, id, subid) AS (
            SELECT catalog, object, part
            UNION SELECT next.* FROM used, LATERAL (
                SELECT refclassid, refobjid, refobjsubid FROM pg_depend
                WHERE (classid, objid) = (class, id) AND (objsubid IN (0, subid) OR id = object AND part = 0)
                UNION ALL SELECT classid, objid, 0 FROM pg_depend
                WHERE (refclassid, refobjid, deptype) = (class, id, 'i') AND refobjsubid IN (0, subid)) AS next)
        SELECT FROM used JOIN pg_shdepend ON (classid, objid, deptype) = (class, id, 'o')
        WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND pg_has_role(session_user, refobjid, 'MEMBER'))
    THEN
        RAISE insufficient_privilege;
    END IF;
END $$;

-- Locks a view exclusively, but not its tables.
CREATE FUNCTION untorn_notes_own.take_lock(object oid) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    before record;
BEGIN
    SELECT oid::regclass::text AS name, relowner, xmin INTO before FROM pg_class WHERE oid = object AND relkind IN ('v', 'm');
    IF NOT FOUND THEN
        RETURN;
    END IF;
    EXECUTE format('ALTER TABLE %s OWNER TO %s', before.name, before.relowner::regrole);
    -- The error undoes the statement, which may have found another owner or another view.
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = object AND xmin = before.xmin) THEN
        RAISE undefined_table;
    END IF;
END $$;

CREATE FUNCTION untorn_notes_own.lock_view(object oid) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM untorn_notes_own.check_privilege('pg_class'::regclass, object, 0);
    PERFORM untorn_notes_own.take_lock(object);
-- The view has been dropped or changed meanwhile, which the caller finds out.
EXCEPTION WHEN undefined_table THEN
    NULL;
END $$;

-- Saves and drops objects. Each gets a higher number than those that have depended on it.
CREATE FUNCTION untorn_notes_own.take_out(catalogs oid[], objects oid[], parts int[], cause text) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    pending jsonb[];
    remaining jsonb[];
    next jsonb;
    last_number int := (SELECT coalesce(max(number), 0) FROM untorn_notes_own.saved());
BEGIN
    -- A placeholder keeps its name and privileges, and gets the definition that it replaces.
    pending := ARRAY(
        SELECT described || jsonb_build_object('state', 'dropped', 'cause', cause) || CASE WHEN p.number IS NULL THEN '{}'
            ELSE jsonb_build_object('replaces', p.number, 'body', p.saved -> 'body', 'had_rows', p.saved -> 'had_rows',
                'uses', p.saved -> 'uses', 'operators', p.saved -> 'operators', 'cause', p.saved -> 'cause') END
        FROM unnest(catalogs, objects, parts) AS o (catalog, object, part)
        CROSS JOIN untorn_notes_own.describe(o.catalog, o.object, o.part) AS described
        LEFT JOIN untorn_notes_own.placeholders() p ON (p.catalog, p.object) = (o.catalog, o.object)
        WHERE described IS NOT NULL
        ORDER BY described ? 'columns', o.object DESC);
    WHILE pending <> '{}' LOOP
        remaining := '{}';
        FOREACH next IN ARRAY pending LOOP
            BEGIN
                EXECUTE next ->> 'removal';
                -- Only its own session could create a temporary view again.
                IF NOT (next -> 'is_temporary')::boolean THEN
                    last_number := last_number + 1;
                    PERFORM untorn_notes_own.save(last_number, next);
                END IF;
            EXCEPTION WHEN dependent_objects_still_exist THEN
                remaining := remaining || next;
                IF cardinality(remaining) = cardinality(pending) THEN
                    RAISE;
                END IF;
            END;
        END LOOP;
        pending := remaining;
    END LOOP;
    PERFORM untorn_notes_own.forget(number) FROM untorn_notes_own.saved()
    WHERE (saved -> 'has_placeholder')::boolean AND number NOT IN (SELECT number FROM untorn_notes_own.placeholders());
END $$;

CREATE FUNCTION untorn_notes_own.set_aside(catalogs oid[], objects oid[], parts int[], cause text) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM untorn_notes_own.check_privilege(catalog, object, part) FROM unnest(catalogs, objects, parts) AS o (catalog, object, part);
    PERFORM untorn_notes_own.take_out(catalogs, objects, parts, cause);
END $$;

-- Keeps an object that cannot be created, and gives it a placeholder if its kind has one.
CREATE FUNCTION untorn_notes_own.suspend(number int, saved jsonb) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    body constant text := untorn_notes_own.placeholder(saved, format('untorn_notes_own.saved_%s()', number));
BEGIN
    saved := saved || '{"state": "suspended"}';
    PERFORM untorn_notes_own.save(number, saved);
    IF body IS NOT NULL THEN
        BEGIN
            PERFORM untorn_notes_own.create_object(saved, body);
            PERFORM untorn_notes_own.save(number, saved || '{"has_placeholder": true}');
        -- Any other error is passed on, because a missing policy could show more rows.
        EXCEPTION WHEN undefined_table OR invalid_schema_name OR duplicate_table THEN
            NULL;
        END;
    END IF;
END $$;

-- Creates the objects that have been set aside, and suspends those that fail.
CREATE FUNCTION untorn_notes_own.restore() RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    next record;
    has_advanced boolean;
    is_last_pass boolean := false;
BEGIN
    LOOP
        has_advanced := false;
        FOR next IN SELECT * FROM untorn_notes_own.saved() WHERE saved ->> 'state' = 'dropped' ORDER BY number DESC LOOP
            BEGIN
                PERFORM untorn_notes_own.check_meaning(next.saved);
                PERFORM untorn_notes_own.create_object(next.saved, next.saved ->> 'body');
                PERFORM untorn_notes_own.check_operators(next.saved);
                IF (next.saved -> 'had_rows') = 'true' THEN
                    PERFORM untorn_notes_own.save(next.number, next.saved
                        || jsonb_build_object('state', 'empty', 'relation', (next.saved ->> 'name')::regclass::oid));
                ELSE
                    PERFORM untorn_notes_own.forget(next.number);
                END IF;
                has_advanced := true;
            EXCEPTION
                WHEN lock_not_available OR deadlock_detected THEN
                    RAISE;
                WHEN OTHERS THEN
                    IF is_last_pass THEN
                        PERFORM untorn_notes_own.suspend(next.number, next.saved || untorn_notes_own.redacted(SQLSTATE, SQLERRM));
                    END IF;
            END;
        END LOOP;
        EXIT WHEN is_last_pass;
        is_last_pass := NOT has_advanced;
    END LOOP;
END $$;

-- Tries one suspended object again. It fails, and so changes nothing, unless that succeeds.
CREATE FUNCTION untorn_notes_own.resume(suspended int, definition jsonb) RETURNS void
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    placeholder record;
    first_number constant int := (SELECT max(number) + 1 FROM untorn_notes_own.saved());
BEGIN
    PERFORM untorn_notes_own.check_meaning(definition);
    SELECT * INTO placeholder FROM untorn_notes_own.placeholders() WHERE number = suspended;
    IF NOT FOUND THEN
        PERFORM untorn_notes_own.save(suspended, definition || '{"state": "dropped"}');
    ELSE
        -- A trial under another name makes no reader wait.
        IF definition ? 'columns' THEN
            PERFORM untorn_notes_own.define(definition,
                format('CREATE %s %s.untorn_trial%s', definition ->> 'class', definition ->> 'schema', definition ->> 'body'));
            EXECUTE format('DROP %s %s.untorn_trial', definition ->> 'class', definition ->> 'schema');
            PERFORM untorn_notes_own.take_lock(object)
            FROM untorn_notes_own.dependents('pg_class', placeholder.object, NULL, NULL) WHERE lock IS NOT NULL;
            PERFORM untorn_notes_own.take_lock(placeholder.object);
        END IF;
        PERFORM untorn_notes_own.take_out(array_agg(catalog), array_agg(object), array_agg(part), definition ->> 'cause')
        FROM (SELECT placeholder.catalog, placeholder.object, 0
            UNION ALL SELECT catalog, object, part
            FROM untorn_notes_own.dependents(placeholder.catalog::regclass::text, placeholder.object, NULL, NULL)
        ) AS o (catalog, object, part);
    END IF;
    PERFORM untorn_notes_own.restore();
    IF EXISTS (SELECT FROM untorn_notes_own.saved() WHERE saved ->> 'state' = 'suspended'
        AND (number = suspended OR number >= first_number AND (saved -> 'replaces')::int = suspended))
    THEN
        RAISE object_not_in_prerequisite_state;
    END IF;
END $$;

-- Forgets what users have dealt with, and tries the other suspended objects again. Those that have
-- failed because of rows must read them again, and are tried only if `has_changed`.
CREATE FUNCTION untorn_notes_own.retry(has_changed boolean) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    next record;
BEGIN
    FOR next IN SELECT * FROM untorn_notes_own.saved() ORDER BY number DESC LOOP
        BEGIN
            IF NOT EXISTS (SELECT FROM untorn_notes_own.saved() WHERE (number, saved) = (next.number, next.saved)) THEN
                CONTINUE;
            ELSIF next.saved ? 'relation' THEN
                IF NOT EXISTS (SELECT FROM pg_class WHERE oid = (next.saved ->> 'relation')::oid AND NOT relispopulated) THEN
                    PERFORM untorn_notes_own.forget(next.number);
                ELSIF has_changed AND next.saved ->> 'state' = 'unfilled' THEN
                    PERFORM untorn_notes_own.save(next.number, next.saved || '{"state": "empty"}');
                END IF;
            ELSIF (CASE WHEN (next.saved -> 'has_placeholder')::boolean
                THEN next.number NOT IN (SELECT number FROM untorn_notes_own.placeholders())
                ELSE untorn_notes_own.has_successor(next.saved) END)
            THEN
                PERFORM untorn_notes_own.forget(next.number);
            ELSIF has_changed OR next.saved ->> 'code' !~ '^2[23]' THEN
                PERFORM untorn_notes_own.resume(next.number, next.saved);
            END IF;
        EXCEPTION WHEN OTHERS THEN
            NULL;
        END;
    END LOOP;
END $$;

-- Whether somebody has created another object with the name of a saved one.
CREATE FUNCTION untorn_notes_own.has_successor(saved jsonb) RETURNS boolean
    LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- If the name was taken at once, then it was taken by a source's object.
    IF saved ->> 'code' IN ('42P07', '42710', '42723', '42701') THEN
        RETURN false;
    END IF;
    PERFORM pg_get_object_address(type, object_names, object_args)
    FROM jsonb_to_record(saved -> 'address') AS a (type text, object_names text[], object_args text[]);
    RETURN true;
EXCEPTION WHEN OTHERS THEN
    RETURN false;
END $$;

-- Refreshes a materialized view that has been created again.
CREATE FUNCTION untorn_notes_own.refill(wanted int) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    definition jsonb;
    refresh text;
BEGIN
    SELECT saved, 'REFRESH MATERIALIZED VIEW ' || oid::regclass INTO definition, refresh
    FROM untorn_notes_own.saved() JOIN pg_class ON oid = (saved ->> 'relation')::oid AND NOT relispopulated
    WHERE number = wanted;
    IF FOUND THEN
        BEGIN
            -- The view's functions may rely on the usual search path.
            PERFORM set_config('search_path', boot_val, true) FROM pg_settings WHERE name = 'search_path';
            EXECUTE refresh;
            PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
            PERFORM untorn_notes_own.forget(wanted);
        EXCEPTION
            WHEN lock_not_available OR deadlock_detected THEN
                RAISE;
            WHEN OTHERS THEN
                PERFORM untorn_notes_own.save(wanted, definition || '{"state": "unfilled"}' || untorn_notes_own.redacted(SQLSTATE, SQLERRM));
        END;
    END IF;
END $$;

-- Default privileges may have granted more than this.
DO $$
DECLARE
    role text;
BEGIN
    FOR role IN
        SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_catalog.pg_default_acl, pg_catalog.aclexplode(defaclacl)
        WHERE grantee <> defaclrole AND pg_catalog.pg_get_userbyid(defaclrole) = current_user
        UNION SELECT 'PUBLIC'
    LOOP
        EXECUTE 'REVOKE ALL ON SCHEMA untorn_notes_own FROM ' || role;
        EXECUTE 'REVOKE ALL ON ALL FUNCTIONS IN SCHEMA untorn_notes_own FROM ' || role;
    END LOOP;
END $$;
GRANT USAGE ON SCHEMA untorn_notes_own TO :role;
GRANT EXECUTE ON FUNCTION untorn_notes_own.run TO PUBLIC;
GRANT EXECUTE ON FUNCTION untorn_notes_own.lock_view, untorn_notes_own.set_aside, untorn_notes_own.restore,
    untorn_notes_own.retry, untorn_notes_own.refill TO :role;
