//! PostgreSQL as the replica: a server that users can read with any client, and that never exposes
//! a torn transaction.
//!
//! **Owns** [`PostgresReplica`], which implements [`untorn_api::tablet::TabletLeader`] for one or
//! more PostgreSQL servers, and everything that untorn creates or checks on those servers.
//!
//! **Uses** `untorn-core`, `untorn-api`, `untorn-pg-client`, `untorn-store` to stage provisional
//! records, and `untorn-schema`. It knows nothing about the change streams or the transaction log.
//!
//! # What readers see
//!
//! Readers query the target tables directly and know nothing about untorn, so they have no read
//! point. They get atomic transactions and a consistent snapshot from the way the data is written:
//! **a group of decisions becomes one server transaction**, together with the row in
//! `untorn.progress` that records the server's position. At any time the server contains the
//! source's transactions up to one position of the transaction log, which under
//! `release = "ordered"` is a consistent cut. A position is never split: everything that one log
//! entry decides becomes visible together.
//!
//! # The path of a write
//!
//! 1. **Staged** ([`untorn_store::staging`]). Provisional records, chunks and the rows of initial
//!    copies are stored in the data directory, with the same rules, formats and syncs as in an
//!    embedded tablet. A write that was acknowledged to the source is therefore durable here, and
//!    an unavailable server costs disk space, not memory. With a
//!    [journal](untorn_store::journal), the directory is only scratch space. Large tables are
//!    copied directly to the server instead (`copies::direct`).
//! 2. **Decided.** Decisions arrive in log order. Before the first cut they are applied in
//!    the staging store, on top of the copied rows. That cut (`copies`) then transfers the
//!    result in one transaction, so no reader sees a partial copy.
//! 3. **Merged** (`rows`). A group of transactions that changes about
//!    `limits::REPLICA_GROUP_ROWS` rows is reduced to the last write of each key; the
//!    intermediate states are never visible. Large transactions are sent in runs of
//!    `limits::REPLICA_RUN_BYTES` within one server transaction, so that memory use stays
//!    bounded.
//! 4. **Applied** (`statements`). Deletes, complete rows, and updates of rows whose large values
//!    were not sent each become one statement over arrays sorted by key. Many new rows are written
//!    with COPY, and many old ones with UPDATE. An ordinary group is sent with its COMMIT, in one round trip.
//!    `session_replication_role = replica` prevents triggers and foreign keys from firing a second
//!    time. If a unique index rejects a row, the whole group is retried with its keys deleted
//!    first, because values may have moved between rows. While the server executes one run, the
//!    next run (or the first run of the next group) is prepared. The groups of a backlog
//!    overlap in several sessions (`apply::overlap`). A large transaction is written in
//!    a separate session while it is still arriving. If the server's triggers or rules fire on a
//!    table, each change is executed individually, in the source's order.
//! 5. **Copies** (`copies`) of tables that are added or recopied while the replica is in use are
//!    staged invisibly, and swapped in by the group that ends at their log position.
//! 6. **Cleaned up** (`apply`). Once the server's commit is durable, the staged records are
//!    deleted, concurrently with the server's next work. An asynchronous commit is durable once the
//!    server has flushed its WAL past it, which it does on its own; only an idle server is asked to
//!    flush.
//!
//! # Recovery
//!
//! In every transaction, the UPDATE of the progress row compares log, epoch and position, and sets
//! the new position. A repeated transaction therefore matches no row, and nothing is applied twice.
//! After a crash of this process, the staged records and the decisions still exist, and the
//! transactions that the server's position covers are skipped. If the response to COMMIT is lost,
//! the position shows whether the commit happened (rule "known outcome"). With
//! `synchronous_commit = false`, a server crash loses its last commits *and* the position with
//! them, so the staged records are retained until the server has flushed its WAL past them.
//!
//! A server crash empties its UNLOGGED tables, which are then copied again.
//!
//! A new owner terminates the previous owner's backend, which the progress row identifies, and
//! raises the epoch in that row. A transaction with an older epoch finds no row to update and
//! changes nothing (rule "fencing"). A server that is bound to another log is rejected with an
//! explicit error.
//!
//! **Losing the staged records or the transaction log requires a rebuild**, because the source does
//! not resend what was acknowledged. A rebuild
//! returns the progress row to its state before the first cut, and leaves the rows as they are.
//! The next first cut replaces them.
//!
//! # Several servers
//!
//! Each table is on one server ([`servers`]), or its rows are sharded over several by key
//! ([`servers::sharding`]). Staging, merging and recovery work as with one server; only the last
//! step differs. The servers' transactions for a group form a **joint commit**
//! (`sessions::joint_commit`): they are prepared on all servers, decided by an entry in the
//! transaction log ([`untorn_api::tablet::JointCommitLog`]), and then committed on all. Every
//! progress row advances with it, so the rows agree whenever no joint commit is in progress.
//! Opening the sessions terminates the previous owner's backends and resolves prepared transactions
//! *before* it takes over the progress row, which a prepared transaction keeps locked. A failure
//! before the decision is requested rolls the joint commit back everywhere. After a later failure
//! all sessions are dropped, and reopening them applies the outcome in the log.
//!
//! # Refused rows
//!
//! A row that the server refuses (`apply::find_refused`) stops the replica at that point. The error
//! names the transaction, table, key and statement, and includes PostgreSQL's message. The row is
//! retried until the cause is fixed, and is skipped only on an operator's request. The skip is then
//! recorded in `untorn.skipped`, by the transaction that advances past it. If a server is
//! unreachable, read-only, out of space or blocked by a [lock](locks), untorn waits for it.
//!
//! TRUNCATE of a table that several source servers write to is refused, unless the rows record
//! their source server (`statements::source_column`).
//!
//! # Modules
//!
//! This file calls `apply`, `apply` calls `copies` and `checks`, and all of them call `state`,
//! never the other way around. Below them are `sessions`, `statements`, `tables` and `rows`, which
//! do not depend on [`PostgresReplica`].

mod apply;
mod checks;
mod copies;
mod dump_roles;
mod error;
mod follow;
mod limits;
pub mod locks;
mod promotion;
mod read;
mod rows;
pub mod servers;
mod sessions;
mod state;
mod statements;
mod tables;

pub use checks::check::check;
pub use limits::{APPLY_SESSIONS, APPLY_SESSIONS_MAX, DIRECT_COPY_FROM_BYTES};
pub use promotion::{side, steps, way_back};
pub use state::{PostgresReplica, ReplicaOptions};
pub use tables::policy::MissingPolicy;
pub use tables::types::{Types, types};
pub use untorn_schema::Selection;

use async_trait::async_trait;
use futures::future::OptionFuture;
use locks::Worker;
use sessions::positions::PositionSessions;
use sessions::take_over::Owner;
use state::ServerState;
use state::large_transactions::adoptions;
use std::pin::pin;
use std::sync::Arc;
use untorn_api::direct_copy::DirectCopies;
use untorn_api::promotion::Promotable;
use untorn_api::tablet::positions::PositionTable;
use untorn_api::tablet::schema::ReplicaSchema;
use untorn_api::tablet::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, JointCommitLog,
    LogBinding, ProvisionalBatch, ReadPage, ReadRequest, SkipEffects, Sources, Stored,
    StreamWatermark, TabletError, TabletLeader, TabletSnapshot, TabletStats,
};
use untorn_core::problem::Kind;
use untorn_core::record::{
    Epoch, Key, LogPosition, ReplicaTabletId, Row, SourceTabletId, TableSchema, TransactionId,
};
use untorn_pg_client::Target;

#[async_trait]
impl TabletLeader for PostgresReplica {
    async fn announce(
        &self,
        log_id: &str,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced, TabletError> {
        Box::pin(self.take_over_notes(owner)).await?;
        let announced = self.staging.announce(log_id, tablet, owner).await?;
        self.staging.mark_staging().await?;
        let mut server = self.server.lock().await;
        let owner = Owner { log_id: log_id.to_owned(), tablet, epoch: owner, resets: false };
        if server.owner.as_ref() != Some(&owner) {
            self.drop_unused_records().await?;
            *server = ServerState { owner: Some(owner.clone()), ..ServerState::default() };
        }
        server.hold = self.staging.hold_state().await?;
        let mut session = self.take_sessions(&mut server).await?;
        let owned = session.is_owned(&owner).await;
        match owned {
            Ok(true) => server.session = Some(session),
            // Opening a new session either takes the server over again or reports why it cannot.
            Ok(false) => server.session = Some(self.take_sessions(&mut server).await?),
            Err(failure) => return Err(session.tablet_error(&failure)),
        }
        let durable_position = self.staging.applied_at_server().await?;
        if server.progress.position < durable_position {
            let message = format!(
                "the server is at transaction log position {}, but had durably reached \
                 {durable_position}: it lost committed transactions, perhaps because it was \
                 restored from a backup",
                server.progress.position
            );
            let label = self.servers.targets().next().map(Target::label).unwrap_or_default();
            return Err(TabletError::Refused(label.problem(Kind::ReplicaLost, message)));
        }
        server.awaiting_cleanup.clear();
        // The response to a commit that changed the visible table parts may have been lost.
        self.refresh_hidden_parts(&server);
        server.copies_applied_at = Some(server.progress.position);
        // The result of a cleanup that is still pending is older than this.
        server.cleanup = None;
        server.cleaned_up = announced.applied;
        server.received = announced.received;
        server.is_copying = self.staging.is_copying().await?;
        self.visible.send_replace(server.visible_position());
        Ok(announced)
    }

    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark, TabletError> {
        Box::pin(self.take_over_notes(owner)).await?;
        let watermark = self.staging.announce_puller(stream, owner, puller).await?;
        self.large_transactions.puller_restarted(stream);
        Ok(watermark)
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError> {
        let adopted = adoptions(&batch);
        let stored = self.staging.write_provisional(batch).await?;
        self.large_transactions.on_adopted(adopted);
        Ok(stored)
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError> {
        let streamed = (chunk.stream, chunk.connection, chunk.xid);
        let number = chunk.number;
        let writes = chunk.writes.len();
        let follows = chunk.follows;
        self.staging.stage_chunk(chunk).await?;
        self.large_transactions.on_chunk_staged(streamed, number, writes, follows);
        Ok(())
    }

    async fn drop_chunks(&self, drop: DropChunks) -> Result<(), TabletError> {
        self.large_transactions.on_chunks_dropped(&drop);
        self.staging.drop_chunks(drop).await
    }

    async fn fill(&self, request: FillRequest) -> Result<Row, TabletError> {
        // Only called when a row moves to another tablet. Within this tablet, unchanged cells are
        // filled from the server's row.
        self.staging.fill(request).await
    }

    async fn copy_rows(&self, batch: CopyBatch) -> Result<(), TabletError> {
        self.staging.copy_rows(batch).await
    }

    async fn apply(&self, batch: ApplyBatch) -> Result<Applied, TabletError> {
        let mut server = self.server.lock().await;
        server.check_epoch(batch.owner)?;
        if batch.follows != server.received {
            return Err(TabletError::ApplyOutOfOrder {
                received: server.received,
                follows: batch.follows,
            });
        }
        self.await_rows(&batch.awaited);
        let through = batch.through;
        let applied =
            self.locks.attempt(Worker::Owner, pin!(self.apply_or_adapt(&mut server, batch))).await;
        if locks::conflict(&applied).is_some() {
            // The lock may be that of a build, or of an early session.
            self.follower.iter().for_each(|follower| follower.cancel_blocking_build(&self.locks));
            self.large_transactions.clear();
            server.adaptations = 0;
        }
        // After a failure the caller resends the batch, and the decisions that were already applied
        // are recognized then.
        applied?;
        server.received = through;
        (server.refused, server.adaptations) = (None, 0);
        self.visible.send_replace(server.visible_position());
        if server.progress.started && self.options.synchronous_commit {
            server.note_durable();
        }
        Ok(Applied { received: through, applied: server.cleaned_up })
    }

    async fn read(&self, _request: ReadRequest) -> Result<ReadPage, TabletError> {
        Err(TabletError::Refused(
            "a PostgreSQL replica supports only snapshot reads, not paged reads".into(),
        ))
    }

    async fn sync(&self) -> Result<Applied, TabletError> {
        self.sync_and_clean_up().await
    }

    async fn binding(&self) -> Result<Option<LogBinding>, TabletError> {
        self.staging.binding().await
    }

    async fn stats(&self) -> Result<TabletStats, TabletError> {
        self.staging.stats().await
    }

    async fn skip(&self, transaction: TransactionId) -> Result<SkipEffects, TabletError> {
        let mut server = self.server.lock().await;
        self.mark_to_skip(&mut server, transaction).await
    }

    fn set_joint_commit_log(&self, commit_log: Arc<dyn JointCommitLog>) {
        self.set_commit_log(commit_log);
    }

    fn set_sources(&self, sources: Sources) {
        if *self.sources() != sources {
            *self.sources.lock() = Arc::new(sources);
            self.share_bindings();
            self.clear_table_cache();
        }
    }

    async fn begin_rebuild(&self, position: LogPosition) -> Result<(), TabletError> {
        let mut server = self.server.lock().await;
        if self.staging.record_rebuild(position).await?.needs_reset {
            *server = ServerState::default();
            self.incomplete.clear();
            self.unaltered.lock().clear();
            self.lost_copies.send_modify(|lost| lost.clear());
            self.visible.send_replace(LogPosition::default());
        }
        Ok(())
    }

    async fn run_background_work(&self) {
        let early = OptionFuture::from(
            (self.servers.targets().count() == 1).then(|| self.write_large_transactions()),
        );
        let schema = OptionFuture::from(
            self.follower.as_ref().map(|follower| Box::pin(follower.run(&self.sequence_readings))),
        );
        tokio::join!(early, schema, self.clean_up_copies(), self.watch_for_crashes());
    }

    async fn position_table(&self) -> Option<Result<Box<dyn PositionTable>, String>> {
        let mut visible = self.visible.subscribe();
        visible.wait_for(|visible| *visible > LogPosition::default()).await.ok()?;
        let applied = async {
            let server = self.server.lock().await;
            // After the server has lost commits, `visible` is too high until the next announcement.
            let is_current = server.visible_position() >= *self.visible.borrow();
            Some((server.owner.clone().filter(|_| is_current)?, server.progress.position))
        };
        let opened =
            PositionSessions::open(self.servers.targets().collect(), applied, visible).await;
        Some(opened.map(|sessions| -> Box<dyn PositionTable> { Box::new(sessions) }))
    }

    fn is_visible_through(&self, position: LogPosition) -> bool {
        *self.visible.borrow() >= position
    }

    fn schema(&self) -> Option<&dyn ReplicaSchema> {
        Some(self)
    }

    fn promotable(&self) -> Option<&dyn Promotable> {
        Some(self)
    }

    fn direct_copies(&self) -> Option<&dyn DirectCopies> {
        Some(self)
    }

    fn concurrency(&self) -> usize {
        if self.servers.targets().count() == 1 { self.options.sessions } else { 1 }
    }

    fn keeps_versions(&self) -> bool {
        false
    }

    fn is_readable(&self) -> bool {
        *self.visible.borrow() > LogPosition::default()
    }

    fn emptied_tables(&self) -> Vec<String> {
        let mut tables: Vec<_> = self.incomplete.emptied().into_values().collect();
        let unaltered: Vec<LogPosition> = self.unaltered.lock().values().copied().collect();
        let lost = self.lost_copies.borrow();
        let lost = lost.iter().filter(|(_, position)| !unaltered.contains(position));
        tables.extend(lost.map(|(table, _)| table.clone()));
        tables.dedup();
        tables
    }

    async fn wait_for_emptied_change(&self, known: &[String]) -> Vec<String> {
        self.incomplete.wait_for_emptied_change(known).await
    }

    async fn snapshot(
        &self,
        table: TableSchema,
        at: LogPosition,
        keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        self.snapshot_table(table, at, keys).await
    }
}
