//! What a tablet knows in memory, and how it is found again on disk.

use super::operations::local::PartlyApplied;
use super::parts::abandoned_copies::AbandonedCopies;
use super::parts::branches::Branches;
use super::parts::chunks::StagedChunks;
use super::parts::collect::{Collection, Collector};
use super::parts::conflicts::Conflicts;
use super::parts::copies::Copies;
use super::parts::fencing::Fencing;
use super::parts::histories::Histories;
use super::parts::load::CopyLoader;
use super::parts::local_collect::LocalCollection;
use super::parts::lookup::Lookup;
use super::parts::removals::Removals;
use super::parts::row_cache::RowCache;
use super::parts::runs::RunBuilder;
use super::parts::schemas::Schemas;
use super::parts::shared::Shared;
use super::parts::step::Step;
use super::parts::wal::OwnWal;
use super::parts::watched::Watched;
use super::parts::writers::Writers;
use crate::coordinator::Applied;
use crate::limits::{HISTORY_KEPT, READ_CACHE_BYTES, TABLET_WAL_BYTES};
use crate::planted::{Bug, planted};
use crate::record::{Epoch, HybridTime, LogPosition, ReplicaTabletId, SourceTabletId};
use crate::tablet::format::{AppliedThrough, Mark, decode, encode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Announced, Result, StreamMark, TabletStats};
use std::sync::Arc;
use std::time::Duration;

/// One in so many bytes of [`TabletOptions::read_cache`] is for single rows, the others are for pages.
const ROW_CACHE_PART: usize = 3;

/// How a tablet keeps what it keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TabletOptions {
    /// How long old versions are kept, counted back from safe time: reads at older times are refused. `None` keeps them
    /// for ever.
    pub keep_age: Option<Duration>,
    /// How many versions of a key are kept in any case.
    pub keep_versions: usize,
    /// Whether the tablet always keeps a WAL of its own, to be a source ([`super::TabletWals`]). Else it does while it has readers.
    pub wal: bool,
    /// Bytes of that WAL's records that are kept at most, for readers that lag; one that needs more must copy again.
    pub wal_bytes: u64,
    /// What that WAL's history is called from this start on: a number that no start had before.
    pub history: Option<u64>,
    /// Bytes of rows that the tablets of one storage keep in memory for readers.
    pub read_cache: u64,
}

impl Default for TabletOptions {
    fn default() -> Self {
        Self {
            keep_age: Some(HISTORY_KEPT),
            keep_versions: 1,
            wal: false,
            wal_bytes: TABLET_WAL_BYTES,
            history: None,
            read_cache: READ_CACHE_BYTES,
        }
    }
}

/// One tablet, as its worker holds it.
pub(super) struct TabletState<S> {
    pub(super) store: Watched<S>,
    pub(super) shared: Arc<Shared<S>>,
    pub(super) options: TabletOptions,
    pub(super) fencing: Fencing,
    pub(super) heard: AppliedThrough,
    /// What was heard when the last barrier passed.
    applied: LogPosition,
    pub(super) schemas: Schemas,
    pub(super) branches: Branches,
    pub(super) chunks: StagedChunks,
    pub(super) copies: Copies,
    pub(super) abandoned: AbandonedCopies,
    /// Rows of copies that are not in the store.
    pub(super) loading: CopyLoader,
    pub(super) conflicts: Conflicts,
    pub(super) collection: Collection,
    pub(super) writers: Writers,
    pub(super) removals: Removals,
    pub(super) wal: OwnWal,
    pub(super) local: LocalCollection,
    /// Local records that the next barrier or Apply stores.
    pub(super) local_run: RunBuilder,
    /// The time of the last local commit that is applied.
    pub(super) local_applied: HybridTime,
    pub(super) partly_applied: Option<PartlyApplied>,
}

impl<S: Store> TabletState<S> {
    /// Reads back what is on disk.
    pub(super) fn open(store: S, options: TabletOptions) -> Result<Self> {
        // What was written but not synced by a process that was killed is still there to be read; it must be durable
        // before anything is answered from it.
        store.sync()?;
        let cache_bytes = usize::try_from(options.read_cache).unwrap_or(usize::MAX);
        let rows_bytes = cache_bytes / ROW_CACHE_PART;
        let (store, rows) = (Watched::new(store, cache_bytes - rows_bytes), RowCache::new(rows_bytes));
        let one = |kind: KeyKind| store.get(kind.space(), &kind.only());
        let heard: AppliedThrough =
            one(KeyKind::Applied)?.map(|v| decode("the applied position", v.as_ref())).transpose()?.unwrap_or_default();
        let swept = one(KeyKind::Swept)?.map(|v| decode("how far the sweep is", v.as_ref())).transpose()?;
        let fencing = Fencing::recover(&store)?;
        let mut chunks = StagedChunks::recover(&store)?;
        let (branches, runs) = Branches::recover(&store, &mut chunks)?;
        let wal = OwnWal::recover(&store, heard.safe_time)?;
        let histories = Histories::begin(&store, options.history, wal.last())?;
        let shared = Arc::new(Shared::recover(&store, rows, heard.position, wal.ends(), histories, runs)?);
        if let Some(tablet) = fencing.tablet() {
            let _ = shared.number.set(tablet);
        }
        let kept = shared.kept();
        let (local, local_kept) = LocalCollection::recover(&store)?;
        *shared.local_kept.write() = local_kept;
        let local_applied =
            one(KeyKind::LocalApplied)?.map(|v| decode("the last local commit", v.as_ref())).transpose()?;
        Ok(Self {
            shared,
            options,
            fencing,
            heard,
            applied: heard.position,
            schemas: Schemas::recover(&store)?,
            branches,
            chunks,
            copies: Copies::recover(&store)?,
            abandoned: AbandonedCopies::default(),
            loading: CopyLoader::default(),
            conflicts: Conflicts::default(),
            collection: Collection::found(options.keep_versions, swept, kept.time, heard.safe_time),
            writers: Writers::recover(&store)?,
            removals: Removals::recover(&store)?,
            wal,
            local,
            local_run: RunBuilder::default(),
            local_applied: local_applied.unwrap_or_default(),
            partly_applied: None,
            store,
        })
    }

    pub(super) fn keeps_wal(&self) -> bool {
        self.options.wal || !self.wal.readers.is_empty()
    }

    pub(super) fn lookup(&self) -> Lookup<'_, S> {
        Lookup::new(&self.shared, &self.copies, &self.schemas)
    }

    /// Writes a step, then makes it true in memory.
    pub(super) fn finish(&mut self, step: &mut Step) -> Result {
        let Step { mut batch, finished, truncations, switches, wal_end, local_applied, local_rows, part_of, .. } =
            std::mem::take(step);
        if let Some(time) = local_applied {
            batch.put(Space::Undecided, KeyKind::LocalApplied.only(), encode(&time)?);
            self.local_applied = time;
        }
        if !batch.changes.is_empty() {
            part_of.iter().for_each(|id| batch.put(Space::Undecided, keys::partly_applied(*id), Vec::new()));
        }
        step.part_of = part_of;
        let left = self.shared.runs().leave(&finished, &mut batch)?;
        self.store.write(batch)?;
        self.shared.runs().shrink(left, &finished);
        if !local_rows.is_empty() {
            self.shared.rows.lock().written(local_rows);
        }
        if let Some(end) = wal_end {
            self.wal.written(end);
        }
        for (table, stream, truncation) in truncations {
            self.shared.change_truncations(|known| known.insert(table, stream, truncation));
        }
        for (table, stream, switch) in switches {
            self.shared.change_truncations(|known| known.switch(table, stream, switch));
        }
        for id in finished {
            self.branches.remove(id);
            self.conflicts.forget(id);
        }
        Ok(())
    }

    pub(super) fn collector(&mut self) -> Collector<'_, S> {
        let Self { collection, shared, copies, .. } = self;
        Collector { collection, shared, copies, safe_time: self.heard.safe_time, keep_age: self.options.keep_age }
    }

    /// The barrier has passed: what was heard is applied durably.
    pub(super) fn now_durable(&mut self) {
        self.applied = self.heard.position;
        self.wal.now_durable();
    }

    pub(super) fn applied(&self) -> Applied {
        let applied = if planted(Bug::HeardIsDurable) { self.heard.position } else { self.applied };
        Applied { heard: self.heard.position, applied }
    }

    pub(super) fn announce(&mut self, log_id: String, tablet: ReplicaTabletId, owner: Epoch) -> Result<Announced> {
        self.fencing.announce(&self.store, log_id, tablet, owner)?;
        let _ = self.shared.number.set(tablet);
        let Applied { heard, applied } = self.applied();
        Ok(Announced { marks: self.fencing.marks(), heard, applied })
    }

    pub(super) fn announce_puller(
        &mut self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamMark> {
        let Mark { stored, puller } = self.fencing.admit(&self.store, owner, (stream, puller))?;
        self.chunks.start_over(&self.store, stream)?;
        self.writers.check(&self.schemas, stream)?;
        Ok(StreamMark { stream, stored, puller })
    }

    pub(super) fn stats(&self) -> TabletStats {
        let (branches, chunks) = (self.branches.held(), self.chunks.held());
        TabletStats {
            provisional_branches: self.branches.len() as u64,
            provisional_records: branches.writes + chunks.writes,
            provisional_bytes: branches.bytes + chunks.bytes,
            disk_bytes: self.store.bytes(),
        }
    }
}
