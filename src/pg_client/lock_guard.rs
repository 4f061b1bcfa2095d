//! Makes sessions that only read give way to users (rule "give way").
//!
//! A read keeps its locks until its transaction ends. A user's migration would wait for those
//! locks, and all queries would queue behind the migration. A *guard* is a second session, which
//! terminates a guarded session that blocks a user. The guard's loop runs in the server, so it
//! needs neither a round trip nor a responsive daemon. It ends with the last guarded session.
//!
//! A blocked concurrent index build is only reported. No query queues behind it, and it waits for
//! all older snapshots, so giving way would end the copies of all tables.

use crate::abandon::CONNECTION_CHECK;
use crate::limits::{CATALOG_READ_GRACE, UNGUARDED_READ};
use crate::login::Session;
use crate::silence::IDLE;
use crate::sql::REPORT_CODE;
use crate::{Failure, Sql, Target};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::task::Context;
use std::time::Duration;
use tokio::sync::mpsc::Receiver;

/// How the `application_name` of every guarded session begins.
pub const NAME_PREFIX: &str = "untorn read ";

/// The `application_name` by which a guard finds its sessions.
#[derive(Clone)]
pub struct GuardedName(String);

impl GuardedName {
    #[must_use]
    pub fn random() -> Self {
        Self(format!("{NAME_PREFIX}{:016x}", RandomState::new().hash_one(())))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the statement that makes the current transaction a guarded one.
    #[must_use]
    pub fn set_sql(&self) -> String {
        format!("SET LOCAL application_name = '{}'", self.0)
    }

    /// Awaits a catalog read in a guarded transaction, and starts a guard if that takes long.
    pub async fn read_catalog<T>(
        &self,
        target: &Target,
        read: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // This future completes only if the guard cannot be started.
        let guard = async {
            tokio::time::sleep(UNGUARDED_READ).await;
            let _guard = LockGuard::start(target, self, CATALOG_READ_GRACE).await?;
            std::future::pending().await
        };
        tokio::select! {
            result = read => result,
            failure = Box::pin(guard) => failure,
        }
    }
}

fn explain(failure: Failure) -> Failure {
    let message = format!(
        "could not watch for users who wait for untorn's locks, which needs PL/pgSQL, pg_locks and \
         pg_sleep: {}",
        failure.message
    );
    Failure { message, ..failure }
}

/// The session that runs `lock_guard.sql`, and what that loop has reported.
pub struct LockGuard {
    /// The loop's statement, until it has ended.
    statement: Option<BoxFuture<'static, Result<(), Failure>>>,
    reports: Receiver<String>,
    /// Maps the PID of each terminated session to the PID of the process that it blocked.
    yielded: HashMap<i32, i32>,
    /// The PID of a concurrent index build that waits for a guarded session.
    delayed_build: Option<i32>,
}

impl LockGuard {
    /// Starts to guard the sessions with this name. One must exist already, or the loop ends at
    /// once. A session is terminated when it has blocked a user for `grace`.
    pub async fn start(
        target: &Target,
        name: &GuardedName,
        grace: Duration,
    ) -> Result<Self, Failure> {
        // The loop must last as long as the guarded sessions, even if its own client is gone.
        let mut sql = target.sql_with(&[("search_path", ""), (CONNECTION_CHECK, "0")]).await?;
        let mut reports = sql.take_reports();
        let script = include_str!("lock_guard.sql")
            .replace(":code", REPORT_CODE)
            .replace(":name", name.as_str())
            .replace(":grace", &grace.as_millis().to_string());
        let mut statement = async move { sql.text(&script).await.map(drop) }.boxed();
        // The first report shows that the loop is running.
        let statement = tokio::select! {
            result = &mut statement => result.map(|()| None).map_err(explain)?,
            _ = reports.recv() => Some(statement),
        };
        Ok(Self { statement, reports, yielded: HashMap::new(), delayed_build: None })
    }

    /// Whether the loop still runs. An administrator may have canceled it as a long query.
    pub fn is_running(&mut self) -> bool {
        self.receive();
        self.statement.is_some()
    }

    /// If the guard has terminated `session`, returns the PID of the process that was blocked.
    pub fn yielded_to(&mut self, session: &Sql) -> Option<i32> {
        self.receive();
        self.yielded.get(&session.backend_pid()).copied()
    }

    /// The number of sessions that the guard has terminated.
    pub fn yields(&mut self) -> usize {
        self.receive();
        self.yielded.len()
    }

    /// Returns a process whose concurrent index build waits for a guarded session.
    pub fn delayed_build(&mut self) -> Option<i32> {
        self.receive();
        if self.statement.is_some() { self.delayed_build } else { None }
    }

    /// Processes what the server has sent so far.
    fn receive(&mut self) {
        // No task drives the connection, so reports arrive only while the statement is polled.
        let mut context = Context::from_waker(IDLE);
        if let Some(statement) = &mut self.statement
            && statement.poll_unpin(&mut context).is_ready()
        {
            self.statement = None;
        }

        // The reports are `yielded PID WAITER` and `delays PID`. The latter has no number once no
        // build waits.
        while let Ok(report) = self.reports.try_recv() {
            let mut words = report.split(' ');
            let event = words.next();
            let mut processes = words.filter_map(|word| word.parse::<i32>().ok());
            match event {
                Some("yielded") => {
                    if let Some(terminated) = processes.next()
                        && let Some(waiter) = processes.next()
                    {
                        self.yielded.insert(terminated, waiter);
                    }
                }
                Some("delays") => self.delayed_build = processes.next(),
                _ => {}
            }
        }
    }
}
