//! The `[way_back]` section.

use super::{ConfigBuilder, Section};
use crate::config::{DaemonConfig, ReplicaConfig, SourceConfig, WayBackConfig};
use std::collections::BTreeMap;

impl ConfigBuilder<'_> {
    pub(super) fn way_back(&mut self, root: &Section<'_>, config: &mut DaemonConfig) {
        let section = root.section("way_back");
        if section.table.is_none() {
            return;
        }
        let name =
            self.required(&section, "name", "run `untorn init` with --way-back, which sets it");
        let remedy = "remove it, or use `untorn switchover --back FILE`";
        let (SourceConfig::Postgres(source), ReplicaConfig::Postgres(replica)) =
            (&config.source, &mut config.replica)
        else {
            self.errors.push("way_back", "requires PostgreSQL on both sides", remedy);
            return;
        };
        let has_password_files = source.tablets.iter().all(|server| server.password_file.is_some())
            && replica.servers.iter().all(|server| server.password_file.is_some());
        let allows_writes =
            !replica.reject_writes && root.section("replica").get("reject_writes").is_some();
        for (is_met, requirement) in [
            (replica.follow_schema, "replica.follow_schema"),
            (config.staging.is_some(), "replica.staging = \"log\""),
            (has_password_files, "a password_file for each server"),
            (!replica.schemas.is_for_citus, "a replica without Citus"),
            (!replica.source_column, "replica.source_column = false"),
            (!allows_writes, "replica.reject_writes, because only one side may accept writes"),
        ] {
            if !is_met {
                self.errors.push("way_back", format!("requires {requirement}"), remedy);
            }
        }
        replica.reject_writes = true;
        let mut distribution = None;
        if source.tablets.len() > 1 && section.get("sharded").is_none() {
            distribution.clone_from(&replica.distribution);
        }
        match &mut distribution {
            Some(rule) if section.get("distribution_hash").is_some() => {
                rule.hash =
                    self.one_of(&section, "distribution_hash", &super::replica_postgres::HASHES)
            }
            _ => self.reject_keys(
                &section,
                &["distribution_hash"],
                "several sources and replica.distribution_column",
            ),
        }
        let servers = config.source.names();
        let mut listed = BTreeMap::new();
        let entries = section.tables("sharded");
        let sharded = entries
            .iter()
            .map(|entry| self.sharded(entry, &servers, "source", &mut listed))
            .collect();
        let standby = section.text("standby").map(str::to_owned);
        if standby.is_some() && servers.len() > 1 {
            self.errors.push("way_back.standby", "requires one source server", "remove it");
        }
        config.way_back =
            Some(WayBackConfig { name, sharded, distribution, standby, reversals: 0 });
    }
}
