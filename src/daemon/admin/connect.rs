//! The checks of `untorn check --connect`: whether the configured servers respond, and whether they
//! match the configuration. Servers are queried concurrently, and every finding is reported.

mod cdc;
mod dry_run;

use super::client::AdminClient;
use super::status::StreamHealth;
use crate::config::{
    ConfigError, ConfigErrors, DaemonConfig, GrpcTabletConfig, LeaderConfig, PostgresReplicaConfig,
    PostgresSourceConfig, PostgresTabletConfig, ReplicaConfig, SourceConfig,
};
use crate::limits::PROBLEMS_PRINTED;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;
use untorn_api::access::{Address, ClientFiles, ClientKeys};
use untorn_api::proto::transaction::GetTransactionRecordRequest;
use untorn_api::proto::transaction::transaction_service_client::TransactionServiceClient;
use untorn_api::proto::transport::describe;
use untorn_api::tablet::TabletLeader;
use untorn_applier::limits::DOUBTFUL_LISTED;
use untorn_core::coordinator::{Coordinator, Refused};
use untorn_core::problem::command;
use untorn_core::record::TableSchema;
use untorn_pg_client::{Finding, Target};
use untorn_replica::servers::PlacementError;
use untorn_replica::{self as replica, MissingPolicy, Types};
use untorn_source::limits::SLOT_LOCK_TIMEOUT;
use untorn_source::postgres::{
    CitusMember, GidPattern, GidWatch, PostgresSource, SourceCheck, SourceOptions,
};
use untorn_store::grpc::GrpcTablet;

/// How long one server may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The results of checking the servers.
#[derive(Default, Debug, serde::Serialize)]
pub struct ConnectReport {
    /// The errors, each with its configuration key and its remedy.
    pub faults: ConfigErrors,
    /// Findings that are worth mentioning but are not errors.
    pub warnings: ConfigErrors,
    /// One summary line for each PostgreSQL server (what it is and publishes) or CDC service tablet
    /// (what it sends).
    pub servers: Vec<String>,
}

/// Checks every configured server. `log` is the state of the transaction log, if available: a slot
/// that the log has no record of creating does not belong to this configuration.
pub async fn check_servers(config: &DaemonConfig, log: Option<&Coordinator>) -> ConnectReport {
    // On a shared log, a leader may have advanced the streams past the state that was read.
    let is_shared =
        matches!(&config.leader, LeaderConfig::InProcess { log, .. } if log.is_shared());
    let current_log = log.filter(|log| !is_shared || log.state().streams.is_empty());
    let mut report = ConnectReport::default();
    if let ReplicaConfig::Grpc(tablets) = &config.replica {
        report.check_tablet_servers(tablets).await;
    }
    let mut tables = Vec::new();
    let mut slotless = Vec::new();
    if let SourceConfig::Postgres(source) = &config.source {
        (tables, slotless) = report.check_postgres_sources(source, current_log).await;
    }
    if let SourceConfig::Cdc(tablets) = &config.source {
        tables = report.check_cdc_services(tablets, current_log).await;
    }
    if let ReplicaConfig::Postgres(server) = &config.replica {
        let mut types = Types::new();
        if let SourceConfig::Postgres(source) = &config.source {
            // An error has already been reported for any server that cannot be queried.
            let targets = source.tablets.iter().filter_map(|tablet| {
                Target::parse(&tablet.name, tablet.url.expose(), tablet.password_file.clone()).ok()
            });
            let targets: Vec<Target> = targets.collect();
            types.extend(
                join_all(targets.iter().map(replica::types)).await.into_iter().flatten().flatten(),
            );
        }
        let visible_sources = report.check_replica(server, &mut tables, &types).await;
        for tablet @ PostgresTabletConfig { name, slot, .. } in
            slotless.into_iter().filter(|tablet| visible_sources.contains(&tablet.name))
        {
            // A daemon that has just started may have created it since.
            if let SourceConfig::Postgres(source) = &config.source
                && let Ok(now) =
                    Box::pin(check_postgres_source(source, tablet, GidWatch::default())).await
                && !now.lacks_slot
            {
                continue;
            }

            let what = format!(
                "slot {slot:?} no longer exists, but the replica contains transactions from \
                 {name:?}: later changes cannot be resent"
            );
            report.faults.push(
                config.source.key(),
                what,
                format!("start untorn, and run `{}`", command("recopy --server", name)),
            );
        }
    }
    if let LeaderConfig::Remote { urls, tls } = &config.leader {
        report.check_leaders(urls, tls.as_ref()).await;
    }

    report.check_running_daemon(config).await;
    report.warn_about_removed_sources(config, log);
    report
}

async fn check_postgres_source(
    source: &PostgresSourceConfig,
    tablet: &PostgresTabletConfig,
    gid_watch: GidWatch,
) -> Result<SourceCheck, String> {
    let gids = GidPattern::parse(source.gid_pattern.as_deref().unwrap_or_default())?;
    let options = SourceOptions {
        name: tablet.name.clone(),
        url: tablet.url.expose().to_owned(),
        password_file: tablet.password_file.clone(),
        publication: tablet.publication.clone(),
        slot: tablet.slot.clone(),
        tables: Arc::clone(&tablet.tables),
        gids,
        gid_watch,
        slot_lock_timeout: SLOT_LOCK_TIMEOUT,
    };
    PostgresSource::new(options)?.check().await.map_err(|error| error.to_string())
}

impl ConnectReport {
    /// Checks that one of these daemons is the leader.
    async fn check_leaders(&mut self, urls: &[String], tls: Option<&ClientFiles>) {
        let results =
            urls.iter().zip(join_all(urls.iter().map(|url| check_leader(url, tls))).await);
        let errors = results
            .map(|(url, result)| Some(format!("could not connect to {url}: {}", result.err()?)));
        if let Some(errors) = errors.collect::<Option<Vec<_>>>() {
            self.faults.push(
                "leader.url",
                errors.join("; "),
                "start the leader, or correct the URL",
            );
        }
    }

    /// Checks that the tablet servers serve the replica's tablets.
    async fn check_tablet_servers(&mut self, tablets: &[GrpcTabletConfig]) {
        let results = join_all(tablets.iter().map(check_tablet_server)).await;
        for (i, (tablet, result)) in tablets.iter().zip(results).enumerate() {
            if let Err(error) = result {
                let remedy = "start the server, or correct the name or the URL";
                self.faults.push(&format!("{}[{i}].url", tablet.list_key), error, remedy);
            }
        }
    }

    /// Checks the PostgreSQL source servers. Returns their tables, and the servers that have no
    /// slot.
    async fn check_postgres_sources<'a>(
        &mut self,
        source: &'a PostgresSourceConfig,
        log: Option<&Coordinator>,
    ) -> (Vec<TableSchema>, Vec<&'a PostgresTabletConfig>) {
        let gids = GidWatch::default();
        let results = join_all(
            source.tablets.iter().map(|tablet| check_postgres_source(source, tablet, gids.clone())),
        )
        .await;
        if let Some(warning) = gids.warning() {
            self.warnings.push(
                "source.gid_pattern",
                warning,
                "specify the part of the gid that a transaction's branches share",
            );
        }
        for (i, (tablet, result)) in source.tablets.iter().zip(&results).enumerate() {
            if let (Some(log), Ok(SourceCheck { slot_active: Some(is_active), .. })) = (log, result)
            {
                self.check_slot_owner(
                    &format!("{}[{i}].slot", source.key),
                    log,
                    tablet,
                    *is_active,
                );
            }
        }
        let pairs = source.tablets.iter().zip(&results);
        let slotless =
            pairs.filter(|(_, result)| result.as_ref().is_ok_and(|checked| checked.lacks_slot));
        let slotless = slotless.map(|(tablet, _)| tablet).collect();
        (self.compare_all(source, results), slotless)
    }

    /// Reports a slot that this transaction log did not create, which `run` would refuse to read.
    /// An active slot belongs to an untorn running elsewhere, so it is only a warning: the user may
    /// be checking just the servers.
    fn check_slot_owner(
        &mut self,
        key: &str,
        log: &Coordinator,
        tablet: &PostgresTabletConfig,
        is_active: bool,
    ) {
        let found =
            format!("slot {:?}{}", tablet.slot, if is_active { ", which is active," } else { "" });
        if let Err(Refused::ForeignSlot(foreign)) = log.check_slot_owner(&tablet.name, &found) {
            let list = if is_active { &mut self.warnings } else { &mut self.faults };
            list.push(key, foreign.to_string(), foreign.remedy());
        }
    }

    /// Warns about the rows and transactions of source servers that are in the transaction log but no
    /// longer in the configuration.
    fn warn_about_removed_sources(&mut self, config: &DaemonConfig, log: Option<&Coordinator>) {
        let names = config.source.names();
        let key = config.source.key();
        let Some(log) = log.filter(|_| !names.is_empty()) else { return };
        for (stream, name) in log.unconfigured(&names) {
            if matches!(config.replica, ReplicaConfig::Postgres(_)) {
                let what = format!(
                    "source server {name} is no longer configured: its rows remain on the \
                     replica, and an automatic copy of their table waits for permission to delete \
                     them"
                );
                self.warnings.push(key, what, "save the rows that you need in another table, then run untorn skip --table '*'");
            }
            let doubtful: Vec<_> =
                log.state().may_lack_branch(stream).map(|t| t.source.to_string()).collect();
            if !doubtful.is_empty() {
                let what = format!(
                    "{} committed transactions may have a part on {name} that it has not sent, \
                     and would be applied without it; the oldest are {}",
                    doubtful.len(),
                    doubtful[..doubtful.len().min(DOUBTFUL_LISTED)].join(", ")
                );
                self.warnings.push(
                    key,
                    what,
                    "keep the server configured until it responds again, or check these at the \
                     other servers",
                );
            }
        }
    }

    /// Queries the running daemon that this configuration is meant for. Warns about its problems,
    /// its stopped streams, and the source tablets that this configuration would remove. If the
    /// daemon is not running or requires authentication, these are reported at startup instead.
    async fn check_running_daemon(&mut self, config: &DaemonConfig) {
        let listen = &config.admin;
        let names = config.source.names();
        if listen.tls.is_some() || names.is_empty() {
            return;
        }
        let url = format!("http://{}", listen.address);
        let status = async { AdminClient::connect(&url).await?.status().await };
        let Ok(Ok(status)) = timeout(RESPONSE_TIMEOUT, status).await else { return };
        for warning in &status.warnings {
            self.warnings.push(
                "source",
                format!("the daemon at {url} reports: {warning}"),
                "see untorn status",
            );
        }
        for problem in status.problems.iter().take(PROBLEMS_PRINTED) {
            self.warnings.push(
                "source",
                format!("the daemon at {url} reports: {}", problem.description()),
                "see untorn status",
            );
        }
        for stream in status.streams.iter().filter(|stream| stream.state == StreamHealth::Stopped) {
            let cause = stream
                .cause
                .as_ref()
                .map_or_else(|| "no cause was reported".to_owned(), |cause| cause.description());
            self.warnings.push(
                config.source.key(),
                format!("the daemon at {url} has stopped {:?}: {cause}", stream.name),
                "see untorn status; untorn retry retries immediately",
            );
        }
        if matches!(config.source, SourceConfig::Cdc(_)) {
            // Streams of a CDC source are never removed.
            return;
        }
        let rows_remain = matches!(config.replica, ReplicaConfig::Postgres(_));
        let rows = if rows_remain {
            "remain unchanged until their table is copied again"
        } else {
            "become invisible"
        };
        for removed in
            status.streams.iter().filter(|stream| names.iter().all(|name| *name != stream.name))
        {
            self.warnings.push(
                config.source.key(),
                format!(
                    "the daemon at {url} has source tablet {:?}, which is not in this \
                     configuration: at the next start it is removed, and its rows {rows}; its \
                     slot remains on its server",
                    removed.name
                ),
                format!(
                    "keep the entry, or stop the daemon and run `untorn source drop --config FILE \
                     --server {}` before removing it",
                    removed.name
                ),
            );
        }
    }

    /// Checks each replica server against the tables placed on it. Returns the source tablets whose
    /// transactions are visible there.
    async fn check_replica(
        &mut self,
        config: &PostgresReplicaConfig,
        tables: &mut Vec<TableSchema>,
        types: &Types,
    ) -> BTreeSet<String> {
        let mut visible_sources = BTreeSet::new();
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        tables.dedup_by(|a, b| a.name == b.name);
        let missing = MissingPolicy {
            create_tables: config.create_tables,
            add_columns: config.add_columns,
            adopts_rows: config.adopts_rows,
            follows: config.follow_schema,
            ..Default::default()
        };
        let placement = config.placement();
        let mut placed: Vec<Vec<TableSchema>> = config.servers.iter().map(|_| Vec::new()).collect();
        for table in tables.iter() {
            match placement.sharding_of(table) {
                Ok(sharding) => {
                    sharding.servers().iter().for_each(|server| placed[*server].push(table.clone()))
                }
                Err(PlacementError { key, what, remedy }) => self.faults.push(&key, what, remedy),
            }
        }
        for (i, (server, placed)) in config.servers.iter().zip(placed).enumerate() {
            let key = format!("{}[{i}]", config.key);
            let result = match Target::parse(
                &server.name,
                server.url.expose(),
                server.password_file.clone(),
            ) {
                Ok(target) => {
                    replica::check(&target, &placed, types, missing, config.servers.len() > 1).await
                }
                Err(error) => Err(error),
            };
            match result {
                Err(error) => {
                    self.faults.push(&format!("{key}.url"), error, "check the server and the URL")
                }
                Ok(checked) => {
                    self.add_findings(&key, &checked.findings);
                    self.servers.push(checked.summary);
                    visible_sources.extend(checked.source_tablets);
                }
            }
        }
        visible_sources
    }

    fn add_findings(&mut self, key: &str, findings: &[Finding]) {
        for Finding { is_error, text, sql } in findings {
            let remedy = match (sql.is_empty(), is_error) {
                (false, _) => "run there:",
                (true, true) => "fix it on the server",
                (true, false) => "untorn runs anyway",
            };
            let entry = ConfigError {
                key: key.to_owned(),
                what: text.clone(),
                mend: remedy.to_owned(),
                sql: sql.clone(),
            };
            if *is_error { self.faults.add(entry) } else { self.warnings.add(entry) }
        }
    }

    /// Records the findings of the PostgreSQL source servers and compares the servers with each
    /// other. Returns their tables.
    fn compare_all(
        &mut self,
        source: &PostgresSourceConfig,
        results: Vec<Result<SourceCheck, String>>,
    ) -> Vec<TableSchema> {
        let mut servers = Vec::new();
        for (i, result) in results.into_iter().enumerate() {
            let key = format!("{}[{i}]", source.key);
            match result {
                Err(error) => {
                    self.faults.push(&format!("{key}.url"), error, "check the server and the URL")
                }
                Ok(checked) => {
                    self.add_findings(&key, &checked.findings);
                    if !checked.summary.is_empty() {
                        self.servers.push(checked.summary.clone());
                    }
                    servers.push((i, checked));
                }
            }
        }
        for (index, (i, one)) in servers.iter().enumerate() {
            for (j, other) in &servers[..index] {
                self.compare(source, (*j, other), (*i, one));
            }
        }
        let nodes = servers
            .iter()
            .filter_map(|(i, checked)| Some((&*source.tablets[*i].name, checked.citus.as_ref()?)));
        for (what, remedy) in CitusMember::compare(&nodes.collect::<Vec<_>>()) {
            self.faults.push(&source.key, what, remedy);
        }
        servers.into_iter().flat_map(|(_, checked)| checked.tables).collect()
    }

    /// Checks that two servers are distinct and that their clocks agree.
    fn compare(
        &mut self,
        source: &PostgresSourceConfig,
        (i, one): (usize, &SourceCheck),
        (j, other): (usize, &SourceCheck),
    ) {
        let first = &source.tablets[i].name;
        let key = format!("{}[{j}]", source.key);
        if !one.system.is_empty() && one.system == other.system {
            let system = &one.system;
            let database = &one.database;
            match (one.started_at == other.started_at, one.database == other.database) {
                (true, true) => self.faults.push(
                    &format!("{key}.url"),
                    format!("is the same database as {first:?}: {database:?} of cluster {system}"),
                    "specify another server or database, or remove the entry",
                ),
                (true, false) if source.gid_pattern.is_none() => self.warnings.push(
                    "source.gid_pattern",
                    format!(
                        "{first:?} and {:?} are databases of one cluster, where a gid is unique: \
                         one transaction cannot prepare the same gid in both",
                        source.tablets[j].name
                    ),
                    "specify the part of the gid that a transaction's branches share",
                ),
                (true, false) => {}
                (false, _) => self.warnings.push(
                    &format!("{key}.url"),
                    format!(
                        "has the same system identifier as {first:?} ({system}), like a clone or \
                         standby of it: if one replaced the other behind its URL, untorn could \
                         not detect it"
                    ),
                    "give an independent clone its own identifier with pg_createsubscriber, or \
                     with initdb and a restored dump",
                ),
            }
        }
        if let (Some(here), Some(there)) = (one.clock, other.clock) {
            let skew = here.min_difference(there);
            if skew > source.clock_skew {
                let allowed = source.clock_skew.as_millis();
                self.faults.push(
                    "source.clock_skew",
                    format!(
                        "the clocks of {first:?} and {:?} differ by at least {} ms, which exceeds \
                         the limit of {allowed} ms: transactions that reuse a gid may be confused",
                        source.tablets[j].name,
                        skew.as_millis()
                    ),
                    "synchronize the clocks (NTP), or raise it above the difference",
                );
            }
        }
    }
}

/// Checks that a tablet server serves the tablet with this name. The tablet need not have been
/// written to yet.
async fn check_tablet_server(tablet: &GrpcTabletConfig) -> Result<(), String> {
    let GrpcTabletConfig { name, url, tls, .. } = tablet;
    let server = address(url, tls.as_ref())?;
    let request = async {
        GrpcTablet::new(server, name)
            .map_err(|error| error.to_string())?
            .stats()
            .await
            .map_err(|error| error.to_string())
    };
    let result =
        timeout(RESPONSE_TIMEOUT, request).await.unwrap_or_else(|elapsed| Err(elapsed.to_string()));
    result.map(|_| ()).map_err(|error| format!("{url} does not serve tablet {name:?}: {error}"))
}

/// Checks that a transaction leader responds, by requesting a transaction that does not exist.
/// Connecting alone proves nothing, because a rejected client learns of it only with the first
/// response.
async fn check_leader(url: &str, tls: Option<&ClientFiles>) -> Result<(), String> {
    let mut client = TransactionServiceClient::new(open_channel(url, tls).await?);
    let response = timeout(
        RESPONSE_TIMEOUT,
        client.get_transaction_record(GetTransactionRecordRequest::default()),
    )
    .await;
    match response.map_err(|elapsed| elapsed.to_string())? {
        Err(status) if status.code() != Code::NotFound => Err(describe(&status)),
        _ => Ok(()),
    }
}

async fn open_channel(url: &str, tls: Option<&ClientFiles>) -> Result<Channel, String> {
    address(url, tls)?.connect().await
}

fn address(url: &str, tls: Option<&ClientFiles>) -> Result<Address, String> {
    let keys = tls
        .map(|files| ClientKeys::load(files.clone()))
        .transpose()
        .map_err(|error| error.to_string())?;
    Ok(Address::new(url, keys.map(Arc::new)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Configuration, Vars};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn errors_spell_keys_as_the_file_does() {
        // A server that closes every connection.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        for list in ["tablets", "servers"] {
            let text = format!(
                "data_dir = 'd'\n\
                 [source]\nkind = 'cdc'\n[[source.{list}]]\nname = 'a'\nurl = '{url}'\n\
                 [replica]\nkind = 'grpc'\n[[replica.{list}]]\nname = 'r'\nurl = '{url}'\n"
            );
            let config = Configuration::parse(&text, &Vars::new()).unwrap().daemon().unwrap();
            let (SourceConfig::Cdc(sources), ReplicaConfig::Grpc(tablets)) =
                (&config.source, &config.replica)
            else {
                panic!("{config:?}");
            };
            let mut report = ConnectReport::default();
            report.check_cdc_services(sources, None).await;
            report.check_tablet_servers(tablets).await;
            let keys: Vec<_> = report.faults.list().iter().map(|error| &*error.key).collect();
            assert_eq!(keys, [format!("source.{list}[0].url"), format!("replica.{list}[0].url")]);
            assert_eq!(config.source.key(), format!("source.{list}"));
        }
    }
}
