//! The writes and the commit of a local transaction.
//!
//! A write locks its key and stays in memory (rule "first writer"). The commit stores all writes
//! at their tablets as provisional records, and then has the leader log the decision.

use super::context::{retry_tablet_call, tablet_error};
use super::reading::Cells;
use super::shared::{Commit, LocalCommand};
use super::table::AnyTable;
use super::transaction::LocalTransaction;
use crate::ScanAt;
use crate::limits::{LOCAL_KEYS_AT_ONCE, LOCAL_STORE_TIMEOUT};
use ::metrics::histogram;
use bytes::Bytes;
use futures::future::try_join_all;
use rustc_hash::FxHashMap;
use tokio::time::Instant;
use untorn_api::metrics::LOCAL_COMMIT_SECONDS;
use untorn_core::coordinator::ReadPoint;
use untorn_core::local::{
    KeyHash, LocalError, LocalLayout, Reason, Savepoint, Values, WriteConflict, Writes,
};
use untorn_core::record::{
    HybridTime, LocalBatch, LocalTransactionId, LocalWrite, LogPosition, PackedRow, ReplicaTabletId,
};

/// A change to one row of a local table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LocalChange {
    /// Fails if a row with the key exists.
    Insert(Values),
    /// Inserts a row, or replaces the one with its key.
    Put(Values),
    /// Identifies the row by the text values of its key columns.
    Delete(Vec<Bytes>),
}

impl LocalTransaction {
    /// Applies all these changes in order, or none of them.
    ///
    /// # Errors
    /// A conflict aborts the transaction. After an invalid value it stays open.
    pub async fn write(&self, table: &AnyTable, changes: &[LocalChange]) -> Result<(), LocalError> {
        let written = self.try_write(table, changes).await;
        written.map_err(|error| {
            if matches!(error.reason, Reason::Conflict | Reason::Expired) {
                self.abort(error)
            } else {
                error
            }
        })
    }

    /// Like [`Self::write`], but the transaction also stays open after a conflict.
    pub async fn try_write(
        &self,
        table: &AnyTable,
        changes: &[LocalChange],
    ) -> Result<(), LocalError> {
        let layout = table.writable()?;
        if let ScanAt::Time(_) = self.requested {
            return Err(
                Reason::BadRequest.error("a transaction that reads at a past time is read-only")
            );
        }

        let _guard = self.write_lock.lock().await;
        self.check_open()?;

        // Everything that can fail happens before the first write is buffered, so that the call
        // applies all changes or none.
        let write = |change: &LocalChange| match change {
            LocalChange::Insert(values) | LocalChange::Put(values) => layout.put(values),
            LocalChange::Delete(key) => layout.delete(key),
        };
        let writes = changes.iter().map(write).collect::<Result<Vec<_>, _>>()?;
        if writes.is_empty() {
            return Ok(());
        }

        self.check_duplicates(layout, changes, &writes).await?;
        self.assign_id().await?;
        // Reserve memory before locking, so that a rejected call leaves no row locks.
        let reservation = self.context.shared.reserve(writes.iter().map(Writes::bytes_of).sum())?;
        for chunk in writes.chunks(LOCAL_KEYS_AT_ONCE) {
            self.lock_rows(layout, chunk).await?;
        }

        let mut progress = self.progress.lock();
        // A rollback does not take the write lock, and so may have happened meanwhile.
        progress.check_not_ended()?;
        for write in writes {
            progress.writes.insert(layout, write);
        }

        // The reservation was an upper bound, because a write may replace an earlier one.
        let reserved_before = progress.reserved;
        progress.reserved = progress.writes.bytes();
        reservation.transfer(reserved_before, progress.reserved);
        Ok(())
    }

    /// Marks the writes so far, for `roll_back_to`.
    pub fn savepoint(&self) -> Savepoint {
        self.progress.lock().writes.savepoint()
    }

    /// Undoes the writes made after a savepoint. Their keys stay locked.
    ///
    /// # Errors
    /// The transaction has ended.
    pub async fn roll_back_to(&self, savepoint: Savepoint) -> Result<(), LocalError> {
        let _guard = self.write_lock.lock().await;
        self.check_open()?;
        let mut progress = self.progress.lock();
        progress.writes.roll_back_to(savepoint);
        let reserved_before = progress.reserved;
        progress.reserved = progress.writes.bytes();
        self.context.shared.release(reserved_before - progress.reserved);
        Ok(())
    }

    /// Checks that no insert collides with a row in the snapshot or from an earlier change.
    async fn check_duplicates(
        &self,
        layout: &LocalLayout,
        changes: &[LocalChange],
        writes: &[LocalWrite],
    ) -> Result<(), LocalError> {
        let is_insert = |change: &LocalChange| matches!(change, LocalChange::Insert(_));
        if !changes.iter().any(is_insert) {
            return Ok(());
        }
        let duplicate = |write: &LocalWrite| {
            let key = display_key(layout, write).join(", ");
            Err(Reason::DuplicateKey.error(format!(
                "duplicate key value: {} has a row with the key ({key})",
                layout.table.name
            )))
        };

        // The snapshot matters only for an insert that is the first change of its key in this call.
        let mut has_row = FxHashMap::default();
        let mut unknown = Vec::new();
        for (change, write) in changes.iter().zip(writes) {
            let had_row = has_row.insert(&write.key[..], !write.is_delete);
            match had_row {
                Some(true) if is_insert(change) => return duplicate(write),
                None if is_insert(change) => unknown.push(write),
                _ => {}
            }
        }

        let keys: Vec<&[u8]> = unknown.iter().map(|write| &write.key[..]).collect();
        let rows = self.rows_of(layout.id(), &keys, Cells::Omit).await?;
        match rows.iter().position(Option::is_some) {
            Some(index) => duplicate(unknown[index]),
            None => Ok(()),
        }
    }

    /// Locks the keys of these writes, or fails if another transaction has written one first.
    async fn lock_rows(
        &self,
        layout: &LocalLayout,
        writes: &[LocalWrite],
    ) -> Result<(), LocalError> {
        let keys: Vec<_> =
            writes.iter().map(|write| KeyHash::of(write.table, &write.key)).collect();
        let locked = self.context.shared.lock_table().lock_rows(
            self.ticket,
            self.context.shared.now(),
            &keys,
        )?;
        let conflict = match (locked.conflicts.first(), locked.unchecked) {
            (Some(conflict), _) => Some(*conflict),
            // The lock table has evicted commits that are newer than the snapshot, so it cannot
            // rule out a conflict by itself.
            (None, Some(min_position)) => {
                self.stored_conflict(layout, writes, min_position).await?
            }
            (None, None) => None,
        };

        let Some(WriteConflict { index, winner, has_committed }) = conflict else {
            return Ok(());
        };
        let key = display_key(layout, &writes[index]);
        let winner = winner.map(|id| self.context.shared.id_text(id));
        let who = match &winner {
            Some(id) => format!("transaction {id}"),
            None => "another transaction".to_owned(),
        };

        let state = if has_committed { "committed after this one's snapshot" } else { "is open" };
        let message = format!(
            "key ({}) of {} was written first by {who}, which {state}; retry the transaction",
            key.join(", "),
            layout.table.name,
        );
        Err(LocalError {
            conflict: Some(Box::new((key, winner))),
            ..Reason::Conflict.error(message)
        })
    }

    /// Looks at the tablets for a version of these keys that is newer than the snapshot. The keys
    /// are already locked, so no further version can appear meanwhile.
    async fn stored_conflict(
        &self,
        layout: &LocalLayout,
        writes: &[LocalWrite],
        min_position: LogPosition,
    ) -> Result<Option<WriteConflict>, LocalError> {
        let keys = writes.iter().map(|write| &write.key[..]).enumerate().collect();
        let mut newer = None;
        let found = |index, version: PackedRow<'_>| {
            if version.time > self.snapshot.time {
                newer = Some((index, version.time));
            }
        };
        let newest = ReadPoint { position: min_position, time: HybridTime::MAX };
        self.versions_of(layout.id(), keys, newest, Cells::Omit, found).await?;
        let Some((index, time)) = newer else { return Ok(None) };

        // The winner's ID only improves the error, so a failed query is ignored.
        let winner = self
            .context
            .leader
            .query(move |coordinator, _| coordinator.state().commits.local.committed_at(time))
            .await;
        Ok(Some(WriteConflict { index, winner: winner.ok().flatten(), has_committed: true }))
    }

    /// Commits the transaction and returns the commit time, or the snapshot's time if it wrote
    /// nothing.
    ///
    /// # Errors
    /// The transaction is aborted, unless the error is [`Reason::OutcomeUnknown`]. In that case, or
    /// if the future is dropped, the caller must query the outcome by ID.
    pub async fn commit(&self) -> Result<HybridTime, LocalError> {
        let _guard = self.write_lock.lock().await;
        self.check_open()?;
        let (mut guard, writes) = CommitGuard::begin(self)?;
        let committed = if writes.is_empty() {
            // There is nothing to log, so the lock table only has to forget the transaction.
            self.context.shared.lock_table().abort(self.ticket);
            Ok(self.snapshot.time)
        } else {
            self.store_and_decide(writes).await
        };
        guard.outcome = Some(committed.clone());
        committed
    }

    /// Runs the two steps of a commit: stores the writes at the tablets, then has the leader log
    /// the decision (rule "durable first").
    async fn store_and_decide(&self, mut writes: Writes) -> Result<HybridTime, LocalError> {
        let started_at = Instant::now();
        let id = self.assign_id().await?;
        let records = self.store(id, &writes).await?;
        let tables = writes.tables().map(|layout| layout.id()).collect();
        let is_small = writes.bytes() <= self.context.shared.settings.record_bytes;
        // The lock table caches only small transactions' writes.
        if !is_small {
            writes = Writes::default();
        }
        let commit = Box::new(Commit { ticket: self.ticket, id, tables, records, writes });
        let time = self.context.request(|reply| LocalCommand::Commit(commit, reply)).await?;
        histogram!(LOCAL_COMMIT_SECONDS).record(started_at.elapsed());
        Ok(time)
    }

    /// Stores the writes durably as provisional records, and returns the number of records on each
    /// tablet.
    ///
    /// Each record is a batch of writes of about `record_bytes`.
    async fn store(
        &self,
        transaction: LocalTransactionId,
        writes: &Writes,
    ) -> Result<Vec<(ReplicaTabletId, u32)>, LocalError> {
        let shared = &self.context.shared;
        let mut batches: Vec<_> =
            self.context.tablets.iter().map(|_| PendingBatch::new(transaction, 0)).collect();

        for write in writes.iter() {
            let index = self.context.tablet_index(write.table, &write.key)?;
            let pending = &mut batches[index];

            // A full batch is sent only when another write follows, because each tablet's last
            // batch must be marked as such.
            if pending.bytes >= shared.settings.record_bytes {
                // A large commit may outlast the transaction's deadline. Stop early if it has.
                shared.lock_table().check_open(self.ticket, shared.now())?;
                let next = PendingBatch::new(transaction, pending.batch.follows + 1);
                let full = std::mem::replace(pending, next);
                self.store_at(index, full.batch).await?;
            }
            pending.bytes += write.key.len() + write.row.len();
            pending.batch.writes.push(write);
        }

        let last_batches = batches
            .into_iter()
            .enumerate()
            .filter(|(_, pending)| !pending.batch.writes.is_empty())
            .map(|(index, pending)| {
                self.store_at(index, LocalBatch { last: true, ..pending.batch })
            });
        try_join_all(last_batches).await
    }

    /// Stores a batch at a tablet. Returns that tablet and how many batches it has now.
    async fn store_at(
        &self,
        index: usize,
        batch: LocalBatch,
    ) -> Result<(ReplicaTabletId, u32), LocalError> {
        let tablet = &self.context.tablets[index];
        match retry_tablet_call(LOCAL_STORE_TIMEOUT, || tablet.leader.store_local(batch.clone()))
            .await
        {
            Ok(()) => Ok((tablet.id, batch.follows + 1)),
            Err(error) => {
                // If the transaction has expired meanwhile, report that as the cause. Either way it
                // is certainly aborted, because the leader was never asked to commit it.
                self.context
                    .shared
                    .lock_table()
                    .check_open(self.ticket, self.context.shared.now())?;
                Err(Reason::Aborted
                    .error(format!("the transaction is aborted: {}", tablet_error(tablet, &error))))
            }
        }
    }
}

/// The writes that are being collected for one tablet.
struct PendingBatch {
    batch: LocalBatch,
    bytes: usize,
}

impl PendingBatch {
    /// Begins a batch for a tablet that has been sent `follows` batches of the transaction.
    fn new(transaction: LocalTransactionId, follows: u32) -> Self {
        Self {
            batch: LocalBatch { transaction, follows, last: false, writes: Vec::new() },
            bytes: 0,
        }
    }
}

/// A commit in progress. However the commit ends, dropping the guard ends the transaction: the lock
/// table accepts the decision or the abort, whichever comes first.
struct CommitGuard<'a> {
    transaction: &'a LocalTransaction,
    /// `None` until the commit has returned.
    outcome: Option<Result<HybridTime, LocalError>>,
}

impl<'a> CommitGuard<'a> {
    /// Takes the transaction's writes, and marks it as ended, so that a concurrent rollback does
    /// nothing.
    fn begin(transaction: &'a LocalTransaction) -> Result<(Self, Writes), LocalError> {
        let mut progress = transaction.progress.lock();
        progress.check_not_ended()?;
        progress.end = Some(
            Reason::OutcomeUnknown
                .error("the transaction is already committing; query its outcome"),
        );
        Ok((Self { transaction, outcome: None }, std::mem::take(&mut progress.writes)))
    }
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        let mut progress = self.transaction.progress.lock();
        let failure = match self.outcome.take() {
            Some(Ok(time)) => {
                progress.end = Some(already_committed(time));
                None
            }
            Some(Err(error)) => {
                let reason = error.reason;
                progress.end = Some(error);
                Some(reason)
            }
            // The future was dropped, possibly after the leader had received the commit.
            None => Some(Reason::OutcomeUnknown),
        };
        self.transaction.finish(progress, failure);
    }
}

/// The error for a call on a transaction that has committed.
#[must_use]
pub fn already_committed(time: HybridTime) -> LocalError {
    Reason::AlreadyCommitted.error(format!("the transaction has already committed at {time}"))
}

fn display_key(layout: &LocalLayout, write: &LocalWrite) -> Vec<String> {
    layout
        .key_texts(&write.row)
        .iter()
        .map(|text| String::from_utf8_lossy(text).into_owned())
        .collect()
}
