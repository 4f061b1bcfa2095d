-- Like shared.sql, for what differs at a replica.
-- Printing these definitions would wait until a materialized view is refreshed.
locked AS MATERIALIZED (
    SELECT d.classid, d.objid FROM pg_locks JOIN pg_class c ON c.oid = relation AND relkind = 'm'
    JOIN pg_depend d ON (refclassid, refobjid) = (c.tableoid, c.oid)
    WHERE mode = 'AccessExclusiveLock' AND granted AND pid IS DISTINCT FROM pg_backend_pid()
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))

-- This hides the statistics objects with which untorn makes tables unreadable.
pg_statistic_ext AS NOT MATERIALIZED (
    SELECT tableoid, * FROM pg_catalog.pg_statistic_ext
    WHERE stxnamespace IS DISTINCT FROM to_regnamespace('untorn')
        AND stxnamespace IS DISTINCT FROM to_regnamespace('untorn_notes_marks'))

-- This gives a column that is being backfilled its real name.
pg_attribute AS NOT MATERIALIZED (
    SELECT *, CASE WHEN starts_with(stored_name, 'untorn_unfilled_')
        THEN substr(stored_name, length('untorn_unfilled_') + 1)::name ELSE stored_name END AS attname
    FROM pg_catalog.pg_attribute stored (attrelid, stored_name))

-- What untorn's role owns at the replica is described as having no owner.
writer AS MATERIALIZED (SELECT oid FROM pg_roles WHERE rolname = current_user AND NOT rolsuper)
