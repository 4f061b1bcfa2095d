//! The tablet state that readers use concurrently with the write worker.
//!
//! Readers hold no lock while they read the store, so they rely on the order of the worker's
//! updates. The worker publishes what a reader needs before it advances `received`, and raises the
//! limits for reads before it deletes anything.

use super::alterations::Alterations;
use super::chunks::each_in_chunk;
use super::copies::parse_part;
use super::duplicates::{Difference, recover_times};
use super::histories::Histories;
use super::keyspace::{damaged, scan};
use super::local_read::LocalReadLimits;
use super::row_cache::RowCache;
use super::runs::{Runs, StoredRecord, missing_record, record_in_run};
use super::volatile::VolatileBranches;
use super::wal::WalEnds;
use super::watched::WatchedStore;
use crate::format::{ProvisionalRecord, StoredSwitch, StoredWrite, decode};
use crate::keys::{self, KeyKind};
use crate::store::{Read, Space, Store};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use untorn_api::tablet::{Result, TabletError};
use untorn_core::coordinator::ReadPoint;
use untorn_core::mvcc::{SwitchAt, Truncation, Truncations};
use untorn_core::record::{BranchId, HybridTime, LogPosition, ReplicaTabletId, TableId};

/// The state that readers share with the write worker.
pub(crate) struct Shared<S> {
    pub(crate) store: WatchedStore<S>,
    pub(crate) rows: Mutex<RowCache>,
    /// How far the tablet has received the transaction log. The worker sets it, and readers wait
    /// for it.
    pub(crate) received: watch::Sender<LogPosition>,
    /// How far the tablet's WAL is written and durable.
    pub(crate) wal: watch::Sender<WalEnds>,
    pub(crate) histories: Histories,
    /// The tablet's ID, once it is bound to a transaction log.
    pub(crate) id: OnceLock<ReplicaTabletId>,
    /// The truncations and table switches, which determine the versions that are valid. The worker
    /// adds each of them *before* `received` passes its position.
    truncations: RwLock<Arc<Truncations>>,
    /// The tables in which several streams have different rows with one key. The worker adds each
    /// *before* `received` passes the decision that causes that.
    pub(crate) differences: RwLock<BTreeMap<TableId, Difference>>,
    /// The time before which each table may have had such rows. The worker advances it *before* it
    /// removes the table from `differences`.
    pub(crate) duplicates_until: RwLock<BTreeMap<TableId, HybridTime>>,
    /// The oldest retained read point. The worker advances it *before* it deletes older versions.
    horizon: RwLock<ReadPoint>,
    /// The counterpart of `horizon` for local tables.
    pub(crate) local_limits: RwLock<LocalReadLimits>,
    /// Only the worker changes the runs, but readers may cache their records.
    runs: Mutex<Runs>,
    pub(crate) alterations: Mutex<Alterations>,
    /// Only the worker changes these.
    pub(crate) volatile: Mutex<VolatileBranches>,
}

impl<S> Shared<S> {
    /// Returns a snapshot of the truncations and switches, which later changes do not affect.
    pub(crate) fn truncations(&self) -> Arc<Truncations> {
        Arc::clone(&self.truncations.read())
    }

    /// Fails if a read of this table would have to choose between two rows (rule "no choice").
    pub(crate) fn check_readable(&self, table: TableId) -> Result {
        match self.differences.read().get(&table).cloned() {
            Some(Difference { table, key, stream }) => {
                Err(TabletError::WrittenTwice { table, key, first: stream })
            }
            None => Ok(()),
        }
    }

    /// Whether a table may have had different rows with one key at this time, although it has none
    /// now.
    pub(crate) fn may_have_had_duplicates(&self, table: TableId, time: HybridTime) -> bool {
        self.duplicates_until.read().get(&table).is_some_and(|until| time < *until)
    }

    pub(crate) fn runs(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock()
    }

    /// Returns the oldest read point that is currently available.
    pub(crate) fn horizon(&self) -> ReadPoint {
        *self.horizon.read()
    }

    pub(crate) fn set_horizon(&self, point: ReadPoint) {
        *self.horizon.write() = point;
    }

    /// Updates the truncations and switches that readers see.
    pub(crate) fn change_truncations<T>(&self, change: impl FnOnce(&mut Truncations) -> T) -> T {
        let mut truncations = self.truncations.write();
        // If a reader or a cached page still has the old value, this changes a copy.
        change(Arc::make_mut(&mut truncations))
    }

    /// Whether the tablet has, or ever had, copied rows.
    pub(crate) fn has_copies(&self) -> bool {
        self.truncations().switches().next().is_some()
    }

    /// Returns the last time at which rows appeared or disappeared without records in the tablet's
    /// WAL.
    pub(crate) fn last_switch(&self) -> HybridTime {
        self.truncations().switches().map(|(.., switch)| switch.time).max().unwrap_or_default()
    }
}

impl<S: Store> Shared<S> {
    pub(crate) fn recover(
        store: &WatchedStore<S>,
        rows: RowCache,
        received: LogPosition,
        wal: watch::Sender<WalEnds>,
        histories: Histories,
        runs: Runs,
    ) -> Result<Self> {
        let horizon = store.get(KeyKind::Horizon.space(), &KeyKind::Horizon.single_key())?;
        let horizon = horizon.map(|value| decode("the horizon", value.as_ref())).transpose()?;
        let (position, time) = horizon.unwrap_or((LogPosition(0), HybridTime::MIN));
        Ok(Self {
            store: store.clone(),
            rows: Mutex::new(rows),
            received: watch::Sender::new(received),
            wal,
            histories,
            alterations: Mutex::new(Alterations::recover(store)?),
            id: OnceLock::new(),
            truncations: RwLock::new(Arc::new(recover_truncations(store)?)),
            horizon: RwLock::new(ReadPoint { position, time }),
            differences: RwLock::default(),
            duplicates_until: RwLock::new(recover_times(store)?),
            local_limits: RwLock::default(),
            volatile: Mutex::default(),
            runs: Mutex::new(runs),
        })
    }

    /// Returns a branch's provisional record with this number, if there is one.
    pub(crate) fn record(
        &self,
        branch: BranchId,
        number: u32,
    ) -> Result<Option<StoredRecord<S::Slice>>> {
        // Only a branch's first record can be in a run.
        if number == 0
            && let Some(record) = record_in_run(&self.runs, &self.store, branch)?
        {
            return Ok(Some(StoredRecord::InRun(record)));
        }
        let value = self.store.get(Space::Undecided, &keys::provisional(branch, number))?;
        Ok(value.map(StoredRecord::Standalone))
    }

    /// Like [`Shared::record`], for callers that do not know how many records the branch has.
    pub(crate) fn probe_record(
        &self,
        branch: BranchId,
        number: u32,
    ) -> Result<Option<StoredRecord<S::Slice>>> {
        // Most branches have one record, so this saves a lookup of a key that does not exist.
        if number > 0 && !self.runs().is_continued(branch) {
            Ok(None)
        } else {
            self.record(branch, number)
        }
    }

    /// Calls `visit` for every write of a branch, in order.
    pub(crate) fn each_write(
        &self,
        id: BranchId,
        records: u32,
        visit: &mut dyn FnMut(&StoredWrite<'_>) -> Result,
    ) -> Result {
        for number in 0..records {
            let record = self.record(id, number)?;
            let record = record.ok_or_else(missing_record)?;
            match record.read()? {
                ProvisionalRecord::Writes(writes) | ProvisionalRecord::WithXid(_, writes) => {
                    writes.iter().try_for_each(&mut *visit)?;
                }
                ProvisionalRecord::Adopted { connection, xid, chunks } => {
                    for chunk in chunks {
                        each_in_chunk(&self.store, (id.stream, connection, xid), chunk, visit)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Recovers the truncations, switches and copy snapshots that readers need.
fn recover_truncations<S: Store>(store: &S) -> Result<Truncations> {
    let mut truncations = Truncations::default();
    for entry in scan(store, KeyKind::Truncation) {
        let (key, value) = entry?;
        let ((table, stream), mut rest) = parse_part(key.as_ref())?;
        let time = HybridTime::from_u64(rest.u64().ok_or_else(|| damaged("truncation"))?);
        let position = LogPosition(rest.u64().ok_or_else(|| damaged("truncation"))?);
        // The key describes the truncation. The value is its XID, and is empty if it has none.
        let xid = if value.as_ref().is_empty() {
            0
        } else {
            decode("a truncation's number", value.as_ref())?
        };
        truncations.insert(table, stream, Truncation { time, position, xid });
    }

    for entry in scan(store, KeyKind::TableSwitch) {
        let (key, value) = entry?;
        let ((table, stream), mut rest) = parse_part(key.as_ref())?;
        let position = LogPosition(rest.u64().ok_or_else(|| damaged("table switch"))?);
        let StoredSwitch { time, base } = decode("a table switch", value.as_ref())?;
        truncations.switch(table, stream, SwitchAt { position, time, base });
    }

    for entry in scan(store, KeyKind::CopySnapshot) {
        let (key, value) = entry?;
        let ((table, stream), mut rest) = parse_part(key.as_ref())?;
        let base = HybridTime::from_u64(rest.u64().ok_or_else(|| damaged("snapshot"))?);
        truncations.insert_snapshot(
            table,
            stream,
            base,
            Arc::new(decode("a copy's snapshot", value.as_ref())?),
        );
    }
    Ok(truncations)
}
