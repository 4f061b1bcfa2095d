//! Builds the typed configuration from the validated tree: applies defaults and checks the rules
//! that involve several keys.

mod console;
mod local;
mod log;
mod replica;
mod replica_postgres;
mod section;
mod source;
mod tls;
mod values;
mod way_back;

use super::value::Vars;
use super::{
    CommitOrderConfig, ConfigErrors, Configuration, DaemonConfig, LeaderConfig, ReplicaConfig,
    SourceConfig, TabletServerConfig, TracingConfig,
};
use crate::limits::{HISTORY_RETENTION_MIN, MEMORY_BUDGET_MIN};
use crate::telemetry::{self, TelemetryError};
use section::Section;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use toml::Table;
use untorn_core::limits::PARTS_WITHIN;
use untorn_source::cdc::KeyFormat;
use untorn_store::limits::{HISTORY_RETENTION, READ_CACHE_BYTES, TABLET_WAL_BYTES};

/// Builds the configuration. `errors` contains the errors from reading the tree, and new ones are
/// added to it.
pub fn configuration(
    tree: &Table,
    vars: &Vars,
    errors: ConfigErrors,
) -> Result<Configuration, ConfigErrors> {
    let mut builder = ConfigBuilder { vars, errors };
    let root = Section { table: Some(tree), path: String::new() };
    let configuration = if tree.contains_key("tablet") {
        Configuration::TabletServer(Box::new(builder.tablet_server(&root)))
    } else {
        Configuration::Daemon(Box::new(builder.daemon(&root)))
    };
    builder.errors.or(configuration)
}

/// Builds a daemon's configuration as far as it is valid. Only an invalid `admin.listen` is an error.
pub fn for_client(
    tree: &Table,
    vars: &Vars,
    errors: ConfigErrors,
) -> Result<DaemonConfig, ConfigErrors> {
    let mut builder = ConfigBuilder { vars, errors };
    let config = builder.daemon(&Section { table: Some(tree), path: String::new() });
    let listen = tree.get("admin").and_then(|admin| admin.get("listen")?.as_str());
    if listen.is_none_or(|text| text.parse::<SocketAddr>().is_err())
        && builder.errors.has("admin.listen")
    {
        return Err(builder.errors);
    }
    Ok(config)
}

struct ConfigBuilder<'a> {
    vars: &'a Vars,
    errors: ConfigErrors,
}

impl ConfigBuilder<'_> {
    fn daemon(&mut self, root: &Section<'_>) -> DaemonConfig {
        let mut console = self.console(root);
        let data_dir = self.data_dir(root);
        let mut source = self.source(&root.section("source"));
        if let (Some(console), SourceConfig::Postgres(source)) = (&mut console, &source) {
            console.sources.clone_from(&source.tablets);
        }
        let poll = self.poll(&root.section("source"), &source);
        let mut replica = self.replica(&root.section("replica"));
        if let (SourceConfig::Cdc(tablets), ReplicaConfig::Postgres(replica)) =
            (&mut source, &mut replica)
        {
            let keys =
                ["source_column", "reject_writes", "standby", "include_schemas", "exclude_schemas"];
            self.reject_keys(&root.section("replica"), &keys, "source.kind = \"postgres\"");
            // Schema records have only columns and keys, which the settings for missing ones cover.
            replica.follow_schema = false;
            for tablet in tablets {
                tablet.key_format = KeyFormat::Columns;
            }
        }
        if let (SourceConfig::Postgres(source), ReplicaConfig::Postgres(replica)) =
            (&source, &replica)
            && replica.follow_schema
            && source.tablets.iter().any(|server| !server.tables.rename.is_empty())
        {
            self.errors.push(
                "replica.follow_schema",
                "does not support renamed tables",
                "remove it, or the sources' `rename` rules",
            );
        }
        if let (SourceConfig::Postgres(source), ReplicaConfig::Postgres(replica)) =
            (&source, &mut replica)
            && replica.distribution.is_some()
        {
            // The application expects these tables in full on each of its servers.
            let shared = source.tablets.iter().take(1).flat_map(|first| &first.tables.shared);
            replica.shared.extend(shared.map(|(pattern, _)| pattern.to_string()));
        }
        let order = self.one_of(
            &root.section("replica"),
            "release",
            &[("ordered", CommitOrderConfig::Ordered), ("atomic", CommitOrderConfig::Atomic)],
        );
        let parts_within = self.parts_within(&root.section("replica"), order, &source);
        let leader = self.leader(root, &replica, &data_dir);
        self.check_log_not_in_source(&leader, &source);
        let admin = root.section("admin");
        let metrics = root.section("metrics");
        let [admin, metrics] = [
            self.listen(&admin, Some("127.0.0.1:7100")),
            self.listen(&metrics, Some("127.0.0.1:9464")),
        ];
        if admin.address == metrics.address && admin.address.port() != 0 {
            let message = format!("{metrics} is also the address of admin.listen");
            self.errors.push("metrics.listen", message, "use different ports");
        }
        let mut config = DaemonConfig {
            file: None,
            way_back: None,
            staging: self.staging(&root.section("replica"), &leader),
            memory_budget: self.memory_budget(root),
            source,
            poll,
            replica,
            order,
            parts_within,
            hold: root
                .section("replica")
                .get("hold")
                .and_then(toml::Value::as_bool)
                .unwrap_or(true),
            history: self.history(&root.section("replica")),
            read_cache: self.size(&root.section("replica"), "read_cache", READ_CACHE_BYTES),
            local: self.local(&root.section("local")),
            leader,
            admin,
            metrics,
            console,
            tracing: self.tracing(&root.section("tracing")),
            data_dir,
        };
        self.way_back(root, &mut config);
        config
    }

    /// How long tablets retain old versions of replicated rows.
    fn history(&mut self, section: &Section<'_>) -> Duration {
        let history = self.duration(section, "history", HISTORY_RETENTION);
        if section.get("history").is_some()
            && section.text("kind").is_some_and(|kind| !kind.eq_ignore_ascii_case("embedded"))
        {
            self.errors.push(
                &section.key("history"),
                "applies only to embedded tablets",
                "remove it; tablet servers use tablet.history",
            );
        } else if history < HISTORY_RETENTION_MIN {
            self.errors.push(
                &section.key("history"),
                "is too short for a reader to finish",
                "use 1s or more",
            );
        }
        history
    }

    fn parts_within(
        &mut self,
        replica: &Section<'_>,
        order: CommitOrderConfig,
        source: &SourceConfig,
    ) -> Option<Duration> {
        replica.text("parts_within")?;
        if order != CommitOrderConfig::Atomic || matches!(source, SourceConfig::Cdc(_)) {
            let message = "applies only to markers, which require PostgreSQL sources and release = \
                 \"atomic\"";
            self.errors.push(
                &replica.key("parts_within"),
                message,
                "set replica.release = \"atomic\", or remove this key",
            );
        }
        Some(self.duration(replica, "parts_within", PARTS_WITHIN))
    }

    fn tablet_server(&mut self, root: &Section<'_>) -> TabletServerConfig {
        for daemon_section in
            ["source", "replica", "local", "log", "leader", "admin", "console", "way_back"]
        {
            if root.get(daemon_section).is_some() {
                let message = "does not belong in a tablet server's file (one with [tablet])";
                self.errors.push(
                    daemon_section,
                    message,
                    "use separate files for the daemon and the tablet server",
                );
            }
        }
        let tablet = root.section("tablet");
        let names = self.tablet_names(&tablet);
        let metrics = root.section("metrics");
        TabletServerConfig {
            data_dir: self.data_dir(root),
            listen: self.listen(&tablet, None),
            names,
            history: self.history(&tablet),
            read_cache: self.size(&tablet, "read_cache", READ_CACHE_BYTES),
            wal_retention: self.size(&tablet, "wal_retention", TABLET_WAL_BYTES),
            metrics: metrics.table.map(|_| self.listen(&metrics, None)),
            tracing: self.tracing(&root.section("tracing")),
        }
    }

    fn tablet_names(&mut self, tablet: &Section<'_>) -> Vec<String> {
        let key = tablet.key("names");
        let names = tablet.names("names").unwrap_or_default();
        if names.is_empty() && !self.errors.has(&key) {
            self.errors.push(
                &key,
                "is missing",
                "list the tablets that this server stores: [\"r0\", \"r1\"]",
            );
        }
        let mut seen = BTreeMap::new();
        for (i, name) in names.iter().enumerate() {
            self.check_name(name, &format!("{key}[{i}]"), &mut seen);
        }
        names
    }

    fn data_dir(&mut self, root: &Section<'_>) -> PathBuf {
        PathBuf::from(self.required(
            root,
            "data_dir",
            "specify a directory, such as \"/var/lib/untorn\"",
        ))
    }

    fn memory_budget(&mut self, root: &Section<'_>) -> u64 {
        let bytes = self.size(root, "memory_budget", 512 << 20);
        if bytes < MEMORY_BUDGET_MIN {
            let message = format!("must be at least {} MiB", MEMORY_BUDGET_MIN >> 20);
            self.errors.push(
                "memory_budget",
                message,
                "increase it so that the batches of every stream fit",
            );
        }
        bytes
    }

    fn leader(
        &mut self,
        root: &Section<'_>,
        replica: &ReplicaConfig,
        data_dir: &std::path::Path,
    ) -> LeaderConfig {
        let section = root.section("leader");
        if section.table.is_some()
            && matches!(replica, ReplicaConfig::Embedded { .. } | ReplicaConfig::Postgres(_))
        {
            let message = "several processes cannot share embedded tablets";
            self.errors.push("leader", message, "set replica.kind = \"grpc\"");
        }
        if section.text("url").is_some() {
            if section.get("listen").is_some() {
                let message = "cannot be combined with leader.url";
                self.errors.push(
                    "leader.listen",
                    message,
                    "either run the leader here (listen) or connect to a remote one (url)",
                );
            }
            if root.get("log").is_some() {
                self.errors.push(
                    "log",
                    "belongs to the transaction leader's process",
                    "remove it, or remove leader.url",
                );
            }
            let (urls, tls) = self.http_urls(&section);
            return LeaderConfig::Remote { urls, tls };
        }
        let listen = section.get("listen").map(|_| self.listen(&section, None));
        LeaderConfig::InProcess { log: self.log(&root.section("log"), data_dir), listen }
    }

    fn tracing(&mut self, section: &Section<'_>) -> TracingConfig {
        let json = self.one_of(section, "format", &[("text", false), ("json", true)]);
        let filter =
            section.text("filter").map_or_else(|| TracingConfig::default().filter, str::to_owned);
        if let Err(TelemetryError::Filter { error, .. }) = telemetry::parse(&filter) {
            let message = format!("is not a valid log filter: {error}");
            self.errors.push(
                &section.key("filter"),
                message,
                "use a filter such as \"info,untorn::source=debug\"",
            );
        }
        TracingConfig { json, filter }
    }
}
