//! Puts the sections of a daemon or a tablet server together.

use super::{Resolver, labeled};
use crate::config::file::{
    Admin, LeaderTls, Metrics, Replica, ReplicaKind, Tablet, Tracing, TracingFormat,
};
use crate::config::listen::Listen;
use crate::config::process::{DaemonConfig, LeaderConfig, TabletServerConfig, TracingConfig};
use crate::config::replica::{PostgresReplicaConfig, ReplicaConfig};
use crate::config::source::SourceConfig;
use crate::limits::{HISTORY_RETENTION_MIN, MEMORY_BUDGET_MIN};
use crate::telemetry::{self, TelemetryError};
use std::net::SocketAddr;
use std::time::Duration;
use untorn_source::cdc::KeyFormat;

impl Resolver<'_> {
    pub(super) fn daemon(&mut self) -> DaemonConfig {
        let file = self.file;
        let mut source = self.source();
        let mut console = self.console();
        if let Some(console) = &mut console
            && let SourceConfig::Postgres(source) = &source
        {
            console.sources.clone_from(&source.tablets);
        }

        let mut replica = self.replica();
        if let ReplicaConfig::Postgres(replica) = &mut replica {
            self.reconcile(&mut source, replica);
        }
        let leader = self.leader();
        self.check_log_not_in_source(&leader, &source);

        let Admin { listen, tls, access, insecure } = &file.admin;
        let admin = self.listen("admin", *listen, tls.as_ref(), access, *insecure);
        let metrics = self.metrics();
        // With port 0, the system assigns each listener a free port.
        if admin.address == metrics.address && admin.address.port() != 0 {
            let message = format!("{metrics} is also the address of admin.listen");
            self.report.error("metrics.listen", message, "use different ports");
        }
        if file.memory_budget.0 < MEMORY_BUDGET_MIN {
            let message = format!("must be at least {} MiB", MEMORY_BUDGET_MIN >> 20);
            let remedy = "increase it so that the batches of every stream fit";
            self.report.error("memory_budget", message, remedy);
        }

        let mut config = DaemonConfig {
            file: None,
            data_dir: file.data_dir.clone(),
            memory_budget: file.memory_budget.0,
            poll: self.poll(&source),
            source,
            replica,
            order: file.replica.release,
            parts_within: file.replica.parts_within,
            hold: file.replica.hold,
            history: self.history("replica.history", file.replica.history),
            read_cache: file.replica.read_cache.0,
            local: self.local(),
            staging: self.staging(&leader),
            leader,
            way_back: None,
            admin,
            metrics,
            console,
            tracing: self.tracing(),
        };
        // This comes last, because it checks and adjusts the other sections' results.
        self.way_back(&mut config);
        config
    }

    pub(super) fn tablet_server(&mut self, section: &Tablet) -> TabletServerConfig {
        self.check_names(labeled("tablet.names", &section.names));
        let mut metrics = None;
        if self.settings.has("metrics") {
            self.require("metrics.listen", "specify an address, such as \"127.0.0.1:9464\"");
            metrics = Some(self.metrics());
        }
        let Tablet { listen, tls, access, insecure, .. } = section;
        let address = listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)));
        TabletServerConfig {
            data_dir: self.file.data_dir.clone(),
            listen: self.listen("tablet", address, tls.as_ref(), access, *insecure),
            names: section.names.clone(),
            history: self.history("tablet.history", section.history),
            read_cache: section.read_cache.0,
            wal_retention: section.wal_retention.0,
            metrics,
            tracing: self.tracing(),
        }
    }

    /// Applies the rules by which a PostgreSQL replica and its source depend on each other.
    fn reconcile(&mut self, source: &mut SourceConfig, replica: &mut PostgresReplicaConfig) {
        match source {
            SourceConfig::None => {}
            SourceConfig::Cdc(tablets) => {
                // A CDC service describes only columns and keys. `missing_tables` and
                // `missing_columns` cover those, so there is no further schema to follow.
                replica.follow_schema = false;
                // A PostgreSQL replica finds rows by their key columns, so it cannot use the
                // service's own encoding of keys.
                for tablet in tablets {
                    tablet.key_format = KeyFormat::Columns;
                }
            }
            SourceConfig::Postgres(source) => {
                self.check_preferred_servers();
                if replica.follow_schema {
                    self.naming(source, replica);
                }
                if replica.distribution.is_some()
                    && let Some(first) = source.tablets.first()
                {
                    // The application expects the shared tables in full on each of its servers.
                    for (pattern, _) in &first.tables.shared {
                        replica.shared.push(pattern.to_string());
                    }
                }
            }
        }
    }

    fn check_preferred_servers(&mut self) {
        // After a switchover, the replica's servers are the sources.
        let Replica { servers, preferred, .. } = &self.file.replica;
        let mut names = Vec::from_iter(self.file.source.servers.iter().map(|it| it.name.as_str()));
        names.extend(servers.iter().map(|server| server.name.as_str()));
        for (label, entry) in labeled("replica.preferred", preferred) {
            if !names.contains(&entry.server.as_str()) {
                let message = format!("{:?} is not a server", entry.server);
                let remedy = format!("use one of these names: {}", names.join(", "));
                self.report.error(&format!("{label}.server"), message, remedy);
            }
        }
    }

    fn history(&mut self, label: &str, history: Duration) -> Duration {
        if history < HISTORY_RETENTION_MIN {
            self.report.error(label, "is too short for a reader to finish", "use 1s or more");
        }
        history
    }

    fn metrics(&mut self) -> Listen {
        let Metrics { listen, tls, access, insecure } = &self.file.metrics;
        // Metrics and probes show no rows, so they need no token.
        let listen = self.listen("metrics", *listen, tls.as_ref(), access, *insecure);
        Listen { token_dir: None, ..listen }
    }

    /// Resolves `[leader]` and, if the transaction leader runs in this process, `[log]`.
    fn leader(&mut self) -> LeaderConfig {
        let Some(section) = &self.file.leader else {
            return LeaderConfig::InProcess { log: self.log(), listen: None };
        };
        if self.file.replica.kind != ReplicaKind::Grpc {
            let message = "several processes cannot share embedded tablets";
            self.report.error("leader", message, "set replica.kind = \"grpc\"");
        }
        let Some(url) = &section.url else {
            let tls = section.tls.as_ref().map(LeaderTls::as_server);
            let listen = section.listen.map(|address| {
                self.listen("leader", address, tls.as_ref(), &section.access, section.insecure)
            });
            return LeaderConfig::InProcess { log: self.log(), listen };
        };

        // This process only pulls streams, and has no transaction log.
        if section.listen.is_some() {
            let remedy = "either run the leader here (listen) or connect to a remote one (url)";
            self.report.error("leader.listen", "cannot be combined with leader.url", remedy);
        }
        if self.settings.has("log") {
            let message = "belongs to the transaction leader's process";
            self.report.error("log", message, "remove it, or remove leader.url");
        }
        let tls = section.tls.as_ref().map(LeaderTls::as_client);
        LeaderConfig::Remote {
            urls: self.http_urls("leader", url, section.insecure),
            tls: self.client_files("leader", url, tls.as_ref()),
        }
    }

    fn tracing(&mut self) -> TracingConfig {
        let Tracing { format, filter } = &self.file.tracing;
        if let Err(TelemetryError::Filter { error, .. }) = telemetry::parse(filter) {
            let message = format!("is not a valid log filter: {error}");
            let remedy = "use a filter such as \"info,untorn::source=debug\"";
            self.report.error("tracing.filter", message, remedy);
        }
        TracingConfig { json: *format == TracingFormat::Json, filter: filter.clone() }
    }
}
