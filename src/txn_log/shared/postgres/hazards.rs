//! Checks the server's settings, the user's privileges, and what keeps vacuum from freeing space.

use super::session::PRIVILEGES_REMEDY;
use super::{PostgresStore, column};
use crate::Hazard;
use crate::limits::{LOG_HEARTBEAT_TABLE_BYTES, LOG_OLD_SNAPSHOT_AGE};
use untorn_api::txn_log::LogError;

const SETTINGS: &str = include_str!("settings.sql");
const PRIVILEGES: &str = include_str!("privileges.sql");
const VACUUM_BLOCKER: &str = include_str!("vacuum_blocker.sql");

/// Returns whether the user may create the tables, in the schema or together with it.
const MAY_CREATE: &str = "
    SELECT coalesce(
        (SELECT has_schema_privilege(oid, 'CREATE') FROM pg_namespace WHERE nspname = $1),
        has_database_privilege(current_database(), 'CREATE')
    ) AS may_create";

impl PostgresStore {
    pub(super) async fn find_hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        let mut found = self.setting_hazards().await?;
        if self.has_tables().await? {
            found.extend(self.table_hazards().await?);
        } else if !self.may_create_tables().await? {
            found.push(Hazard::error("the user cannot create the tables", PRIVILEGES_REMEDY));
        }
        Ok(found)
    }

    /// Checks for server settings that can lose committed entries, or that prevent writing.
    async fn setting_hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        let mut found = Vec::new();
        let settings = self.query_row(SETTINGS, &[]).await?;
        if column(&settings, "is_fsync_off")? {
            found.push(Hazard::warning(
                "fsync is off, so a power failure loses the log",
                "set fsync = on",
            ));
        }

        // A failover is possible even with one host in the URL, because its name may lead to
        // whichever server is the primary.
        let can_fail_over = self.has_several_hosts || column(&settings, "has_standby")?;
        let is_asynchronous: bool = column(&settings, "is_asynchronous")?;
        if can_fail_over && is_asynchronous && !self.survives_failover {
            found.push(Hazard::warning(
                "the primary has no synchronous standby, so a failover loses the log",
                "set synchronous_standby_names, or replica.standby if that server has the replica",
            ));
        }

        if column(&settings, "is_read_only")? {
            found.push(Hazard::error(
                "default_transaction_read_only is on",
                "turn it off for the user",
            ));
        }
        Ok(found)
    }

    async fn may_create_tables(&mut self) -> Result<bool, LogError> {
        let schema = self.schema.clone();
        let row = self.query_row(MAY_CREATE, &[&schema]).await?;
        column(&row, "may_create")
    }

    /// Checks the privileges on the existing tables, and that vacuum can free their space.
    async fn table_hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        let mut found = Vec::new();
        let privileges = self.query_row(PRIVILEGES, &[]).await?;
        let own_tables = "make the user the owner of the tables: ALTER TABLE … OWNER TO …";
        if let Some(missing) = column::<Option<&str>>(&privileges, "missing")? {
            found.push(Hazard::error(format!("the user lacks {missing}"), own_tables));
        } else if !column::<bool>(&privileges, "may_vacuum")? {
            found.push(Hazard::warning("the user cannot vacuum trimmed entries", own_tables));
        }

        // Every heartbeat leaves a dead row version, so a large heartbeat table shows that vacuum
        // is blocked.
        for row in
            self.query(VACUUM_BLOCKER, &[&LOG_OLD_SNAPSHOT_AGE, &LOG_HEARTBEAT_TABLE_BYTES]).await?
        {
            let holder = column::<&str>(&row, "holder")?;
            found.push(Hazard::warning(
                format!("{holder} blocks vacuum, so the log's tables grow without limit"),
                "end it, or move the log to a server without long transactions",
            ));
        }
        Ok(found)
    }
}
