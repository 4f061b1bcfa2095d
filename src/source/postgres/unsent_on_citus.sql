-- The coordinator returns all rows of a table that Citus manages, so neither its shards nor the workers' copies count.
AND NOT EXISTS (SELECT FROM pg_catalog.pg_dist_partition, pg_catalog.pg_dist_local_group
    WHERE logicalrelid = c.oid AND groupid <> 0)
AND NOT EXISTS (SELECT FROM pg_catalog.pg_dist_shard JOIN pg_catalog.pg_class shell ON shell.oid = logicalrelid
    WHERE shardid::text = pg_catalog.split_part(c.relname, '_', -1) AND shell.relnamespace = c.relnamespace
        AND shell.oid <> c.oid
        -- Citus shortens a long name.
        AND pg_catalog.starts_with(c.relname, pg_catalog.left(shell.relname, 10)))
