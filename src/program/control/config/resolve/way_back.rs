//! Resolves `[way_back]`, which lets `untorn switchover` reverse the direction of replication.
//!
//! After a switchover, the configured sources are the replica. So this section has the replica
//! settings that then apply to them, such as how rows are divided among the servers.

use super::replica_postgres::ListedTables;
use super::{Resolver, labeled};
use crate::config::process::{DaemonConfig, WayBackConfig};
use crate::config::replica::ReplicaConfig;
use crate::config::source::SourceConfig;

const REMEDY: &str = "remove it, or use `untorn switchover --back FILE`";

impl Resolver<'_> {
    /// Adds `[way_back]` to an otherwise complete configuration, on which it depends.
    pub(super) fn way_back(&mut self, config: &mut DaemonConfig) {
        let Some(section) = &self.file.way_back else { return };
        let (SourceConfig::Postgres(source), ReplicaConfig::Postgres(replica)) =
            (&config.source, &config.replica)
        else {
            self.report.error("way_back", "requires PostgreSQL on both sides", REMEDY);
            return;
        };

        let has_password_files = source.tablets.iter().all(|server| server.password_file.is_some())
            && replica.servers.iter().all(|server| server.password_file.is_some());
        for (is_met, requirement) in [
            (replica.follow_schema, "replica.follow_schema"),
            (config.staging.is_some(), "replica.staging = \"log\""),
            (has_password_files, "a password_file for each server"),
            (!replica.schemas.is_for_citus, "a replica without Citus"),
            (!replica.source_column, "replica.source_column = false"),
            (
                replica.reject_writes,
                "replica.reject_writes, because only one side may accept writes",
            ),
        ] {
            if !is_met {
                self.report.error("way_back", format!("requires {requirement}"), REMEDY);
            }
        }

        let has_distribution = self.file.has_distributed_sources();
        let mut distribution = replica.distribution.clone().filter(|_| has_distribution);
        if let (Some(rule), Some(hash)) = (&mut distribution, section.distribution_hash) {
            rule.hash = hash;
        }

        let servers = config.source.names();
        let entries = section.sharded.as_deref().unwrap_or_default();
        let mut listed = ListedTables::new();
        let mut sharded = Vec::new();
        for (label, entry) in labeled("way_back.sharded", entries) {
            sharded.push(self.sharded(&label, entry, &servers, "source", &mut listed));
        }
        config.way_back = Some(WayBackConfig {
            name: section.name.clone(),
            sharded,
            distribution,
            standby: section.standby.clone(),
            reversals: 0,
        });
    }
}
