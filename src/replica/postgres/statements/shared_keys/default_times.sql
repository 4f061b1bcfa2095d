-- The names of the tables $1, with their columns that default to the current time.
SELECT id, table_name,
    table_name IN (SELECT merged.table_name FROM untorn.merged_tables AS merged) AS was_merged,
    ARRAY(SELECT attname::text
          FROM untorn.relations
          JOIN pg_catalog.pg_attrdef ON adrelid = pg_catalog.to_regclass(name)
          JOIN pg_catalog.pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
          WHERE table_id = id AND {is_default_time}) AS columns
FROM pg_catalog.unnest($1::int8[]) AS id,
    LATERAL (SELECT table_name FROM untorn.shared_keys WHERE table_id = id LIMIT 1) AS version
