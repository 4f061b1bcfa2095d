-- Returns one row with the server's settings that endanger the log, and whether the server has a
-- physical standby. Logical replication and backup tools do not count as standbys.
SELECT current_setting('fsync') = 'off' AS is_fsync_off,
       current_setting('synchronous_standby_names') = '' AS is_asynchronous,
       current_setting('default_transaction_read_only') = 'on' AS is_read_only,
       EXISTS (
           SELECT FROM pg_stat_replication
           WHERE pid NOT IN (SELECT active_pid FROM pg_replication_slots
                             WHERE slot_type = 'logical' AND active)
             AND application_name NOT IN ('untorn', 'pg_basebackup', 'pg_receivewal')
       ) AS has_standby
