//! The part of a tablet that readers use beside its worker.

use super::chunks::each_in_chunk;
use super::copies::part_of;
use super::histories::Histories;
use super::keyspace::{damaged, scan};
use super::local_read::LocalKept;
use super::row_cache::RowCache;
use super::runs::{Runs, StoredRecord, missing, record_in_run};
use super::wal::WalEnds;
use super::watched::Watched;
use crate::coordinator::ReadPoint;
use crate::mvcc::{SwitchAt, Truncation, Truncations};
use crate::record::{BranchId, HybridTime, LogPosition, ReplicaTabletId};
use crate::tablet::Result;
use crate::tablet::format::{ProvisionalRecord, StoredSwitch, StoredWrite, decode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Read, Space, Store};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// What readers share with the worker.
pub(crate) struct Shared<S> {
    pub(crate) store: Watched<S>,
    pub(crate) rows: Mutex<RowCache>,
    /// The tablet has heard the log up to here. Set by the worker, waited for by readers.
    pub(crate) heard: watch::Sender<LogPosition>,
    /// How far the tablet's own WAL is.
    pub(crate) wal: watch::Sender<WalEnds>,
    pub(crate) histories: Histories,
    /// The tablet's number, once it is bound to a log.
    pub(crate) number: OnceLock<ReplicaTabletId>,
    /// Set by the worker *before* `heard` passes a truncation's position.
    truncations: RwLock<Arc<Truncations>>,
    /// The oldest read point that is kept apart. Raised by the worker *before* it drops what lies below.
    kept: RwLock<ReadPoint>,
    pub(crate) local_kept: RwLock<LocalKept>,
    /// Changed by the worker alone, but for what is in memory of them.
    runs: Mutex<Runs>,
}

impl<S> Shared<S> {
    pub(crate) fn truncations(&self) -> Arc<Truncations> {
        Arc::clone(&self.truncations.read())
    }

    pub(crate) fn runs(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock()
    }

    /// The oldest read point that may be asked for now.
    pub(crate) fn kept(&self) -> ReadPoint {
        *self.kept.read()
    }

    pub(crate) fn keep_from(&self, point: ReadPoint) {
        *self.kept.write() = point;
    }

    /// Changes what readers know of truncations and copies.
    pub(crate) fn change_truncations<T>(&self, change: impl FnOnce(&mut Truncations) -> T) -> T {
        let mut truncations = self.truncations.write();
        change(Arc::make_mut(&mut truncations))
    }

    /// Whether there are rows, or were, that were copied.
    pub(crate) fn has_copies(&self) -> bool {
        self.truncations().switches().next().is_some()
    }

    /// When rows came or went last that the tablet's own WAL does not carry.
    pub(crate) fn last_switch(&self) -> HybridTime {
        self.truncations().switches().map(|(.., switch)| switch.time).max().unwrap_or_default()
    }
}

impl<S: Store> Shared<S> {
    pub(crate) fn recover(
        store: &Watched<S>,
        rows: RowCache,
        heard: LogPosition,
        wal: watch::Sender<WalEnds>,
        histories: Histories,
        runs: Runs,
    ) -> Result<Self> {
        let kept = store.get(KeyKind::Horizon.space(), &KeyKind::Horizon.only())?;
        let kept = kept.map(|value| decode("the horizon", value.as_ref())).transpose()?;
        let (position, time) = kept.unwrap_or((LogPosition(0), HybridTime::MIN));
        Ok(Self {
            store: store.clone(),
            rows: Mutex::new(rows),
            heard: watch::Sender::new(heard),
            wal,
            histories,
            number: OnceLock::new(),
            truncations: RwLock::new(Arc::new(recover_truncations(store)?)),
            kept: RwLock::new(ReadPoint { position, time }),
            local_kept: RwLock::default(),
            runs: Mutex::new(runs),
        })
    }

    /// A branch's provisional record of a number; `None` where there is none.
    pub(crate) fn record(&self, branch: BranchId, number: u32) -> Result<Option<StoredRecord<S::Slice>>> {
        if number == 0
            && let Some(record) = record_in_run(&self.runs, &self.store, branch)?
        {
            return Ok(Some(StoredRecord::InRun(record)));
        }
        Ok(self.store.get(Space::Undecided, &keys::provisional(branch, number))?.map(StoredRecord::Alone))
    }

    /// As [`Shared::record`], for whoever does not know how many records a branch has.
    pub(crate) fn record_after(&self, branch: BranchId, number: u32) -> Result<Option<StoredRecord<S::Slice>>> {
        if number > 0 && !self.runs().is_continued(branch) { Ok(None) } else { self.record(branch, number) }
    }

    /// Hands every write of a branch to `with`, in order.
    pub(crate) fn each_write(
        &self,
        id: BranchId,
        records: u32,
        with: &mut dyn FnMut(&StoredWrite<'_>) -> Result,
    ) -> Result {
        for number in 0..records {
            let record = self.record(id, number)?;
            let record = record.ok_or_else(missing)?;
            match record.read()? {
                ProvisionalRecord::Writes(writes) | ProvisionalRecord::Numbered(_, writes) => {
                    writes.iter().try_for_each(&mut *with)?;
                }
                ProvisionalRecord::Adopted { connection, xid, chunks } => {
                    for chunk in chunks {
                        each_in_chunk(&self.store, (id.stream, connection, xid), chunk, with)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// What readers are to know of truncations, and of what copies took the place of.
fn recover_truncations<S: Store>(store: &S) -> Result<Truncations> {
    let mut truncations = Truncations::default();
    for entry in scan(store, KeyKind::Truncation) {
        let (key, value) = entry?;
        let ((table, stream), mut rest) = part_of(key.as_ref())?;
        let (time, position) = rest.u64().zip(rest.u64()).ok_or_else(|| damaged("truncation"))?;
        let (time, position) = (HybridTime::from_u64(time), LogPosition(position));
        // Most have none.
        let number = if value.as_ref().is_empty() { 0 } else { decode("a truncation's number", value.as_ref())? };
        truncations.insert(table, stream, Truncation { time, position, number });
    }
    for entry in scan(store, KeyKind::TableSwitch) {
        let (key, value) = entry?;
        let ((table, stream), mut rest) = part_of(key.as_ref())?;
        let position = LogPosition(rest.u64().ok_or_else(|| damaged("turn"))?);
        let StoredSwitch { time, base } = decode("a switch", value.as_ref())?;
        truncations.switch(table, stream, SwitchAt { position, time, base });
    }
    for entry in scan(store, KeyKind::Seen) {
        let (key, value) = entry?;
        let ((table, stream), mut rest) = part_of(key.as_ref())?;
        let base = HybridTime::from_u64(rest.u64().ok_or_else(|| damaged("snapshot"))?);
        truncations.sees(table, stream, base, Arc::new(decode("what a snapshot sees", value.as_ref())?));
    }
    Ok(truncations)
}
