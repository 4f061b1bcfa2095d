//! Runs SQL scripts on both ends of a replication: a source server, and one replica of each kind
//! side by side.
//!
//! To learn when a replica has caught up, a run inserts a *sentinel* row into the source's table
//! `settled`, and waits for that row on the replica.

use super::compare::{Difference, Published, differences, published, unfiltered};
use super::daemon::{Daemon, source_tablet};
use super::postgres::{Postgres, client_programs};
use super::script::{Action, Script};
use serde_json::Value;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_postgres::{Client, SimpleQueryMessage};
use untorn_harness::init::Init;

/// How long a replica may take to catch up with its source. It only bounds the test.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a stream must stay stopped before that counts as final. Many causes are transient.
const FINAL_STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// The same in the middle of a script, whose later steps may fix the cause.
const SETTLE_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stream may report the same cause before that counts as final.
const SAME_CAUSE_TIMEOUT: Duration = Duration::from_secs(12);
/// How many of untorn's remedies are applied to a replica before a stop counts as final.
const REMEDIES_MAX: usize = 6;
/// How long a daemon may be unresponsive before that counts as final.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A replica's kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    Embedded,
    Postgres,
    /// A PostgreSQL replica whose schema follows, so the script does not touch it. It runs alone.
    Following,
    /// The same, as `untorn init` sets it up.
    Init,
}

/// The result of a script on one replica.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaResult {
    /// The replica equals the source.
    Same,
    /// `untorn check --connect` reported these errors in advance.
    Foreseen(String),
    /// A stream has stopped with this cause.
    Stopped(String),
    /// The replica has caught up but differs from the source.
    Differs(Vec<Difference>),
    /// The replica neither stopped nor caught up in time.
    Late(String),
}

/// A source server and a replica server, on which many scripts run concurrently.
pub struct ServerPair {
    pub source: Postgres,
    pub replica: Postgres,
    /// Whether to apply untorn's remedies, as the replica's operator would, if a stream is stopped
    /// at the end of a script.
    pub applies_remedies: bool,
}

impl ServerPair {
    /// Starts both servers.
    pub async fn start(settings: &[&str]) -> Self {
        let high_limits = [
            "max_connections=200",
            "max_wal_senders=60",
            "max_replication_slots=60",
            "wal_sender_timeout=0",
        ];
        let settings = [&high_limits, settings].concat();
        let (source, replica) =
            tokio::join!(Postgres::start_with(&settings), Postgres::start_replica_with(&settings));
        replica.execute("CREATE ROLE followers; GRANT SET ON PARAMETER session_replication_role TO followers").await;
        Self { source, replica, applies_remedies: false }
    }

    /// Runs a script in databases of this name. Returns the result for each kind of replica, and
    /// the statements that were rejected and thus have nothing to replicate.
    pub async fn run_script(
        &self,
        name: &str,
        script: &Script,
        kinds: &[Kind],
        timeout: Duration,
    ) -> Outcome {
        let mut run = ScriptRun::begin(self, name, script, kinds).await;
        for (at, action) in script.acts.iter().enumerate() {
            run.at = at;
            run.perform(action).await;
        }
        let results = run.results(script, timeout).await;
        let apart = run.apart(&script.apart).await;
        let refused = std::mem::take(&mut run.refused);
        run.end().await;
        Outcome { results, apart, refused }
    }
}

/// The outcome of a script.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub results: Vec<(Kind, ReplicaResult)>,
    /// The differences in the relations that are compared separately.
    pub apart: Vec<(Kind, Vec<Difference>)>,
    /// The statements that a server rejected: the index in the script, and the statement with the
    /// error message.
    pub refused: Vec<(usize, String)>,
}

/// The state of one script while it runs.
struct ScriptRun<'a> {
    servers: &'a ServerPair,
    name: String,
    source: Client,
    replica: Client,
    daemons: Vec<(Kind, Daemon)>,
    /// The replicas for which `untorn init` or `untorn check --connect` failed.
    not_started: Vec<(Kind, ReplicaResult)>,
    refused: Vec<(usize, String)>,
    /// The index of the current step in the script.
    at: usize,
    /// Whether the source session is in a transaction.
    in_transaction: bool,
    /// Whether the source accepted the previous statement or transaction.
    was_accepted: bool,
    /// The value of the last sentinel.
    sentinels: u32,
    /// Whether untorn maintains the replica's schema. If so, the script's statements for the
    /// replica are skipped.
    follows: bool,
}

impl<'a> ScriptRun<'a> {
    async fn begin(servers: &'a ServerPair, name: &str, script: &Script, kinds: &[Kind]) -> Self {
        for (server, options) in
            [(&servers.source, &script.source), (&servers.replica, &script.replica)]
        {
            let session = server.connect().await;
            for sql in [
                format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"),
                format!("CREATE DATABASE {name} TEMPLATE template0 {options}"),
            ] {
                session
                    .batch_execute(&sql)
                    .await
                    .unwrap_or_else(|error| panic!("{sql}: {error:?}"));
            }
        }

        let source = servers.source.connect_to(name).await;
        let replica = servers.replica.connect_to(name).await;
        let follows = kinds.contains(&Kind::Following) || kinds.contains(&Kind::Init);
        if kinds.contains(&Kind::Following) {
            // The daemon connects as the database's owner, which is not a superuser.
            let role = format!(
                "CREATE ROLE {name} LOGIN BYPASSRLS IN ROLE followers; ALTER DATABASE {name} OWNER TO {name}; SET ROLE {name}"
            );
            replica.batch_execute(&role).await.expect("a role");
        }

        let sentinels = "CREATE TABLE public.settled (mark int PRIMARY KEY)";
        source.batch_execute(sentinels).await.expect("a table");
        if !kinds.contains(&Kind::Init) {
            replica.batch_execute(sentinels).await.expect("a table");
        }

        let daemons = kinds
            .iter()
            .map(|kind| (*kind, Daemon::new(&sections(servers, name, *kind))))
            .collect();
        Self {
            servers,
            name: name.to_owned(),
            source,
            replica,
            daemons,
            not_started: Vec::new(),
            refused: Vec::new(),
            at: 0,
            in_transaction: false,
            was_accepted: true,
            sentinels: 0,
            follows,
        }
    }

    async fn perform(&mut self, action: &Action) {
        match action {
            Action::Source(sql) => self.at_source(sql).await,
            Action::Replica(sql) => self.at_replica(sql).await,
            Action::Both(sql) => {
                self.at_source(sql).await;
                if self.was_accepted {
                    self.at_replica(sql).await;
                }
            }
            Action::Follow(sql) => {
                if self.was_accepted {
                    self.at_replica(sql).await;
                }
            }
            Action::Start => self.start(),
            Action::Settle => {
                let sentinel = self.write_sentinel().await;
                for (kind, daemon) in &self.daemons {
                    self.until_reached(*kind, daemon, sentinel, SETTLE_STOP_TIMEOUT).await;
                }
            }
            Action::Restart => {
                for (_, daemon) in &mut self.daemons {
                    daemon.until("the daemon responds", || daemon.status()).await;
                    daemon.kill();
                    daemon.start();
                }
            }
        }
    }

    async fn at_source(&mut self, sql: &str) {
        // A failure counts for the rest of its transaction, but not beyond it.
        self.was_accepted |= !self.in_transaction;
        if let Err(error) = self.source.batch_execute(sql).await {
            self.refused.push((self.at, format!("{sql}: {}", error_message(&error))));
            self.was_accepted = false;
        }
        self.in_transaction = match sql {
            "BEGIN" => true,
            "COMMIT" | "ROLLBACK" => false,
            _ => self.in_transaction && !sql.starts_with("PREPARE TRANSACTION"),
        };
    }

    /// A statement that the replica rejects shows up later as missing data.
    async fn at_replica(&mut self, sql: &str) {
        if !self.follows
            && let Err(error) = self.replica.batch_execute(sql).await
        {
            self.refused
                .push((self.at, format!("at the replica: {sql}: {}", error_message(&error))));
        }
    }

    /// Starts the daemons for which `untorn check --connect` finds no errors.
    fn start(&mut self) {
        for (kind, mut daemon) in std::mem::take(&mut self.daemons) {
            if kind == Kind::Init
                && let Err(error) = self.init(&daemon)
            {
                self.not_started.push((kind, ReplicaResult::Stopped(error.to_string())));
                continue;
            }
            let errors = check_errors(&daemon);
            if errors.is_empty() {
                daemon.start();
                self.daemons.push((kind, daemon));
            } else {
                self.not_started.push((kind, ReplicaResult::Foreseen(errors)));
            }
        }
    }

    /// Runs `untorn init`, and gives the daemon the resulting configuration.
    fn init(&self, daemon: &Daemon) -> std::io::Result<()> {
        // All scripts share the servers' roles, which only one session at a time can alter.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        for role in ["untorn_reader", "untorn_writer"] {
            std::fs::write(daemon.directory().join(format!("{role}.password")), "shared")?;
        }
        let init = Init {
            program: daemon.program(),
            pg_bin: client_programs(),
            sources: vec![format!("{}={}", self.name, self.servers.source.url(&self.name))],
            replica: Some(self.servers.replica.url(&self.name)),
            options: &[],
        };
        tokio::task::block_in_place(|| {
            let _turn = ONE_AT_A_TIME.lock();
            daemon.reconfigure(&init.run(daemon.directory())?.sections);
            Ok(())
        })
    }

    /// Writes a sentinel row and returns its value. A replica that has this row has everything
    /// before it.
    async fn write_sentinel(&mut self) -> u32 {
        self.sentinels += 1;
        // Roll back any transaction that the script left open.
        let insert = format!("INSERT INTO public.settled VALUES ({})", self.sentinels);
        for sql in ["ROLLBACK", &insert] {
            self.source.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
        }
        self.sentinels
    }

    /// Waits until a sentinel is visible on a replica, or returns why it is not. A stream counts as
    /// stopped after `timeout`.
    async fn until_reached(
        &self,
        kind: Kind,
        daemon: &Daemon,
        sentinel: u32,
        timeout: Duration,
    ) -> Option<ReplicaResult> {
        let started_at = Instant::now();
        let mut responded_at = started_at;
        let mut stopped: Option<Instant> = None;
        let mut steady: Option<(String, Instant)> = None;
        loop {
            if self.has_sentinel(kind, daemon, sentinel).await {
                return None;
            }

            let status = daemon.status();
            if status.is_some() {
                responded_at = Instant::now();
            }
            let stream = status.as_ref().map_or(&Value::Null, |status| &status["streams"][0]);
            let cause =
                ["/cause", "/copy/cause"].iter().find_map(|cause| stream.pointer(cause)?.as_str());
            if stream["state"] == "stopped" || stream["copy"]["state"] == "stopped" {
                if stopped.get_or_insert_with(Instant::now).elapsed() > timeout {
                    return Some(ReplicaResult::Stopped(cause.unwrap_or_default().to_owned()));
                }
                daemon.admin_command(&["retry"]);
            } else {
                stopped = None;
            }

            // A cause that does not change means that the stream is waiting for an operator.
            match cause {
                Some(cause) if steady.as_ref().is_some_and(|(same, _)| same == cause) => {}
                _ => steady = cause.map(|cause| (cause.to_owned(), Instant::now())),
            }
            if let Some((cause, since)) = &steady
                && since.elapsed() > SAME_CAUSE_TIMEOUT
            {
                return Some(ReplicaResult::Stopped(cause.clone()));
            }

            if started_at.elapsed() > CATCH_UP_TIMEOUT || responded_at.elapsed() > RESPONSE_TIMEOUT
            {
                let log = daemon.log();
                let last: Vec<&str> = log.lines().rev().take(5).collect();
                return Some(ReplicaResult::Late(format!("{cause:?}; {stream}; {last:#?}")));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn has_sentinel(&self, kind: Kind, daemon: &Daemon, sentinel: u32) -> bool {
        match kind {
            Kind::Embedded => daemon
                .scan("public.settled", "latest", "csv")
                .is_ok_and(|rows| rows.lines().any(|row| row == sentinel.to_string())),
            Kind::Postgres | Kind::Following | Kind::Init => {
                let sql = format!("SELECT mark FROM public.settled WHERE mark = {sentinel}");
                let messages = self.replica.simple_query(&sql).await.unwrap_or_default();
                messages.iter().any(|message| matches!(message, SimpleQueryMessage::Row(_)))
            }
        }
    }

    async fn results(&mut self, script: &Script, timeout: Duration) -> Vec<(Kind, ReplicaResult)> {
        let sentinel = self.write_sentinel().await;
        let mut tables = published(&self.source).await;
        tables.retain(|table| !script.apart.contains(&table.sql));
        tables.extend(unfiltered(&self.source, &script.unpublished).await);
        let mut results = self.not_started.clone();
        for (kind, daemon) in &self.daemons {
            results.push((*kind, self.result(*kind, daemon, sentinel, &tables, timeout).await));
        }
        results
    }

    /// Compares the relations that the script excludes from the main comparison, with all their
    /// rows and columns.
    async fn apart(&self, relations: &[String]) -> Vec<(Kind, Vec<Difference>)> {
        let mut found = Vec::new();
        if relations.is_empty() {
            return found;
        }
        let relations = unfiltered(&self.source, relations).await;
        for (kind, daemon) in &self.daemons {
            let replica = (*kind != Kind::Embedded).then_some(&self.replica);
            found.push((*kind, differences(&self.source, daemon, replica, &relations).await));
        }
        found
    }

    /// Returns one replica's result. The comparison is retried until `timeout`, because an altered
    /// table keeps its old contents while it is recopied.
    async fn result(
        &self,
        kind: Kind,
        daemon: &Daemon,
        sentinel: u32,
        tables: &[Published],
        timeout: Duration,
    ) -> ReplicaResult {
        let mut remedies = 0;
        while let Some(result) =
            self.until_reached(kind, daemon, sentinel, FINAL_STOP_TIMEOUT).await
        {
            let ReplicaResult::Stopped(cause) = &result else { return result };
            remedies += 1;
            if !self.servers.applies_remedies
                || self.follows
                || remedies > REMEDIES_MAX
                || !self.apply_remedy(cause, daemon, tables).await
            {
                return result;
            }
        }

        let started_at = Instant::now();
        loop {
            let replica = (kind != Kind::Embedded).then_some(&self.replica);
            let found = differences(&self.source, daemon, replica, tables).await;
            if found.is_empty() {
                return ReplicaResult::Same;
            }
            if started_at.elapsed() > timeout {
                let status = daemon.status();
                let stream = status.as_ref().map_or(&Value::Null, |status| &status["streams"][0]);
                return match stream["cause"].as_str().or(stream["copy"]["cause"].as_str()) {
                    Some(cause) if stream["state"] == "stopped" => {
                        ReplicaResult::Stopped(cause.to_owned())
                    }
                    _ => ReplicaResult::Differs(found),
                };
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Applies the remedy that untorn suggests for a transaction that the replica server rejects.
    /// Returns whether there was one and it succeeded.
    async fn apply_remedy(&self, cause: &str, daemon: &Daemon, tables: &[Published]) -> bool {
        let between =
            |from: &str, to: &str| Some(cause.split_once(from)?.1.split(to).next()?.to_owned());
        if !cause.starts_with("replica tablet") {
            return false;
        }
        if let Some(sql) = between("run there:\n", "\n\n").or_else(|| between("; run: ", ";)")) {
            return self.replica.batch_execute(&sql).await.is_ok()
                && daemon.admin_command(&["retry"]).status.success();
        }
        let Some(skip) = between("`untorn skip ", "`") else { return false };
        // The skipped transaction's writes are now missing, and recopying restores them.
        daemon.admin_command(&["skip", &skip]).status.success()
            && tables.iter().all(|table| {
                daemon.admin_command(&["recopy", "--table", &table.name]).status.success()
            })
    }

    /// Drops the script's slots and databases.
    async fn end(self) {
        let Self { servers, name, source, replica, daemons, .. } = self;
        drop((source, replica, daemons));
        let session = servers.source.connect().await;
        let slots = format!("SELECT slot_name FROM pg_replication_slots WHERE database = '{name}'");
        for slot in super::postgres::execute(&session, &slots).await {
            // A walsender briefly outlives its client, and an active slot cannot be dropped.
            let free =
                format!("SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{slot}'");
            for _ in 0..100 {
                if super::postgres::execute(&session, &free).await == ["NULL"] {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            let _ =
                session.batch_execute(&format!("SELECT pg_drop_replication_slot('{slot}')")).await;
        }

        for server in [&servers.source, &servers.replica] {
            let _ = server
                .connect()
                .await
                .batch_execute(&format!("DROP DATABASE {name} WITH (FORCE)"))
                .await;
        }
    }
}

/// Returns the daemon's configuration for a kind of replica.
fn sections(servers: &ServerPair, name: &str, kind: Kind) -> String {
    let (letter, replica) = match kind {
        // `untorn init` writes them, once the script has created its tables.
        Kind::Init => return String::new(),
        Kind::Embedded => ("e", String::new()),
        Kind::Postgres | Kind::Following => {
            let follows = kind == Kind::Following;
            let url = servers
                .replica
                .url(name)
                .replace("postgres@", &format!("{}@", if follows { name } else { "postgres" }));
            // Tables with rows and a TOAST table are copied directly, and the others are staged.
            let keys =
                format!("kind = 'postgres'\nfollow_schema = {follows}\ndirect_copy_from = '16kB'");
            (
                "p",
                format!(
                    "[replica]\n{keys}\n[[replica.tablets]]\nname = 'reports'\nurl = '{url}'\n"
                ),
            )
        }
    };
    let tablet = source_tablet(&format!("{name}-{letter}"), &servers.source.url(name));
    format!("[source]\nkind = \"postgres\"\n{tablet}{replica}")
}

/// Returns the errors that `untorn check --connect` finds.
fn check_errors(daemon: &Daemon) -> String {
    let output = daemon.config_command(&["check", "--connect", "--format", "json"]);
    let report: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {output:?}"));
    let errors = report["faults"].as_array().expect("a list of errors");
    let what = |entry: &Value| {
        format!("{} ({})", entry["what"].as_str().unwrap_or_default(), entry["sql"])
    };
    errors.iter().map(what).collect::<Vec<_>>().join("\n")
}

fn error_message(error: &tokio_postgres::Error) -> String {
    error.as_db_error().map_or_else(|| error.to_string(), |error| error.message().to_owned())
}
