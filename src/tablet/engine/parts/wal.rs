//! The tablet's own WAL: what it applied, as a stream that a CDC service hands on, so that a replica can be a source.
//!
//! Records stand at 1, 2, 3, … in the form in which they are sent. A transaction's are written in the step that deletes
//! its provisional records, or before it, and [`KeyKind::WalEnd`] moves in that step: what lies above it after a crash is
//! half a transaction, which is deleted and comes again when the transaction is applied again.

use super::schemas::Schemas;
use super::step::{Step, WalPosition};
use super::wal_readers::WalReaders;
use crate::proto::cdc;
use crate::proto::cdc::cdc_record::Record;
use crate::record::{HybridTime, Key, ReplicaTabletId, Row, TableId, TableSchema, TransactionId};
use crate::tablet::format::{Raw, StoredOp, StoredWal, StoredWrite, decode, decode_row, encode};
use crate::tablet::keys::{self, KeyKind, KeyReader};
use crate::tablet::store::{Space, Store, StoreBatch};
use crate::tablet::{Result, TabletError};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeSet;
use tokio::sync::watch;

/// The term of every position: a WAL has one writer for ever, and its indexes are never given twice.
pub(crate) const TERM: u64 = 1;
/// Records that are trimmed for each one written, at most, or as many times the bytes: above 1, so that trimming keeps up.
const TRIMMED_FOR_EACH: u64 = 2;

/// What readers of the WAL wait for. Set by the worker.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct WalEnds {
    /// The end of the last whole transaction.
    pub(crate) written: u64,
    /// What of it is durable, and may be shown (rule "durable first").
    pub(crate) durable: u64,
}

/// What the worker holds of the WAL.
#[derive(Default, Debug)]
pub(crate) struct OwnWal {
    /// Where the next record follows.
    at: WalPosition,
    /// The end of the last whole transaction that is written.
    end: WalPosition,
    /// Everything at or below was trimmed.
    trimmed: WalPosition,
    pub(crate) readers: WalReaders,
    /// Shapes whose Schema record was written since the tablet was opened.
    known: BTreeSet<(TableId, u32)>,
    /// Write records of the transaction that is being applied.
    records: u64,
    /// No transaction of the WAL committed later, trimmed ones included.
    newest: HybridTime,
    ends: watch::Sender<WalEnds>,
}

/// A transaction in the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalTransaction {
    /// One of the log's: the same on all of its tablets.
    Decided(TransactionId),
    /// What a truncation at this time removed of what that one wrote on this tablet: each tablet's is a transaction of its own
    /// (see `operations/truncate.rs`).
    Removed(TransactionId, HybridTime, ReplicaTabletId),
    /// A local commit or drop, by its time, which no other has.
    Local(HybridTime),
}

/// The transaction's id in the stream.
fn transaction_id(said: WalTransaction) -> Option<cdc::SourceTransactionId> {
    let id = match said {
        WalTransaction::Decided(id) => id.0.to_be_bytes().to_vec(),
        WalTransaction::Local(time) => format!("local-{time}").into_bytes(),
        WalTransaction::Removed(id, at, tablet) => {
            [&id.0.to_be_bytes()[..], &at.to_u64().to_be_bytes(), &tablet.0.to_be_bytes()].concat()
        }
    };
    Some(cdc::SourceTransactionId { id: id.into(), incarnation: 0 })
}

/// A tablet's name as a source: its number in the log, which all tablets of the log agree on.
pub(crate) fn tablet_name(id: ReplicaTabletId) -> String {
    id.to_string()
}

/// A shape as a CDC service sends it.
pub(crate) fn schema_record(schema: &TableSchema) -> cdc::Schema {
    let column = |column: &crate::record::Column| cdc::Column {
        name: column.name.clone(),
        type_name: column.type_name.clone(),
        key: column.key,
    };
    cdc::Schema {
        table: schema.name.clone(),
        version: schema.version,
        columns: schema.columns.iter().map(column).collect(),
    }
}

/// A record of the WAL as it is stored, and its size.
pub(crate) fn stored_record(value: &[u8]) -> Result<(cdc::CdcRecord, usize)> {
    let bytes = decode::<StoredWal<'_>>("a WAL record", value)?.record.0;
    let record = cdc::CdcRecord::decode(bytes).map_err(|e| TabletError::Poisoned(format!("a WAL record: {e}")))?;
    Ok((record, bytes.len()))
}

/// A key as a CDC service sends it. That of a table of one's own is made to sort, and its texts are in the row.
pub(crate) fn key_record(schema: &TableSchema, key: &Key, row: Option<&Row>) -> Vec<Bytes> {
    let Some(row) = row.filter(|_| schema.table.is_local()) else {
        return key.columns().unwrap_or_default().into_iter().map(Bytes::from).collect();
    };
    let cells = schema.columns.iter().zip(&row.cells).filter(|(column, _)| column.key);
    cells.map(|(_, cell)| Bytes::copy_from_slice(cell.text().unwrap_or_default())).collect()
}

fn newest_commit<S: Store>(store: &S) -> Result<HybridTime> {
    let ((from, below), mut newest) = (KeyKind::Wal.all(), 0);
    for entry in store.scan(Space::Wal, &from, &below) {
        if let Some(Record::Commit(commit)) = stored_record(entry?.1.as_ref())?.0.record {
            newest = commit.commit_hybrid_time.max(newest);
        }
    }
    Ok(HybridTime::from_u64(newest))
}

impl OwnWal {
    /// Finds the WAL again, without the half of a transaction that a crash left at its end.
    pub(crate) fn recover<S: Store>(store: &S, safe_time: HybridTime) -> Result<Self> {
        let mut wal = Self::default();
        if let Some(value) = store.get(Space::Wal, &KeyKind::WalEnd.only())? {
            let (index, bytes) = decode("the WAL's end", value.as_ref())?;
            wal.end = WalPosition { index, bytes };
            wal.at = wal.end;
            wal.newest = match decode::<(u64, u64, HybridTime)>("the WAL's end", value.as_ref()) {
                Ok((.., newest)) => newest,
                // Version 0.1.0 does not keep it.
                Err(_) => newest_commit(store)?,
            };
        }
        let (from, below) = KeyKind::Wal.all();
        wal.trimmed = match store.scan(Space::Wal, &from, &below).next() {
            Some(first) => {
                let (key, value) = first?;
                let index = KeyReader(&key.as_ref()[1..]).u64().unwrap_or_default();
                let first: StoredWal<'_> = decode("a WAL record", value.as_ref())?;
                WalPosition { index: index.saturating_sub(1), bytes: first.before }
            }
            None => wal.end,
        };
        let mut half = StoreBatch::default();
        for entry in store.scan(Space::Wal, &keys::wal(wal.end.index + 1), &below) {
            half.delete(Space::Wal, entry?.0.as_ref().to_vec());
        }
        store.write(half)?;
        wal.readers = WalReaders::recover(store)?;
        wal.readers.note_safe_time(wal.end.index, safe_time, wal.trimmed.index);
        wal.ends.send_replace(WalEnds { written: wal.end.index, durable: wal.end.index });
        Ok(wal)
    }

    /// What readers wait for.
    pub(crate) fn ends(&self) -> watch::Sender<WalEnds> {
        self.ends.clone()
    }

    /// Where the next record follows.
    pub(crate) fn at(&self) -> WalPosition {
        self.at
    }

    /// The index of the last record.
    pub(crate) fn last(&self) -> u64 {
        self.end.index
    }

    /// When its newest transaction committed.
    pub(crate) fn newest(&self) -> HybridTime {
        self.newest
    }

    /// Everything at or below this index is gone.
    pub(crate) fn trimmed(&self) -> u64 {
        self.trimmed.index
    }

    fn append(&mut self, batch: &mut StoreBatch, record: Record) -> Result {
        let index = self.at.index + 1;
        let at = Some(cdc::OpId { term: TERM, index });
        let bytes = cdc::CdcRecord { at, record: Some(record) }.encode_to_vec();
        batch.put(Space::Wal, keys::wal(index), encode(&StoredWal { before: self.at.bytes, record: Raw(&bytes) })?);
        self.at = WalPosition { index, bytes: self.at.bytes + bytes.len() as u64 };
        Ok(())
    }

    /// The step that ends here was not written: the WAL goes on where it was.
    pub(crate) fn rewind(&mut self) {
        self.at = self.end;
        self.records = 0;
        self.known.clear();
    }

    /// A step that moved the WAL's end is written.
    pub(crate) fn written(&mut self, end: WalPosition) {
        self.end = end;
        self.ends.send_modify(|ends| ends.written = end.index);
    }

    /// A barrier has passed.
    pub(crate) fn now_durable(&mut self) {
        let durable = self.end.index;
        self.ends.send_if_modified(|ends| std::mem::replace(&mut ends.durable, durable) != durable);
    }

    /// The Write record of a write that became a version.
    pub(crate) fn write(
        &mut self,
        step: &mut Step,
        schemas: &Schemas,
        transaction: WalTransaction,
        write: &StoredWrite<'_>,
        row: Option<Raw<'_>>,
    ) -> Result {
        use cdc::write::Operation;
        let row = row.map(|row| decode_row(row.0)).transpose()?;
        let Some(schema) = schemas.get(write.table, row.as_ref().map(|row| row.schema_version)) else {
            return Err(TabletError::Refused(format!("the shape of table {} is not known here", write.table).into()));
        };
        let table = schema.name.clone();
        if self.known.insert((schema.table, schema.version)) {
            self.append(&mut step.batch, Record::Schema(schema_record(schema)))?;
        }
        let key = key_record(schema, &Key(Bytes::copy_from_slice(write.key.0)), row.as_ref());
        let operation = match (write.op, row) {
            (StoredOp::Truncate, _) => Operation::Truncate(cdc::Truncate {}),
            (StoredOp::Remove(_), _) if write.table.is_local() => Operation::Delete(cdc::Delete {}),
            (_, Some(row)) => Operation::Put(row.into()),
            (_, None) => Operation::Delete(cdc::Delete {}),
        };
        let record = cdc::Write { transaction: transaction_id(transaction), table, key, operation: Some(operation) };
        self.records += 1;
        self.append(&mut step.batch, Record::Write(record))
    }

    /// The records that end a transaction: all of it is carried, and it is committed. It counts once the WAL's end is moved
    /// behind them ([`OwnWal::end`]).
    pub(crate) fn commit(
        &mut self,
        step: &mut Step,
        id: WalTransaction,
        time: HybridTime,
        tablets: &[ReplicaTabletId],
    ) -> Result {
        self.newest = self.newest.max(time);
        let records = Some(std::mem::take(&mut self.records));
        let transaction = transaction_id(id);
        let applying = cdc::Applying { transaction: transaction.clone(), records };
        // Every involved tablet's Commit record says the same; so none says how many records the others carry.
        let involved = |&tablet: &_| cdc::InvolvedTablet { tablet: tablet_name(tablet), records: None };
        let involved = tablets.iter().map(involved).collect();
        let commit = cdc::Commit { transaction, commit_hybrid_time: time.to_u64(), involved };
        self.append(&mut step.batch, Record::Applying(applying))?;
        self.append(&mut step.batch, Record::Commit(commit))
    }

    /// Everything said so far is whole once this step is written.
    pub(crate) fn end(&self, step: &mut Step) -> Result {
        step.wal_end = Some(self.at);
        step.batch.put(Space::Wal, KeyKind::WalEnd.only(), encode(&(self.at.index, self.at.bytes, self.newest))?);
        Ok(())
    }

    /// A SafeTime record: everything committed at or below it has been carried.
    pub(crate) fn safe_time(&mut self, step: &mut Step, time: HybridTime) -> Result {
        let record = Record::SafeTime(cdc::SafeTime { hybrid_time: time.to_u64() });
        self.append(&mut step.batch, record)?;
        self.readers.note_safe_time(self.at.index, time, self.trimmed.index);
        self.end(step)
    }

    /// A Recopy record: rows come or go without Write records.
    pub(crate) fn recopy(&mut self, step: &mut Step) -> Result {
        self.append(&mut step.batch, Record::Recopy(cdc::Recopy::default()))?;
        self.end(step)
    }

    /// Trims what every reader has acknowledged, and what is more than `most_bytes`, in step with what was written since
    /// `before`. Where a first reader `needs_copy` in any case, nothing is kept for it.
    pub(crate) fn trim<S: Store>(
        &mut self,
        step: &mut Step,
        store: &S,
        before: WalPosition,
        needs_copy: bool,
        most_bytes: u64,
    ) -> Result {
        let acknowledged = match self.readers.acknowledged() {
            None if needs_copy => self.end.index,
            acknowledged => acknowledged.unwrap_or_default(),
        };
        let through = |index: u64| match store.get(Space::Wal, &keys::wal(index + 1))? {
            Some(next) => Ok::<_, TabletError>(decode::<StoredWal<'_>>("a WAL record", next.as_ref())?.before),
            None => Ok(self.end.bytes),
        };
        // The first place from here on up to which there are so many bytes.
        let first = |from: u64, bytes: u64| {
            let (mut from, mut above) = (from, self.end.index);
            while from < above {
                let middle = from.midpoint(above);
                if through(middle)? < bytes {
                    from = middle + 1;
                } else {
                    above = middle;
                }
            }
            Ok::<_, TabletError>(from)
        };
        // As few as make the rest small enough: whoever is nearly up to date goes on.
        let too_many = self.end.bytes.saturating_sub(most_bytes);
        let kept = acknowledged.min(self.end.index).max(self.trimmed.index);
        let most = if self.trimmed.bytes < too_many { first(kept, too_many)? } else { kept };
        // In step with what is written, in number or in bytes.
        let number = self.trimmed.index + (self.at.index - before.index) * TRIMMED_FOR_EACH;
        let bytes = self.trimmed.bytes + (self.at.bytes - before.bytes) * TRIMMED_FOR_EACH;
        let upto = if most > number { most.min(first(number, bytes)?) } else { most };
        if upto <= self.trimmed.index {
            return Ok(());
        }
        let bytes = through(upto)?;
        for index in self.trimmed.index + 1..=upto {
            step.batch.delete(Space::Wal, keys::wal(index));
        }
        self.trimmed = WalPosition { index: upto, bytes };
        Ok(())
    }

    /// Trims so many records more, of a WAL that is not written any more; whether there were any.
    pub(crate) fn trim_rest(&mut self, batch: &mut StoreBatch, most: u64) -> bool {
        let (from, upto) = (self.trimmed.index + 1, self.end.index.min(self.trimmed.index + most));
        (from..=upto).for_each(|index| batch.delete(Space::Wal, keys::wal(index)));
        // What is left is of use to nobody, and does not count.
        self.trimmed = WalPosition { index: upto, bytes: self.end.bytes };
        from <= upto
    }
}
