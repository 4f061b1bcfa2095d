//! Runs a history on new servers, until a check fails.

use super::environment::{Environment, ExcludedColumns, Hold};
use super::history::{ADMINISTRATOR, Step};
use super::readers::{Due, Expected};
use super::servers::{SOURCE_NAMES, Servers};
use super::table::MARK;
use super::watcher::Watcher;
use crate::trial::Counts;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_postgres::{Client, NoTls};
use untorn_harness::init::with_keys;
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT};
use untorn_support::installation::{REPLICA_NAME, init_of};
use untorn_support::postgres::execute;
use untorn_support::remedy;

/// The longest pause. A source cannot send while the daemon is stopped, or waits for a lock.
const PAUSE: Duration = Duration::from_secs(1);
const LINGER: Duration = Duration::from_millis(1500);
const POLL: Duration = Duration::from_millis(50);
/// How long a problem may need an operator before the operator acts, or gives up.
const PATIENCE: Duration = Duration::from_secs(15);

const KEPT_OBJECTS: &str = "
    SELECT oid::regproc::text, oid FROM pg_proc WHERE proname ~ '^kept_'
    UNION ALL SELECT conname, oid FROM pg_constraint WHERE conname ~ '^kept_.*_check'";

const ADMISSIBLE_COLUMNS: &str = "
    SELECT concat_ws('.', schemaname, tablename, attname) FROM pg_tables
    JOIN pg_attribute ON attrelid = format('%I.%I', schemaname, tablename)::regclass
    WHERE schemaname ~ '^(public|live_)' AND attnum > 0 AND NOT attisdropped
        AND attname !~ '^(secret|hash_)'";

const LET_MEMBERS_IN: &str = "DO $$ DECLARE member name; BEGIN
    FOR member IN SELECT rolname FROM pg_roles WHERE rolname ~ '^member_' LOOP
        EXECUTE format('ALTER ROLE %I LOGIN', member);
    END LOOP; END $$";

pub struct Failure {
    /// The name of the check, as in docs/internals/testing.md.
    pub check: &'static str,
    pub what: String,
}

fn fail<T>(check: &'static str, what: impl Into<String>) -> Result<T, Failure> {
    Err(Failure { check, what: what.into() })
}

pub struct Run {
    // Declared first, so that the daemon is dropped before its servers.
    pub daemon: Daemon,
    servers: Servers,
    /// The checks that `--only` lists. The others are skipped, as far as the history can go on.
    only: Option<String>,
    /// The number of sources that untorn knows.
    installed: usize,
    /// The configuration, without the columns that have been admitted.
    sections: String,
    admitted: BTreeSet<String>,
    /// Whether a lost slot has taken the history of some columns with it.
    has_lost_history: bool,
    /// Whether a source has joined since. Its columns may have excluded names that untorn never saw.
    may_leak: bool,
    is_running: bool,
    /// The sessions by their source and number.
    sessions: BTreeMap<(usize, usize), Client>,
    /// The replica's objects that no history changes, with their OIDs.
    kept: Vec<String>,
    /// How many rows the daemon had copied at each comparison.
    copied: Vec<u64>,
    watcher: Option<Watcher>,
    pub counts: Counts,
}

impl Run {
    pub async fn start(environment: Environment, only: Option<String>) -> Self {
        Self {
            daemon: Daemon::new(""),
            servers: Servers::start(environment).await,
            only,
            installed: 0,
            sections: String::new(),
            admitted: BTreeSet::new(),
            has_lost_history: false,
            may_leak: false,
            is_running: false,
            sessions: BTreeMap::new(),
            kept: Vec::new(),
            copied: Vec::new(),
            watcher: None,
            counts: Counts::new(),
        }
    }

    fn requires(&self, check: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only.split(',').any(|name| name == check))
    }

    fn count(&mut self, what: &'static str, by: usize) {
        *self.counts.entry(what).or_default() += by as u64;
    }

    pub async fn take(&mut self, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Sql { source, session, sql } => self.run_sql(*source, *session, sql).await?,
            Step::Pause { source } => self.pause(*source).await,
            Step::Linger if self.is_running => sleep(LINGER).await,
            Step::Linger => {}
            Step::Clock { seconds } => {
                self.servers.sources.last().unwrap().fake_clock().set_offset(*seconds);
            }
            Step::Install { sources } => {
                self.may_leak |= self.has_lost_history;
                self.install(*sources)?;
                self.servers.replica.execute(LET_MEMBERS_IN).await;
            }
            Step::Stop => self.stop(),
            Step::Start => self.start_daemon(),
            Step::Kill => {
                self.daemon.kill();
                self.daemon.start();
            }
            Step::UpgradeReplica => {
                self.stop();
                self.stop_watching().await?;
                let collisions = self.servers.upgrade_replica().await;
                self.count("collisions_at_replicas", collisions);
                self.kept = self.servers.replica.execute(KEPT_OBJECTS).await;
                self.watch().await;
                self.start_daemon();
            }
            Step::Admit => self.admit().await,
            Step::UntilReadable => self.until(Self::check_readable).await?,
            Step::Compare => {
                let compared = self.compare().await;
                self.stop_watching().await?;
                compared?;
                self.watch().await;
            }
            Step::ExpectNoCopy => {
                if let [.., before, after] = self.copied[..]
                    && before != after
                    && self.requires("copies")
                {
                    return fail("copies", format!("{} rows were copied", after - before));
                }
            }
        }
        if self.watcher.as_ref().is_some_and(Watcher::has_failed) {
            self.stop_watching().await?;
        }
        Ok(())
    }

    async fn watch(&mut self) {
        let watcher = Watcher::start(&self.servers, self.installed, |it| self.requires(it)).await;
        self.watcher = Some(watcher);
    }

    async fn stop_watching(&mut self) -> Result<(), Failure> {
        if let Some(watcher) = self.watcher.take() {
            self.count("watched_reads", watcher.stop().await?);
        }
        Ok(())
    }

    async fn session(&mut self, source: usize, number: usize) -> &Client {
        if !self.sessions.contains_key(&(source, number)) {
            let mut url = self.servers.sources[source].url("postgres");
            if number != ADMINISTRATOR {
                url = url.replace("postgres@", "app@");
            }
            let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
            tokio::spawn(connection);
            execute(&client, &format!("SET lock_timeout = '{}s'", WAIT_TIMEOUT.as_secs())).await;
            self.sessions.insert((source, number), client);
        }
        &self.sessions[&(source, number)]
    }

    async fn run_sql(&mut self, source: usize, session: usize, sql: &str) -> Result<(), Failure> {
        self.count("statements", 1);
        let result = self.session(source, session).await.batch_execute(sql).await;
        let Err(error) = result else { return Ok(()) };
        fail("statements", error.as_db_error().map_or(error.to_string(), ToString::to_string))
    }

    async fn pause(&mut self, source: usize) {
        if !self.is_running || source >= self.installed {
            return;
        }
        let session = self.session(source, ADMINISTRATOR).await;
        // The commit flushes the WAL of the open transactions too.
        let end = execute(session, "SELECT pg_logical_emit_message(true, 'pause', '')").await;
        let has_sent = format!("SELECT 1 FROM pg_stat_replication WHERE sent_lsn >= '{}'", end[0]);
        let started_at = Instant::now();
        while execute(session, &has_sent).await.is_empty() && started_at.elapsed() < PAUSE {
            sleep(POLL).await;
        }
        sleep(POLL * 2).await;
    }

    fn install(&mut self, count: usize) -> Result<(), Failure> {
        self.stop();
        let Servers { environment, sources, replica } = &self.servers;
        // The final check looks for the owner of existing slots there.
        let data_dir = format!("--data-dir={}", self.daemon.data().display());
        let options = [environment.init_options(), vec![&data_dir]].concat();
        let mut init = init_of(&self.daemon, &[], replica);
        init.options = &options;
        for (source, name) in sources[..count].iter().zip(SOURCE_NAMES) {
            init.sources.push(format!("{name}={}", source.url("postgres")));
        }
        match init.run(self.daemon.directory()).and_then(|it| it.checked()) {
            Ok(sections) => self.sections = sections,
            Err(error) => return fail("init", error.to_string()),
        }
        if environment.hold == Hold::Off {
            self.sections = with_keys(&self.sections, "replica", "hold = false");
        }
        // The check compares each table every two seconds. An alarm would keep the status from being green.
        self.sections = with_keys(&self.sections, "replica", "check_rate = 300000");
        self.daemon.reconfigure(&self.sections);
        self.installed = count;
        self.start_daemon();
        Ok(())
    }

    async fn admit(&mut self) {
        for source in &self.servers.sources[..self.installed] {
            self.admitted.extend(source.execute(ADMISSIBLE_COLUMNS).await);
        }
        let key = format!("admit_columns = {:?}", Vec::from_iter(&self.admitted));
        self.daemon.reconfigure(&with_keys(&self.sections, "source", &key));
        self.stop();
        self.start_daemon();
    }

    fn start_daemon(&mut self) {
        if !std::mem::replace(&mut self.is_running, true) {
            self.daemon.start();
        }
    }

    fn stop(&mut self) {
        if std::mem::take(&mut self.is_running) {
            self.daemon.terminate();
        }
    }

    /// Returns what is missing for a green status, after a short wait.
    fn check_green(&self) -> Result<(), String> {
        let waited = self.daemon.admin_command(&["status", "--wait", "--timeout=5s"]);
        if waited.status.success() {
            return Ok(());
        }
        Err(printed(&waited).rsplit("waiting: ").next().unwrap().to_owned())
    }

    /// A first copy with two spellings of a key stays hidden until a later step deletes one.
    fn check_readable(&self) -> Result<(), String> {
        let status = self.daemon.status().unwrap_or_default();
        let mut troubles = status["replication"]["troubles"].as_array().into_iter().flatten();
        let is_held = troubles.any(|problem| problem["kind"] == "key-overlap");
        if status["ready"] == true || is_held {
            Ok(())
        } else {
            Err("nothing is readable".to_owned())
        }
    }

    /// Waits until a check passes, and follows each remedy that the status prints at most once.
    async fn until(&mut self, check: fn(&Self) -> Result<(), String>) -> Result<(), Failure> {
        let mut followed: Vec<Value> = Vec::new();
        let mut started_at = Instant::now();
        let mut unneeded_at = Instant::now();
        while let Err(missing) = check(self) {
            sleep(POLL * 4).await;
            let status = self.daemon.status().unwrap_or_default();
            let troubles = status["replication"]["troubles"].as_array().into_iter().flatten();
            let problems = Vec::from_iter(troubles.filter(|it| it["needs_operator"] == true));
            if problems.is_empty() {
                unneeded_at = Instant::now();
            }
            // The remedy would make the table logged again, which the history does not expect.
            for problem in problems.iter().filter(|it| it["kind"] == "table-unpublished") {
                if let Some(table) = problem["table"].as_str().filter(|it| it.ends_with(".cache")) {
                    self.daemon.admin_command(&["skip", "--table", table]);
                }
            }
            let is_new = |problem: &&Value| {
                remedy::is_actionable(problem) && !followed.contains(&problem["text"])
            };
            if unneeded_at.elapsed() > PATIENCE
                && let Some(problem) = problems.into_iter().find(is_new)
            {
                self.follow(problem).await?;
                followed.push(problem["text"].clone());
                started_at = Instant::now();
                unneeded_at = Instant::now();
            } else if started_at.elapsed() > WAIT_TIMEOUT || unneeded_at.elapsed() > PATIENCE * 3 {
                let status = printed(&self.daemon.admin_command(&["status"]));
                return fail("operator", format!("{missing}\n{status}"));
            }
        }
        Ok(())
    }

    async fn follow(&mut self, problem: &Value) -> Result<(), Failure> {
        self.count("remedies", 1);
        eprintln!("following a remedy: {}", problem["text"]);
        // Without holds, a remedy's copy shows partial transactions.
        if self.servers.environment.hold == Hold::Off {
            self.stop_watching().await?;
        }
        let mut servers = Vec::from_iter(SOURCE_NAMES.into_iter().zip(&self.servers.sources));
        servers.push((REPLICA_NAME, &self.servers.replica));
        let result = remedy::follow(&mut self.daemon, &servers, problem).await;
        result.or_else(|error| fail("operator", format!("{}: {error}", problem["text"])))?;

        // The history of new columns is lost with the slot, so they are withheld.
        if problem["kind"] == "slot-lost"
            && self.servers.environment.excluded_columns != ExcludedColumns::No
        {
            self.has_lost_history = true;
            self.admit().await;
        }
        Ok(())
    }

    async fn compare(&mut self) -> Result<(), Failure> {
        self.start_daemon();
        let green = self.until(Self::check_green).await;
        let expected = Expected::read(&self.servers, self.installed).await;
        self.count("comparisons", 1);
        self.count("queries", expected.queries());
        let mut differences = expected.differences(&self.servers.replica, Due::AtOnce).await;
        let verified = self.daemon.config_command(&["verify"]);
        if green.is_err() {
            // The replica may have caught up just before it was verified.
            differences = expected.differences(&self.servers.replica, Due::AtOnce).await;
        }
        self.find_marks().await?;
        if !differences.is_empty() && (green.is_ok() || verified.status.success()) {
            let status = if green.is_ok() { "green" } else { "not green" };
            let verdict = if verified.status.success() { "equal" } else { "not equal" };
            let lines = differences.join("\n");
            sleep(PATIENCE).await;
            let later = expected.differences(&self.servers.replica, Due::AtOnce).await.len();
            return fail(
                "rows",
                format!(
                    "the status is {status}, verify says {verdict}, and {later} of these \
                     differences last\n{lines}"
                ),
            );
        }
        green?;
        if !verified.status.success() && self.requires("verify") {
            return fail("verify", format!("readers see equal rows\n{}", printed(&verified)));
        }
        if self.requires("objects") {
            self.compare_objects(&expected).await?;
        }
        self.copied.push(self.daemon.copied_rows());
        // A background task can panic without an effect on the status.
        assert!(!self.daemon.log().contains("panicked at"), "the daemon panicked");
        Ok(())
    }

    async fn compare_objects(&mut self, expected: &Expected) -> Result<(), Failure> {
        let replica = &self.servers.replica;
        let started_at = Instant::now();
        loop {
            let differences = expected.differences(replica, Due::Eventually).await;
            if differences.is_empty() {
                break;
            }
            if started_at.elapsed() > WAIT_TIMEOUT / 2 {
                let listed = printed(&self.daemon.config_command(&["verify", "--schema"]));
                return fail("objects", format!("{}\n{listed}", differences.join("\n")));
            }
            sleep(Duration::from_secs(1) + started_at.elapsed() / 4).await;
        }
        let kept = replica.execute(KEPT_OBJECTS).await;
        if let Some(lost) = self.kept.iter().find(|object| !kept.contains(object)) {
            return fail("objects", format!("the replica has dropped {lost}"));
        }
        self.kept = kept;
        Ok(())
    }

    /// Searches the replica's server and untorn's directory, which has its log, for secrets.
    async fn find_marks(&self) -> Result<(), Failure> {
        let Servers { environment, sources, replica } = &self.servers;
        let has_secrets = environment.excluded_columns != ExcludedColumns::No;
        if !has_secrets || self.may_leak || !self.requires("secrets") {
            return Ok(());
        }
        if self.copied.is_empty() {
            assert_ne!(marked_files(sources[0].socket_dir()), "", "the search finds nothing");
        }
        replica.execute("CHECKPOINT").await;
        let files = marked_files(replica.socket_dir()) + &marked_files(self.daemon.directory());
        if files.is_empty() {
            return Ok(());
        }
        let mut places = Vec::new();
        for file in files.lines() {
            let node = file.rsplit('/').next().unwrap().parse().unwrap_or(0_u32);
            let table = replica.execute(&format!("SELECT pg_filenode_relation(0, {node})")).await;
            places.push(if table == ["NULL"] { file.to_owned() } else { table.concat() });
        }
        fail("secrets", format!("excluded values are in {}", places.join(", ")))
    }
}

/// Lists the files that contain the mark, as it is or in hexadecimal.
fn marked_files(directory: &Path) -> String {
    let hex = String::from_iter(MARK.bytes().map(|byte| format!("{byte:02x}")));
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").args(["-rlsF", "-e", MARK, "-e", &hex]).arg(directory);
    String::from_utf8_lossy(&grep.output().expect("could not run grep").stdout).into_owned()
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}
