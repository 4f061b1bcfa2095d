//! PostgreSQL as the replica: a server that users can read with any client, and that never exposes
//! a torn transaction.
//!
//! **Owns** [`PostgresReplica`], which implements [`untorn_api::tablet::TabletLeader`] for one or
//! more PostgreSQL servers, and everything that untorn creates or checks on those servers.
//!
//! **Uses** `untorn-core`, `untorn-api`, `untorn-pg-client`, `untorn-store` to stage provisional
//! records, and the three crates in `src/migration/`. It knows nothing about the change streams or
//! the transaction log.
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
//!    with COPY, and many old ones with UPDATE. An ordinary group is sent with its COMMIT, in one
//!    round trip. `session_replication_role = replica` prevents triggers and foreign keys from
//!    firing a second time. If a unique index rejects a row, the whole group is retried with its
//!    keys deleted first, because values may have moved between rows. While the server executes one
//!    run, the next run (or the first run of the next group) is prepared. The groups of a backlog
//!    overlap in several sessions (`apply::window`), and others read the coming rows' pages
//!    (`prefetch`). A large transaction is written in a separate session while it is still
//!    arriving. If the server's triggers or rules fire on a table, each change is executed
//!    individually, in the source's order.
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
//! [`PostgresReplica`] only delegates. Each part is a type with private fields, which holds its own
//! state and handles to the parts that it calls. `assemble` builds them in the order of their
//! dependencies, and is the place to see which part uses which.
//!
//! | module | purpose | main types |
//! |---|---|---|
//! | `apply` | applies decisions | `Intake`, `ServerApplier`, `GroupWriter`, `EarlyWriter` |
//! | `checks` | compares the tables with the sources' | `SchemaCheck` |
//! | `comparisons` | records the continuous check, and repairs single rows | `Comparer` |
//! | `promotion` | promotes the servers | `Promoter` |
//! | `read` | takes snapshots of tables | `SnapshotReader` |
//! | `copies` | loads and installs copies | `DirectCopier`, `CutWriter`, `CopyInstaller` |
//! | `follow` | follows the sources' schemas | `Follower`, `CatchUp`, `Migrator` |
//! | `prefetch` | reads pages ahead of the writers | `Prefetcher` |
//! | `runs` | turns staged writes into changes | `RunReader` |
//! | `state` | keeps what is known about the servers | `Connection`, `ReplicaTables` |
//!
//! Below them, `sessions`, `statements` and `tables` run SQL on a server, and `rows` merges and
//! encodes rows. They use none of these types. The staging store is known only through the
//! [`Staging`] interface.

mod apply;
mod assemble;
mod checks;
mod comparisons;
mod copies;
mod dump_roles;
mod error;
mod follow;
mod limits;
pub mod locks;
mod options;
mod prefetch;
mod promotion;
mod read;
mod rows;
mod runs;
pub mod servers;
mod sessions;
mod shared;
mod state;
mod statements;
mod tables;

pub use checks::check::check;
pub use checks::citus::{WorkerFault, worker_faults};
pub use limits::{
    APPLY_SESSIONS_MAX, DIRECT_COPY_FROM_BYTES, PREFETCH_SESSIONS, PREFETCH_SESSIONS_MAX,
};
pub use options::ReplicaOptions;
pub use promotion::interleave::Interleaving;
pub use promotion::{acknowledged, pause, side, steps, way_back};
pub use statements::shared_keys::rules::SharedKeyRules;
pub use tables::policy::MissingPolicy;
pub use tables::types::{Types, types};
pub use untorn_schema::Selection;
pub use untorn_schema::translation::CommonRules;

use apply::cleanup::Cleaner;
use apply::large_transactions::EarlyWriter;
use apply::{Intake, ServerApplier};
use async_trait::async_trait;
use checks::SchemaCheck;
use comparisons::Comparer;
use copies::direct::{DirectCopier, LostCopyCheck};
use promotion::Promoter;
use read::SnapshotReader;
use servers::Servers;
use state::connection::Connection;
use state::incomplete::IncompleteTables;
use state::large_transactions::LargeTransactions;
use state::tables::ReplicaTables;
use state::watches::Watches;
use std::sync::Arc;
use untorn_api::comparisons::Comparisons;
use untorn_api::direct_copy::DirectCopies;
use untorn_api::presentation::ReplicaPresentation;
use untorn_api::promotion::Promotable;
use untorn_api::ranges::RangeAccess;
use untorn_api::tablet::positions::{PositionTable, PositionTableError};
use untorn_api::tablet::schema::ReplicaSchema;
use untorn_api::tablet::volatile::VolatileTransactions;
use untorn_api::tablet::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, JointCommitLog,
    LogBinding, ProvisionalBatch, ReadPage, ReadRequest, SkipEffects, Sources, Stored,
    StreamWatermark, TabletError, TabletLeader, TabletSnapshot, TabletStats,
};
use untorn_core::record::{
    Epoch, Key, LogPosition, ReplicaTabletId, Row, SourceTabletId, TableSchema, TransactionId,
};
use untorn_store::staging::Staging;

/// A PostgreSQL database as a replica tablet. It passes each call to the part that is responsible.
pub struct PostgresReplica {
    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    options: ReplicaOptions,
    incomplete: Arc<IncompleteTables>,
    large_transactions: Arc<LargeTransactions>,
    tables: Arc<ReplicaTables>,
    connection: Arc<Connection>,
    cleaner: Arc<Cleaner>,
    lost_copies: Arc<LostCopyCheck>,
    direct: DirectCopier,
    early: Arc<EarlyWriter>,
    intake: Arc<Intake>,
    applier: ServerApplier,
    schema_check: SchemaCheck,
    promoter: Promoter,
    snapshots: SnapshotReader,
    watches: Arc<Watches>,
    comparer: Comparer,
}

#[async_trait]
impl TabletLeader for PostgresReplica {
    async fn announce(
        &self,
        log_id: &str,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced, TabletError> {
        self.applier.announce(log_id, tablet, owner).await
    }

    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark, TabletError> {
        self.applier.announce_puller(stream, owner, puller).await
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError> {
        self.intake.write(batch, None).await
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError> {
        let streamed = (chunk.stream, chunk.connection, chunk.xid);
        let number = chunk.number;
        let writes = chunk.writes.len();
        let follows = chunk.follows;
        self.watches.note(chunk.writes.iter());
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
        Box::pin(self.applier.apply(batch)).await
    }

    async fn read(&self, _request: ReadRequest) -> Result<ReadPage, TabletError> {
        Err(TabletError::Refused(
            "a PostgreSQL replica supports only snapshot reads, not paged reads".into(),
        ))
    }

    async fn sync(&self) -> Result<Applied, TabletError> {
        self.cleaner.sync_and_clean_up().await
    }

    async fn binding(&self) -> Result<Option<LogBinding>, TabletError> {
        self.staging.binding().await
    }

    async fn stats(&self) -> Result<TabletStats, TabletError> {
        self.staging.stats().await
    }

    async fn skip(&self, transaction: TransactionId) -> Result<SkipEffects, TabletError> {
        self.applier.skip(transaction).await
    }

    async fn extend_hold(&self, position: LogPosition) {
        self.applier.extend_hold(position).await;
    }

    fn set_joint_commit_log(&self, commit_log: Arc<dyn JointCommitLog>) {
        self.connection.set_commit_log(commit_log);
    }

    fn set_sources(&self, sources: Sources) {
        self.tables.set_sources(sources);
    }

    async fn begin_rebuild(&self, position: LogPosition) -> Result<(), TabletError> {
        self.applier.begin_rebuild(position).await
    }

    async fn run_background_work(&self) {
        let early = async {
            // Large transactions are written early only if there is a single server.
            if self.servers.targets().count() == 1 {
                self.early.write_large_transactions().await;
            }
        };
        tokio::join!(
            early,
            self.intake.journal_waiting(),
            self.promoter.run_follower(),
            self.direct.clean_up_periodically(),
            self.cleaner.drop_durable_copies(),
            self.staging.run_background_work(),
            self.connection.watch_for_crashes()
        );
    }

    async fn position_table(&self) -> Option<Result<Box<dyn PositionTable>, PositionTableError>> {
        self.connection.position_table().await
    }

    fn is_visible_through(&self, position: LogPosition) -> bool {
        self.connection.visible() >= position
    }

    fn schema(&self) -> Option<&dyn ReplicaSchema> {
        Some(&self.schema_check)
    }

    fn promotable(&self) -> Option<&dyn Promotable> {
        Some(&self.promoter)
    }

    fn direct_copies(&self) -> Option<&dyn DirectCopies> {
        Some(&self.direct)
    }

    fn comparisons(&self) -> Option<&dyn Comparisons> {
        if self.servers.targets().count() == 1 { Some(&self.comparer) } else { None }
    }

    fn volatile_transactions(&self) -> Option<&dyn VolatileTransactions> {
        Some(&*self.intake)
    }

    fn concurrency(&self) -> usize {
        // Groups can overlap in several sessions only if there is a single server.
        let sessions = self.options.sessions.min(limits::CONCURRENT_BATCHES_MAX);
        if self.servers.targets().count() == 1 { sessions } else { 1 }
    }

    fn keeps_versions(&self) -> bool {
        false
    }

    fn is_readable(&self) -> bool {
        // The visible position stays at zero until the first cut has committed.
        self.connection.visible() > LogPosition::default()
    }

    fn emptied_tables(&self) -> Vec<String> {
        self.lost_copies.emptied_tables()
    }

    async fn wait_for_emptied_change(&self, known: &[String]) -> Vec<String> {
        self.incomplete.wait_for_emptied_change(known).await
    }

    async fn presentation(
        &self,
        table: &TableSchema,
        ancestors: &[String],
    ) -> Result<Option<ReplicaPresentation>, TabletError> {
        self.snapshots.presentation(table, ancestors).await.map(Some)
    }

    async fn open_range(
        &self,
        table: TableSchema,
        at: LogPosition,
    ) -> Result<RangeAccess, TabletError> {
        self.snapshots.open_range(table, at).await
    }

    async fn snapshot(
        &self,
        table: TableSchema,
        at: LogPosition,
        keys: Option<&[Key]>,
    ) -> Result<Box<dyn TabletSnapshot>, TabletError> {
        self.snapshots.snapshot(table, at, keys).await
    }
}
