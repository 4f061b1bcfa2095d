DO $$ BEGIN
    DELETE FROM untorn.progress WHERE :condition;
    IF FOUND THEN
        DROP TABLE IF EXISTS untorn.promotion;
        TRUNCATE untorn.writers, untorn.sharded, untorn.relations, untorn.layouts, untorn.key_overlaps, untorn.missing_rows,
            untorn.displaced_rows, untorn.sequences, untorn.unlogged, untorn.skipped, untorn.shared_keys,
            untorn.refreshed_views, untorn.key_holders, untorn.pause, untorn.comparisons, untorn.backfills;
    END IF;
END $$
