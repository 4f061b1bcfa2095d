-- Creates the tables. Versions 0.2.0 to 0.5.0 stored no number, and may have created any of them already.

CREATE TABLE IF NOT EXISTS untorn.progress (
    one boolean NOT NULL DEFAULT true CHECK (one),
    format integer NOT NULL,
    log_id text NOT NULL,
    tablet bigint NOT NULL,
    epoch bigint NOT NULL,
    started boolean NOT NULL,
    position bigint NOT NULL,
    backend integer,
    backend_start timestamptz,
    streams jsonb NOT NULL DEFAULT '{}'
);
CREATE TABLE IF NOT EXISTS untorn.writers (
    table_id bigint NOT NULL,
    stream bigint NOT NULL,
    PRIMARY KEY (table_id, stream)
);
CREATE TABLE IF NOT EXISTS untorn.sharded (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    rule text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.relations (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    relation oid NOT NULL,
    made text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.layouts (
    name text PRIMARY KEY,
    layout text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.key_holders (
    table_id bigint,
    key_hash bytea,
    stream bigint,
    server bigint NOT NULL,
    PRIMARY KEY (table_id, key_hash, stream)
);
CREATE TABLE IF NOT EXISTS untorn.former_sequences (
    former_name text PRIMARY KEY,
    former_step bigint NOT NULL,
    former_last bigint NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.acknowledged_gaps (
    id text PRIMARY KEY,
    description text NOT NULL,
    acknowledged_at timestamptz NOT NULL DEFAULT pg_catalog.now()
);
CREATE TABLE IF NOT EXISTS untorn.pause (unlocks boolean PRIMARY KEY);
CREATE TABLE IF NOT EXISTS untorn.key_overlaps (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    key text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.missing_rows (
    table_id bigint,
    stream bigint,
    name text NOT NULL,
    key text NOT NULL,
    PRIMARY KEY (table_id, stream)
);
CREATE TABLE IF NOT EXISTS untorn.comparisons (
    table_id bigint PRIMARY KEY,
    name text NOT NULL,
    compared_at timestamptz,
    differing bigint NOT NULL DEFAULT 0,
    examples text[] NOT NULL DEFAULT '{}',
    is_accepted boolean NOT NULL DEFAULT false,
    needs_repair boolean NOT NULL DEFAULT false,
    note text,
    changed_at bigint NOT NULL DEFAULT 0,
    generation bigint NOT NULL DEFAULT 1,
    resume text
);
CREATE TABLE IF NOT EXISTS untorn.backfills (
    table_id bigint,
    stream bigint,
    name text NOT NULL,
    columns text[] NOT NULL,
    note text,
    position bigint NOT NULL,
    resume text,
    PRIMARY KEY (table_id, stream)
);
CREATE TABLE IF NOT EXISTS untorn.displaced_rows (
    table_name text,
    key_hash bytea,
    source text,
    key text NOT NULL,
    columns jsonb NOT NULL,
    PRIMARY KEY (table_name, source, key_hash)
);
CREATE TABLE IF NOT EXISTS untorn.sequences (
    name text,
    source text,
    last_value bigint,
    is_readable boolean NOT NULL,
    highest_rate float8 NOT NULL DEFAULT 0,
    changed_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (name, source)
);
CREATE UNLOGGED TABLE IF NOT EXISTS untorn.unlogged (
    table_id bigint PRIMARY KEY
);
CREATE TABLE IF NOT EXISTS untorn.refreshed_views (
    relation oid PRIMARY KEY,
    version bigint[] NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.role_ledger (
    fact text PRIMARY KEY,
    revoked_at timestamptz
);
CREATE TABLE IF NOT EXISTS untorn.skipped (
    position bigint NOT NULL,
    transaction text NOT NULL,
    cause text NOT NULL,
    at timestamptz NOT NULL DEFAULT now()
);
CREATE TABLE IF NOT EXISTS untorn.shared_keys (
    table_id bigint,
    key_hash bytea,
    -- The versions of a key in the order in which they were written. The last one is visible.
    rank integer,
    table_name text NOT NULL,
    key text NOT NULL,
    -- NULL for the server that had the key first, until it writes the key again.
    stream bigint,
    -- The values in which this version differs from the visible row, or NULL if there are none.
    differences jsonb,
    PRIMARY KEY (table_id, key_hash, rank)
);
-- The key is a digest of a top-level object's name, because a function's name may be too long for an index.
CREATE TABLE IF NOT EXISTS untorn.schema_ledger (
    digest bytea PRIMARY KEY,
    entries text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.dump_roles (
    role name PRIMARY KEY,
    had_usage boolean NOT NULL,
    may_read boolean NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.source_schemas (
    server text PRIMARY KEY,
    schema text NOT NULL
);
CREATE TABLE IF NOT EXISTS untorn.excluded_columns (
    server text NOT NULL,
    shard_group text NOT NULL,
    rule text NOT NULL,
    origin text NOT NULL,
    table_oid oid NOT NULL,
    column_number int2 NOT NULL,
    schema_name text NOT NULL,
    table_name text NOT NULL,
    column_name text NOT NULL,
    has_children boolean NOT NULL,
    is_partition boolean NOT NULL,
    found_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp()
);
-- The row with the OID 0 says that a database's new columns must be examined.
CREATE TABLE IF NOT EXISTS untorn.examined_tables (
    server text,
    origin text,
    table_oid oid,
    highest_column int2 NOT NULL,
    PRIMARY KEY (server, origin, table_oid)
);
CREATE TABLE IF NOT EXISTS untorn.prepared_columns (
    server text,
    origin text,
    xid oid,
    tables text NOT NULL,
    PRIMARY KEY (server, origin, xid)
);
-- Unlogged, so that no publication includes it, and a crash that loses commits also empties it.
CREATE UNLOGGED TABLE IF NOT EXISTS untorn.positions (servers jsonb NOT NULL);

-- These have only names and positions, so every role may dump them.
GRANT SELECT ON untorn.source_schemas, untorn.excluded_columns, untorn.examined_tables, untorn.prepared_columns,
    untorn.positions TO PUBLIC;

-- Even if they had nothing to do, these statements would require ownership, and wait for a running daemon's locks.
DO $migration$ BEGIN
    IF pg_catalog.to_regclass('untorn.shared_keys_with_differences') IS NULL THEN
        CREATE INDEX shared_keys_with_differences ON untorn.shared_keys (table_id) WHERE differences IS NOT NULL;
    END IF;
    -- A publication of the replica would otherwise make the server reject deletes.
    IF (SELECT relreplident <> 'f' FROM pg_catalog.pg_class WHERE oid = 'untorn.excluded_columns'::regclass) THEN
        ALTER TABLE untorn.excluded_columns REPLICA IDENTITY FULL;
    END IF;
    IF pg_catalog.to_regprocedure('untorn.wait_for(text, pg_lsn, interval)') IS NOT NULL THEN
        RETURN;
    END IF;

CREATE FUNCTION untorn.wait_for(server text, lsn pg_lsn, timeout interval DEFAULT '30 seconds') RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog AS $$
DECLARE
    began CONSTANT timestamptz := clock_timestamp();
    shown jsonb;
BEGIN
    IF num_nulls(server, lsn, timeout) > 0 THEN
        RAISE null_value_not_allowed USING MESSAGE = 'an argument of untorn.wait_for is NULL',
            HINT = 'Give the name of a source server, and its pg_current_wal_insert_lsn() after the commit.';
    END IF;
    IF pg_is_in_recovery() THEN
        RAISE feature_not_supported USING MESSAGE = 'untorn.wait_for does not work on a standby',
            HINT = 'Call it at the server that untorn writes to.';
    END IF;
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RAISE invalid_transaction_state USING MESSAGE = 'this transaction''s snapshot cannot see what untorn.wait_for waits for',
            HINT = 'Call it before the transaction, at isolation level READ COMMITTED.';
    END IF;
    LOOP
        SELECT servers INTO shown FROM untorn.positions;
        EXIT WHEN (shown ->> server)::pg_lsn >= lsn;
        IF NOT shown ? server THEN
            RAISE invalid_parameter_value USING MESSAGE = format('there is no source server %L', server),
                HINT = format('Name one of %s.', (SELECT string_agg(name, ', ') FROM jsonb_object_keys(shown) AS name));
        END IF;
        IF clock_timestamp() - began >= timeout THEN
            RAISE query_canceled USING MESSAGE = format('the replica did not reach %s of %s within %s', lsn, server, timeout),
                DETAIL = format('Its last known position is %s.', coalesce(shown ->> server, '0/0')),
                HINT = 'See untorn status, and check that the position is from this source server.';
        END IF;
        -- Tells untorn that somebody waits.
        PERFORM pg_try_advisory_xact_lock_shared(1970173039, 1);
        PERFORM pg_sleep(least(0.002 + extract(epoch FROM clock_timestamp() - began) / 20, 0.1));
    END LOOP;
END $$;
END $migration$;
