-- Creates the table of excluded columns, unless it exists. It has only names, so every role may dump it.
DO $$ BEGIN
    PERFORM pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('untorn.excluded_columns'));
    IF pg_catalog.to_regnamespace('untorn') IS NULL THEN
        CREATE SCHEMA untorn;
    END IF;
    IF pg_catalog.to_regclass('untorn.excluded_columns') IS NULL THEN
        CREATE TABLE untorn.excluded_columns (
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
        GRANT SELECT ON untorn.excluded_columns TO PUBLIC;
    END IF;
END $$
