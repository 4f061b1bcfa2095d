//! PostgreSQL as the replica: a server that people read with any client, and that is never torn.
//!
//! # What its readers see
//!
//! They read the target tables with psql and know nothing of untorn, so there is no read point to fix for them. They see
//! whole transactions at one moment because they are written so: **a group of decisions becomes one transaction of the
//! server's**, together with the row of `untorn.progress` that says how far the server is. At any moment the server shows
//! the source's transactions up to one position of the transaction log, which under `release = "ordered"` is a consistent
//! cut. A position is never divided: what one entry of the log decides becomes visible together.
//!
//! # The way of a write
//!
//! 1. **Staged** ([`crate::tablet::engine`]). Provisional records, chunks and the rows of initial copies are stored in the
//!    data folder by the rules, the formats and the barrier of an embedded tablet. So a write that was acknowledged to the
//!    source is durable here, and a server that is down costs disk, not memory.
//! 2. **Decided.** Decisions come in log order. Before the first safe point they are applied here, beside the copied rows;
//!    the first cut (`copies`) brings what that came to in one transaction, so that nobody sees half a copy.
//! 3. **Merged** (`rows`). A group of transactions, as many as change about [`crate::limits::REPLICA_GROUP_ROWS`] rows, comes
//!    to the last write of each key; nobody can see the steps between. Large transactions go in runs of
//!    [`crate::limits::REPLICA_RUN_BYTES`] within one transaction of the server's, so that memory stays bounded.
//! 4. **Applied** (`statements`). Deletes; whole rows; and updates of rows whose large values were not sent: each a statement over
//!    arrays sorted by key. Whole rows go by COPY where all are new, by UPDATE where all are there, and otherwise by upsert.
//!    `session_replication_role = replica` keeps triggers and foreign keys from acting twice. Where a unique index refuses one, the
//!    whole group is done again, with its keys deleted first: values may have moved between rows. While the server works, the next
//!    run is prepared, or the first one of the next group.
//!    A large transaction is written while it still comes in, in a session beside this one. Where triggers or rules of
//!    the server's fire, every change is carried out by itself, in the source's order.
//! 5. **Copies** (`copies`) of tables that are added, or copied again, while people read: staged beside what they see, and put in
//!    their place with the group that ends at that moment.
//! 6. **Forgotten** (`apply`). Once the server's commit is durable, the staged records are deleted, beside its next work.
//!    Where commits do not wait for the disk, they are durable once the server has flushed its WAL beyond them, which it does
//!    by itself; only a server that has nothing else to do is asked to.
//!
//! # Recovery
//!
//! The UPDATE of the progress row compares log, epoch and position, and sets the position, in every
//! transaction, so a repetition changes no row and nothing is applied twice. After a crash of this process the staged
//! records and the decisions are still there; whatever the server's position covers is skipped, whole transactions at a
//! time. After an answer to COMMIT was lost, the position says whether it happened (rule "known outcome"). With
//! `synchronous_commit = false` a crash of the server takes back its last commits *and* its position with them, and the
//! staged records are kept until the server has flushed its WAL beyond them.
//!
//! A crash of the server empties its UNLOGGED tables: those are copied again.
//!
//! A new owner ends the backend of the one before, which the progress row names, and raises the epoch there; a transaction of
//! an older epoch finds no row to update and changes nothing (rule "fencing"). A server that is bound to another log is refused by name.
//!
//! **A lost data folder means a new copy**, as with embedded tablets: it holds the transaction log too, and
//! what was acknowledged to the source would not come again.
//!
//! # Several servers
//!
//! Each table is on one server ([`servers`]), or its rows are sharded over several by their key ([`servers::sharding`]). Staging,
//! merging and recovery are as with one; only the last step differs: the servers' transactions of a group are a
//! **release** (`sessions::release`), prepared at all of them, decided by an entry of the transaction log
//! ([`super::Releases`]), and then committed at all. All progress rows move with it, so they agree whenever no release
//! is on its way. Whoever opens the sessions ends the old owner's backends and resolves what is prepared *before* it
//! takes the progress row, which a prepared transaction holds. A failure before the decision is asked for rolls the
//! release back everywhere; after it all sessions are given up, and opening them again does what the log says.
//!
//! # What is refused
//!
//! A row that the server refuses (`apply::find_refused`) stops the replica there, with the transaction, the table, the key, the statement
//! and PostgreSQL's words. It is tried again when the cause is mended, and skipped only when somebody says so; then the
//! skip is kept in `untorn.skipped`, in the transaction that goes past it. A server that is away, read-only, full or locked
//! is waited for.
//!
//! Sequences are not moved: PostgreSQL sends nothing of them. TRUNCATE empties the whole table, whichever source server sent it, and is refused where
//! several servers write to the table.
//!
//! # Folders
//!
//! This file calls `apply`, `apply` calls `copies` and `checks`, and all of them call `state`. None calls back. Below them are
//! `sessions`, `statements`, `tables` and `rows`, which know nothing of the tablet.

mod apply;
mod checks;
mod copies;
mod error;
mod read;
mod rows;
pub mod servers;
mod sessions;
mod state;
mod statements;
mod tables;

pub use checks::check::check;
pub use state::{PostgresTablet, ReplicaOptions};
pub use tables::find::MissingPolicy;
pub use tables::types::{Types, types};

use crate::postgres::Target;
use crate::problem::Kind;
use crate::record::{Epoch, Key, LogPosition, ReplicaTabletId, Row, SourceTabletId, TableSchema, TransactionId};
use crate::tablet::positions::PositionTable;
use crate::tablet::schema::ReplicaSchema;
use crate::tablet::store::Store;
use crate::tablet::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, LogBinding, ProvisionalBatch,
    ReadPage, ReadRequest, Releases, SkipEffects, Stored, StreamMark, TabletError, TabletLeader, TabletSnapshot,
    TabletStats,
};
use async_trait::async_trait;
use error::tablet_error;
use futures::future::OptionFuture;
use sessions::positions::PositionSessions;
use sessions::take_over::Owner;
use state::ServerState;
use state::large_transactions::adoptions;
use std::sync::Arc;

#[async_trait]
impl<S: Store> TabletLeader for PostgresTablet<S> {
    async fn announce(&self, log_id: &str, tablet: ReplicaTabletId, owner: Epoch) -> Result<Announced, TabletError> {
        let announced = self.staging.announce(log_id, tablet, owner).await?;
        let mut server = self.server.lock().await;
        let owner = Owner { log_id: log_id.to_owned(), tablet, epoch: owner };
        if server.owner.as_ref() != Some(&owner) {
            *server = ServerState { owner: Some(owner.clone()), ..ServerState::default() };
        }
        let mut session = self.session(&mut server).await?;
        let owned = session.is_owned(&owner).await;
        match owned {
            Ok(true) => server.session = Some(session),
            // The next session says who it is, or what is the matter.
            Ok(false) => server.session = Some(self.session(&mut server).await?),
            Err(failure) => return Err(tablet_error(&failure, session.label(), session.role())),
        }
        let told = self.staging.applied_at_server().await?;
        if server.progress.position < told {
            let message = format!(
                "the server has applied the log up to {} only, but was durably at {told}: it lost what it had committed, \
                 perhaps by being restored",
                server.progress.position
            );
            let label = self.servers.targets().next().map(Target::label).unwrap_or_default();
            return Err(TabletError::Refused(label.problem(Kind::ReplicaLost, message)));
        }
        server.unforgotten.clear();
        // An answer may have been lost to what showed another part.
        self.find_hidden(server.progress.position);
        server.copied = Some(server.progress.position);
        // What it was still to answer is older than this.
        (server.forgetting, server.forgotten) = (None, announced.applied);
        server.heard = announced.heard;
        server.copying = self.staging.is_copying().await?;
        self.shown.send_replace(server.visible_position());
        Ok(announced)
    }

    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamMark, TabletError> {
        let mark = self.staging.announce_puller(stream, owner, puller).await?;
        self.large_transactions.puller_restarted(stream);
        Ok(mark)
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError> {
        let adopted = adoptions(&batch);
        let stored = self.staging.write_provisional(batch).await?;
        self.large_transactions.adopted(adopted);
        Ok(stored)
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError> {
        let of = (chunk.stream, chunk.connection, chunk.xid);
        let (number, writes, follows) = (chunk.number, chunk.writes.len(), chunk.follows);
        self.staging.stage_chunk(chunk).await?;
        self.large_transactions.staged(of, number, writes, follows);
        Ok(())
    }

    async fn drop_chunks(&self, drop: DropChunks) -> Result<(), TabletError> {
        self.large_transactions.dropped(&drop);
        self.staging.drop_chunks(drop).await
    }

    async fn fill(&self, request: FillRequest) -> Result<Row, TabletError> {
        // Asked only where a row moves to another tablet; within this one the server's row is what it is filled from.
        self.staging.fill(request).await
    }

    async fn copy_rows(&self, batch: CopyBatch) -> Result<(), TabletError> {
        self.staging.copy_rows(batch).await
    }

    async fn apply(&self, batch: ApplyBatch) -> Result<Applied, TabletError> {
        let mut server = self.server.lock().await;
        server.admit(batch.owner)?;
        if batch.follows != server.heard {
            return Err(TabletError::HeardOther { heard: server.heard, follows: batch.follows });
        }
        self.await_rows(&batch.awaited);
        let through = batch.through;
        let applied = self.apply_to(&mut server, batch).await;
        // What was applied before a failure is told again after it, and known then.
        applied?;
        (server.heard, server.refused) = (through, None);
        self.shown.send_replace(server.visible_position());
        if server.progress.started && self.options.synchronous_commit {
            server.note_durable();
        }
        Ok(Applied { heard: through, applied: server.forgotten })
    }

    async fn read(&self, _request: ReadRequest) -> Result<ReadPage, TabletError> {
        Err(TabletError::Refused("a PostgreSQL replica is read at one moment, not page by page".into()))
    }

    async fn sync(&self) -> Result<Applied, TabletError> {
        self.sync_and_forget().await
    }

    async fn binding(&self) -> Result<Option<LogBinding>, TabletError> {
        self.staging.binding().await
    }

    async fn stats(&self) -> Result<TabletStats, TabletError> {
        self.staging.stats().await
    }

    async fn skip(&self, transaction: TransactionId) -> Result<SkipEffects, TabletError> {
        let mut server = self.server.lock().await;
        self.give_up(&mut server, transaction).await
    }

    fn release_through(&self, releases: Arc<dyn Releases>) {
        self.set_releases(releases);
    }

    fn name_streams(&self, names: &[(SourceTabletId, String)]) {
        *self.names.lock() = names.iter().cloned().collect();
    }

    async fn work_ahead(&self) {
        let early = OptionFuture::from((self.servers.targets().count() == 1).then(|| self.write_large_transactions()));
        tokio::join!(early, self.drop_copied(), self.notice_crashes());
    }

    async fn position_table(&self) -> Option<Result<Box<dyn PositionTable>, String>> {
        let mut shown = self.shown.subscribe();
        shown.wait_for(|shown| *shown > LogPosition::default()).await.ok()?;
        let applied = async {
            let server = self.server.lock().await;
            // After the server lost commits, `shown` is too high until it is announced to again.
            let is_current = server.visible_position() >= *self.shown.borrow();
            Some((server.owner.clone().filter(|_| is_current)?, server.progress.position))
        };
        let opened = PositionSessions::open(self.servers.targets().collect(), applied, shown).await;
        Some(opened.map(|sessions| -> Box<dyn PositionTable> { Box::new(sessions) }))
    }

    fn shows(&self, position: LogPosition) -> bool {
        *self.shown.borrow() >= position
    }

    fn schema(&self) -> Option<&dyn ReplicaSchema> {
        Some(self)
    }

    fn keeps_versions(&self) -> bool {
        false
    }

    fn is_shown(&self) -> bool {
        *self.shown.borrow() > LogPosition::default()
    }

    fn emptied_tables(&self) -> Vec<String> {
        self.incomplete.emptied().into_values().collect()
    }

    async fn other_emptied(&self, known: &[String]) -> Vec<String> {
        self.incomplete.other_emptied_tables(known).await
    }

    async fn freeze(
        &self,
        table: TableSchema,
        at: LogPosition,
        keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        self.snapshot_table(table, at, keys).await
    }
}
