-- Indexes untorn.progress by its position. Before 0.4.0, the table had a primary key instead.
--
-- While a report keeps its snapshot, every version of the row stays. Under a constant key, each commit
-- would visit them all, both to find the row and to check that it is unique. The position changes with
-- each commit, so its index leads straight to the current version.
DO $$
DECLARE
    former_timeout text := pg_catalog.current_setting('lock_timeout');
BEGIN
    IF pg_catalog.to_regclass('untorn.progress_position') IS NULL THEN
        -- Applications read this table, and would queue behind a longer wait.
        SET LOCAL lock_timeout = '100ms';
        -- A publication of all tables needs a replica identity.
        ALTER TABLE untorn.progress DROP CONSTRAINT IF EXISTS progress_pkey, REPLICA IDENTITY FULL;
        CREATE INDEX progress_position ON untorn.progress (position);
        -- Two owners can race only to insert the first row.
        CREATE UNIQUE INDEX progress_first ON untorn.progress (one) WHERE NOT started;
        PERFORM pg_catalog.set_config('lock_timeout', former_timeout, true);
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    NULL;  -- An administrator owns the table, which also works with its primary key.
END $$;
