//! The owner's connection to the replica's servers. The owner is the untorn process that currently
//! applies decisions; it announces itself with its epoch before it sends any.
//!
//! A caller locks the `ServerState`, takes the sessions out of it, and puts them back if they are
//! still usable. Otherwise the next caller opens new sessions. That takes the servers over again,
//! and finds out what they have committed or lost in the meantime.

use super::ServerState;
use super::followed_schema::FollowedSchema;
use super::incomplete::IncompleteTables;
use super::large_transactions::LargeTransactions;
use super::sources::KnownSources;
use super::tables::ReplicaTables;
use super::watches::Watches;
use crate::locks::LockWait;
use crate::options::ReplicaOptions;
use crate::servers::Servers;
use crate::sessions::all_servers::Sessions;
use crate::sessions::positions::PositionSessions;
use crate::sessions::take_over::Owner;
use crate::shared::Shared;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{MutexGuard, TryLockError, watch};
use untorn_api::tablet::positions::{PositionTable, PositionTableError};
use untorn_api::tablet::{JointCommitLog, TabletError};
use untorn_core::problem::Kind;
use untorn_core::record::LogPosition;
use untorn_store::staging::Staging;

/// How often an idle session is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Guards the [`ServerState`], opens the owner's sessions, and publishes the position that readers
/// see.
pub(crate) struct Connection {
    server: tokio::sync::Mutex<ServerState>,
    /// Records the outcome of commits that span several servers. `None` until the owner sets it.
    commit_log: Mutex<Option<Arc<dyn JointCommitLog>>>,
    locks: LockWait,
    /// A lower bound of the position that readers of the server see. It is updated after every call
    /// that advances it.
    visible: watch::Sender<LogPosition>,

    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    follower: Option<Arc<dyn FollowedSchema>>,
    incomplete: Arc<IncompleteTables>,
    large_transactions: Arc<LargeTransactions>,
    tables: Arc<ReplicaTables>,
    watches: Arc<Watches>,
}

impl Connection {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            server: tokio::sync::Mutex::default(),
            commit_log: Mutex::default(),
            locks: LockWait::new(
                shared.servers.targets().cloned().collect(),
                shared.options.cancel_readers_after,
            ),
            visible: watch::Sender::default(),
            staging: Arc::clone(&shared.staging),
            servers: Arc::clone(&shared.servers),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone().map(|follower| follower as Arc<dyn FollowedSchema>),
            incomplete: Arc::clone(&shared.incomplete),
            large_transactions: Arc::clone(&shared.large_transactions),
            tables: Arc::clone(&shared.tables),
            watches: Arc::clone(&shared.watches),
        }
    }

    /// Waits for exclusive access to the server's state and sessions.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, ServerState> {
        self.server.lock().await
    }

    /// Like [`Self::lock`], but fails if the server is in use.
    pub(crate) fn try_lock(&self) -> Result<MutexGuard<'_, ServerState>, TryLockError> {
        self.server.try_lock()
    }

    /// Returns the tracker of the locks that the owner's sessions wait for.
    pub(crate) fn lock_wait(&self) -> &LockWait {
        &self.locks
    }

    /// Returns a lower bound of the position that readers of the server see.
    pub(crate) fn visible(&self) -> LogPosition {
        *self.visible.borrow()
    }

    pub(crate) fn watch_visible(&self) -> watch::Receiver<LogPosition> {
        self.visible.subscribe()
    }

    pub(crate) fn set_visible(&self, position: LogPosition) {
        self.visible.send_replace(position);
    }

    /// Opens the sessions that record source positions, once the server has readers.
    pub(crate) async fn position_table(
        &self,
    ) -> Option<Result<Box<dyn PositionTable>, PositionTableError>> {
        let mut visible = self.visible.subscribe();
        visible.wait_for(|visible| *visible > LogPosition::default()).await.ok()?;
        let applied = async {
            let server = self.server.lock().await;
            // After the server has lost commits, `visible` is too high until the next announcement.
            let is_current = server.visible_position() >= *self.visible.borrow();
            if !is_current {
                return None;
            }
            Some((server.owner.clone()?, server.progress.position))
        };
        let opened =
            PositionSessions::open(self.servers.targets().collect(), applied, visible).await;
        Some(opened.map(|sessions| -> Box<dyn PositionTable> { Box::new(sessions) }))
    }

    pub(crate) fn set_commit_log(&self, commit_log: Arc<dyn JointCommitLog>) {
        *self.commit_log.lock() = Some(commit_log);
    }

    /// Returns the log that decides joint commits, or `None` if there is only one server.
    fn commit_log(&self) -> Result<Option<Arc<dyn JointCommitLog>>, TabletError> {
        if self.servers.targets().count() == 1 {
            return Ok(None);
        }
        let commit_log = self.commit_log.lock().clone();
        let not_set = || {
            TabletError::Indeterminate(
                "the owner has not set the transaction log for joint commits".into(),
            )
        };
        commit_log.map(Some).ok_or_else(not_set)
    }

    /// Takes the sessions out of `server`, opening them if necessary. The caller puts them back
    /// when it is done. A canceled caller drops them instead, so that no session is reused in the
    /// middle of a statement.
    pub(crate) async fn take_sessions(
        &self,
        server: &mut ServerState,
    ) -> Result<Sessions, TabletError> {
        let mut sessions = match server.session.take() {
            Some(sessions) => sessions,
            None => Box::pin(self.open_sessions(server)).await?,
        };

        // These sessions both write rows and run migrations, so the longer timeout applies.
        let migration_timeout =
            self.follower.as_ref().map_or(0, |follower| follower.lock_timeout_ms());
        let timeout = self.locks.timeout_ms().max(migration_timeout);
        let is_exhausted = self.locks.is_exhausted()
            || self.follower.as_ref().is_some_and(|follower| follower.is_lock_timeout_exhausted());
        for index in 0..sessions.count() {
            sessions.at(index).locks_all_tables = is_exhausted;
            let result = sessions.at(index).set_ddl_lock_timeout(timeout).await;
            result.map_err(|failure| sessions.tablet_error(&failure))?;
        }
        Ok(sessions)
    }

    /// Takes the servers over, and updates `server` with the progress that they have recorded.
    /// Fails if they have lost commits since the last sessions.
    async fn open_sessions(&self, server: &mut ServerState) -> Result<Sessions, TabletError> {
        let owner = Owner { resets: server.hold.needs_reset, ..server.owner()? };
        let opened = Sessions::open(
            &self.servers,
            self.tables.versioned(),
            &owner,
            self.options.synchronous_commit,
            self.options.citus_table_locks,
            self.commit_log()?,
        )
        .await;

        // A rebuild gets one chance to take the servers by force. If it finds another untorn
        // connected, the reset counts as used, so that it does not take over as soon as that
        // process disconnects.
        let is_foreign = matches!(
            &opened,
            Err(TabletError::Refused(problem)) if problem.kind == Kind::ReplicaForeign
        );
        if owner.resets && (opened.is_ok() || is_foreign) {
            server.hold = self.staging.record_reset().await?;
        }

        let (mut session, progress) = opened?;
        // Opening the sessions has terminated the server's other writing sessions: the assistants,
        // and the session that writes a large transaction early.
        server.assistants.close();
        self.large_transactions.clear();
        // What a proof has read may have been lost with the previous sessions' commits.
        self.watches.interrupt();

        if progress.position < server.progress.position {
            let lost = format!(
                "the server is at transaction log position {}, but had reached {}: it lost \
                 committed transactions",
                progress.position, server.progress.position
            );

            // A synchronous commit counts as durable at once, so its staged records may be gone and
            // cannot be applied again.
            if self.options.synchronous_commit {
                return Err(TabletError::Refused(session.label().problem(Kind::ReplicaLost, lost)));
            }
            // Until the next announcement nothing counts as received, so that all of it is resent.
            *server = ServerState::default();
            return Err(TabletError::Indeterminate(
                session.label().problem(Kind::ReplicaUnavailable, lost),
            ));
        }

        server.progress = progress;

        // The previous sessions may have ended in a crash, which empties UNLOGGED tables.
        if progress.started {
            let result = self.incomplete.refresh_emptied(&*self.staging, &mut session).await?;
            result.map_err(|failure| session.tablet_error(&failure))?;
        }

        let result = self.incomplete.refresh_findings(&mut session, &self.sources.current()).await;
        result.map_err(|failure| session.tablet_error(&failure))?;
        Ok(session)
    }

    /// Makes the server's asynchronous commits durable.
    pub(crate) async fn sync_server(&self, server: &mut ServerState) -> Result<(), TabletError> {
        if server.needs_sync {
            let mut session = self.take_sessions(server).await?;
            let synced = session.sync().await;
            synced.map_err(|failure| session.tablet_error(&failure))?;
            server.session = Some(session);
            server.needs_sync = false;
        }
        Ok(())
    }

    /// Detects a crash of a server while nothing is written to it. Runs for as long as it is
    /// polled.
    ///
    /// Crash recovery empties UNLOGGED tables, while `untorn.progress` still claims that their rows
    /// exist. `untorn.unlogged`, which is emptied with them, has a row for each such table that was
    /// written to; if that row is missing, the table is recopied. Until then changes are applied
    /// only to the rows that exist, and the replica is not reported as ready.
    pub(crate) async fn watch_for_crashes(&self) {
        let mut is_lost = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut server = self.server.lock().await;
            server.assistants.close_if_unused();

            if let Some(mut session) = server.session.take() {
                is_lost = !session.are_alive();
                if !is_lost {
                    server.session = Some(session);
                }
            }
            // Opening new sessions looks for the emptied tables.
            if is_lost
                && server.progress.started
                && let Ok(session) = self.take_sessions(&mut server).await
            {
                server.session = Some(session);
                is_lost = false;
            }
        }
    }
}
