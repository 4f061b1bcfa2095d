//! Resolves `[source]`, which says where streams come from.
//!
//! Each entry defines one stream: a PostgreSQL database or a tablet of a CDC service. The code
//! calls both a *tablet*.

use super::{Resolver, labeled};
use crate::config::file::{SourceKind, SourceServer};
use crate::config::keys::TablePattern;
use crate::config::source::{
    CdcTabletConfig, PostgresSourceConfig, PostgresTabletConfig, SourceConfig,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::access::Secret;
use untorn_core::coordinator::GidRules;
use untorn_core::limits::STREAMS_MAX;
use untorn_source::cdc::KeyFormat;
use untorn_source::postgres::{Pattern, TableRules};

impl Resolver<'_> {
    pub(super) fn source(&mut self) -> SourceConfig {
        let section = &self.file.source;
        let array = self.servers_label("source");
        let servers = labeled(&array, &section.servers);
        if servers.len() > STREAMS_MAX {
            let message =
                format!("has {} entries, which exceeds the limit of {STREAMS_MAX}", servers.len());
            self.report.error(&array, message, "divide them among several daemons");
        }
        self.check_names(servers.iter().map(|(label, it)| (format!("{label}.name"), &it.name)));

        // A source without entries is valid, and means no source regardless of its kind.
        match section.kind.filter(|_| !servers.is_empty()) {
            None => SourceConfig::None,
            Some(SourceKind::Cdc) => {
                let mut tablets = Vec::new();
                for (label, server) in servers {
                    tablets.push(self.cdc_tablet(&array, &label, server));
                }
                SourceConfig::Cdc(tablets)
            }
            Some(SourceKind::Postgres) => {
                self.check_gid_pattern();
                self.check_shared_servers();
                SourceConfig::Postgres(PostgresSourceConfig {
                    gid_pattern: section.gid_pattern.clone(),
                    gids: GidRules {
                        are_independent: section.independent_gids,
                        are_reused_in_order: section.gids_reused_in_order,
                    },
                    copy_rate: section.copy_rate.map(|rate| rate.0),
                    copy_parallel: section.copy_parallel.0,
                    discovery_interval: section.discovery_interval,
                    tablets: self.postgres_tablets(servers),
                    key: array,
                })
            }
        }
    }

    fn cdc_tablet(&mut self, array: &str, label: &str, server: &SourceServer) -> CdcTabletConfig {
        CdcTabletConfig {
            key_format: KeyFormat::AsSent,
            name: server.name.clone(),
            urls: self.http_urls(label, &server.url, server.insecure),
            tls: self.client_files(label, &server.url, server.tls.as_ref()),
            tablet: server.tablet.as_ref().unwrap_or(&server.name).clone(),
            list_key: array.to_owned(),
        }
    }

    fn postgres_tablets(
        &mut self,
        servers: Vec<(String, &SourceServer)>,
    ) -> Vec<PostgresTabletConfig> {
        let mut slots = BTreeMap::new();
        let mut tablets = Vec::new();
        for (label, server) in servers {
            let slot = &server.slot;
            let slot_label = format!("{label}.slot");
            let is_plain = slot.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_'));
            if !is_plain || slot.len() > 63 {
                let remedy = "use at most 63 characters from a-z, 0-9 and _";
                self.report.error(
                    &slot_label,
                    format!("{slot:?} is not a valid slot name"),
                    remedy,
                );
            }
            // Slot names are unique in a cluster, so the database does not distinguish them.
            if let Some(parts) = self.postgres_url(&label, &server.url, server.insecure)
                && let Some(other) = slots.insert((parts.hosts, slot), label.clone())
            {
                let message =
                    format!("is also the slot of {other}, but a slot can serve only one stream");
                self.report.error(&slot_label, message, "give each stream its own slot");
            }
            tablets.push(PostgresTabletConfig {
                name: server.name.clone(),
                url: Secret::new(server.url.clone()),
                password_file: self.password_file(&label, server.password_file.as_ref()),
                publication: server.publication.clone(),
                slot: slot.clone(),
                tables: Arc::new(self.table_rules(server)),
                watcher: Default::default(),
            });
        }
        tablets
    }

    /// Returns a server's rules. It inherits each kind of rule that it does not set.
    fn table_rules(&self, server: &SourceServer) -> TableRules {
        let section = &self.file.source;

        // Pair each pattern with whether its tables are replicated from this server. A server with
        // another schema at the replica has other tables, whatever their names are.
        let mut shared = Vec::new();
        for entry in &section.shared {
            let owner = section.servers.iter().find(|other| other.name == entry.server);
            if owner.is_none_or(|owner| owner.schema == server.schema) {
                let is_owner = entry.server == server.name;
                shared.extend(entry.tables.iter().map(|table| (table.pattern.clone(), is_owner)));
            }
        }
        TableRules {
            include: patterns(server.include.as_ref().unwrap_or(&section.include)),
            exclude: patterns(server.exclude.as_ref().unwrap_or(&section.exclude)),
            rename: server.rename.as_ref().unwrap_or(&section.rename).clone(),
            shared,
            ..TableRules::default()
        }
    }

    fn check_shared_servers(&mut self) {
        let section = &self.file.source;
        let names = Vec::from_iter(section.servers.iter().map(|server| server.name.as_str()));
        for (label, entry) in labeled("source.shared", &section.shared) {
            if !names.contains(&entry.server.as_str()) {
                let message = format!("{:?} is not a source server", entry.server);
                let remedy = format!("use one of these names: {}", names.join(", "));
                self.report.error(&format!("{label}.server"), message, remedy);
            }
        }
    }

    fn check_gid_pattern(&mut self) {
        const LABEL: &str = "source.gid_pattern";
        let pattern = match self.file.source.gid_pattern.as_deref() {
            None | Some("citus" | "pgdog" | "xa") => return,
            Some(pattern) => pattern,
        };
        match regex::Regex::new(pattern) {
            Ok(regex) if regex.capture_names().any(|name| name == Some("txn")) => {}
            Ok(_) => {
                self.report.error(LABEL, "has no group named txn", "use the form '^(?<txn>.+)$'");
            }
            Err(error) => {
                // The last line of the regex error is the message; the lines above it only point at
                // the position.
                let error = error.to_string();
                let cause = error.lines().last().unwrap_or_default().trim();
                let message = format!("is not a valid regular expression: {cause}");
                let remedy = "correct it, or use \"citus\", \"pgdog\" or \"xa\"";
                self.report.error(LABEL, message, remedy);
            }
        }
    }

    /// Returns the names of the streams that this process pulls, which by default are all.
    pub(super) fn poll(&mut self, source: &SourceConfig) -> Vec<String> {
        let known = source.names();
        let Some(poll) = &self.file.source.poll else {
            return known.into_iter().map(str::to_owned).collect();
        };
        for (index, name) in poll.iter().enumerate() {
            let label = format!("source.poll[{index}]");
            if !known.contains(&name.as_str()) {
                let remedy = format!("use a name from [[{}]]", self.servers_label("source"));
                self.report.error(&label, format!("{name:?} is not a configured source"), remedy);
            } else if poll[..index].contains(name) {
                let remedy = "list each stream only once";
                self.report.error(&label, format!("{name:?} is listed twice"), remedy);
            }
        }
        poll.clone()
    }
}

fn patterns(tables: &[TablePattern]) -> Vec<Pattern> {
    tables.iter().map(|table| table.pattern.clone()).collect()
}
