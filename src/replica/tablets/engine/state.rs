//! A tablet's in-memory state, and its recovery from disk.
//!
//! `TabletState` combines the components in `parts/`. Only the write worker uses it, so it needs no
//! locks; what readers need is in `Shared`. Most of its methods are in `operations/`. They collect
//! their changes in a `Step`, which `write_step` stores atomically.

use super::operations::local::PartlyApplied;
use super::parts::abandoned_copies::AbandonedCopies;
use super::parts::branches::Branches;
use super::parts::chunks::StagedChunks;
use super::parts::conflicts::Conflicts;
use super::parts::copies::Copies;
use super::parts::duplicates::Duplicates;
use super::parts::fencing::Fencing;
use super::parts::gc::{GarbageCollector, GcState};
use super::parts::histories::Histories;
use super::parts::load::CopyLoader;
use super::parts::local_gc::LocalGcState;
use super::parts::lookup::Lookup;
use super::parts::removals::Removals;
use super::parts::row_cache::RowCache;
use super::parts::runs::RunBuilder;
use super::parts::schemas::Schemas;
use super::parts::shared::Shared;
use super::parts::step::Step;
use super::parts::volatile::VolatileBranches;
use super::parts::wal::TabletWal;
use super::parts::watched::WatchedStore;
use super::parts::writers::Writers;
use crate::format::{AppliedThrough, Watermark, decode, encode};
use crate::keys::{self, KeyKind};
use crate::limits::{APPLY_BYTES, HISTORY_RETENTION, READ_CACHE_BYTES, TABLET_WAL_BYTES};
use crate::store::{Read, Space, Store};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::tablet::{Announced, Result, StreamWatermark, TabletStats};
use untorn_core::coordinator::Applied;
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{Epoch, HybridTime, LogPosition, ReplicaTabletId, SourceTabletId};

/// The row cache gets [`TabletOptions::read_cache`] divided by this. The page cache gets the rest.
const ROW_CACHE_DIVISOR: usize = 3;

/// A tablet's retention and cache settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TabletOptions {
    /// How long old versions are retained, counted back from the safe time. Reads at older times
    /// are rejected. `None` retains them forever.
    pub keep_age: Option<Duration>,
    /// The minimum number of versions retained per key.
    pub keep_versions: usize,
    /// Whether the tablet always writes a WAL, so that it can be a source ([`super::TabletWals`]).
    /// Otherwise it does so only while it has readers.
    pub wal: bool,
    /// The maximum bytes of WAL records retained for lagging readers. A reader that needs more must
    /// take a new copy.
    pub wal_bytes: u64,
    /// The ID of the WAL history that begins at this startup. It must differ from those of all
    /// earlier startups.
    pub history: Option<u64>,
    /// The total read cache size, in bytes, for the tablets of one storage.
    pub read_cache: u64,
}

impl Default for TabletOptions {
    fn default() -> Self {
        Self {
            keep_age: Some(HISTORY_RETENTION),
            keep_versions: 1,
            wal: false,
            wal_bytes: TABLET_WAL_BYTES,
            history: None,
            read_cache: READ_CACHE_BYTES,
        }
    }
}

/// The state of one tablet, owned by its write worker.
pub(super) struct TabletState<S> {
    pub(super) store: WatchedStore<S>,
    pub(super) shared: Arc<Shared<S>>,
    pub(super) options: TabletOptions,
    pub(super) fencing: Fencing,
    /// How far the tablet has received the transaction log. Reads reflect the decisions up to here,
    /// but a crash may lose those after `applied`.
    pub(super) received: AppliedThrough,
    /// How far the tablet has applied the transaction log durably. A decision counts as applied
    /// only once it is synced, so this lags behind `received` until `mark_durable` is called.
    applied: LogPosition,
    pub(super) schemas: Schemas,
    pub(super) branches: Branches,
    pub(super) chunks: StagedChunks,
    pub(super) copies: Copies,
    pub(super) abandoned: AbandonedCopies,
    /// Copied rows that have not been written to the store yet.
    pub(super) loader: CopyLoader,
    pub(super) conflicts: Conflicts,
    pub(super) gc: GcState,
    pub(super) writers: Writers,
    pub(super) duplicates: Duplicates,
    pub(super) removals: Removals,
    pub(super) wal: TabletWal,
    pub(super) local_gc: LocalGcState,
    /// Local records that the next sync or apply call writes to the store.
    pub(super) local_run: RunBuilder,
    /// The time of the last applied local commit.
    pub(super) local_applied: HybridTime,
    /// The progress of a large local transaction, which takes several apply calls.
    pub(super) partly_applied: Option<PartlyApplied>,
}

/// Reads the value of a kind that has only one key. `what` names the value in errors.
fn read_single<T: DeserializeOwned>(
    store: &impl Read,
    kind: KeyKind,
    what: &'static str,
) -> Result<Option<T>> {
    match store.get(kind.space(), &kind.single_key())? {
        Some(value) => Ok(Some(decode(what, value.as_ref())?)),
        None => Ok(None),
    }
}

impl<S: Store> TabletState<S> {
    /// Recovers the state from disk.
    pub(super) fn open(store: S, options: TabletOptions) -> Result<Self> {
        // Data that a killed process wrote but did not sync is still readable. It must be durable
        // before any response relies on it.
        store.sync()?;

        let cache_bytes = usize::try_from(options.read_cache).unwrap_or(usize::MAX);
        let rows_bytes = cache_bytes / ROW_CACHE_DIVISOR;
        let store = WatchedStore::new(store, cache_bytes - rows_bytes);
        let rows = RowCache::new(rows_bytes);
        let received: AppliedThrough =
            read_single(&store, KeyKind::Applied, "the applied position")?.unwrap_or_default();
        let swept = read_single(&store, KeyKind::Swept, "the garbage collection progress")?;
        let fencing = Fencing::recover(&store)?;

        // Chunks are recovered before branches, which take over those that they have adopted.
        let volatile = VolatileBranches::recover(&store)?;
        let lost = volatile.all().into_iter().map(|branch| branch.transaction);
        let mut chunks = StagedChunks::recover(&store, lost.collect())?;
        let (branches, runs) = Branches::recover(&store, &mut chunks)?;
        let wal = TabletWal::recover(&store, received.safe_time)?;
        let histories = Histories::begin(&store, options.history, wal.last())?;
        let shared = Arc::new(Shared::recover(
            &store,
            rows,
            received.position,
            wal.ends(),
            histories,
            runs,
        )?);
        if let Some(tablet) = fencing.tablet() {
            let _ = shared.id.set(tablet);
        }

        *shared.volatile.lock() = volatile;
        let horizon = shared.horizon();
        let (local_gc, local_limits) = LocalGcState::recover(&store)?;
        *shared.local_limits.write() = local_limits;
        let local_applied = read_single(&store, KeyKind::LocalApplied, "the last local commit")?;

        let mut state = Self {
            shared,
            options,
            fencing,
            received,
            applied: received.position,
            schemas: Schemas::recover(&store)?,
            branches,
            chunks,
            copies: Copies::recover(&store)?,
            abandoned: AbandonedCopies::default(),
            loader: CopyLoader::default(),
            conflicts: Conflicts::default(),
            gc: GcState::recover(options.keep_versions, swept, horizon.time, received.safe_time),
            writers: Writers::recover(&store)?,
            duplicates: Duplicates::recover(&store)?,
            removals: Removals::recover(&store)?,
            wal,
            local_gc,
            local_run: RunBuilder::default(),
            local_applied: local_applied.unwrap_or_default(),
            partly_applied: None,
            store,
        };
        state.remove_unused_marks()?;
        state.check_duplicates(&mut Step::default())?;
        Ok(state)
    }

    /// Whether applied changes are currently written to the tablet's WAL.
    pub(super) fn keeps_wal(&self) -> bool {
        self.options.wal || !self.wal.readers.is_empty()
    }

    pub(super) fn lookup(&self) -> Lookup<'_, S> {
        Lookup::new(&self.shared, &self.copies, &self.schemas)
    }

    /// Writes a step once it has reached its size limit, so that a large transaction is not
    /// collected in memory.
    pub(super) fn write_step_if_full(&mut self, step: &mut Step) -> Result {
        if step.batch.bytes >= APPLY_BYTES {
            self.write_step(step)?;
        }
        Ok(())
    }

    /// Writes a step to the store, then updates the in-memory state to match.
    ///
    /// The step is emptied for reuse. Lookups see its changes from now on, but they are durable
    /// only after the next sync.
    pub(super) fn write_step(&mut self, step: &mut Step) -> Result {
        let Step {
            mut batch,
            finished,
            truncations,
            switches,
            wal_end,
            local_applied,
            local_rows,
            in_progress,
            ..
        } = std::mem::take(step);
        if let Some(time) = local_applied {
            batch.put(Space::Undecided, KeyKind::LocalApplied.single_key(), encode(&time)?);
            self.local_applied = time;
        }

        if !batch.changes.is_empty() {
            // After a crash, these marks tell `undo_partial` which branches have left versions.
            for id in &in_progress {
                batch.put(Space::Undecided, keys::partly_applied(*id), Vec::new());
            }
        }

        // A transaction can span several steps, so its branches carry over to the next one.
        step.in_progress = in_progress;
        let remaining = self.shared.runs().prepare_removal(&finished, &mut batch)?;

        self.store.write(batch)?;

        self.shared.runs().finish_removal(remaining, &finished);
        if !local_rows.is_empty() {
            self.shared.rows.lock().written(local_rows);
        }
        if let Some(end) = wal_end {
            self.wal.written(end);
        }

        for (table, stream, truncation) in truncations {
            self.shared.change_truncations(|all| all.insert(table, stream, truncation));
        }
        for (table, stream, switch) in switches {
            self.shared.change_truncations(|all| all.switch(table, stream, switch));
        }

        for id in finished {
            self.branches.remove(id);
            self.conflicts.remove(id);
        }
        Ok(())
    }

    pub(super) fn collector(&mut self) -> GarbageCollector<'_, S> {
        let Self { gc, shared, copies, .. } = self;
        GarbageCollector {
            gc,
            shared,
            copies,
            safe_time: self.received.safe_time,
            keep_age: self.options.keep_age,
        }
    }

    /// Records a successful sync: everything received so far is durably applied.
    pub(super) fn mark_durable(&mut self) {
        self.applied = self.received.position;
        self.wal.mark_durable();
    }

    /// Returns how far the transaction log has been received, and how far it is durably applied.
    pub(super) fn applied(&self) -> Applied {
        let received = self.received.position;
        if planted(Bug::ReceivedCountsAsDurable) {
            return Applied { received, applied: received };
        }
        Applied { received, applied: self.applied }
    }

    /// Admits a new owner, and returns the positions from which it must continue.
    pub(super) fn announce(
        &mut self,
        log_id: String,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced> {
        self.fencing.announce(&self.store, log_id, tablet, owner)?;
        // If the ID is set already, it is the same one: `announce` has rejected any other.
        let _ = self.shared.id.set(tablet);
        let Applied { received, applied } = self.applied();
        Ok(Announced { watermarks: self.fencing.watermarks(), received, applied })
    }

    /// Admits a puller before it connects, and returns how far its stream is stored.
    pub(super) fn announce_puller(
        &mut self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark> {
        let Watermark { stored, puller } =
            self.fencing.admit(&self.store, owner, (stream, puller))?;

        // A new connection cannot adopt the chunks of an earlier one.
        self.chunks.discard_unadopted(&self.store, stream)?;
        self.writers.check(&self.schemas, stream)?;
        Ok(StreamWatermark { stream, stored, puller })
    }

    pub(super) fn stats(&self) -> TabletStats {
        let branches = self.branches.totals();
        let chunks = self.chunks.totals();
        let differences = self.shared.differences.read();
        let differing = differences.values().map(|it| (it.table.clone(), it.key.clone()));
        TabletStats {
            differing_keys: differing.collect(),
            provisional_branches: self.branches.len() as u64,
            provisional_records: branches.writes + chunks.writes,
            provisional_bytes: branches.bytes + chunks.bytes,
            disk_bytes: self.store.bytes(),
        }
    }
}
