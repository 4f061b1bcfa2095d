//! What `untorn check --connect` asks the servers that a configuration names: whether they answer, and whether they
//! have what the configuration says they have. All of them at once, every finding told.

mod cdc;
mod rehearsal;

use super::client::AdminClient;
use super::status::StreamCondition;
use crate::access::{Address, ClientFiles, ClientKeys};
use crate::config::{
    DaemonConfig, Fault, Faults, GrpcTabletConfig, LeaderConfig, PostgresReplicaConfig, PostgresSourceConfig,
    PostgresTabletConfig, ReplicaConfig, SourceConfig,
};
use crate::coordinator::{Coordinator, Refused};
use crate::limits;
use crate::postgres::{Finding, Target};
use crate::proto::transaction::GetTransactionRecordRequest;
use crate::proto::transaction::transaction_service_client::TransactionServiceClient;
use crate::proto::transport::describe;
use crate::record::TableSchema;
use crate::source::postgres::{Checked, CitusMember, GidPattern, GidWatch, PostgresSource, SourceOptions};
use crate::tablet::TabletLeader;
use crate::tablet::grpc::GrpcTablet;
use crate::tablet::postgres::servers::Misplaced;
use crate::tablet::postgres::{self as replica, MissingPolicy, Types};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;

/// How long one server may take to answer.
const ANSWER: Duration = Duration::from_secs(5);

/// What the servers said.
#[derive(Default, Debug, serde::Serialize)]
pub struct ServerAnswers {
    /// What they lack, each by its key, with how to mend it.
    pub faults: Faults,
    /// What is worth a mention and no fault.
    pub warnings: Faults,
    /// What each PostgreSQL server is and publishes, or what each tablet of a CDC service sends, one line each.
    pub servers: Vec<String>,
}

/// Asks every server, all of them at once. `log` is what the data folder's log knows, where that can be told: a slot that it
/// never made is not this configuration's.
pub async fn ask(config: &DaemonConfig, log: Option<&Coordinator>) -> ServerAnswers {
    let mut answers = ServerAnswers::default();
    if let ReplicaConfig::Grpc(tablets) = &config.replica {
        answers.ask_tablet_servers(tablets).await;
    }
    let (mut tables, mut slotless) = (Vec::new(), Vec::new());
    if let SourceConfig::Postgres(source) = &config.source {
        (tables, slotless) = answers.ask_postgres_sources(source, log).await;
    }
    if let ReplicaConfig::Postgres(server) = &config.replica {
        let mut types = Types::new();
        if let SourceConfig::Postgres(source) = &config.source {
            // One that cannot be asked has its fault already.
            let targets = source.tablets.iter().filter_map(|tablet| {
                Target::parse(&tablet.name, tablet.url.expose(), tablet.password_file.clone()).ok()
            });
            let targets: Vec<Target> = targets.collect();
            types.extend(join_all(targets.iter().map(replica::types)).await.into_iter().flatten().flatten());
        }
        let shows = answers.replica(server, &mut tables, &types).await;
        for PostgresTabletConfig { name, slot, .. } in
            slotless.into_iter().filter(|tablet| shows.contains(&tablet.name))
        {
            let what = format!(
                "slot {slot:?} is gone, and the replica shows transactions of {name:?}: what came since is not sent again"
            );
            answers.faults.push(config.source.key(), what, "start over with a new copy, as `untorn status` says");
        }
    }
    if let LeaderConfig::At { urls, tls } = &config.leader {
        answers.ask_leaders(urls, tls.as_ref()).await;
    }
    if let SourceConfig::Cdc(tablets) = &config.source {
        answers.judge_cdc_services(tablets, log).await;
    }
    answers.leaving(config).await;
    answers.removed(config, log);
    answers
}

async fn postgres(
    source: &PostgresSourceConfig,
    tablet: &PostgresTabletConfig,
    gid_watch: GidWatch,
) -> Result<Checked, String> {
    let gids = GidPattern::parse(source.gid_pattern.as_deref().unwrap_or_default())?;
    let options = SourceOptions {
        name: tablet.name.clone(),
        url: tablet.url.expose().to_owned(),
        password_file: tablet.password_file.clone(),
        publication: tablet.publication.clone(),
        slot: tablet.slot.clone(),
        tables: std::sync::Arc::clone(&tablet.tables),
        gids,
        gid_watch,
        slot_lock_timeout: limits::SLOT_LOCK_TIMEOUT,
    };
    PostgresSource::new(options)?.check().await.map_err(|error| error.to_string())
}

impl ServerAnswers {
    /// Whether one of these daemons leads.
    async fn ask_leaders(&mut self, urls: &[String], tls: Option<&ClientFiles>) {
        let answers = urls.iter().zip(join_all(urls.iter().map(|url| leads(url, tls))).await);
        let errors = answers.map(|(url, answer)| Some(format!("{url} does not answer: {}", answer.err()?)));
        if let Some(errors) = errors.collect::<Option<Vec<_>>>() {
            self.faults.push("leader.url", errors.join("; "), "start the leader, or correct the URL");
        }
    }

    /// Whether tablet servers serve the replica's tablets.
    async fn ask_tablet_servers(&mut self, tablets: &[GrpcTabletConfig]) {
        for (i, answer) in join_all(tablets.iter().map(serves)).await.into_iter().enumerate() {
            if let Err(error) = answer {
                let mend = "start the server, or correct the name or the URL";
                self.faults.push(&format!("replica.tablets[{i}].url"), error, mend);
            }
        }
    }

    /// Asks the source's PostgreSQL servers; answers their tables, and which of them have no slot.
    async fn ask_postgres_sources<'a>(
        &mut self,
        source: &'a PostgresSourceConfig,
        log: Option<&Coordinator>,
    ) -> (Vec<TableSchema>, Vec<&'a PostgresTabletConfig>) {
        let gids = GidWatch::default();
        let answers = join_all(source.tablets.iter().map(|tablet| postgres(source, tablet, gids.clone()))).await;
        if let Some(remark) = gids.remark() {
            self.warnings.push("source.gid_pattern", remark, "name the part of the gids that their branches share");
        }
        for (i, (tablet, answer)) in source.tablets.iter().zip(&answers).enumerate() {
            if let (Some(log), Ok(Checked { slot_read: Some(is_read), .. })) = (log, answer) {
                self.foreign_slot(&format!("{}[{i}].slot", source.key), log, tablet, *is_read);
            }
        }
        let pairs = source.tablets.iter().zip(&answers);
        let slotless = pairs.filter(|(_, answer)| answer.as_ref().is_ok_and(|checked| checked.slotless));
        let slotless = slotless.map(|(tablet, _)| tablet).collect();
        (self.compare_all(source, answers), slotless)
    }

    /// A slot that the folder's log never made: `run` would not read it. One that is being read has its untorn elsewhere, which is
    /// no fault where only the servers are checked.
    fn foreign_slot(&mut self, key: &str, log: &Coordinator, tablet: &PostgresTabletConfig, is_read: bool) {
        let found = format!("slot {:?}{}", tablet.slot, if is_read { ", which is being read now," } else { "" });
        if let Err(Refused::ForeignSlot(foreign)) = log.owns_slot(&tablet.name, &found) {
            let list = if is_read { &mut self.warnings } else { &mut self.faults };
            list.push(key, foreign.to_string(), foreign.remedy());
        }
    }

    /// The rows of a source server that the log has and this configuration lacks.
    fn removed(&mut self, config: &DaemonConfig, log: Option<&Coordinator>) {
        let names = config.source.names();
        let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
        let log = log.filter(|_| matches!(config.replica, ReplicaConfig::Postgres(_)) && !names.is_empty());
        for (_, name) in log.iter().flat_map(|log| log.unconfigured(&names)) {
            let what = format!(
                "source server {name} is not named any more: its rows stay at the replica only until their table is copied again, which a migration can cause"
            );
            self.warnings.push(config.source.key(), what, "save the rows that you need in another table");
        }
    }

    /// Where the daemon runs that this configuration is to be the next one of, it knows which source tablets leave, and which it could
    /// not go on with. (Where it does not run, or asks who calls, the start says it.)
    async fn leaving(&mut self, config: &DaemonConfig) {
        let (listen, names) = (&config.admin, config.source.names());
        if listen.tls.is_some() || names.is_empty() {
            return;
        }
        let url = format!("http://{}", listen.address);
        let status = async { AdminClient::connect(&url).await?.status().await };
        let Ok(Ok(status)) = timeout(ANSWER, status).await else { return };
        for warning in status.warnings {
            self.warnings.push("source", format!("the daemon at {url} says: {warning}"), "look at it there");
        }
        for problem in status.problems.iter().take(limits::PROBLEMS_PRINTED) {
            self.warnings.push("source", format!("the daemon at {url} says: {}", problem.what()), "see untorn status");
        }
        for stream in status.streams.iter().filter(|stream| stream.state == StreamCondition::Stopped) {
            let cause = stream.cause.as_ref().map_or_else(|| "it does not say why".to_owned(), |cause| cause.what());
            self.warnings.push(
                config.source.key(),
                format!("the daemon at {url} has stopped {:?}: {cause}", stream.name),
                "see untorn status; untorn retry tries again at once",
            );
        }
        if matches!(config.source, SourceConfig::Cdc(_)) {
            // Its streams never leave.
            return;
        }
        let stay = matches!(config.replica, ReplicaConfig::Postgres(_));
        let rows =
            if stay { "stay as they are until their table is copied again" } else { "are not seen from then on" };
        for gone in status.streams.iter().filter(|stream| names.iter().all(|name| *name != stream.name)) {
            self.warnings.push(
                config.source.key(),
                format!(
                    "the daemon at {url} has source tablet {:?}, which is not named here: at its next start that leaves, its rows \
                     {rows}, and what it had prepared is discarded; its slot stays on its server",
                    gone.name
                ),
                format!(
                    "leave the entry in, or stop the daemon and run `untorn source drop --config FILE --server {}` before you \
                     take it out",
                    gone.name
                ),
            );
        }
    }

    /// Asks the replica's servers about the tables that each is to have, and answers which source tablets they show.
    async fn replica(
        &mut self,
        config: &PostgresReplicaConfig,
        tables: &mut Vec<TableSchema>,
        types: &Types,
    ) -> BTreeSet<String> {
        let mut shows = BTreeSet::new();
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        tables.dedup_by(|a, b| a.name == b.name);
        let missing = MissingPolicy {
            create_tables: config.create_tables,
            add_columns: config.add_columns,
            ..Default::default()
        };
        let placement = config.placement();
        let mut placed: Vec<Vec<TableSchema>> = config.servers.iter().map(|_| Vec::new()).collect();
        for table in tables.iter() {
            match placement.of(table) {
                Ok(places) => places.servers().iter().for_each(|server| placed[*server].push(table.clone())),
                Err(Misplaced { key, what, mend }) => self.faults.push(&key, what, mend),
            }
        }
        for (i, (server, placed)) in config.servers.iter().zip(placed).enumerate() {
            let key = format!("{}[{i}]", config.key);
            let answer = match Target::parse(&server.name, server.url.expose(), server.password_file.clone()) {
                Ok(target) => replica::check(&target, &placed, types, missing, config.servers.len() > 1).await,
                Err(error) => Err(error),
            };
            match answer {
                Err(error) => self.faults.push(&format!("{key}.url"), error, "check the server and the URL"),
                Ok(checked) => {
                    self.found(&key, &checked.findings);
                    self.servers.push(checked.summary);
                    shows.extend(checked.shows);
                }
            }
        }
        shows
    }

    fn found(&mut self, key: &str, findings: &[Finding]) {
        for Finding { fault, text, sql } in findings {
            let mend = match (sql.is_empty(), fault) {
                (false, _) => "run there:",
                (true, true) => "change it at the server",
                (true, false) => "untorn runs anyway",
            };
            let found = Fault { key: key.to_owned(), what: text.clone(), mend: mend.to_owned(), sql: sql.clone() };
            if *fault { self.faults.add(found) } else { self.warnings.add(found) }
        }
    }

    /// Sorts what the PostgreSQL servers said, and compares them with each other; answers the tables that they have.
    fn compare_all(
        &mut self,
        source: &PostgresSourceConfig,
        answers: Vec<Result<Checked, String>>,
    ) -> Vec<TableSchema> {
        let mut servers = Vec::new();
        for (i, answer) in answers.into_iter().enumerate() {
            let key = format!("{}[{i}]", source.key);
            match answer {
                Err(error) => self.faults.push(&format!("{key}.url"), error, "check the server and the URL"),
                Ok(checked) => {
                    self.found(&key, &checked.findings);
                    if !checked.summary.is_empty() {
                        self.servers.push(checked.summary.clone());
                    }
                    servers.push((i, checked));
                }
            }
        }
        for (place, (i, one)) in servers.iter().enumerate() {
            for (j, other) in &servers[..place] {
                self.compare(source, (*j, other), (*i, one));
            }
        }
        let nodes =
            servers.iter().filter_map(|(i, checked)| Some((&*source.tablets[*i].name, checked.citus.as_ref()?)));
        for (what, mend) in CitusMember::compare(&nodes.collect::<Vec<_>>()) {
            self.faults.push(&source.key, what, mend);
        }
        servers.into_iter().flat_map(|(_, checked)| checked.tables).collect()
    }

    /// Two servers side by side: are they two, and do their clocks agree?
    fn compare(&mut self, source: &PostgresSourceConfig, (i, one): (usize, &Checked), (j, other): (usize, &Checked)) {
        let (first, key) = (&source.tablets[i].name, format!("{}[{j}]", source.key));
        if !one.system.is_empty() && one.system == other.system {
            let (system, database) = (&one.system, &one.database);
            match (one.started == other.started, one.database == other.database) {
                (true, true) => self.faults.push(
                    &format!("{key}.url"),
                    format!("this is the same database as {first:?}'s: {database:?} of cluster {system}"),
                    "name another server or database, or remove the entry",
                ),
                (true, false) if source.gid_pattern.is_none() => self.warnings.push(
                    "source.gid_pattern",
                    format!(
                        "{first:?} and {:?} are databases of one cluster, where a gid is unique: one transaction cannot \
                         prepare the same gid in both",
                        source.tablets[j].name
                    ),
                    "name the part of the gids that their branches share",
                ),
                (true, false) => {}
                (false, _) => self.warnings.push(
                    &format!("{key}.url"),
                    format!(
                        "it has the system identifier of {first:?} ({system}), as a clone or a standby of it has: if one \
                         took the other's place behind its URL, nobody could tell"
                    ),
                    "give a clone that goes its own way an identifier of its own: pg_createsubscriber, or initdb and a \
                     restored dump",
                ),
            }
        }
        if let (Some(here), Some(there)) = (one.clock, other.clock) {
            let apart = here.differs(there);
            if apart > source.clock_skew {
                let allowed = source.clock_skew.as_millis();
                self.faults.push(
                    "source.clock_skew",
                    format!(
                        "the clocks of {first:?} and {:?} differ by {} ms at least, and {allowed} ms are allowed: uses of \
                         one gid may be taken for each other",
                        source.tablets[j].name,
                        apart.as_millis()
                    ),
                    "set the clocks right (NTP), or raise it above the difference",
                );
            }
        }
    }
}

/// Whether a tablet server serves the tablet of this name; nobody has to have written to it yet.
async fn serves(tablet: &GrpcTabletConfig) -> Result<(), String> {
    let GrpcTabletConfig { name, url, tls, .. } = tablet;
    let server = address(url, tls.as_ref())?;
    let asked = async {
        GrpcTablet::new(server, name)
            .map_err(|error| error.to_string())?
            .stats()
            .await
            .map_err(|error| error.to_string())
    };
    let answer = timeout(ANSWER, asked).await.unwrap_or_else(|late| Err(late.to_string()));
    answer.map(|_| ()).map_err(|error| format!("{url} does not serve tablet {name:?}: {error}"))
}

/// Whether a transaction leader answers. It is asked for a transaction that nobody has, because a connection alone says
/// nothing: who is turned away hears of it with the first answer.
async fn leads(url: &str, tls: Option<&ClientFiles>) -> Result<(), String> {
    let mut client = TransactionServiceClient::new(reach(url, tls).await?);
    let asked = timeout(ANSWER, client.get_transaction_record(GetTransactionRecordRequest::default())).await;
    match asked.map_err(|late| late.to_string())? {
        Err(status) if status.code() != Code::NotFound => Err(describe(&status)),
        _ => Ok(()),
    }
}

async fn reach(url: &str, tls: Option<&ClientFiles>) -> Result<Channel, String> {
    address(url, tls)?.connect().await
}

fn address(url: &str, tls: Option<&ClientFiles>) -> Result<Address, String> {
    let keys = tls.map(|files| ClientKeys::load(files.clone())).transpose().map_err(|error| error.to_string())?;
    Ok(Address::new(url, keys.map(Arc::new)))
}
