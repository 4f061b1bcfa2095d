//! Checks the server's settings, the user's privileges, and what keeps vacuum from freeing space.

use super::session::PRIVILEGES_REMEDY;
use super::{PostgresStore, column};
use crate::Hazard;
use crate::limits::{LOG_HEARTBEAT_TABLE_BYTES, LOG_OLD_SNAPSHOT_AGE};
use untorn_api::txn_log::LogError;

const SETTINGS: &str = "
    SELECT current_setting('fsync') = 'off', current_setting('synchronous_standby_names') = '',
           current_setting('default_transaction_read_only') = 'on',
           EXISTS (SELECT FROM pg_stat_replication r
                   WHERE pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE slot_type = 'logical' AND active)
                     AND application_name NOT IN ('untorn', 'pg_basebackup', 'pg_receivewal'))";

/// Whether the user may create the tables, in the schema or together with it.
const MAY_CREATE: &str = "
    SELECT coalesce((SELECT has_schema_privilege(oid, 'CREATE') FROM pg_namespace WHERE nspname = $1),
                    has_database_privilege(current_database(), 'CREATE'))";

/// The privileges that the user lacks, and whether it may vacuum. If it may not, `VACUUM` only warns.
const PRIVILEGES: &str = "
    SELECT string_agg(wanted || ' on ' || name, ', ') FILTER (WHERE NOT has_table_privilege(c.oid, wanted)),
           bool_and(pg_has_role(relowner, 'USAGE'))
           OR (SELECT pg_has_role(datdba, 'USAGE') FROM pg_database WHERE datname = current_database())
    FROM (VALUES ('head', 'UPDATE'), ('entry', 'DELETE'), ('part', 'DELETE'), ('heartbeat', 'UPDATE'), ('heartbeat', 'DELETE')) AS t (name, own),
         LATERAL unnest(ARRAY['SELECT', 'INSERT', own]) AS wanted, pg_class c
    WHERE c.oid = name::regclass AND (own = wanted OR (name, own) <> ('heartbeat', 'DELETE'))";

/// The oldest holder of a snapshot, if old heartbeats have piled up.
const VACUUM_BLOCKER: &str = "
    SELECT holder FROM (
        SELECT 'the transaction of process ' || pid, greatest(age(backend_xmin), age(backend_xid)) FROM pg_stat_activity
        WHERE datname = current_database() OR datname IS NULL
        UNION ALL SELECT 'prepared transaction ' || quote_literal(gid), age(transaction) FROM pg_prepared_xacts
        UNION ALL SELECT 'the transaction of process ' || pid, age(backend_xid) FROM pg_stat_activity
        UNION ALL SELECT 'replication slot ' || slot_name, age(xmin) FROM pg_replication_slots
    ) AS holders (holder, age)
    WHERE age > $1 AND pg_relation_size('heartbeat') > $2 ORDER BY age DESC LIMIT 1";

impl PostgresStore {
    pub(super) async fn find_hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        let mut found = Vec::new();
        let settings = self.query_row(SETTINGS, &[]).await?;
        if column(&settings, 0)? {
            found.push(Hazard::warning(
                "fsync is off, so a power failure loses the log",
                "set fsync = on",
            ));
        }
        // One host name may lead to whichever server is the primary.
        if (self.has_several_hosts || column(&settings, 3)?)
            && column(&settings, 1)?
            && !self.survives_failover
        {
            found.push(Hazard::warning(
                "the primary has no synchronous standby, so a failover loses the log",
                "set synchronous_standby_names, or replica.standby if that server has the replica",
            ));
        }
        if column(&settings, 2)? {
            found.push(Hazard::error(
                "default_transaction_read_only is on",
                "turn it off for the user",
            ));
        }
        if !self.has_tables().await? {
            let schema = self.schema.clone();
            if !column::<bool>(&self.query_row(MAY_CREATE, &[&schema]).await?, 0)? {
                found.push(Hazard::error("the user cannot create the tables", PRIVILEGES_REMEDY));
            }
            return Ok(found);
        }
        let privileges = self.query_row(PRIVILEGES, &[]).await?;
        let own_tables = "make the user the owner of the tables: ALTER TABLE … OWNER TO …";
        if let Some(missing) = column::<Option<&str>>(&privileges, 0)? {
            found.push(Hazard::error(format!("the user lacks {missing}"), own_tables));
        } else if !column::<bool>(&privileges, 1)? {
            found.push(Hazard::warning("the user cannot vacuum trimmed entries", own_tables));
        }
        for row in
            self.query(VACUUM_BLOCKER, &[&LOG_OLD_SNAPSHOT_AGE, &LOG_HEARTBEAT_TABLE_BYTES]).await?
        {
            let holder = column::<&str>(&row, 0)?;
            found.push(Hazard::warning(
                format!("{holder} blocks vacuum, so the log's tables grow without limit"),
                "end it, or move the log to a server without long transactions",
            ));
        }
        Ok(found)
    }
}
