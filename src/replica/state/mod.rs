//! The in-memory state about the servers and the data that is staged for them.

pub mod applied;
pub mod group_size;
mod incomplete;
pub mod large_transactions;
pub mod table_cache;
pub mod table_parts;

use crate::copies::direct::Loader;
use crate::follow::Follower;
use crate::limits::{APPLY_SESSIONS, APPLY_SESSIONS_MAX, DIRECT_COPY_FROM_BYTES};
use crate::locks::LockWait;
use crate::promotion::sequences::Readings;
use crate::rows::selection::Selection;
use crate::servers::Servers;
use crate::sessions::all_servers::Sessions;
use crate::sessions::assistants::Assistants;
use crate::sessions::take_over::{Owner, ProgressRow};
use crate::tables::catalog_watch::{CatalogWatch, WatchedSchema};
use crate::tables::info::TableCache;
use crate::tables::policy::MissingPolicy;
use applied::{AppliedDecisions, DurableProgress};
use futures::future::BoxFuture;
use group_size::GroupSize;
use incomplete::IncompleteTables;
use large_transactions::LargeTransactions;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use untorn_api::direct_copy::LostCopies;
use untorn_api::limits::APPLY_BATCH_DECISIONS;
use untorn_api::tablet::{Applied, JointCommitLog, Sources, TabletError};
use untorn_core::coordinator::{Decided, Work};
use untorn_core::definition::{Partition, TableDefinition};
use untorn_core::problem::Kind;
use untorn_core::record::{Epoch, HybridTime, LogPosition, SourceTabletId, TableId, TransactionId};
use untorn_pg_client::Target;
use untorn_store::staging::{HoldState, Staging};

/// The number of decisions whose staged records are deleted during one call. It is more than one
/// call delivers, so that a backlog shrinks.
pub(crate) const CLEANUP_BATCH_DECISIONS: usize = 2 * APPLY_SESSIONS_MAX * APPLY_BATCH_DECISIONS;

/// A pending deletion of staged records that are durable on the server.
type Cleanup = BoxFuture<'static, Result<Applied, TabletError>>;

/// Options for writing to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaOptions {
    /// Whether a commit waits until the server has flushed it.
    pub synchronous_commit: bool,
    /// How to handle tables and columns that the server lacks.
    pub missing: MissingPolicy,
    /// Whether other clients are kept from writing to the tables until a promotion.
    pub rejects_writes: bool,
    /// Whether materialized views are refreshed when the sources refresh them.
    pub refreshes_views: bool,
    /// The size in bytes from which a table is copied directly.
    pub direct_copy_from: u64,
    /// How many sessions may write a backlog.
    pub sessions: usize,
    /// Whether anybody may read on a physical standby of the server.
    pub standby_readers: bool,
    /// How long readers may block replication before they are canceled.
    pub cancel_readers_after: Option<Duration>,
}

impl Default for ReplicaOptions {
    fn default() -> Self {
        Self {
            synchronous_commit: true,
            missing: MissingPolicy::default(),
            rejects_writes: false,
            refreshes_views: true,
            direct_copy_from: DIRECT_COPY_FROM_BYTES,
            sessions: APPLY_SESSIONS,
            standby_readers: true,
            cancel_readers_after: None,
        }
    }
}

/// A PostgreSQL database as a replica tablet.
pub struct PostgresReplica {
    pub(super) staging: Arc<dyn Staging>,
    pub(super) servers: Servers,
    commit_log: Mutex<Option<Arc<dyn JointCommitLog>>>,
    pub(super) sources: Mutex<Arc<Sources>>,
    pub(super) options: ReplicaOptions,
    pub(super) follower: Option<Follower>,
    pub(super) locks: LockWait,
    pub(super) sequence_readings: Readings,
    pub(super) loader: Loader,
    pub(super) lost_copies: watch::Sender<LostCopies>,
    /// The tables that could not be altered in place, each with the position of that change.
    pub(super) unaltered: Mutex<BTreeMap<TableId, LogPosition>>,
    /// The writes that runs consist of. It is all of them, except while a key is changed.
    pub(super) selection: Mutex<Arc<Selection>>,
    table_cache: Mutex<TableCache>,
    pub(super) catalogs: tokio::sync::Mutex<Vec<CatalogWatch>>,
    /// The statements that create the sources' types, keyed by their names in the transaction log.
    pub(super) create_types: Mutex<BTreeMap<String, String>>,
    /// The definitions of the sources' partitions, keyed by table name.
    pub(super) partitions: Mutex<BTreeMap<String, Partition>>,
    pub(super) incomplete: IncompleteTables,
    /// The base of the copy that the server has of each table part.
    pub(super) copied_bases: Mutex<BTreeMap<(TableId, SourceTabletId), HybridTime>>,
    pub(super) server: tokio::sync::Mutex<ServerState>,
    pub(super) large_transactions: LargeTransactions,
    /// The position up to which copies are recorded as durable on the server, so that their staged
    /// rows can be deleted.
    pub(super) durable_copies: watch::Sender<LogPosition>,
    /// A lower bound of the position that readers of the server see. Updated after every call that
    /// advances it.
    pub(super) visible: watch::Sender<LogPosition>,
}

/// The known state of the server. Only one call at a time has access to it.
#[derive(Default)]
pub struct ServerState {
    pub(crate) owner: Option<Owner>,
    /// `None` until the first session is opened, and after a session is lost.
    pub(crate) session: Option<Sessions>,
    pub(crate) assistants: Assistants,
    pub(crate) progress: ProgressRow,
    pub(crate) group_size: GroupSize,
    /// The log position up to which decisions have been received and applied: on the server or,
    /// before the first cut, in the staging store.
    pub(crate) received: LogPosition,
    /// The decisions that the server has applied. They stay staged until they are durable there.
    pub(crate) awaiting_cleanup: AppliedDecisions,
    /// The position up to which the staging store has reported its cleanup as durable.
    pub(crate) cleaned_up: LogPosition,
    /// The cleanup in progress. It does not delay the visibility of the next decisions.
    pub(crate) cleanup: Option<Cleanup>,
    /// Whether an asynchronous commit has happened since the last sync. This may be a first cut
    /// with copied rows and no decisions.
    pub(crate) needs_sync: bool,
    /// Whether a copy is in progress.
    pub(crate) is_copying: bool,
    /// The position at which the server received, perhaps not durably, copies whose rows may still
    /// be staged.
    pub(crate) copies_applied_at: Option<LogPosition>,
    /// The transaction that the server refuses.
    pub(crate) refused: Option<RefusedTransaction>,
    /// How often the schema was adapted since rows were last accepted.
    pub(crate) adaptations: u32,
    /// The refused transactions that an operator chose to skip. One position may have several.
    pub(crate) to_skip: BTreeSet<TransactionId>,
    /// The skips that are not yet recorded on the server.
    pub(crate) skipped: Vec<Skip>,
    pub(crate) hold: HoldState,
    /// While held decisions are applied: the position at which their transaction commits.
    pub(crate) releasing_to: LogPosition,
    /// The copies that this transaction omits, together with the changes on top of them.
    pub(crate) transient: BTreeSet<(TableId, LogPosition)>,
    /// The tables whose copies it has written before everything else.
    pub(crate) copied_ahead: BTreeSet<TableId>,
    /// Whether an attempt has failed after such copies. The next ones take the alterations' locks
    /// first, because a reader could otherwise make them write the copies again and again.
    pub(crate) alters_first: bool,
}

/// A transaction that an operator has skipped.
#[derive(Clone, Copy)]
pub(crate) struct Skip {
    pub(crate) position: LogPosition,
    pub(crate) transaction: TransactionId,
}

/// Replaces the commits of these transactions with discards, and returns those that it has found.
pub(crate) fn discard_skipped(
    to_skip: &BTreeSet<TransactionId>,
    work: &mut [Decided],
) -> Vec<Skip> {
    let mut skipped = Vec::new();
    for Decided { position, work } in work {
        if let Work::Commit { transaction, branches, .. } = work
            && to_skip.contains(transaction)
        {
            skipped.push(Skip { position: *position, transaction: *transaction });
            *work = Work::Discard { branches: std::mem::take(branches) };
        }
    }
    skipped
}

/// The refused transaction, as an index into the decisions that it was delivered with.
pub(crate) struct RefusedTransaction {
    pub(crate) index: usize,
    pub(crate) work: Arc<[Decided]>,
}

fn not_announced() -> TabletError {
    TabletError::Indeterminate("no owner has announced itself yet".into())
}

impl ServerState {
    pub(crate) fn owner(&self) -> Result<Owner, TabletError> {
        self.owner.clone().ok_or_else(not_announced)
    }

    /// Records that everything applied so far is durable on the server.
    pub(crate) fn note_durable(&mut self) {
        self.awaiting_cleanup.note_durable(DurableProgress {
            through: self.received,
            progress: self.progress.position,
        });
    }

    /// Removes the skips up to `recorded`, which are now recorded on the server.
    pub(crate) fn remove_recorded_skips(&mut self, recorded: LogPosition) {
        for skip in self.skipped.extract_if(.., |skip| skip.position <= recorded) {
            self.to_skip.remove(&skip.transaction);
        }
    }

    pub(crate) fn check_epoch(&self, owner: Epoch) -> Result<(), TabletError> {
        let epoch = self.owner()?.epoch;
        match owner {
            owner if owner < epoch => Err(TabletError::Fenced { epoch }),
            owner if owner > epoch => Err(not_announced()),
            _ => Ok(()),
        }
    }

    /// The position up to which readers of the server see everything.
    pub(crate) fn visible_position(&self) -> LogPosition {
        match self.progress.started {
            false => LogPosition::default(),
            true if self.is_held() => self.progress.position,
            true => self.received,
        }
    }

    /// Whether decisions must be queued, because there is a hold or its queue has not been applied.
    pub(crate) fn is_held(&self) -> bool {
        self.hold.is_held || self.hold.queued_through > self.progress.position
    }
}

impl PostgresReplica {
    /// Creates a tablet that stages in `staging` and applies to `servers`.
    #[must_use]
    pub fn new(staging: impl Staging + 'static, servers: Servers, options: ReplicaOptions) -> Self {
        // A joint commit uses prepared transactions, which are always durable.
        let synchronous_commit = options.synchronous_commit || servers.targets().count() > 1;
        Self {
            staging: Arc::new(staging),
            catalogs: servers.targets().cloned().map(CatalogWatch::new).collect::<Vec<_>>().into(),
            create_types: Mutex::default(),
            partitions: Mutex::default(),
            loader: Loader::new(&servers),
            lost_copies: watch::Sender::default(),
            locks: LockWait::new(
                servers.targets().cloned().collect(),
                options.cancel_readers_after,
            ),
            sequence_readings: Readings::default(),
            servers,
            commit_log: Mutex::default(),
            follower: None,
            sources: Mutex::default(),
            options: ReplicaOptions { synchronous_commit, ..options },
            unaltered: Mutex::default(),
            selection: Mutex::default(),
            table_cache: Mutex::default(),
            incomplete: IncompleteTables::default(),
            copied_bases: Mutex::default(),
            server: tokio::sync::Mutex::default(),
            large_transactions: LargeTransactions::default(),
            durable_copies: watch::Sender::default(),
            visible: watch::Sender::default(),
        }
    }

    /// Makes the schema of every server follow those of these sources.
    #[must_use]
    pub fn following(mut self, sources: Vec<Target>, selection: Arc<crate::Selection>) -> Self {
        let targets = self.servers.targets().cloned().collect();
        self.follower =
            Some(Follower::new(targets, (sources, selection), self.options.cancel_readers_after));
        self.options.missing.follows = true;
        for catalog in self.catalogs.get_mut() {
            catalog.schema = Some(WatchedSchema::default());
        }
        self
    }

    /// Records what is needed to create these tables and their types.
    pub(super) fn note_definitions<'a>(&self, tables: impl Iterator<Item = &'a TableDefinition>) {
        let mut types = self.create_types.lock();
        let mut partitions = self.partitions.lock();
        for TableDefinition { name, columns, partition, .. } in tables {
            types.extend(columns.iter().filter_map(|defined| {
                Some((defined.column.type_name.clone(), defined.create_type.clone()?))
            }));
            match partition {
                Some(partition) => partitions.insert(name.clone(), partition.clone()),
                None => partitions.remove(name),
            };
        }
    }

    pub(crate) fn sources(&self) -> Arc<Sources> {
        Arc::clone(&self.sources.lock())
    }

    pub(super) fn set_commit_log(&self, commit_log: Arc<dyn JointCommitLog>) {
        *self.commit_log.lock() = Some(commit_log);
    }

    /// Returns the log that decides joint commits, or `None` if there is only one server.
    pub(crate) fn commit_log(&self) -> Result<Option<Arc<dyn JointCommitLog>>, TabletError> {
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

    /// Takes the sessions out of `server`, opening them if necessary. That way a canceled caller
    /// cannot leave a busy session behind.
    pub(crate) async fn take_sessions(
        &self,
        server: &mut ServerState,
    ) -> Result<Sessions, TabletError> {
        let mut sessions = match server.session.take() {
            Some(sessions) => sessions,
            None => Box::pin(self.open_sessions(server)).await?,
        };
        let of_migration =
            self.follower.as_ref().map_or(0, |follower| follower.migration_locks.timeout_ms());
        let timeout = self.locks.timeout_ms().max(of_migration);
        for index in 0..sessions.count() {
            let result = sessions.at(index).set_ddl_lock_timeout(timeout).await;
            result.map_err(|failure| sessions.tablet_error(&failure))?;
        }
        Ok(sessions)
    }

    async fn open_sessions(&self, server: &mut ServerState) -> Result<Sessions, TabletError> {
        let owner = Owner { resets: server.hold.needs_reset, ..server.owner()? };
        let opened = Sessions::open(
            &self.servers,
            &owner,
            self.options.synchronous_commit,
            self.commit_log()?,
        )
        .await;
        // A rebuild that finds another untorn connected must not take over when that one disconnects.
        let is_foreign = matches!(&opened, Err(TabletError::Refused(problem)) if problem.kind == Kind::ReplicaForeign);
        if owner.resets && (opened.is_ok() || is_foreign) {
            server.hold = self.staging.record_reset().await?;
        }
        let (mut session, progress) = opened?;
        // Opening the sessions has terminated any early session, and the assistants.
        server.assistants.close();
        self.large_transactions.clear();
        // The server may have lost commits that created tables.
        self.clear_table_cache();
        if progress.position < server.progress.position {
            let lost = format!(
                "the server is at transaction log position {}, but had reached {}: it lost \
                 committed transactions",
                progress.position, server.progress.position
            );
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
        if progress.started {
            let result = self.incomplete.refresh_emptied(&*self.staging, &mut session).await?;
            result.map_err(|failure| session.tablet_error(&failure))?;
        }
        let result = self.incomplete.refresh_overlaps(&mut session, &self.sources()).await;
        result.map_err(|failure| session.tablet_error(&failure))?;
        Ok(session)
    }

    /// Returns a future that deletes some staged records of decisions that are durable on the
    /// server.
    pub(crate) fn start_cleanup(&self, server: &mut ServerState) -> Result<Cleanup, TabletError> {
        let (work, DurableProgress { through, progress }) =
            server.awaiting_cleanup.next_to_clean_up(CLEANUP_BATCH_DECISIONS);
        let durable_copies = server
            .copies_applied_at
            .take_if(|since| *since <= progress)
            .map(|_| self.durable_copies.clone());
        let staging = Arc::clone(&self.staging);
        let owner = server.owner()?.epoch;
        Ok(Box::pin(async move {
            let cleaned_up = staging.delete_applied(owner, through, progress, work).await?;
            // Only after the server's position is recorded: from then on, a server that loses these
            // rows is refused.
            if let Some(durable_copies) = durable_copies {
                durable_copies.send_replace(progress);
            }
            Ok(cleaned_up)
        }))
    }

    /// Records that the server has applied these decisions, perhaps not durably.
    pub(crate) fn note_applied(&self, server: &mut ServerState, work: &[Decided]) {
        server.awaiting_cleanup.push(work);
        self.large_transactions.on_applied(work);
    }

    /// Waits for the cleanup in progress, if any.
    pub(crate) async fn wait_for_cleanup(server: &mut ServerState) -> Result<(), TabletError> {
        if let Some(cleanup) = server.cleanup.take() {
            server.cleaned_up = cleanup.await?.applied;
        }
        Ok(())
    }
}
