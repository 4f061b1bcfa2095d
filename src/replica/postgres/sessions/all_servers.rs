//! One owner's sessions, one per server, and their joint commit.
//!
//! `Sessions` lets the rest of the crate treat the replica's servers as one. With a single server,
//! a commit is a plain COMMIT. With several, it is a two-phase *joint commit*, whose outcome is
//! recorded in the transaction log; see `joint_commit`.

use super::advance::Advance;
use super::joint_commit::gid;
use super::session::{ReplicaSession, TransactionMode};
use super::take_over::{Leftovers, Owner, ProgressRow};
use crate::error::{ReplicaError, StatementError, tablet_error};
use crate::servers::Servers;
use crate::tables::cache::{Change, VersionedCache};
use crate::tables::layout::forget_layouts;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::{JointCommitLog, TabletError};
use untorn_core::coordinator::JointCommitId;
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::{LogPosition, TableId};
use untorn_pg_client::{Failure, literal};

/// An open session on every server.
pub struct Sessions {
    all: Vec<ReplicaSession>,
    servers: Servers,
    /// What is known about the servers' tables, which includes the open transaction's changes.
    cache: Arc<VersionedCache>,
    /// The most recently used server, to which a failure is attributed.
    current: usize,
    /// With several servers: the log that decides joint commits.
    commit_log: Option<Arc<dyn JointCommitLog>>,
    /// The current or most recent joint commit.
    joint_commit: Option<JointCommitId>,
    /// Whether parts of `joint_commit` may still be prepared. If so after an error, the sessions
    /// must be reopened to resolve them.
    has_prepared_parts: bool,
}

impl Sessions {
    /// Opens all sessions (see [`ReplicaSession::open`]) and returns the servers' progress, which
    /// must be the same on all.
    ///
    /// # Errors
    /// A session cannot be opened, or the servers' positions differ.
    pub async fn open(
        servers: &Servers,
        cache: &Arc<VersionedCache>,
        owner: &Owner,
        durable: bool,
        citus_table_locks: bool,
        commit_log: Option<Arc<dyn JointCommitLog>>,
    ) -> Result<(Self, ProgressRow), TabletError> {
        // The previous owner's epoch is already fenced in the log, so it cannot decide another
        // joint commit before its sessions are terminated.
        let leftovers = match &commit_log {
            Some(commit_log) => Some(Leftovers { last: commit_log.last(owner.tablet).await? }),
            None => None,
        };
        let mut opened = Vec::new();
        for target in servers.targets() {
            let session =
                ReplicaSession::open(target, owner, durable, citus_table_locks, leftovers).await;
            // An unreachable server must not prevent the others from committing what the log has
            // decided.
            let should_continue = matches!(session, Ok(_) | Err(TabletError::Indeterminate(_)));
            opened.push(session);
            if !should_continue {
                break;
            }
        }

        // All joint commits have been resolved, so the servers must be at the same position.
        let mut all: Vec<ReplicaSession> = Vec::new();
        let mut common: Option<ProgressRow> = None;
        for (session, progress) in opened.into_iter().collect::<Result<Vec<_>, _>>()? {
            if let Some(first) = common.filter(|first| *first != progress) {
                return Err(TabletError::Refused(Problem::new(
                    Kind::ReplicaLost,
                    format!(
                        "{}: the server is at transaction log position {}, but {} is at {}: one \
                         of them lost committed transactions, perhaps because it was restored \
                         from a backup",
                        session.label(),
                        progress.position,
                        all[0].label(),
                        first.position
                    ),
                )));
            }
            common = Some(progress);
            all.push(session);
        }

        let progress =
            common.ok_or_else(|| TabletError::Refused("the replica has no server".into()))?;
        // The servers have rolled back what earlier sessions left open, and may have lost commits.
        cache.note(&Change::Anything);

        // Continue this epoch's numbering. If a decided ID were reused, recovery would commit an
        // undecided transaction.
        let joint_commit =
            leftovers.and_then(|leftovers| leftovers.last).filter(|last| last.epoch == owner.epoch);

        Ok((
            Self {
                all,
                servers: servers.clone(),
                cache: Arc::clone(cache),
                current: 0,
                commit_log,
                joint_commit,
                has_prepared_parts: false,
            },
            progress,
        ))
    }

    /// Opens an early session on the only server; see [`ReplicaSession::open_early`].
    pub async fn open_early(
        servers: &Servers,
        cache: &Arc<VersionedCache>,
        owner: &Owner,
        durable: bool,
    ) -> Result<Option<Self>, Failure> {
        let Some(target) = servers.targets().next() else { return Ok(None) };
        let session = ReplicaSession::open_early(target, owner, durable).await?;
        Ok(session.map(|session| Self::of_one(session, servers, cache)))
    }

    /// Opens one of the [assistants](super::assistants) on the only server.
    pub(crate) async fn open_assistant(
        servers: &Servers,
        cache: &Arc<VersionedCache>,
        durable: bool,
    ) -> Result<Self, Failure> {
        let target = servers.targets().next();
        let target = target.ok_or_else(|| Failure::connection("the replica has no server"))?;
        Ok(Self::of_one(ReplicaSession::open_assistant(target, durable).await?, servers, cache))
    }

    fn of_one(session: ReplicaSession, servers: &Servers, cache: &Arc<VersionedCache>) -> Self {
        Self {
            all: vec![session],
            servers: servers.clone(),
            cache: Arc::clone(cache),
            current: 0,
            commit_log: None,
            joint_commit: None,
            has_prepared_parts: false,
        }
    }

    /// The process ID on each server.
    pub(crate) fn backends(&self) -> Vec<i32> {
        self.all.iter().map(ReplicaSession::backend).collect()
    }

    /// The label of the most recently used server.
    #[must_use]
    pub fn label(&self) -> &Server {
        self.all[self.current].label()
    }

    /// Converts an error of the most recently used server to the error that the tablet returns.
    #[must_use]
    pub fn tablet_error(&self, failure: &Failure) -> TabletError {
        let session = &self.all[self.current];
        tablet_error(failure, session.label(), session.role())
    }

    pub(crate) fn has_distribution(&self) -> bool {
        self.servers.distribution().is_some()
    }

    /// Whether any server has versions of a table's keys.
    pub(crate) async fn has_shared_keys(&mut self, table: TableId) -> Result<bool, StatementError> {
        for server in 0..self.count() {
            if self.at(server).has_shared_keys(table).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether any of these sessions holds a lock that another session waits for.
    pub(crate) async fn is_blocking_others(&mut self) -> Result<bool, Failure> {
        let results =
            join_all(self.all.iter_mut().map(|session| session.is_blocking_others())).await;
        Ok(self.first_error(results)?.contains(&true))
    }

    /// See [`forget_layouts`].
    pub(crate) async fn forget_layouts(&mut self, tables: &[String]) -> Result<(), Failure> {
        for server in 0..self.count() {
            forget_layouts(&self.at(server).sql, tables).await?;
        }
        Ok(())
    }

    /// The number of servers.
    #[must_use]
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Returns the session on the server with this index.
    pub fn at(&mut self, server: usize) -> &mut ReplicaSession {
        self.current = server;
        &mut self.all[server]
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ReplicaSession> {
        self.all.iter_mut()
    }

    /// Returns the first error among the results from all servers, and makes its server the current
    /// one. Callers await all servers first, so that none is left in the middle of a statement.
    pub(crate) fn first_error<T, E>(&mut self, results: Vec<Result<T, E>>) -> Result<Vec<T>, E> {
        if let Some(server) = results.iter().position(Result::is_err) {
            self.current = server;
        }
        results.into_iter().collect()
    }

    /// The most recently used session.
    pub fn current_session(&mut self) -> &mut ReplicaSession {
        &mut self.all[self.current]
    }

    /// The session on the first server.
    pub fn first(&mut self) -> &mut ReplicaSession {
        self.current = 0;
        &mut self.all[0]
    }

    /// Whether all sessions are still open, as far as is known without a query.
    pub fn are_alive(&mut self) -> bool {
        self.all.iter_mut().all(|session| session.sql.is_alive())
    }

    /// Notices a change of the active triggers or rules, whose tables are written differently.
    pub async fn watch_triggers(&mut self) -> Result<(), Failure> {
        for index in 0..self.all.len() {
            if self.at(index).have_triggers_changed().await? {
                self.cache.note(&Change::Anything);
            }
        }
        Ok(())
    }

    /// Records that the open transaction has changed definitions.
    pub(crate) fn note_change(&self, change: &Change) {
        self.cache.note(change);
    }

    /// Forgets what is known about tables whose copies are about to be written. A copy is often
    /// made because its table was altered, or dropped and created again.
    pub(crate) fn expect_copies(&mut self, tables: BTreeSet<TableId>) {
        for session in &mut self.all {
            session.records.relations.retain(|table| !tables.contains(table));
        }
        self.cache.note(&Change::Tables(tables));
    }

    /// Starts a transaction on every server; see [`ReplicaSession::begin`].
    pub(crate) async fn begin(&mut self, advance: &Advance) -> Result<bool, Failure> {
        let results = join_all(self.all.iter_mut().map(|session| session.begin(advance))).await;
        Ok(!self.first_error(results)?.contains(&false))
    }

    /// Runs a statement on every server.
    pub async fn run_on_all(&mut self, sql: &str) -> Result<(), Failure> {
        let results = join_all(self.all.iter_mut().map(|session| session.sql.text(sql))).await;
        self.first_error(results).map(drop)
    }

    /// Commits on all servers, which makes `to` visible. With several servers, none commits until
    /// all have prepared.
    ///
    /// # Errors
    /// If the outcome is unknown after an error, [`Sessions::roll_back`] fails too.
    pub(crate) async fn commit(
        &mut self,
        owner: &Owner,
        to: LogPosition,
    ) -> Result<(), ReplicaError> {
        if self.first().is_nested() {
            return Ok(self.end_nested_group().await?);
        }

        // Only a replica with several servers has a commit log.
        let Some(commit_log) = self.commit_log.clone() else {
            return Ok(self.first().commit().await?);
        };
        let number = self.joint_commit.map_or(1, |before| before.number + 1);
        let id = JointCommitId { epoch: owner.epoch, number };
        self.joint_commit = Some(id);
        self.has_prepared_parts = true;

        // In the first phase, any server may still refuse. Nothing is decided yet, so the parts of
        // the others can be rolled back.
        let prepared =
            join_all(self.all.iter_mut().map(|session| session.prepare_transaction(id))).await;
        if prepared.iter().any(Result::is_err) {
            let parts = self.all.iter_mut().zip(&prepared).filter(|(_, result)| result.is_ok());
            let rolled_back = join_all(
                parts.map(|(session, _)| session.roll_back_prepared(id)).collect::<Vec<_>>(),
            )
            .await;
            self.has_prepared_parts = rolled_back.iter().any(Result::is_err);
        }
        self.first_error(prepared)?;

        // From here on, only the log knows the outcome. After an error, the parts stay prepared
        // until the sessions are reopened.
        commit_log.decide(owner.tablet, id, to).await?;
        let committed =
            join_all(self.all.iter_mut().map(|session| session.commit_prepared(id))).await;
        self.first_error(committed)?;
        self.has_prepared_parts = false;
        Ok(())
    }

    /// Starts a transaction that spans groups. Until [`Sessions::commit_nested`], committing or
    /// rolling back a group affects only a savepoint.
    pub(crate) async fn begin_nesting(&mut self) -> Result<(), Failure> {
        self.run_on_all("BEGIN; SAVEPOINT done").await?;
        for session in &mut self.all {
            session.mode = TransactionMode::Nested;
            session.compared_tables = 0;
            session.lost_rows.clear();
        }
        Ok(())
    }

    /// Keeps what the transaction has done so far when the next group is rolled back.
    pub(crate) async fn end_nested_group(&mut self) -> Result<(), Failure> {
        self.run_on_all("RELEASE done; SAVEPOINT done").await
    }

    /// Commits the transaction that [`Sessions::begin_nesting`] has started.
    pub(crate) async fn commit_nested(
        &mut self,
        owner: &Owner,
        to: LogPosition,
    ) -> Result<(), ReplicaError> {
        for session in &mut self.all {
            session.mode = TransactionMode::PerGroup;
        }
        self.commit(owner, to).await
    }

    /// Rolls back the open transactions, if any.
    ///
    /// # Errors
    /// A session is lost, or only the log knows the outcome of the joint commit. All sessions must
    /// then be reopened.
    pub async fn roll_back(&mut self) -> Result<(), Failure> {
        // The rollback may undo DDL, and outdated information may have caused it. An early
        // transaction runs no DDL until it is decided, and is routinely abandoned.
        if !self.all[0].is_early() {
            self.cache.note(&Change::Anything);
        }
        if self.has_prepared_parts {
            return Err(Failure::connection(
                "the outcome of the joint commit must be read from the transaction log",
            ));
        }
        for session in &mut self.all {
            session.roll_back().await?;
        }
        Ok(())
    }

    /// Rolls back to a savepoint, and releases it.
    pub(crate) async fn roll_back_to(&mut self, savepoint: &str) -> Result<(), Failure> {
        self.cache.note(&Change::Anything);
        for session in &mut self.all {
            session.clear_caches();
        }
        self.run_on_all(&format!("ROLLBACK TO {savepoint}; RELEASE {savepoint}")).await
    }

    /// Makes everything committed so far durable.
    pub async fn sync(&mut self) -> Result<(), Failure> {
        for index in 0..self.all.len() {
            self.current = index;
            self.all[index].sync().await?;
        }
        Ok(())
    }

    /// Whether every progress row still belongs to this owner.
    pub async fn is_owned(&mut self, owner: &Owner) -> Result<bool, Failure> {
        for index in 0..self.all.len() {
            self.current = index;
            if !self.all[index].is_owned(owner).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl ReplicaSession {
    /// Checks deferred constraints, and prepares this server's part of a joint commit.
    async fn prepare_transaction(&mut self, id: JointCommitId) -> Result<(), Failure> {
        self.sql.text("SET CONSTRAINTS ALL IMMEDIATE").await?;
        let prepare = format!("PREPARE TRANSACTION {}", literal(&gid(&self.gid_prefix, id)));
        self.sql.text(&prepare).await.map(|_| ())
    }

    async fn commit_prepared(&mut self, id: JointCommitId) -> Result<(), Failure> {
        let gid = literal(&gid(&self.gid_prefix, id));
        self.sql.text(&format!("COMMIT PREPARED {gid}")).await?;
        Ok(())
    }

    async fn roll_back_prepared(&mut self, id: JointCommitId) -> Result<(), Failure> {
        let gid = literal(&gid(&self.gid_prefix, id));
        self.sql.text(&format!("ROLLBACK PREPARED {gid}")).await?;
        Ok(())
    }
}
