//! A service's answer as a batch, or what is wrong with it.

use super::entry::ServiceNames;
use super::fault::{RecordFault, ServiceFaults};
use super::tables::{AnnouncedTables, key_of};
use crate::coordinator::Terms;
use crate::limits::{CDC_AHEAD_SECONDS_MAX, CDC_RECORD_BYTES_MAX, SOURCE_TRANSACTION_ID_BYTES_MAX};
use crate::proto::cdc as pb;
use crate::proto::cdc::cdc_record::Record as PbRecord;
use crate::proto::wire::{Malformed, op_id, required};
use crate::record::{
    HybridTime, Involved, InvolvedTablet, OpId, Record, SourceBatch, SourceTransactionId, TableSchema, Write, WriteOp,
};
use crate::source::{Catalog, SourceError};
use prost::Message;
use std::sync::Arc;

/// Decodes the answers of one stream, in order.
pub struct CdcDecoder {
    /// Tablets whose streams have other names.
    renamed: ServiceNames,
    terms: Terms,
    tables: AnnouncedTables,
    /// Shapes that came without a position: the next record's is theirs, so that they reach every tablet before it.
    unplaced: Vec<TableSchema>,
    /// The stream's Split record was taken: nothing may follow it.
    pub(super) has_ended: bool,
    /// No record of this answer has a later time.
    latest: HybridTime,
}

impl CdcDecoder {
    /// For a stream that was just opened, among these streams of the configuration.
    #[must_use]
    pub fn new(mut streams: ServiceNames, terms: Terms, catalog: Arc<dyn Catalog>) -> Self {
        streams.retain(|tablet, stream| tablet != stream);
        Self {
            renamed: streams,
            terms,
            tables: AnnouncedTables::new(catalog),
            unplaced: Vec::new(),
            has_ended: false,
            latest: HybridTime::MAX,
        }
    }

    /// The batch of an answer to a request for what comes after `after`; nothing of it if anything in it is wrong.
    ///
    /// # Errors
    /// What breaks the protocol, and what the catalog said.
    pub async fn decode(
        &mut self,
        faults: &ServiceFaults,
        after: OpId,
        response: pb::GetCdcRecordsResponse,
    ) -> Result<SourceBatch, SourceError> {
        // Services that name no history never promised it.
        self.latest = match response.sent_at_micros {
            sent @ 1.. if !response.history.is_empty() => {
                HybridTime::from_micros(sent.saturating_add(CDC_AHEAD_SECONDS_MAX * 1_000_000))
            }
            _ => HybridTime::MAX,
        };
        for schema in response.schemas {
            let numbered = self.tables.learn(schema).await.map_err(|fault| faults.record(after, fault, None))?;
            self.unplaced.push(numbered);
        }
        let mut batch =
            SourceBatch { records: Vec::with_capacity(response.records.len()), upto: after, ..SourceBatch::default() };
        for record in response.records {
            let bytes = record.encoded_len();
            let at = op_id("records.at", record.at).map_err(|fault| faults.record(batch.upto, fault.into(), None))?;
            let refused = |fault| faults.record(at, fault, None);
            self.check_place(after, batch.upto, at).map_err(|fault| refused(RecordFault::Breaks("order", fault)))?;
            batch.upto = at;
            let record = match record.record {
                Some(PbRecord::Schema(schema)) => Record::Schema(self.tables.learn(schema).await.map_err(refused)?),
                Some(PbRecord::Write(mut write)) => {
                    let transaction = transaction("write.transaction", write.transaction.take());
                    let transaction = transaction.map_err(|fault| refused(fault.into()))?;
                    match self.write(at, write, bytes) {
                        Ok(write) => Record::Write { transaction, write },
                        Err(_) if self.terms.given_up.contains(&transaction) => continue,
                        Err(fault) => return Err(faults.record(at, fault, Some(&transaction))),
                    }
                }
                Some(PbRecord::Commit(mut commit)) => {
                    let transaction = transaction("commit.transaction", commit.transaction.take());
                    let transaction = transaction.map_err(|fault| refused(fault.into()))?;
                    self.commit(&transaction, commit).map_err(|fault| faults.record(at, fault, Some(&transaction)))?
                }
                // The poller has seen that the copy is newer.
                Some(PbRecord::Recopy(_)) => continue,
                other => self.record(other).map_err(refused)?,
            };
            if !self.unplaced.is_empty() {
                batch.records.extend(self.unplaced.drain(..).map(|schema| (at, Record::Schema(schema))));
            }
            batch.records.push((at, record));
            batch.bytes += bytes + size_of::<(OpId, Record)>();
        }
        let upto = op_id("upto", response.upto).map_err(|fault| faults.record(batch.upto, fault.into(), None))?;
        if upto < batch.upto {
            let fault = format!("`upto` is {upto}, below {}, which was reached", batch.upto);
            return Err(faults.record(batch.upto, RecordFault::Breaks("order", fault), None));
        }
        batch.upto = upto;
        batch.sent_at = HybridTime::from_micros(response.sent_at_micros);
        Ok(batch)
    }

    fn check_place(&self, after: OpId, last: OpId, at: OpId) -> Result<(), String> {
        if at <= after {
            return Err(format!("the record lies at or below {after}, the position asked for"));
        }
        if at == last {
            return Err("two records have this position".to_owned());
        }
        if at < last {
            return Err(format!("the positions go back from {last}"));
        }
        if self.has_ended {
            return Err("the record follows a Split record, which ends a stream".to_owned());
        }
        Ok(())
    }

    fn check_time(&self, time: HybridTime) -> Result<(), RecordFault> {
        if time > self.latest {
            let fault = format!("its time {time} lies more than {CDC_AHEAD_SECONDS_MAX} s after `sent_at_micros`");
            return Err(RecordFault::Breaks("limits", fault));
        }
        Ok(())
    }

    fn record(&mut self, record: Option<PbRecord>) -> Result<Record, RecordFault> {
        Ok(match record {
            Some(PbRecord::Created(created)) => {
                Record::Created { transaction: transaction("created.transaction", created.transaction)? }
            }
            Some(PbRecord::Pending(pending)) => {
                Record::Pending { transaction: transaction("pending.transaction", pending.transaction)? }
            }
            Some(PbRecord::Applying(applying)) => Record::Applying {
                transaction: transaction("applying.transaction", applying.transaction)?,
                records: applying.records,
                prepared_at: None,
                label: None,
            },
            Some(PbRecord::Aborted(aborted)) => {
                Record::Aborted { transaction: transaction("aborted.transaction", aborted.transaction)?, branch: None }
            }
            Some(PbRecord::SafeTime(safe)) => {
                let time = HybridTime::from_u64(safe.hybrid_time);
                if time == HybridTime::MAX {
                    return Err(Malformed::new("safe_time.hybrid_time", "promises that nothing ever comes").into());
                }
                self.check_time(time)?;
                self.terms.safe_time = self.terms.safe_time.max(time);
                Record::SafeTime { time }
            }
            Some(PbRecord::Split(split)) => {
                if split.children.is_empty() {
                    return Err(Malformed::new("split.children", "is empty").into());
                }
                self.has_ended = true;
                Record::Split { children: split.children.into_iter().map(|child| self.stream_of(child)).collect() }
            }
            _ => return Err(RecordFault::Unknown("a record")),
        })
    }

    /// The name of the stream that carries a tablet of the source.
    pub(super) fn stream_of(&self, tablet: String) -> String {
        self.renamed.get(&tablet).cloned().unwrap_or(tablet)
    }

    /// Whether nothing is taken of the transaction: the copy has it, or it was given up.
    pub(super) fn discards(&self, transaction: &SourceTransactionId, commit: &pb::Commit) -> bool {
        let Terms { copied_at, safe_time, given_up, .. } = &self.terms;
        // Behind such a SafeTime record it comes from a clock that went back, and the copy does not have it.
        let is_copied = safe_time < copied_at && (1..=copied_at.to_u64()).contains(&commit.commit_hybrid_time);
        is_copied || given_up.contains(transaction)
    }

    fn commit(&self, transaction: &SourceTransactionId, commit: pb::Commit) -> Result<Record, RecordFault> {
        if self.discards(transaction, &commit) {
            return Ok(Record::Aborted { transaction: transaction.clone(), branch: None });
        }
        let time = HybridTime::from_u64(commit.commit_hybrid_time);
        if time == HybridTime::MIN || time == HybridTime::MAX {
            return Err(Malformed::new("commit.commit_hybrid_time", "is no time that something commits at").into());
        }
        self.check_time(time)?;
        let mut named = commit.involved;
        named.sort_unstable_by(|one, other| one.tablet.cmp(&other.tablet));
        if let Some(twice) = named.windows(2).find(|pair| pair[0].tablet == pair[1].tablet) {
            return Err(Malformed::new("commit.involved", format!("names tablet {:?} twice", twice[0].tablet)).into());
        }
        let ours =
            |one: pb::InvolvedTablet| InvolvedTablet { tablet: self.stream_of(one.tablet), records: one.records };
        let involved = Involved::Listed(named.into_iter().map(ours).collect());
        Ok(Record::Commit { transaction: transaction.clone(), branch: None, time, involved })
    }

    fn write(&self, at: OpId, write: pb::Write, bytes: usize) -> Result<Write, RecordFault> {
        if bytes > CDC_RECORD_BYTES_MAX {
            let fault = format!("the record has {bytes} bytes, at most {CDC_RECORD_BYTES_MAX} are taken");
            return Err(RecordFault::Breaks("limits", fault));
        }
        let table = self.tables.get(&write.table)?;
        let op = match write.operation.ok_or(RecordFault::Unknown("a write"))? {
            pb::write::Operation::Put(row) => {
                let (row, fill_from) = table.row(&write.key, row)?;
                WriteOp::Put { row, fill_from, is_insert: false }
            }
            pb::write::Operation::Delete(pb::Delete {}) => table.check_deleted(&write.key).map(|()| WriteOp::Delete)?,
            pb::write::Operation::Truncate(_) if !write.key.is_empty() => {
                return Err(Malformed::new("write.key", "must be empty for a truncate").into());
            }
            pb::write::Operation::Truncate(_) if self.terms.is_child => {
                let fault =
                    "a child's truncate would leave its parent's rows: it must come as deletes, or as a Recopy record";
                return Err(RecordFault::Breaks("rows", fault.to_owned()));
            }
            pb::write::Operation::Truncate(pb::Truncate {}) => WriteOp::Truncate,
        };
        Ok(Write { at, table: table.id, key: key_of(&write.key), op })
    }
}

fn transaction(
    field: &'static str,
    transaction: Option<pb::SourceTransactionId>,
) -> Result<SourceTransactionId, Malformed> {
    let transaction = required(field, transaction)?;
    match transaction.id.len() {
        0 => Err(Malformed::new(field, "has an empty id")),
        1..=SOURCE_TRANSACTION_ID_BYTES_MAX => Ok(transaction.into()),
        bytes => Err(Malformed::new(
            field,
            format!("has an id of {bytes} bytes, at most {SOURCE_TRANSACTION_ID_BYTES_MAX} are taken"),
        )),
    }
}
