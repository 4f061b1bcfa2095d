//! Checks that the servers of a PostgreSQL replica can store the sources' tables.

use super::report::ConnectReport;
use crate::config::PostgresReplicaConfig;
use std::collections::BTreeSet;
use untorn_core::record::TableSchema;
use untorn_pg_client::Target;
use untorn_replica as replica;
use untorn_replica::servers::PlacementError;
use untorn_replica::{MissingPolicy, Types};

impl ConnectReport {
    /// Checks each replica server against the tables placed on it. Returns the names of the sources
    /// from which the replica already has transactions. Sorts `tables` and removes duplicates.
    pub(super) async fn check_replica(
        &mut self,
        config: &PostgresReplicaConfig,
        tables: &mut Vec<TableSchema>,
        types: &Types,
    ) -> BTreeSet<String> {
        let mut visible_sources = BTreeSet::new();

        // Several sources may have the same table. The first definition counts.
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        tables.dedup_by(|a, b| a.name == b.name);
        let missing = MissingPolicy {
            create_tables: config.create_tables,
            guards_tables: config.reject_writes,
            add_columns: config.add_columns,
            adopts_rows: config.adopts_rows,
            follows: config.follow_schema,
        };
        let placed = self.place_tables(config, tables);
        let has_several_servers = config.servers.len() > 1;

        for (i, (server, placed)) in config.servers.iter().zip(placed).enumerate() {
            let key = format!("{}[{i}]", config.key);
            let url = server.url.expose();
            let target = match Target::parse(&server.name, url, server.password_file.clone()) {
                Ok(target) => target,
                Err(error) => {
                    self.add_unreachable(&key, error);
                    continue;
                }
            };
            match replica::check(&target, &placed, types, missing, has_several_servers).await {
                Err(error) => self.add_unreachable(&key, error),
                Ok(checked) => {
                    self.add_findings(&key, &checked.findings);
                    self.servers.push(checked.summary);
                    visible_sources.extend(checked.source_tablets);
                }
            }
        }
        visible_sources
    }

    /// Returns the tables of each replica server, and reports those that cannot be placed.
    fn place_tables(
        &mut self,
        config: &PostgresReplicaConfig,
        tables: &[TableSchema],
    ) -> Vec<Vec<TableSchema>> {
        let placement = config.placement();
        let mut placed: Vec<Vec<TableSchema>> = config.servers.iter().map(|_| Vec::new()).collect();
        for table in tables.iter() {
            match placement.sharding_of(table) {
                Ok(sharding) => {
                    for server in sharding.servers().iter() {
                        placed[*server].push(table.clone());
                    }
                }
                Err(PlacementError { key, what, remedy }) => self.faults.push(&key, what, remedy),
            }
        }
        placed
    }
}
