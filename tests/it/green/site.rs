//! Source servers, a replica and a daemon, and what an operator does with them.

use super::equality::differences;
use super::setup::{REPLICA_NAME, Replica, SOURCE_NAMES, Setup};
use super::status::{assert_not_green, is_green, troubles};
use crate::support::daemon::Daemon;
use crate::support::postgres::Postgres;
use crate::support::remedy;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Only bounds a test that fails.
const TIMEOUT: Duration = Duration::from_secs(120);

pub struct Site {
    // First, so that it ends before its servers do.
    pub daemon: Daemon,
    pub sources: Vec<Postgres>,
    replica: Option<Postgres>,
    setup: Setup,
}

impl Site {
    /// Starts the servers, but not the daemon.
    pub async fn new(setup: Setup) -> Self {
        let count = setup.sources + usize::from(setup.replica == Replica::Postgres);
        let mut sources = futures::future::join_all((0..count).map(|_| Postgres::start())).await;
        let replica = sources.split_off(setup.sources).pop();
        Self { daemon: Daemon::new(""), sources, replica, setup }
    }

    pub fn replica(&self) -> &Postgres {
        self.replica.as_ref().expect("the replica is a PostgreSQL server")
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

    /// Runs SQL at the replica, unless it is embedded.
    pub async fn at_replica(&self, sql: &str) {
        if let Some(replica) = &self.replica {
            replica.execute(sql).await;
        }
    }

    pub async fn everywhere(&self, sql: &str) {
        self.at_replica(sql).await;
        self.at_sources(sql).await;
    }

    /// Starts the daemon, configured for the servers that the site has now.
    pub fn start(&mut self) {
        self.daemon.reconfigure(&self.setup.sections(&self.sources, self.replica.as_ref()));
        self.daemon.start();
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
        let output = self.daemon.ask(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }

    /// Waits by `status --wait`, and then compares both sides once: when it returns they must be equal.
    pub async fn green(&self, case: &str) {
        self.daemon.until("the daemon answers", || self.daemon.status()).await;
        let waited = self.daemon.ask(&["status", "--wait", "--timeout", &format!("{}s", TIMEOUT.as_secs())]);
        assert!(waited.status.success(), "{case}: never green\n{}", self.status_text());
        let found = differences(&self.sources, &self.daemon, self.replica.as_ref(), self.setup.excluded).await;
        assert!(found.is_empty(), "{case}: green, but {found:#?}\n{}", self.status_text());
        self.until(&format!("{case}: no trouble is left"), |status| is_green(status).then_some(())).await;
    }

    /// `status --wait` gives up. A slow machine can only make this pass, never fail.
    pub fn assert_wait_fails(&self) {
        let waited = self.daemon.ask(&["status", "--wait", "--timeout", "3s"]);
        assert_eq!(waited.status.code(), Some(1), "{}", self.status_text());
    }

    /// Waits for a trouble of this kind, and checks that the status which has it is not green.
    pub async fn trouble(&self, kind: &str, table: Option<&str>) -> Value {
        let fits = |trouble: &&Value| trouble["kind"] == kind && table.is_none_or(|table| trouble["table"] == table);
        // A type's definition is added once the source's catalog has been read.
        let fits = |trouble: &&Value| fits(trouble) && (kind != "type-missing" || remedy::is_actionable(trouble));
        self.until(&format!("a trouble {kind} of {table:?}"), |status| {
            let trouble = troubles(status).iter().find(fits)?;
            assert_not_green(status, trouble);
            Some(trouble.clone())
        })
        .await
    }

    /// Does exactly what the trouble prints.
    pub async fn follow(&mut self, trouble: &Value) {
        assert!(remedy::is_actionable(trouble), "neither SQL nor a command: {trouble:#}");
        let mut servers: Vec<_> = SOURCE_NAMES.into_iter().zip(&self.sources).collect();
        servers.extend(self.replica.iter().map(|server| (REPLICA_NAME, server)));
        if let Err(error) = remedy::follow(&mut self.daemon, &servers, trouble).await {
            panic!("the remedy fails: {error}\n{trouble:#}");
        }
    }

    /// Waits for a trouble of this table, follows it, and requires that this alone leads to green.
    pub async fn fix(&mut self, kind: &str, table: &str) {
        let trouble = self.trouble(kind, Some(table)).await;
        self.follow(&trouble).await;
        self.green(&format!("after {trouble:#}")).await;
    }

    /// As [`Self::fix`] for several tables, whose troubles may be reported together or one after the other.
    pub async fn fix_all(&mut self, kind: &str) {
        let mut followed: Vec<Value> = Vec::new();
        let mut next = Some(self.trouble(kind, None).await);
        while let Some(trouble) = next {
            self.follow(&trouble).await;
            followed.push(trouble);
            let is_new = |trouble: &&Value| followed.iter().all(|old| old["table"] != trouble["table"]);
            let next_or_green = |status: &Value| {
                let found = troubles(status).iter().filter(is_new).find(|trouble| trouble["kind"] == kind);
                (found.is_some() || is_green(status)).then(|| found.cloned())
            };
            next = self.until(&format!("another {kind} or green, after {followed:#?}"), next_or_green).await;
        }
        self.green(&format!("after {followed:#?}")).await;
    }

    /// Waits until the status has an answer.
    pub async fn until<T>(&self, what: &str, answer: impl Fn(&Value) -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            let asked = Instant::now();
            if let Some(answer) = self.daemon.status().as_ref().and_then(&answer) {
                return answer;
            }
            assert!(begun.elapsed() < TIMEOUT, "never: {what}\n{}", self.status_text());
            crate::support::pace::ask_later(begun, asked).await;
        }
    }

    fn status_text(&self) -> String {
        let status = self.daemon.status().unwrap_or_default();
        let streams = status["streams"].as_array().into_iter().flatten();
        let tables: Vec<String> = streams.map(|stream| stream["tables"].to_string()).collect();
        format!("{:#}\n{}", status["replication"], tables.join("\n"))
    }
}

/// Waits until a query answers true.
pub async fn until_true(server: &Postgres, query: &str) {
    let begun = Instant::now();
    while server.execute(query).await != ["t"] {
        assert!(begun.elapsed() < TIMEOUT, "never: {query}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
