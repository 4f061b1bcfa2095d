//! Resolves a PostgreSQL replica: its settings, its servers, and which tables each server stores.
//!
//! A table is on one server (`tables`), on every server in full (`shared`), or divided among
//! several (`sharded`). One server may omit `tables`, and then gets all tables that are not listed.
//! Alternatively, a *distribution column* divides every table that has this column.

use super::{Resolver, labeled};
use crate::config::file::{MissingColumns, MissingTables, ReplicaServer, ShardedTables, Staging};
use crate::config::replica::{PostgresReplicaConfig, PostgresServerConfig};
use crate::limits::STAGING_LIMIT_BYTES;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::access::Secret;
use untorn_core::record::split_table_name;
use untorn_replica::servers::sharding::HashKind;
use untorn_replica::servers::{Distribution, ServerTables, Sharded};

/// The entry that lists each table, by table name, for detecting tables that are listed twice.
pub(super) type ListedTables = BTreeMap<String, String>;

/// The key in [`ListedTables`] that represents all unlisted tables. It cannot collide with a real
/// table, whose name is never empty.
const UNLISTED: &str = "";

impl Resolver<'_> {
    /// `array` is the label of the servers.
    pub(super) fn postgres_replica(&mut self, array: String) -> PostgresReplicaConfig {
        let section = &self.file.replica;
        self.check_replica_settings();

        // All three kinds of placement share one map, so that a table cannot be listed in two.
        let mut listed = ListedTables::new();
        let mut servers = Vec::new();
        for (label, server) in labeled(&array, &section.servers) {
            servers.push(self.replica_server(&label, server, &mut listed));
        }
        self.place_tables(&section.shared, "replica.shared", "replica.shared", &mut listed);
        let names = Vec::from_iter(section.servers.iter().map(|server| server.name.as_str()));
        let mut sharded = Vec::new();
        for (label, entry) in labeled("replica.sharded", &section.sharded) {
            sharded.push(self.sharded(&label, entry, &names, "replica", &mut listed));
        }

        let schemas = section.selection();
        let columns = schemas.distribution.clone().filter(|_| section.is_distributed());
        let hash = section.distribution_hash.unwrap_or(HashKind::Sha256);
        // The data directory is untorn's own, and has a reserve and an alert instead of a limit.
        let default_limit = if section.staging == Staging::Log { STAGING_LIMIT_BYTES } else { 0 };
        let staging_limit = section.staging_limit.map_or(default_limit, |limit| limit.0);
        PostgresReplicaConfig {
            distribution: columns.map(|columns| Distribution { columns, hash }),
            servers,
            key: array,
            sharded,
            shared: section.shared.clone(),
            standby: section.standby.clone(),
            refresh_views: section.refresh_views,
            shared_keys: Arc::new(section.shared_key_rules()),
            synchronous_commit: section.synchronous_commit,
            // Following the schema includes creating missing tables and columns.
            create_tables: section.follow_schema || section.missing_tables == MissingTables::Create,
            add_columns: section.follow_schema || section.missing_columns == MissingColumns::Add,
            source_column: section.source_column,
            follow_schema: section.follow_schema,
            schemas: Arc::new(schemas),
            reject_writes: section.reject_writes,
            cancel_readers_after: section.cancel_readers_after,
            citus_table_locks: section.citus_table_locks,
            direct_copy_from: section.direct_copy_from.0,
            staging_limit: (staging_limit > 0).then_some(staging_limit),
            batch_interval: section.batch_interval,
            standby_readers: section.standby_readers,
            apply_sessions: section.apply_sessions.0,
            prefetch_sessions: section.prefetch_sessions.0,
            check_rate: section.check_rate.0,
            adopts_rows: false,
        }
    }

    fn check_replica_settings(&mut self) {
        let section = &self.file.replica;
        if section.follow_schema && section.servers.len() > 1 && !section.is_distributed() {
            let message = "supports only one replica server, unless there is a distribution column";
            let remedy = "set replica.distribution_column, or remove it";
            self.report.error("replica.follow_schema", message, remedy);
        }
        // A stream that is not read for longer would count as silent.
        if section.batch_interval > Duration::from_secs(1) {
            self.report.error("replica.batch_interval", "is too long", "use at most \"1s\"");
        }
        let mut listed = ListedTables::new();
        for (label, entry) in labeled("replica.placement", &section.placement) {
            self.place_tables(&entry.tables, &format!("{label}.tables"), &label, &mut listed);
            if entry.column.is_some() == entry.everywhere {
                let remedy = "set either column, or everywhere = true";
                self.report.error(&label, "must have exactly one placement", remedy);
            }
        }
    }

    /// Resolves a server's entry, and records its tables in `listed`.
    fn replica_server(
        &mut self,
        label: &str,
        server: &ReplicaServer,
        listed: &mut ListedTables,
    ) -> PostgresServerConfig {
        let section = &self.file.replica;
        self.postgres_url(label, &server.url, server.insecure);

        let key = format!("{label}.tables");
        let has_shards = section.sharded.iter().any(|entry| entry.servers.contains(&server.name));
        match &server.tables {
            Some(tables) if tables.is_empty() && !has_shards => {
                let message = "is empty, and no [[replica.sharded]] entry lists this server";
                let remedy =
                    "remove the key to give this server every table that no other server lists";
                self.report.error(&key, message, remedy);
            }
            Some(tables) => self.place_tables(tables, &key, label, listed),
            // With a distribution column, every server has every table. An invalid list only
            // appears to be missing.
            None if section.is_distributed() || self.report.is_ignored(&key) => {}
            None => {
                if let Some(other) = listed.insert(UNLISTED.to_owned(), label.to_owned()) {
                    let message =
                        format!("is missing, and {other} already stores all unlisted tables");
                    let remedy = "list its tables, or use [] if it stores only sharded tables";
                    self.report.error(&key, message, remedy);
                }
            }
        }
        PostgresServerConfig {
            name: server.name.clone(),
            url: Secret::new(server.url.clone()),
            password_file: self.password_file(label, server.password_file.as_ref()),
            tables: server.tables.clone().map_or(ServerTables::Rest, ServerTables::Named),
            timeline: (section.staging == Staging::Log).then(Default::default),
        }
    }

    /// Records in `listed` that the entry `at` lists these tables. Invalid names and tables that
    /// are already listed are reported under `key`.
    fn place_tables(&mut self, tables: &[String], key: &str, at: &str, listed: &mut ListedTables) {
        for table in tables {
            let is_table =
                |(schema, name): (Cow<'_, str>, &str)| !schema.is_empty() && !name.is_empty();
            if !split_table_name(table).is_some_and(is_table) {
                let remedy = "use schema.table or schema.*; quote a schema name that contains a \
                              dot: \"my.app\".table";
                self.report.error(key, format!("{table:?} is not a table name"), remedy);
            } else if let Some(other) = listed.insert(table.clone(), at.to_owned()) {
                let message = format!("lists {table:?}, which {other} also lists");
                self.report.error(key, message, "list each table only once");
            }
        }
    }

    /// Resolves one entry for tables whose rows are divided among several of the `servers`, which
    /// the section `side` lists.
    pub(super) fn sharded(
        &mut self,
        label: &str,
        entry: &ShardedTables,
        servers: &[&str],
        side: &str,
        listed: &mut ListedTables,
    ) -> Sharded {
        self.place_tables(&entry.tables, &format!("{label}.tables"), label, listed);
        if let Some(from_keys) = &entry.from_keys {
            self.check_shard_bounds(&format!("{label}.from_keys"), from_keys, entry.servers.len());
            self.forbid(&format!("{label}.hash"), "sharding without from_keys");
        }
        Sharded {
            tables: entry.tables.clone(),
            servers: self.shard_indexes(&format!("{label}.servers"), &entry.servers, servers, side),
            from_keys: entry.from_keys.clone().unwrap_or_default(),
            hash: entry.hash,
        }
    }

    /// Returns the index in `servers` of each of the names.
    fn shard_indexes(
        &mut self,
        key: &str,
        names: &[String],
        servers: &[&str],
        side: &str,
    ) -> Vec<usize> {
        let mut indexes = Vec::new();
        for name in names {
            match servers.iter().position(|server| server == name) {
                None => {
                    let remedy = format!("use names from [[{side}.servers]]");
                    self.report.error(key, format!("{name:?} is not a {side} server"), remedy);
                }
                Some(index) if indexes.contains(&index) => {
                    let remedy = "list each server only once";
                    self.report.error(key, format!("{name:?} is listed twice"), remedy);
                }
                Some(index) => indexes.push(index),
            }
        }
        if let [name] = names {
            let remedy =
                format!("add another server, or move the tables to the `tables` key of {name:?}");
            self.report.error(key, "lists one server, but sharding requires several", remedy);
        }
        indexes
    }

    /// Checks that there is an ascending lower bound for each server but the first.
    fn check_shard_bounds(&mut self, key: &str, from_keys: &[String], server_count: usize) {
        if from_keys.len() + 1 != server_count && server_count > 0 {
            let message = format!("has {} values for {server_count} servers", from_keys.len());
            let remedy = "specify a lower bound for each server but the first, or remove the key \
                          to shard by hash";
            self.report.error(key, message, remedy);
        }

        // Accept numeric or text order. Which one applies depends on the column type, so this is
        // checked again once the table is known.
        let as_integers: Option<Vec<i64>> =
            from_keys.iter().map(|from| from.parse().ok()).collect();
        let is_ascending = from_keys.is_sorted_by(|a, b| a < b)
            || as_integers.is_some_and(|all| all.is_sorted_by(|a, b| a < b));
        if !is_ascending {
            let remedy = "order the servers by their lower bounds; text is compared bytewise, as \
                          with COLLATE \"C\"";
            self.report.error(key, "is not in ascending order", remedy);
        }
    }
}
