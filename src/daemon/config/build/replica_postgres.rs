//! `replica.kind = "postgres"`: the replica servers, and the handling of missing tables and
//! columns.

use super::{ConfigBuilder, Section};
use crate::config::{PostgresReplicaConfig, PostgresServerConfig, Secret};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use toml::Value;
use untorn_core::record::split_table_name;
use untorn_replica::Selection;
use untorn_replica::servers::sharding::HashKind;
use untorn_replica::servers::{Distribution, ServerTables, Sharded};

pub(super) const HASHES: [(&str, HashKind); 3] =
    [("sha256", HashKind::Sha256), ("postgres", HashKind::Postgres), ("modulo", HashKind::Modulo)];

impl ConfigBuilder<'_> {
    fn distribution(
        &mut self,
        section: &Section<'_>,
        servers: &[Section<'_>],
    ) -> Option<Distribution> {
        let Some(column) = section.text("distribution_column") else {
            self.reject_keys(section, &["distribution_hash"], "replica.distribution_column");
            return None;
        };
        if servers.len() < 2 {
            // That server is a Citus coordinator, which places the rows itself.
            self.reject_keys(section, &["distribution_hash"], "several replica servers");
            if section.get("follow_schema").and_then(Value::as_bool) != Some(true) {
                self.reject_keys(
                    section,
                    &["distribution_column"],
                    "several replica servers, or Citus with replica.follow_schema",
                );
            }
            return None;
        }
        let requirement = "a replica without a distribution column";
        self.reject_keys(section, &["sharded", "source_column"], requirement);
        for server in servers {
            self.reject_keys(server, &["tables"], requirement);
        }
        Some(Distribution {
            column: column.to_owned(),
            hash: self.one_of(section, "distribution_hash", &HASHES),
        })
    }

    pub(super) fn postgres_replica(
        &mut self,
        section: &Section<'_>,
        key: String,
        tablets: &[Section<'_>],
    ) -> PostgresReplicaConfig {
        self.reject_keys(section, &["tablet_count"], "replica.kind = \"embedded\"");
        if tablets.is_empty() && !self.errors.has(&key) {
            let message = "has no entries, but replica.kind = \"postgres\" requires at least one";
            self.errors.push(&key, message, format!("add [[{key}]] with name and url"));
        }
        let mut names = BTreeMap::new();
        let shards = section.tables("sharded");
        let shard_servers: BTreeSet<String> =
            shards.iter().filter_map(|entry| entry.names("servers")).flatten().collect();
        let is_set = |key| section.get(key).and_then(Value::as_bool).unwrap_or(false);
        let distribution = self.distribution(section, tablets);
        let mut config = PostgresReplicaConfig {
            servers: Vec::new(),
            key: key.clone(),
            sharded: Vec::new(),
            shared: section.names("shared").unwrap_or_default(),
            standby: section.text("standby").map(str::to_owned),
            refresh_views: section.get("refresh_views").and_then(Value::as_bool).unwrap_or(true),
            synchronous_commit: section
                .get("synchronous_commit")
                .and_then(Value::as_bool)
                .unwrap_or(true),
            create_tables: self.one_of(
                section,
                "missing_tables",
                &[("stop", false), ("create", true)],
            ),
            follow_schema: is_set("follow_schema"),
            schemas: Arc::new(Selection {
                include: section.names("include_schemas").unwrap_or_default(),
                exclude: section.names("exclude_schemas").unwrap_or_default(),
                distribution_column: section.text("distribution_column").map(str::to_owned),
                is_for_citus: section.text("distribution_column").is_some()
                    && distribution.is_none(),
            }),
            distribution,
            reject_writes: is_set("reject_writes"),
            apply_sessions: self.count(
                section,
                "apply_sessions",
                untorn_replica::APPLY_SESSIONS,
                untorn_replica::APPLY_SESSIONS_MAX,
            ),
            standby_readers: section.get("standby_readers").is_none() || is_set("standby_readers"),
            direct_copy_from: self.size(
                section,
                "direct_copy_from",
                untorn_replica::DIRECT_COPY_FROM_BYTES,
            ),
            cancel_readers_after: section
                .text("cancel_readers_after")
                .map(|_| self.duration(section, "cancel_readers_after", Duration::ZERO)),
            adopts_rows: false,
            source_column: is_set("source_column"),
            add_columns: self.one_of(section, "missing_columns", &[("stop", false), ("add", true)]),
        };
        if config.follow_schema {
            self.reject_keys(
                section,
                &["missing_tables", "missing_columns"],
                "replica.follow_schema = false",
            );
            (config.create_tables, config.add_columns) = (true, true);
            if tablets.len() > 1 && config.distribution.is_none() {
                self.errors.push(
                    "replica.follow_schema",
                    "supports only one replica server, unless there is a distribution column",
                    "set replica.distribution_column, or remove it",
                );
            }
        }
        let is_staged_in_log = section.text("staging") == Some("log");
        if config.standby.is_some() && (!is_staged_in_log || tablets.len() > 1) {
            let message = "requires one replica server, which also has the transaction log and the staged rows";
            self.errors.push(
                "replica.standby",
                message,
                "set replica.staging = \"log\", or remove it",
            );
        }
        let mut listed: BTreeMap<String, String> = BTreeMap::new();
        for tablet in tablets {
            self.reject_keys(tablet, &["from_key"], "replica.kind = \"grpc\"");
            let name = self.required(tablet, "name", "specify a name for the server");
            self.check_name(&name, &tablet.key("name"), &mut names);
            let password_file = self.password_file(tablet);
            let url =
                self.required(tablet, "url", "use the form postgres://user@host:5432/database");
            self.postgres_url(tablet, &url, password_file.is_some());
            let tables = match tablet.names("tables") {
                Some(tables) => ServerTables::Named(tables),
                None => ServerTables::Rest,
            };
            let key = tablet.key("tables");
            match &tables {
                ServerTables::Named(tables)
                    if tables.is_empty() && !shard_servers.contains(&name) =>
                {
                    let message = "is empty, and no [[replica.sharded]] entry lists this server";
                    self.errors.push(
                        &key,
                        message,
                        "remove the key to give this server every table that no other server lists",
                    );
                }
                ServerTables::Named(tables) => {
                    self.place_tables(tables, &key, &tablet.path, &mut listed)
                }
                ServerTables::Rest if self.errors.has(&key) || config.distribution.is_some() => {}
                ServerTables::Rest => {
                    if let Some(other) = listed.insert(String::new(), tablet.path.clone()) {
                        let message =
                            format!("is missing, and {other} already stores all unlisted tables");
                        let remedy = if shard_servers.contains(&name) {
                            "list its tables, or use [] if it stores only sharded tables"
                        } else {
                            "list its tables"
                        };
                        self.errors.push(&key, message, remedy);
                    }
                }
            }
            config.servers.push(PostgresServerConfig {
                name,
                url: Secret::new(url),
                password_file,
                tables,
                timeline: is_staged_in_log.then(Default::default),
            });
        }
        self.place_tables(&config.shared, "replica.shared", "replica.shared", &mut listed);
        let servers: Vec<&str> = config.servers.iter().map(|server| server.name.as_str()).collect();
        for entry in shards {
            let sharded = self.sharded(&entry, &servers, "replica", &mut listed);
            config.sharded.push(sharded);
        }
        config
    }

    /// Records where tables are placed, and checks that each is listed only once.
    fn place_tables(
        &mut self,
        tables: &[String],
        key: &str,
        at: &str,
        listed: &mut BTreeMap<String, String>,
    ) {
        for table in tables {
            let is_table =
                |(schema, name): (Cow<'_, str>, &str)| !schema.is_empty() && !name.is_empty();
            if !split_table_name(table).is_some_and(is_table) {
                let remedy = "use schema.table or schema.*; quote a schema name that contains a \
                     dot: \"my.app\".table";
                self.errors.push(key, format!("{table:?} is not a table name"), remedy);
            } else if let Some(other) = listed.insert(table.clone(), at.to_owned()) {
                let message = format!("lists {table:?}, which {other} also lists");
                self.errors.push(key, message, "list each table only once");
            }
        }
    }

    /// Builds one entry for tables whose rows are distributed across several servers.
    /// `side` is the section that lists the servers.
    pub(super) fn sharded(
        &mut self,
        entry: &Section<'_>,
        servers: &[&str],
        side: &str,
        listed: &mut BTreeMap<String, String>,
    ) -> Sharded {
        let tables =
            self.required_names(entry, "tables", "list the sharded tables: [\"public.accounts\"]");
        self.place_tables(&tables, &entry.key("tables"), &entry.path, listed);
        let names = self.required_names(
            entry,
            "servers",
            &format!("list the servers that store them, by their names in [[{side}.servers]]"),
        );
        let key = entry.key("servers");
        let mut indexes = Vec::new();
        for name in &names {
            match servers.iter().position(|server| server == name) {
                None => {
                    self.errors.push(
                        &key,
                        format!("{name:?} is not a {side} server"),
                        format!("use names from [[{side}.servers]]"),
                    );
                }
                Some(index) if indexes.contains(&index) => {
                    self.errors.push(
                        &key,
                        format!("{name:?} is listed twice"),
                        "list each server only once",
                    );
                }
                Some(index) => indexes.push(index),
            }
        }
        if names.len() == 1 {
            let remedy = format!(
                "add another server, or move the tables to the `tables` key of {:?}",
                names[0]
            );
            self.errors.push(&key, "lists one server, but sharding requires several", remedy);
        }
        let from_keys = entry.names("from_keys").unwrap_or_default();
        let key = entry.key("from_keys");
        if entry.get("from_keys").is_some()
            && from_keys.len() + 1 != names.len()
            && !names.is_empty()
        {
            let message = format!("has {} values for {} servers", from_keys.len(), names.len());
            let remedy = "specify a lower bound for each server but the first, or remove the key \
                 to shard by hash";
            self.errors.push(&key, message, remedy);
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
            self.errors.push(&key, "is not in ascending order", remedy);
        }
        if !from_keys.is_empty() {
            self.reject_keys(entry, &["hash"], "sharding without from_keys");
        }
        let hash = self.one_of(entry, "hash", &HASHES);
        Sharded { tables, servers: indexes, from_keys, hash }
    }

    /// Returns a list of names that must not be missing or empty.
    pub(super) fn required_names(
        &mut self,
        section: &Section<'_>,
        name: &str,
        remedy: &str,
    ) -> Vec<String> {
        let key = section.key(name);
        let names = section.names(name).unwrap_or_default();
        if names.is_empty() && !self.errors.has(&key) {
            let message = if section.get(name).is_some() { "is empty" } else { "is missing" };
            self.errors.push(&key, message, remedy);
        }
        names
    }
}
