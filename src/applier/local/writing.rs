//! What a transaction writes, and its commit.

use super::book::{Commit, LocalCommand};
use super::reach::{patiently, tablet_error};
use super::table::AnyTable;
use super::transaction::LocalTransaction;
use crate::coordinator::ReadPoint;
use crate::limits::{LOCAL_KEYS_AT_ONCE, LOCAL_STORE_PATIENCE};
use crate::local::{Conflicting, KeyHash, LocalError, Reason, Savepoint, Shape, Values, Writes};
use crate::metrics::LOCAL_COMMIT_SECONDS;
use crate::record::{HybridTime, LocalBatch, LocalTransactionId, LocalWrite, LogPosition, PackedRow, ReplicaTabletId};
use ::metrics::histogram;
use bytes::Bytes;
use futures::future::try_join_all;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LocalChange {
    /// Refused where the key has a row.
    Insert(Values),
    Put(Values),
    /// By the texts of the key's columns.
    Delete(Vec<Bytes>),
}

impl LocalTransaction {
    /// Makes these changes in their order, or none of them.
    ///
    /// # Errors
    /// After a conflict the transaction is aborted; after a wrong value it goes on.
    pub async fn write(&self, table: &AnyTable, changes: &[LocalChange]) -> Result<(), LocalError> {
        let written = self.try_write(table, changes).await;
        written.map_err(|error| {
            if matches!(error.reason, Reason::Conflict | Reason::Expired) { self.abort(error) } else { error }
        })
    }

    /// As [`Self::write`], and the transaction goes on after a conflict, too.
    ///
    /// # Errors
    /// See [`Reason`].
    pub async fn try_write(&self, table: &AnyTable, changes: &[LocalChange]) -> Result<(), LocalError> {
        let shape = table.writable()?;
        if self.is_past {
            return Err(Reason::BadRequest.error("a transaction that reads a past time writes nothing"));
        }
        let _turn = self.turn.lock().await;
        self.check_open()?;
        let write = |change: &LocalChange| match change {
            LocalChange::Insert(values) | LocalChange::Put(values) => shape.put(values),
            LocalChange::Delete(key) => shape.delete(key),
        };
        let writes = changes.iter().map(write).collect::<Result<Vec<_>, _>>()?;
        if writes.is_empty() {
            return Ok(());
        }
        self.check_new(shape, changes, &writes).await?;
        self.identify().await?;
        // Before the claims, which a call that is refused must not leave.
        let room = self.reach.book.hold(writes.iter().map(Writes::bytes_of).sum())?;
        for some in writes.chunks(LOCAL_KEYS_AT_ONCE) {
            self.claim(shape, some).await?;
        }
        let mut progress = self.progress.lock();
        progress.end.clone().map_or(Ok(()), Err)?;
        writes.into_iter().for_each(|write| progress.writes.insert(shape, write));
        let held = progress.writes.bytes();
        room.hand_over(std::mem::replace(&mut progress.held, held), held);
        Ok(())
    }

    pub fn savepoint(&self) -> Savepoint {
        self.progress.lock().writes.savepoint()
    }

    /// Takes back what was written after a savepoint. Its keys stay claimed.
    ///
    /// # Errors
    /// The transaction has ended.
    pub async fn roll_back_to(&self, savepoint: Savepoint) -> Result<(), LocalError> {
        let _turn = self.turn.lock().await;
        self.check_open()?;
        let mut progress = self.progress.lock();
        progress.writes.roll_back_to(savepoint);
        let held = progress.writes.bytes();
        self.reach.book.release(std::mem::replace(&mut progress.held, held) - held);
        Ok(())
    }

    /// That no insert meets a row: of the snapshot, or of a change before it.
    async fn check_new(&self, shape: &Shape, changes: &[LocalChange], writes: &[LocalWrite]) -> Result<(), LocalError> {
        let is_insert = |change: &LocalChange| matches!(change, LocalChange::Insert(_));
        if !changes.iter().any(is_insert) {
            return Ok(());
        }
        let duplicate = |write: &LocalWrite| {
            let key = key_for_people(shape, write).join(", ");
            Err(Reason::DuplicateKey
                .error(format!("duplicate key value: {} has a row with the key ({key})", shape.table.name)))
        };
        let (mut has_row, mut unknown) = (FxHashMap::default(), Vec::new());
        for (change, write) in changes.iter().zip(writes) {
            match has_row.insert(&write.key[..], !write.deletes) {
                Some(true) if is_insert(change) => return duplicate(write),
                None if is_insert(change) => unknown.push(write),
                _ => {}
            }
        }
        let keys: Vec<&[u8]> = unknown.iter().map(|write| &write.key[..]).collect();
        let rows = self.rows_of(shape.id(), &keys, false).await?;
        rows.iter().position(Option::is_some).map_or(Ok(()), |place| duplicate(unknown[place]))
    }

    async fn claim(&self, shape: &Shape, writes: &[LocalWrite]) -> Result<(), LocalError> {
        let keys: Vec<_> = writes.iter().map(|write| KeyHash::of(write.table, &write.key)).collect();
        let claimed = self.reach.book.ledger().claim(self.ticket, self.reach.book.now(), &keys)?;
        let conflict = match (claimed.conflicts.first(), claimed.unchecked) {
            (Some(conflict), _) => Some(*conflict),
            (None, Some(heard)) => self.stored_conflict(shape, writes, heard).await?,
            (None, None) => None,
        };
        let Some(Conflicting { place, winner, has_committed }) = conflict else { return Ok(()) };
        let (key, winner) = (key_for_people(shape, &writes[place]), winner.map(|id| self.reach.book.id_text(id)));
        let message = format!(
            "key ({}) of {} was written first by {}, which {}; begin again",
            key.join(", "),
            shape.table.name,
            winner.as_ref().map_or_else(|| "another transaction".into(), |id| format!("transaction {id}")),
            if has_committed { "committed after this one's snapshot" } else { "is open" }
        );
        Err(LocalError { conflict: Some(Box::new((key, winner))), ..Reason::Conflict.error(message) })
    }

    /// Asks the tablets for commits above the snapshot that the ledger has forgotten. The keys are claimed, so no more can come.
    async fn stored_conflict(
        &self,
        shape: &Shape,
        writes: &[LocalWrite],
        heard: LogPosition,
    ) -> Result<Option<Conflicting>, LocalError> {
        let (keys, mut newer) = (writes.iter().map(|write| &write.key[..]).enumerate().collect(), None);
        let found = |place, version: PackedRow<'_>| {
            if version.time > self.snapshot.time {
                newer = Some((place, version.time));
            }
        };
        self.versions_of(shape.id(), keys, ReadPoint { position: heard, time: HybridTime::MAX }, false, found).await?;
        let Some((place, time)) = newer else { return Ok(None) };
        let winner = self.reach.leader.query(move |coordinator, _| coordinator.state().local.committed_at(time)).await;
        Ok(Some(Conflicting { place, winner: winner.ok().flatten(), has_committed: true }))
    }

    /// Answers the commit's time; the snapshot's if it wrote nothing.
    ///
    /// # Errors
    /// It is aborted, unless the error is [`Reason::OutcomeUnknown`]. Whoever drops the call must ask by the id, too.
    pub async fn commit(&self) -> Result<HybridTime, LocalError> {
        let _turn = self.turn.lock().await;
        self.check_open()?;
        let (mut ending, writes) = Ending::begin(self)?;
        let committed = match writes.is_empty() {
            true => {
                self.reach.book.ledger().abort(self.ticket);
                Ok(self.snapshot.time)
            }
            false => self.store_and_decide(writes).await,
        };
        ending.outcome = Some(committed.clone());
        committed
    }

    async fn store_and_decide(&self, writes: Writes) -> Result<HybridTime, LocalError> {
        let (begun, id) = (Instant::now(), self.identify().await?);
        let records = self.store(id, &writes).await?;
        let tables = writes.tables().map(|shape| shape.id()).collect();
        let is_small = writes.bytes() <= self.reach.book.settings.record_bytes;
        let writes = Some(writes).filter(|_| is_small).unwrap_or_default();
        let commit = Box::new(Commit { ticket: self.ticket, id, tables, records, writes });
        let time = self.reach.ask(|reply| LocalCommand::Commit(commit, reply)).await?;
        histogram!(LOCAL_COMMIT_SECONDS).record(begun.elapsed());
        Ok(time)
    }

    /// Makes the writes durable as provisional records; answers how many each tablet has.
    async fn store(
        &self,
        transaction: LocalTransactionId,
        writes: &Writes,
    ) -> Result<Vec<(ReplicaTabletId, u32)>, LocalError> {
        let batch = |follows| LocalBatch { transaction, follows, last: false, writes: Vec::new() };
        let mut batches: Vec<_> = self.reach.tablets.iter().map(|_| (batch(0), 0)).collect();
        for write in writes.iter() {
            let place = self.reach.place_of(write.table, &write.key)?;
            let (gathered, bytes) = &mut batches[place];
            if *bytes >= self.reach.book.settings.record_bytes {
                *bytes = 0;
                self.reach.book.ledger().check_open(self.ticket, self.reach.book.now())?;
                self.store_at(place, std::mem::replace(gathered, batch(gathered.follows + 1))).await?;
            }
            *bytes += write.key.len() + write.row.len();
            gathered.writes.push(write);
        }
        let last = batches.into_iter().enumerate().filter(|(_, (batch, _))| !batch.writes.is_empty());
        try_join_all(last.map(|(place, (batch, _))| self.store_at(place, LocalBatch { last: true, ..batch }))).await
    }

    async fn store_at(&self, place: usize, batch: LocalBatch) -> Result<(ReplicaTabletId, u32), LocalError> {
        let tablet = &self.reach.tablets[place];
        match patiently(LOCAL_STORE_PATIENCE, || tablet.leader.store_local(batch.clone())).await {
            Ok(()) => Ok((tablet.id, batch.follows + 1)),
            Err(error) => {
                self.reach.book.ledger().check_open(self.ticket, self.reach.book.now())?;
                Err(Reason::Aborted.error(format!("the transaction is aborted: {}", tablet_error(tablet, &error))))
            }
        }
    }
}

/// A commit on its way. However it ends, the transaction has ended with it: the ledger takes the decision or the abort, whichever
/// comes first.
struct Ending<'a> {
    transaction: &'a LocalTransaction,
    outcome: Option<Result<HybridTime, LocalError>>,
}

impl<'a> Ending<'a> {
    fn begin(transaction: &'a LocalTransaction) -> Result<(Self, Writes), LocalError> {
        let mut progress = transaction.progress.lock();
        progress.end.clone().map_or(Ok(()), Err)?;
        progress.end = Some(Reason::OutcomeUnknown.error("the transaction's commit has begun; ask for its outcome"));
        Ok((Self { transaction, outcome: None }, std::mem::take(&mut progress.writes)))
    }
}

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        let mut progress = self.transaction.progress.lock();
        let failure = match self.outcome.take() {
            Some(Ok(time)) => {
                progress.end = Some(already_committed(time));
                None
            }
            Some(Err(error)) => Some(progress.end.insert(error).reason),
            None => Some(Reason::OutcomeUnknown),
        };
        self.transaction.let_go(progress, failure);
    }
}

/// What a call on a transaction that has committed is answered.
#[must_use]
pub fn already_committed(time: HybridTime) -> LocalError {
    Reason::AlreadyCommitted.error(format!("the transaction has committed, at {time}"))
}

fn key_for_people(shape: &Shape, write: &LocalWrite) -> Vec<String> {
    shape.key_texts(&write.row).iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect()
}
