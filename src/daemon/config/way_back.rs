//! Derives the configuration of each direction from the file, which never changes.
//!
//! untorn's writing role has the same name and password on both sides. Each time that a side becomes the replica,
//! it gets a new transaction log on its own server, because that is the side that must survive.

use super::{
    DaemonConfig, LeaderConfig, PostgresReplicaConfig, PostgresServerConfig, PostgresSourceConfig,
    PostgresTabletConfig, ReplicaConfig, Secret, SourceConfig,
};
use std::sync::Arc;
use untorn_pg_client::Target;
use untorn_pg_client::timeline::PinnedTimeline;
use untorn_replica::Selection;
use untorn_replica::servers::{Distribution, ServerTables, Sharded};
use untorn_source::postgres::TableRules;
use untorn_txn_log::{EngineConfig, Observed, ServerConfig};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WayBackConfig {
    /// The publication and the slot at the configured replica, and the prefix of their reader.
    pub name: String,
    /// How the rows are divided among the configured sources.
    pub sharded: Vec<Sharded>,
    /// The same by the replica's distribution column.
    pub distribution: Option<Distribution>,
    /// `replica.standby` while the configured source is the replica.
    pub standby: Option<String>,
    /// The argument of [`DaemonConfig::after_reversals`], or 0 in the file's own configuration.
    pub reversals: u32,
}

/// The last value in a URL counts.
fn with_parameter(url: &Secret, name: &str, value: &str) -> Secret {
    let url = url.expose();
    let mark = if url.contains('?') { '&' } else { '?' };
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'0'..=b'9' | b'_' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    Secret::new(format!("{url}{mark}{name}={}", String::from_iter(value.bytes().map(encode))))
}

fn parse(url: &Secret) -> Result<Target, String> {
    Target::parse("way_back", url.expose(), None)
}

impl DaemonConfig {
    /// Returns the configuration that applies after this many switchovers and rejoins.
    ///
    /// # Errors
    /// This is not the configuration of a file with `[way_back]`.
    pub fn after_reversals(&self, reversals: u32) -> Result<Self, String> {
        let mut config = self.clone();
        if reversals == 0 {
            return Ok(config);
        }
        let unprepared = || "the configuration has no [way_back]".to_owned();
        let (Some(way_back), SourceConfig::Postgres(source), ReplicaConfig::Postgres(replica)) =
            (&mut config.way_back, &self.source, &self.replica)
        else {
            return Err(unprepared());
        };
        way_back.reversals = reversals;
        let mut log_server = None;
        if !reversals.is_multiple_of(2) {
            let reader = source.tablets.first().ok_or_else(unprepared)?;
            let writer = replica.servers.first().ok_or_else(unprepared)?;
            let servers = replica.servers.iter().enumerate();
            let primary: Vec<_> = servers
                .map(|(index, server)| way_back.primary(server, index == 0, reader))
                .collect();
            let shards = way_back.replica(source, replica, writer)?;
            log_server = shards.servers.first().cloned();
            config.poll = primary.iter().map(|server| server.name.clone()).collect();
            if let Some(console) = &mut config.console {
                console.sources.clone_from(&primary);
            }
            config.source =
                SourceConfig::Postgres(PostgresSourceConfig { tablets: primary, ..source.clone() });
            config.replica = ReplicaConfig::Postgres(shards);
        }
        let (LeaderConfig::InProcess { log, .. }, Some(journal)) =
            (&mut config.leader, &mut config.staging)
        else {
            return Err(unprepared());
        };
        let observed = Observed::default();
        observed.pin_timeline();
        observed.set_survives_failover(matches!(&config.replica, ReplicaConfig::Postgres(replica) if replica.standby.is_some()));
        for (engine, suffix) in [(log, ""), (journal, "_staging")] {
            let EngineConfig::Shared(shared) = engine else { return Err(unprepared()) };
            let ServerConfig::Postgres(log) = &mut shared.server else { return Err(unprepared()) };
            shared.observed = observed.clone();
            log.schema = format!(
                "{}_r{reversals}{suffix}",
                log.schema.strip_suffix(suffix).unwrap_or_default()
            );
            if let Some(server) = &log_server {
                let database = parse(&log.url)?.database().to_owned();
                log.url = with_parameter(&server.url, "dbname", &database);
                log.database = format!("{}/{database}", server.name);
                log.password_file.clone_from(&server.password_file);
            }
        }
        Ok(config)
    }
}

impl WayBackConfig {
    /// Returns a server of the configured replica as a source. `model` is the first configured one.
    fn primary(
        &self,
        replica: &PostgresServerConfig,
        is_first: bool,
        model: &PostgresTabletConfig,
    ) -> PostgresTabletConfig {
        let shared =
            model.tables.shared.iter().map(|(pattern, _)| (pattern.clone(), is_first)).collect();
        PostgresTabletConfig {
            name: replica.name.clone(),
            url: with_parameter(&replica.url, "user", &format!("{}_reader", self.name)),
            password_file: model.password_file.clone(),
            publication: self.name.clone(),
            slot: self.name.clone(),
            tables: Arc::new(TableRules { shared, ..TableRules::clone(&model.tables) }),
            watcher: Default::default(),
        }
    }

    /// Returns the configured sources as a replica. A table that is neither sharded nor shared is on the first.
    fn replica(
        &self,
        source: &PostgresSourceConfig,
        model: &PostgresReplicaConfig,
        writer: &PostgresServerConfig,
    ) -> Result<PostgresReplicaConfig, String> {
        let login = parse(&writer.url)?;
        let server = |(index, shard): (usize, &PostgresTabletConfig)| PostgresServerConfig {
            name: shard.name.clone(),
            url: with_parameter(&shard.url, "user", login.user()),
            password_file: writer.password_file.clone(),
            tables: if index == 0 { ServerTables::Rest } else { ServerTables::Named(Vec::new()) },
            timeline: Some(PinnedTimeline::default()),
        };
        let shared = source.tablets.iter().take(1).flat_map(|first| &first.tables.shared);
        Ok(PostgresReplicaConfig {
            servers: source.tablets.iter().enumerate().map(server).collect(),
            key: source.key.clone(),
            sharded: self.sharded.clone(),
            shared: shared.map(|(pattern, _)| pattern.to_string()).collect(),
            standby: self.standby.clone(),
            follow_schema: source.tablets.len() == 1 || self.distribution.is_some(),
            distribution: self.distribution.clone(),
            schemas: Arc::new(Selection {
                distribution_column: self.distribution.as_ref().map(|rule| rule.column.clone()),
                ..Selection::clone(&model.schemas)
            }),
            ..model.clone()
        })
    }
}
