//! Handles `untorn recopy`: checks that copies are possible, has the leader log them, and resumes
//! whatever had stopped for lack of them. The streams' copiers then make the copies.
//!
//! A *rebuild* is the largest such request: it takes over the slots and the replica, and copies
//! everything again.

use crate::inspector::Inspector;
use crate::leader::{LeaderCommand, RecopyResult};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use untorn_api::leader::{LeaderError, StreamState};
use untorn_api::source::SourceError;
use untorn_core::coordinator::{Coordinator, Promise};
use untorn_core::limits::CONNECT_TIMEOUT;
use untorn_core::problem::{DELETE_REMOVED_ROWS, Kind, Problem};
use untorn_core::record::HybridTime;

/// How often a stream is checked for whether it has tried to connect.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Inspector {
    /// Requests new copies of a stream's tables, of one table, or of one stream's part of a table.
    /// With neither a stream nor a table, requests a rebuild.
    ///
    /// Returns the requested tables by stream and name, or why there are none. A request that would
    /// delete the rows of a removed server is refused.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn recopy(
        &self,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<RecopyResult, LeaderError> {
        if let Some((table, server)) = self.rows_deleted_by_copy(stream, table).await? {
            return Ok(Err(format!(
                "a copy of {table} would delete the rows of the removed source server {server}, \
                 which may exist nowhere else; save those that you need in another table, and add \
                 {DELETE_REMOVED_ROWS}"
            )));
        }
        self.request_copies(stream, table).await
    }

    /// Like [`Self::recopy`], but deletes the rows of removed servers from the copied tables. A
    /// rebuild deletes them from all tables.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn recopy_without_removed_rows(
        &self,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<RecopyResult, LeaderError> {
        if stream.is_none() && table.is_none() {
            // The rebuild itself may be what makes the replica usable again, so it does not wait.
            let emptied = self.empty_abandoned_tables().await?;
            let copied = self.request_copies(None, None).await?;
            return Ok(match emptied {
                Err(cause) if copied.is_ok() => Err(format!(
                    "the rebuild has begun, but the tables that only removed servers had keep \
                     their rows: {cause}; repeat the command after the rebuild"
                )),
                _ => copied,
            });
        }

        let is_ineffective = |log: &Coordinator, _| {
            log.state().parts.removals.has_source_column && !log.removed_with_rows().is_empty()
        };
        if self.query(is_ineffective).await? {
            return Ok(Err(format!(
                "with the source column, {DELETE_REMOVED_ROWS} needs --all; other copies keep \
                 those rows"
            )));
        }
        let result = self.request_copies(stream, table).await?;
        let tables = result.iter().flatten().map(|(_, table)| table.clone()).collect();
        let leader = self.leader_handle()?;
        leader.update(move |coordinator, now| allow_deletions(coordinator, now, &tables)).await?;
        Ok(result)
    }

    /// See [`Coordinator::rows_deleted_by_copy`].
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn rows_deleted_by_copy(
        &self,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<Option<(String, String)>, LeaderError> {
        let stream = stream.map(str::to_owned);
        let table = table.map(str::to_owned);
        self.query(move |log, _| log.rows_deleted_by_copy(stream.as_deref(), table.as_deref()))
            .await
    }

    /// Deletes the rows of the tables that only removed servers had, or returns why it cannot.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn empty_abandoned_tables(&self) -> Result<Result<(), String>, LeaderError> {
        let Some(tables) = self.query(|log, _| log.abandoned_tables()).await? else {
            return Ok(Err("a source server is still joining or leaving".to_owned()));
        };
        if tables.is_empty() {
            return Ok(Ok(()));
        }
        let reader = self.reader();
        let Some(replica) = reader.as_ref().and_then(|reader| reader.comparisons()) else {
            return Ok(Ok(()));
        };
        if let Err(error) = replica.empty_tables(&tables).await {
            return Ok(Err(error.to_string()));
        }

        // The log forgets the rows only now, so that a crash leads to another attempt.
        let forget = move |log: &mut Coordinator, now| forget_rows(log, now, &tables);
        self.leader_handle()?.update(forget).await.map(Ok)
    }

    async fn request_copies(
        &self,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<RecopyResult, LeaderError> {
        // Only a PostgreSQL replica is repaired by a rebuild.
        if let Some(lost) = self.lost_tablet()
            && !self.is_read_directly()
        {
            return Ok(Err(format!("a copy cannot repair this: {lost}")));
        }

        // A new copy of a CDC service abandons its current streams, so check first that the service
        // can make copies. The first success or lasting error counts for all its tablets. Transient
        // errors refuse the request only if every tablet has one.
        let mut checks: FuturesUnordered<_> = self
            .streams
            .iter()
            .map(|context| async move { context.source.check_copies().await })
            .collect();
        while let Some(Err(error)) = checks.next().await {
            if checks.is_empty() || matches!(error, SourceError::Stop(_)) {
                return Ok(Err(error.to_string()));
            }
        }

        // Whether a stream needs a new slot is known only after it has tried to connect.
        if table.is_none()
            && let Some(stream) = stream
        {
            self.wait_for_first_attempt(stream).await;
        }

        let leader = self.leader_handle()?;
        let is_rebuild = stream.is_none() && table.is_none();
        let result = if is_rebuild {
            if let Some(refusal) = self.why_not_rebuild().await? {
                return Ok(Err(refusal));
            }
            leader.update(begin_rebuild).await?
        } else {
            let stream = stream.map(str::to_owned);
            let table = table.map(str::to_owned);
            leader
                .request(|reply| LeaderCommand::Recopy { stream, table, reason: None, reply })
                .await?
        };
        let Ok(copied) = result else { return Ok(result) };

        // Streams and tablets may have stopped at an error that the copy fixes.
        for context in self.streams.iter() {
            if is_rebuild || copied.iter().any(|(name, _)| *name == context.name) {
                context.request_retry();
            }
        }
        if is_rebuild {
            for queue in self.apply_queues() {
                queue.request_retry();
            }
        }
        Ok(Ok(copied))
    }

    /// Requests a copy of a table whose online repair has failed. The operator may have asked for that
    /// long ago, so it may not delete the rows of removed servers.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn copy_instead_of_repair(&self, table: &str) -> Result<RecopyResult, LeaderError> {
        let table = Some(table.to_owned());
        let reason = Some("it could not be repaired online");
        let request = |reply| LeaderCommand::Recopy { stream: None, table, reason, reply };
        self.leader_handle()?.request(request).await
    }

    /// Requests a copy of a table part whose backfill has failed.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn copy_instead_of_backfill(
        &self,
        stream: untorn_core::record::SourceTabletId,
        table: String,
    ) -> Result<(), LeaderError> {
        let leader = self.leader_handle()?;
        leader.update(move |leader, now| leader.handle_failed_backfill(now, stream, &table)).await
    }

    /// Returns the problem of a tablet that has lost its data. A puller may notice that first.
    fn lost_tablet(&self) -> Option<Problem> {
        let mut causes = Vec::from_iter(self.apply_failures().into_iter().map(|it| it.cause));
        for (_, progress) in self.all_progress() {
            if let StreamState::Stopped { cause } = progress.state {
                causes.push(cause);
            }
        }
        causes.into_iter().find(|cause| cause.kind == Kind::ReplicaLost)
    }

    /// Waits, with a timeout, until the puller of a PostgreSQL server has tried to connect.
    async fn wait_for_first_attempt(&self, stream: &str) {
        let Some(context) = self.streams.named(stream) else { return };
        let attempted = async {
            while context.source.tables().is_some()
                && context.progress().state == StreamState::NotPolled
            {
                sleep(CONNECT_POLL_INTERVAL).await;
            }
        };
        timeout(CONNECT_TIMEOUT, attempted).await.ok();
    }

    /// Returns why a rebuild must not begin. It takes over the slots and the replica, so nobody
    /// else may be using them.
    async fn why_not_rebuild(&self) -> Result<Option<String>, LeaderError> {
        if let Some(replica) = self.promotable()
            && let Ok(Some(_)) = replica.promotion().await
        {
            let refusal =
                "the replica was promoted, and a rebuild would undo what applications have written";
            return Ok(Some(refusal.to_owned()));
        }

        for failure in self.apply_failures() {
            // The replica belongs to another transaction log. If the problem suggests no command,
            // that log's daemon is still connected to it.
            if failure.cause.kind == Kind::ReplicaForeign && failure.cause.commands.is_empty() {
                return Ok(Some(failure.cause.to_string()));
            }
        }

        // A slot that this log did not create may be in use by another installation.
        for context in self.streams.iter() {
            let name = context.name.clone();
            if self.query(move |coordinator, _| coordinator.may_have_slot(&name)).await? {
                continue;
            }

            match context.source.is_slot_active().await {
                Ok(false) => {}
                Ok(true) => {
                    return Ok(Some(format!(
                        "{}: another process is reading the slot; stop it, or configure another \
                         slot name",
                        context.name
                    )));
                }
                Err(error) => return Ok(Some(error.to_string())),
            }
        }
        Ok(None)
    }
}

/// Logs a rebuild. A refusal logs nothing, and so is returned without waiting for the log.
fn begin_rebuild(coordinator: &mut Coordinator, now: HybridTime) -> Promise<RecopyResult> {
    match coordinator.handle_rebuild(now) {
        Ok(Promise { after, value }) => Promise { after, value: Ok(value) },
        Err(refusal) => Promise { after: coordinator.durable(), value: Err(refusal.to_string()) },
    }
}

/// Lets the copies of these tables delete the rows of removed servers.
fn allow_deletions(
    coordinator: &mut Coordinator,
    now: HybridTime,
    tables: &BTreeSet<String>,
) -> Promise<()> {
    let state = coordinator.state();

    // If a removed server is back under another name, its copy would not replace the old rows.
    let is_renamed = state
        .commits
        .streams
        .iter()
        .any(|record| !record.left && state.may_duplicate_rows(record.stream).is_some());
    if is_renamed {
        return Promise { after: coordinator.durable(), value: () };
    }
    forget_rows(coordinator, now, tables)
}

fn forget_rows(
    coordinator: &mut Coordinator,
    now: HybridTime,
    tables: &BTreeSet<String>,
) -> Promise<()> {
    for table in tables {
        coordinator.handle_may_delete(now, table);
    }
    Promise { after: coordinator.state().commits.position, value: () }
}
