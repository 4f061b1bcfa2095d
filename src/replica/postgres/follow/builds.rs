//! Builds the indexes and constraints of large tables in a session of its own.
//!
//! A concurrent build waits for every older snapshot at the replica, and so may take arbitrarily
//! long. Migrations continue meanwhile. A migration that needs the build's table cancels the build,
//! and a later migration requests it again.

use super::FollowedServer;
use super::Follower;
use super::probes::Schedule;
use crate::locks::{DETECT_DEADLOCKS_FIRST, LockWait};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::info;
use untorn_pg_client::login::Session;
use untorn_pg_client::{Failure, Sql};
use untorn_schema::{Build, compare_changed};

/// The queue of one server's background builds.
#[derive(Default)]
pub(super) struct Builds {
    /// The builds that are running. The list is emptied when they have all ended.
    requested: watch::Sender<Vec<Build>>,
    /// The process ID of the backend that runs the builds.
    process: Mutex<Option<i32>>,
    canceled: Notify,
    /// Signals a new comparison of the schemas, which may call for probes.
    pub(super) compared: Notify,
    /// Whether a migration has requested more builds while these were running.
    has_more: Mutex<bool>,
}

impl Builds {
    pub(super) fn running(&self) -> Vec<Build> {
        self.requested.borrow().clone()
    }

    /// Starts these builds, unless others are running. In that case a later migration requests them
    /// again.
    pub(super) fn start(&self, builds: Vec<Build>) {
        // `finish` takes this lock too, so a request cannot get lost while the running builds end.
        let mut has_more = self.has_more.lock();
        if self.requested.borrow().is_empty() {
            self.requested.send_replace(builds);
        } else {
            *has_more |= !builds.is_empty();
        }
    }

    /// Marks the running builds as ended. Returns whether others were requested meanwhile.
    fn finish(&self) -> bool {
        let mut has_more = self.has_more.lock();
        *self.process.lock() = None;
        self.requested.send_replace(Vec::new());
        std::mem::take(&mut has_more)
    }
}

impl Follower {
    /// Cancels the builds, or the refresh of a view, if other work waits for their locks.
    pub(crate) fn cancel_blocking_build(&self, work: &LockWait) {
        for server in &self.servers {
            server.views.give_way_to(work);
            if server.builds.process.lock().is_some_and(|process| work.waits_for(process)) {
                server.builds.canceled.notify_waiters();
            }
        }
    }

    /// Runs a server's requested builds, for as long as it is polled.
    pub(super) async fn run_builds(&self, server: &FollowedServer) {
        let mut requests = server.builds.requested.subscribe();
        let mut schedule = Schedule::default();
        loop {
            // Probes use the session's place while no build needs it.
            let is_requested = tokio::select! {
                biased;
                request = requests.wait_for(|builds| !builds.is_empty()) => request.is_ok(),
                () = server.builds.canceled.notified() => false,
                () = self.run_probes(server, &mut schedule) => false,
            };
            if !is_requested {
                continue;
            }
            let result = tokio::select! {
                result = self.build(server) => result,
                () = server.builds.canceled.notified() => {
                    Err(Failure::connection("a migration needs its table"))
                }
            };
            if let Err(failure) = &result {
                info!(
                    parent: None,
                    cause = failure.message,
                    "a build was interrupted, and will start again"
                );
            }
            let has_more = server.builds.finish();
            if has_more || result.unwrap_or(true) {
                // The next poll then runs a migration, which requests the remaining builds.
                self.machine().unsettle();
            }
        }
    }

    /// Runs the requested builds in a new session, and then compares the server with the sources
    /// again. Returns whether rows have violated a constraint, so that another migration is due.
    async fn build(&self, server: &FollowedServer) -> Result<bool, Failure> {
        let mut sql = server.background_session().await?;
        sql.text(DETECT_DEADLOCKS_FIRST).await?;
        let mut describer = server.describer();
        let has_violations = untorn_schema::build(
            &mut sql,
            &mut describer,
            &server.builds.running(),
            &server.build_locks,
        )
        .await?;

        // Update the reported differences, which still include the objects that were just built.
        let catalogs = self.machine().readings().clone();
        let (sources, baseline) = self.inputs(server, &catalogs);
        sql.text("SET lock_timeout = '5s'").await?;
        let inputs = (&sources, baseline.as_deref());
        let role = Some(server.target.user());
        server.summarize(compare_changed(&mut sql, &mut describer, inputs, role).await?, None);
        Ok(has_violations)
    }
}

impl FollowedServer {
    /// Opens a session whose work is canceled if a migration waits for it.
    pub(super) async fn background_session(&self) -> Result<Sql, Failure> {
        let mut sql = self.target.sql().await?;
        *self.builds.process.lock() = Some(sql.backend_pid());
        sql.adapt_to_citus().await?;
        Ok(sql)
    }
}
