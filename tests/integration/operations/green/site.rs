//! A test installation of source servers, a replica and a daemon, and an operator's actions on it.

use super::equality::differences;
use super::setup::{SOURCE_NAMES, Setup};
use super::status::{assert_not_green, is_green, problems};
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{REPLICA_NAME, init_of, run_init};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::prepared::{Prepared, needs_init};
use untorn_support::remedy;

/// Only limits how long a failing test runs.
const TIMEOUT: Duration = Duration::from_secs(120);

pub struct Site {
    // Declared first, so that the daemon is dropped before its servers.
    pub daemon: Daemon,
    pub sources: Vec<Postgres>,
    replica: Option<Postgres>,
    pub setup: Setup,
    /// The ports of the sources that `init` was last run for, and the sections that it wrote.
    initialized: Option<(Vec<u16>, String)>,
    /// Whether that was a cached run, which has not seen the test's schema.
    is_cached: bool,
}

impl Site {
    /// Starts the servers, but not the daemon. If `untorn init` sets this variant up, they are copies
    /// of a cached installation.
    pub async fn new(setup: Setup) -> Self {
        let Some(options) = setup.variant.init_options() else {
            return Self::uncached(setup).await;
        };
        let Prepared { daemon, sources, replica } = Prepared::new(setup.sources, options).await;
        let initialized = Some((sources.iter().map(Postgres::port).collect(), daemon.sections()));
        let site =
            Self { daemon, sources, replica: Some(replica), setup, initialized, is_cached: true };
        // Each test creates the publication that it needs, in every variant.
        site.at_sources("DROP PUBLICATION untorn").await;
        site
    }

    /// Like [`Self::new`], with servers that `untorn init` has never seen.
    pub async fn uncached(setup: Setup) -> Self {
        let sources = futures::future::join_all((0..setup.sources).map(|_| Postgres::start()));
        let (sources, replica) = tokio::join!(sources, setup.variant.start_replica());
        Self {
            daemon: Daemon::new(""),
            sources,
            replica,
            setup,
            initialized: None,
            is_cached: false,
        }
    }

    pub fn replica(&self) -> &Postgres {
        self.replica.as_ref().expect("the replica should be a PostgreSQL server")
    }

    /// Returns the replica's server, unless the replica is embedded.
    pub fn replica_server(&self) -> Option<&Postgres> {
        self.replica.as_ref()
    }

    pub async fn crash_replica(&mut self) {
        let replica = self.replica.as_mut().expect("the replica should be a PostgreSQL server");
        replica.kill();
        replica.start_server().await;
    }

    /// Runs SQL at the first source.
    pub async fn at_source(&self, sql: &str) {
        self.sources[0].execute(sql).await;
    }

    pub async fn at_sources(&self, sql: &str) {
        for source in &self.sources {
            source.execute(sql).await;
        }
    }

    /// Like [`Self::at_replica`], for a write to replicated tables.
    pub async fn tamper(&self, sql: &str) {
        if let Some(replica) = &self.replica {
            replica.tamper(sql).await;
        }
    }

    /// Runs SQL at the replica, unless it is embedded.
    pub async fn at_replica(&self, sql: &str) {
        if let Some(replica) = &self.replica {
            replica.execute(sql).await;
        }
    }

    /// Runs SQL at a replica whose schema and privileges an administrator maintains.
    pub async fn by_hand(&self, sql: &str) {
        if !self.setup.variant.follows_schema() {
            self.at_replica(sql).await;
        }
    }

    /// Runs DDL at the sources, and at a replica whose schema does not follow.
    pub async fn everywhere(&self, sql: &str) {
        self.by_hand(sql).await;
        self.at_sources(sql).await;
    }

    /// Writes the configuration for the site's current servers. Afterward, the replica has its tables.
    pub fn configure(&mut self) {
        if std::mem::take(&mut self.is_cached) {
            self.initialized = None;
        }
        let sections = match self.setup.variant.init_options() {
            Some(options) => self.init(options),
            None => self.setup.sections(&self.sources, self.replica.as_ref()),
        };
        self.daemon.reconfigure(&sections);
        self.daemon.add_keys("source", self.setup.source_keys);
        self.daemon.add_keys("replica", self.setup.replica_keys);
        if let Some(table) = self.setup.excluded {
            self.daemon.add_keys("source", &format!("exclude = ['{table}']"));
        }
    }

    /// Runs `untorn init` if the sources have changed, and returns its sections.
    fn init(&mut self, options: &[&str]) -> String {
        let ports: Vec<u16> = self.sources.iter().map(Postgres::port).collect();
        if let Some((_, sections)) = self.initialized.as_ref().filter(|(known, _)| *known == ports)
        {
            return sections.clone();
        }
        // Its check may report the very problem that a test is about.
        let init = Init { options, ..init_of(&self.daemon, &self.sources, self.replica()) };
        let sections = run_init(&self.daemon, init).sections;
        let role = self.setup.source_role;
        if role != "postgres" {
            let sql = format!(
                "REVOKE pg_read_all_data FROM untorn_reader; GRANT {role} TO untorn_reader"
            );
            block_in_place(|| tokio::runtime::Handle::current().block_on(self.at_sources(&sql)));
        }
        self.initialized = Some((ports, sections.clone()));
        sections
    }

    /// Starts the daemon, configured for the site's current servers.
    pub fn start(&mut self) {
        let runtime = tokio::runtime::Handle::current();
        if self.is_cached && block_in_place(|| runtime.block_on(self.can_start_without_init())) {
            self.is_cached = false;
        }
        self.configure();
        self.daemon.start();
    }

    /// Whether the daemon can set up by itself whatever the test has added to the cached servers.
    async fn can_start_without_init(&self) -> bool {
        for source in &self.sources {
            if needs_init(source).await {
                return false;
            }
        }
        // The replica's existing objects must be handed over to untorn's role.
        let objects = "SELECT 1 FROM pg_depend WHERE refobjid = 'public'::regnamespace";
        self.replica().execute(objects).await.is_empty()
    }

    pub fn stop(&mut self) {
        assert!(self.daemon.terminate().success());
    }

    pub fn restart(&mut self) {
        self.stop();
        self.start();
    }

    /// Runs a command that must succeed.
    pub fn run(&self, arguments: &[&str]) {
        let output = self.daemon.admin_command(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }

    /// Waits with `status --wait` and then compares both sides once: they must be equal as soon as
    /// it returns.
    pub async fn green(&self, case: &str) {
        self.daemon.until("the daemon responds", || self.daemon.status()).await;
        let waited = self.daemon.admin_command(&[
            "status",
            "--wait",
            "--timeout",
            &format!("{}s", TIMEOUT.as_secs()),
        ]);
        assert!(waited.status.success(), "{case}: never green\n{}", self.status_text());
        let found =
            differences(&self.sources, &self.daemon, self.replica.as_ref(), self.setup.excluded)
                .await;
        assert!(found.is_empty(), "{case}: green, but {found:#?}\n{}", self.status_text());
        self.until(&format!("{case}: no problem is left"), |status| is_green(status).then_some(()))
            .await;
    }

    /// Asserts that `status --wait` times out. A slow machine can only make this pass, never fail.
    pub fn assert_wait_fails(&self) {
        let waited = self.daemon.admin_command(&["status", "--wait", "--timeout", "3s"]);
        assert_eq!(waited.status.code(), Some(1), "{}", self.status_text());
    }

    /// Waits for a problem of this kind, and checks that the status that reports it is not green.
    pub async fn until_problem(&self, kind: &str, table: Option<&str>) -> Value {
        let is_match = |problem: &&Value| {
            problem["kind"] == kind && table.is_none_or(|table| problem["table"] == table)
        };
        // A type's definition is added once the source's catalog has been read.
        let is_match = |problem: &&Value| {
            is_match(problem) && (kind != "type-missing" || remedy::is_actionable(problem))
        };
        self.until(&format!("a problem {kind} of {table:?}"), |status| {
            let problem = problems(status).iter().find(is_match)?;
            assert_not_green(status, problem);
            Some(problem.clone())
        })
        .await
    }

    /// Applies the problem's remedy exactly as printed.
    pub async fn apply_remedy(&mut self, problem: &Value) {
        assert!(remedy::is_actionable(problem), "neither SQL nor a command: {problem:#}");
        let mut servers: Vec<_> = SOURCE_NAMES.into_iter().zip(&self.sources).collect();
        servers.extend(self.replica.iter().map(|server| (REPLICA_NAME, server)));
        if let Err(error) = remedy::follow(&mut self.daemon, &servers, problem).await {
            panic!("the remedy failed: {error}\n{problem:#}");
        }
    }

    /// Waits for a problem with this table, applies its remedy, and asserts that this alone leads
    /// to green.
    pub async fn fix(&mut self, kind: &str, table: &str) {
        let problem = self.until_problem(kind, Some(table)).await;
        self.apply_remedy(&problem).await;
        self.green(&format!("after {problem:#}")).await;
    }

    /// Like [`Self::fix`], for several tables whose problems may be reported together or one after
    /// the other.
    pub async fn fix_all(&mut self, kind: &str) {
        let mut followed: Vec<Value> = Vec::new();
        let mut next = Some(self.until_problem(kind, None).await);
        while let Some(problem) = next {
            self.apply_remedy(&problem).await;
            followed.push(problem);
            let is_new =
                |problem: &&Value| followed.iter().all(|old| old["table"] != problem["table"]);
            let next_or_green = |status: &Value| {
                let found =
                    problems(status).iter().filter(is_new).find(|problem| problem["kind"] == kind);
                (found.is_some() || is_green(status)).then(|| found.cloned())
            };
            next = self
                .until(&format!("another {kind} or green, after {followed:#?}"), next_or_green)
                .await;
        }
        self.green(&format!("after {followed:#?}")).await;
    }

    /// Polls the status until `probe` returns `Some`.
    pub async fn until<T>(&self, what: &str, probe: impl Fn(&Value) -> Option<T>) -> T {
        let started_at = Instant::now();
        loop {
            let polled_at = Instant::now();
            if let Some(value) = self.daemon.status().as_ref().and_then(&probe) {
                return value;
            }
            assert!(
                started_at.elapsed() < TIMEOUT,
                "timed out waiting for: {what}\n{}",
                self.status_text()
            );
            untorn_support::pace::back_off(started_at, polled_at).await;
        }
    }

    fn status_text(&self) -> String {
        let status = self.daemon.status().unwrap_or_default();
        let streams = status["streams"].as_array().into_iter().flatten();
        let tables: Vec<String> = streams.map(|stream| stream["tables"].to_string()).collect();
        format!("{:#}\n{}", status["replication"], tables.join("\n"))
    }
}

/// Waits until a query returns true.
pub async fn until_true(server: &Postgres, query: &str) {
    let started_at = Instant::now();
    let session = server.connect().await;
    while execute(&session, query).await != ["t"] {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting for: {query}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
