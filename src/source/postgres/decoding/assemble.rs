//! From pgoutput's messages to batches: the heart of this source, and pure.
//!
//! A transaction is sent when it ends, or in blocks before its end once it is large, so the position of its records is
//! the end position of the message that ends it, in stream order. What comes in becomes:
//!
//! | message | records, all in the term of its end position |
//! |---|---|
//! | COMMIT | the Writes, Applying, its markers, Commit: a transaction of one tablet |
//! | PREPARE | the Writes, Applying: a branch opens |
//! | COMMIT PREPARED | Commit, which names the branch that it ends |
//! | ROLLBACK PREPARED | Aborted, of that branch only |
//!
//! **Late PREPAREs.** What was prepared while the slot was being created is sent only at its COMMIT PREPARED, behind
//! later commits and with its old positions. A PREPARE whose end lies at or below the stream's position is
//! therefore kept until that COMMIT PREPARED, and takes its end position. (A server that sends an open branch again is
//! recognised by the branch's position.) A COMMIT PREPARED or ROLLBACK PREPARED that no known branch fits ends nothing
//! that this stream carried: a transaction that only locked rows sends no PREPARE, and one that was prepared before the
//! slot stood and rolled back sends its end alone.
//!
//! **Changed keys.** An update that changes a row's key sends no cells that stayed in TOAST. Its row is to be filled from
//! the old key's newest earlier write, which may live on another replica tablet; such a transaction goes out in chunks,
//! and such a row at the head of one, when everything before it has gone out.
//!
//! **Copied tables.** The slot's own snapshot waits for every running and prepared transaction, so whatever the slot
//! sends committed above it. A table that is copied again has a snapshot inside the stream: what committed at or below it
//! is in the copy and is sent all the same. A branch's records must go out at its PREPARE, when the position of its COMMIT
//! PREPARED, which decides that, is not known. So nothing is dropped here: the number of the transaction goes with its
//! records, and the copy says which numbers it has ([`crate::record::Seen`]).

mod open;

use super::gid::GidPattern;
use super::marker::marker;
use super::transaction::{KnownRelation, OpenTransaction, UntoldChange, begins_chunk};
use super::tuple::{Shape, UnreadableChange};
use crate::limits::{BATCH_BYTES, CHECKPOINT_IDLE_MS, CHUNK_BYTES};
use crate::planted::{Bug, planted};
use crate::record::{
    BranchId, HybridTime, Involved, Key, Marker, OpId, Record, SourceBatch, SourceTabletId, SourceTransactionId,
    StagedChunk, TableSchema, WriteOp,
};
use crate::source::{Resume, StreamEvent};
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// An open branch, found by its full gid.
struct OpenBranch {
    transaction: SourceTransactionId,
    opened: OpId,
}

/// A PREPARE that came late and waits for its COMMIT PREPARED.
struct LatePrepare {
    transaction: OpenTransaction,
    prepared_at: HybridTime,
}

/// Where a change came from, as the frame around its message says.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    /// Its place in the WAL.
    pub wal_at: u64,
    /// Its sub-transaction, within a streamed block.
    pub sub_xid: u32,
}

/// Assembles one connection's messages. Feed it in order; take what is ready with [`TransactionAssembler::poll`].
pub struct TransactionAssembler {
    name: String,
    stream: SourceTabletId,
    connection: u64,
    gids: GidPattern,
    /// The highest end position that came in order: what ends at or below it came late or was taken before.
    position: u64,
    branches: HashMap<String, OpenBranch>,
    late: HashMap<String, LatePrepare>,
    /// The transaction that is being sent whole, from its BEGIN to its end.
    current: Option<OpenTransaction>,
    streamed: HashMap<u32, OpenTransaction>,
    /// The streamed transaction whose block is being sent.
    block: Option<u32>,
    /// Every relation that was sent.
    relations: HashMap<u32, KnownRelation>,
    /// How many RELATION messages came.
    told: u64,
    /// Shapes that no record has said yet. The next branch says them: replica tablets fill unchanged cells by the names
    /// of columns, across versions.
    unsent_schemas: Vec<TableSchema>,
    batch: SourceBatch,
    head: OpId,
    /// The server's clock when a keepalive moved the position last.
    moved_at: Option<HybridTime>,
    /// Whether the server said since the last batch where it is: handed over even without news, because the age of its
    /// last answer is the lag of a stream that carries nothing.
    heard: bool,
    ready: VecDeque<StreamEvent>,
    /// Markers outside of ordinary transactions, since somebody asked.
    ignored_markers: u64,
}

impl TransactionAssembler {
    /// For a connection that resumes a stream. `connection` is a number that no other connection of the stream has.
    #[must_use]
    pub fn new(name: &str, gids: GidPattern, connection: u64, resume: &Resume) -> Self {
        let open = resume.open_branches.iter().map(|branch| {
            let id = || String::from_utf8_lossy(&branch.transaction.id).into_owned();
            let gid = branch.label.clone().unwrap_or_else(id);
            (gid, OpenBranch { transaction: branch.transaction.clone(), opened: branch.opened })
        });
        Self {
            name: name.to_owned(),
            stream: resume.stream,
            connection,
            gids,
            position: resume.after.term,
            branches: open.collect(),
            late: HashMap::new(),
            current: None,
            streamed: HashMap::new(),
            block: None,
            relations: HashMap::new(),
            told: 0,
            unsent_schemas: Vec::new(),
            batch: SourceBatch { upto: resume.after, ..SourceBatch::default() },
            head: OpId::ZERO,
            moved_at: None,
            heard: false,
            ready: VecDeque::new(),
            ignored_markers: 0,
        }
    }

    /// What is ready, in order. With `flush`, also a batch that has room left.
    pub fn poll(&mut self, flush: bool) -> Option<StreamEvent> {
        if self.ready.is_empty() && (flush || self.batch.bytes >= BATCH_BYTES) {
            self.flush();
        }
        self.ready.pop_front()
    }

    /// Whether a transaction is being sent before its end.
    #[must_use]
    pub fn is_amid_large(&self) -> bool {
        !self.streamed.is_empty()
    }

    /// A keepalive: everything that ends at or below `end` has been sent. Positions of zero and ones going back are
    /// ignored. From time to time it moves the position: only what is in the log is ever confirmed, and a server whose WAL
    /// carries nothing for us must not keep it for us.
    pub fn keepalive(&mut self, end: u64, sent_at: HybridTime) {
        self.batch.sent_at = self.batch.sent_at.max(sent_at);
        let since = sent_at.micros().saturating_sub(self.moved_at.get_or_insert(sent_at).micros());
        let between = self.current.is_none() && self.block.is_none();
        if end > self.position && between && since >= CHECKPOINT_IDLE_MS * 1000 {
            self.advance(end);
            self.moved_at = Some(sent_at);
        }
        self.head = self.head.max(if end == 0 { OpId::ZERO } else { OpId::end_of_term(end) });
        self.batch.head = self.head;
        self.heard = true;
    }

    /// The shape of a relation from here on: the answer to a RELATION message.
    pub fn relation(&mut self, relation: u32, shape: Arc<Shape>) {
        if !self.unsent_schemas.contains(&shape.schema) {
            self.unsent_schemas.push(shape.schema.clone());
        }
        self.learn(relation, Some(shape));
    }

    /// A relation that is not replicated: its changes are left out.
    pub fn exclude(&mut self, relation: u32) {
        self.learn(relation, None);
    }

    fn learn(&mut self, relation: u32, shape: Option<Arc<Shape>>) {
        let relations = match self.block.and_then(|xid| self.streamed.get_mut(&xid)) {
            Some(transaction) => &mut transaction.relations,
            None => &mut self.relations,
        };
        self.told += 1;
        relations.insert(relation, KnownRelation { number: self.told, shape });
    }

    /// The next message; a RELATION is answered with [`TransactionAssembler::relation`] instead.
    ///
    /// # Errors
    /// What does not fit what came before: the stream must stop.
    pub fn message(&mut self, change: Change, sent_at: HybridTime, message: Message) -> Result<(), String> {
        self.batch.sent_at = self.batch.sent_at.max(sent_at);
        match message {
            Message::Begin { xid, .. } => self.begin(xid),
            Message::BeginPrepare { xid, .. } => self.begin(xid),
            Message::Commit { end_lsn, timestamp, .. } => {
                let transaction = self.take_current("COMMIT")?;
                self.commit(transaction, end_lsn, super::frame::time(timestamp))
            }
            Message::Prepare { end_lsn, timestamp, gid, .. } => {
                let transaction = self.take_current("PREPARE")?;
                self.prepare(transaction, end_lsn, super::frame::time(timestamp), gid)
            }
            Message::CommitPrepared { end_lsn, timestamp, gid, .. } => {
                self.commit_prepared(end_lsn, super::frame::time(timestamp), &gid)
            }
            Message::RollbackPrepared { rollback_end_lsn, gid, .. } => {
                self.rollback_prepared(rollback_end_lsn, &gid);
                Ok(())
            }
            Message::StreamStart { xid, .. } => {
                self.check_none_begun(xid)?;
                self.streamed.entry(xid).or_insert_with(|| OpenTransaction::new(xid));
                self.block = Some(xid);
                Ok(())
            }
            Message::StreamStop => {
                // Between its blocks a transaction takes no memory, however many are under way.
                if let Some(mut transaction) = self.block.take().and_then(|xid| self.streamed.remove(&xid)) {
                    self.stage(&mut transaction);
                    self.streamed.insert(transaction.xid(), transaction);
                }
                Ok(())
            }
            Message::StreamCommit { xid, end_lsn, timestamp, .. } => {
                let transaction = self.take_streamed(xid, "STREAM COMMIT")?;
                self.commit(transaction, end_lsn, super::frame::time(timestamp))
            }
            Message::StreamPrepare { xid, end_lsn, timestamp, gid, .. } => {
                let transaction = self.take_streamed(xid, "STREAM PREPARE")?;
                self.prepare(transaction, end_lsn, super::frame::time(timestamp), gid)
            }
            Message::StreamAbort { xid, subtransaction_xid, .. } => {
                if xid == subtransaction_xid {
                    let ended = self.streamed.remove(&xid);
                    ended.iter().for_each(|transaction| self.discard(transaction));
                } else if let Some(transaction) = self.streamed.get_mut(&xid) {
                    let dropped = transaction.roll_back(self.connection, subtransaction_xid);
                    self.ready.extend(dropped.map(StreamEvent::Dropped));
                }
                Ok(())
            }
            Message::Insert { relation_id, tuple } => {
                let Some(shape) = self.shape(relation_id)? else { return Ok(()) };
                let place = (change.wal_at, self.transaction(&shape)?.nth_from(change.wal_at));
                match shape.insert(tuple, &self.name, place) {
                    Ok(inserted) => self.write(change.sub_xid, &shape, inserted, None),
                    Err(cause) => self.leave_out(change.sub_xid, &shape, cause),
                }
            }
            Message::Update { relation_id, old_tuple, new_tuple, .. } => {
                let Some(shape) = self.shape(relation_id)? else { return Ok(()) };
                let place = (change.wal_at, 0);
                let (old, key, op) = match shape.update(old_tuple, new_tuple, &self.name, place) {
                    Ok(updated) => updated,
                    Err(cause) => return self.leave_out(change.sub_xid, &shape, cause),
                };
                // The new row comes first: what did not change is filled from the old key's newest earlier write, and
                // that must not be this update's own delete. Not so a row without a key, which is sent whole: its old one
                // may hold what is unique on the replica.
                let (first, second) = match old {
                    Some((removed, gone @ WriteOp::Remove(_))) => ((removed, gone), Some((key, op))),
                    old => ((key, op), old),
                };
                self.write(change.sub_xid, &shape, first, second)
            }
            Message::Delete { relation_id, old_tuple, .. } => {
                let Some(shape) = self.shape(relation_id)? else { return Ok(()) };
                match shape.delete(old_tuple, &self.name) {
                    Ok(deleted) => self.write(change.sub_xid, &shape, deleted, None),
                    Err(cause) => self.leave_out(change.sub_xid, &shape, cause),
                }
            }
            Message::Truncate { relation_ids, .. } => {
                for relation in relation_ids {
                    let Some(shape) = self.shape(relation)? else { continue };
                    self.write(change.sub_xid, &shape, (Key::default(), WriteOp::Truncate), None)?;
                }
                Ok(())
            }
            Message::Message { flags, prefix, content, .. } => {
                if let Some(marker) = marker(&prefix, &content) {
                    self.mark(marker, flags & 1 == 1);
                }
                Ok(())
            }
            Message::Relation { .. } | Message::Type { .. } | Message::Origin { .. } => Ok(()),
        }
    }

    fn mark(&mut self, marker: Marker, is_transactional: bool) {
        match self.being_sent().filter(|_| is_transactional) {
            Some(transaction) => transaction.markers.push(marker),
            None => self.ignored_markers += 1,
        }
    }

    /// How many markers came outside of ordinary transactions since the last call.
    pub fn take_ignored_markers(&mut self) -> u64 {
        std::mem::take(&mut self.ignored_markers)
    }

    fn begin(&mut self, xid: u32) -> Result<(), String> {
        self.check_none_begun(xid)?;
        self.current = Some(OpenTransaction::new(xid));
        Ok(())
    }

    fn check_none_begun(&self, xid: u32) -> Result<(), String> {
        match (&self.current, self.block) {
            (None, None) => Ok(()),
            _ => Err(format!("transaction {xid} begins inside another one")),
        }
    }

    /// Writes, perhaps with another one of the same row. The two stay in one chunk: a replica that carries out one chunk and then
    /// the next would have the row under both keys in between, or under none.
    fn write(
        &mut self,
        sub_xid: u32,
        shape: &Arc<Shape>,
        (key, op): (Key, WriteOp),
        with: Option<(Key, WriteOp)>,
    ) -> Result<(), String> {
        let in_block = self.block.is_some();
        let connection = self.connection;
        let transaction = self.transaction(shape)?;
        let sub_xid = if in_block { sub_xid } else { transaction.xid() };
        let before = if begins_chunk(&op) { transaction.take_chunks(connection) } else { Vec::new() };
        transaction.push(sub_xid, shape, key, op);
        if let Some((key, op)) = with {
            transaction.push(sub_xid, shape, key, op);
        }
        let after = if transaction.bytes() >= CHUNK_BYTES { transaction.take_chunks(connection) } else { Vec::new() };
        self.hand_over(before);
        self.hand_over(after);
        Ok(())
    }

    /// A change cannot be told. Whether its transaction goes on without it is asked at its end: see [`TransactionAssembler::left_out`].
    fn leave_out(&mut self, sub_xid: u32, shape: &Shape, unreadable: UnreadableChange) -> Result<(), String> {
        let in_block = self.block.is_some();
        let transaction = self.transaction(shape)?;
        let sub_xid = if in_block { sub_xid } else { transaction.xid() };
        let table = shape.schema.name.clone();
        let message = format!("{table}: {}", unreadable.cause.message);
        let cause = unreadable.cause.with_message(message);
        transaction.leave_out(sub_xid, UntoldChange { cause, table, is_of_row: unreadable.is_of_row });
        Ok(())
    }

    /// What a transaction lacks that ends with this message, and where it ends; no position where it is only prepared. Nothing of
    /// one that was taken before.
    #[must_use]
    pub fn left_out(&self, message: &Message) -> Vec<(UntoldChange, Option<OpId>)> {
        let (transaction, end, is_prepared) = match message {
            Message::Commit { end_lsn, .. } => (self.current.as_ref(), *end_lsn, false),
            Message::Prepare { end_lsn, .. } => (self.current.as_ref(), *end_lsn, true),
            Message::StreamCommit { xid, end_lsn, .. } => (self.streamed.get(xid), *end_lsn, false),
            Message::StreamPrepare { xid, end_lsn, .. } => (self.streamed.get(xid), *end_lsn, true),
            _ => return Vec::new(),
        };
        // A PREPARE that comes late is taken at its COMMIT PREPARED.
        let comes = end > self.position || is_prepared;
        let at = (!is_prepared).then(|| OpId::end_of_term(end));
        let left_out = transaction.filter(|_| comes).into_iter().flat_map(OpenTransaction::left_out);
        left_out.map(|left_out| (left_out.clone(), at)).collect()
    }

    /// The transaction that a change belongs to.
    fn transaction(&mut self, shape: &Shape) -> Result<&mut OpenTransaction, String> {
        self.being_sent().ok_or_else(|| format!("a change of {} outside a transaction", shape.schema.name))
    }

    fn being_sent(&mut self) -> Option<&mut OpenTransaction> {
        match self.block {
            Some(xid) => self.streamed.get_mut(&xid),
            None => self.current.as_mut(),
        }
    }

    fn commit(&mut self, mut transaction: OpenTransaction, end: u64, time: HybridTime) -> Result<(), String> {
        if end <= self.position {
            self.discard(&transaction);
            return Ok(());
        }
        let (id, involved) = match transaction.branch_of.take() {
            Some(id) => (id, Involved::Discovered),
            None => (SourceTransactionId::ordinary(&self.name, transaction.xid()), Involved::OnlyThisStream),
        };
        let markers = std::mem::take(&mut transaction.markers);
        if !transaction.is_empty() || !markers.is_empty() {
            let mut index = self.branch(transaction, end, &id, None, None)?;
            for marker in markers {
                self.batch.records.push((OpId::new(end, index), Record::Marked { transaction: id.clone(), marker }));
                self.batch.bytes += RECORD_BYTES;
                index += 1;
            }
            // It ends its own branch: one that is never said to have ended is never forgotten.
            let branch = Some(BranchId { stream: self.stream, opened: OpId::new(end, 1) });
            let commit = Record::Commit { transaction: id, branch, time, involved };
            self.batch.records.push((OpId::new(end, index), commit));
        }
        self.advance(end);
        Ok(())
    }

    fn prepare(&mut self, transaction: OpenTransaction, end: u64, time: HybridTime, gid: String) -> Result<(), String> {
        if end <= self.position {
            let taken = self.branches.get(&gid).is_some_and(|open| open.opened.term == end);
            if taken || planted(Bug::LatePrepareDropped) {
                self.discard(&transaction);
            } else {
                self.late.insert(gid, LatePrepare { transaction, prepared_at: time });
            }
            return Ok(());
        }
        let id = SourceTransactionId::first(self.gids.transaction(&gid).as_bytes());
        self.branch(transaction, end, &id, Some(time), Some(&gid))?;
        self.branches.insert(gid, OpenBranch { transaction: id, opened: OpId::new(end, 1) });
        self.advance(end);
        Ok(())
    }

    fn commit_prepared(&mut self, end: u64, time: HybridTime, gid: &str) -> Result<(), String> {
        let late = self.late.remove(gid);
        if end <= self.position {
            late.iter().for_each(|late| self.discard(&late.transaction));
            return Ok(());
        }
        let ended = match (late, self.branches.remove(gid)) {
            (Some(late), _) => {
                let id = SourceTransactionId::first(self.gids.transaction(gid).as_bytes());
                let index = self.branch(late.transaction, end, &id, Some(late.prepared_at), Some(gid))?;
                Some((id, OpId::new(end, 1), index))
            }
            (None, Some(open)) => Some((open.transaction, open.opened, 1)),
            (None, None) => None,
        };
        if let Some((transaction, opened, index)) = ended {
            let branch = Some(BranchId { stream: self.stream, opened });
            let commit = Record::Commit { transaction, branch, time, involved: Involved::Discovered };
            self.batch.records.push((OpId::new(end, index), commit));
        }
        self.advance(end);
        Ok(())
    }

    fn rollback_prepared(&mut self, end: u64, gid: &str) {
        let late = self.late.remove(gid);
        late.iter().for_each(|late| self.discard(&late.transaction));
        if end <= self.position {
            return;
        }
        if let Some(open) = self.branches.remove(gid) {
            let branch = Some(BranchId { stream: self.stream, opened: open.opened });
            self.batch.records.push((OpId::new(end, 1), Record::Aborted { transaction: open.transaction, branch }));
        }
        self.advance(end);
    }

    /// Puts a branch's writes and its Applying record into the batch, and answers the index after it.
    fn branch(
        &mut self,
        mut transaction: OpenTransaction,
        end: u64,
        id: &SourceTransactionId,
        prepared_at: Option<HybridTime>,
        gid: Option<&str>,
    ) -> Result<u64, String> {
        self.ignored_markers += transaction.markers.len() as u64;
        if transaction.is_staged() {
            self.stage(&mut transaction);
            // What a batch adopts is taken before its records. Those before this branch may be of another one of the same
            // transaction, whose writes are not this one's.
            if !self.batch.records.is_empty() {
                self.flush();
            }
        }
        let said = self.unsent_schemas.drain(..).map(|schema| (OpId::new(end, 0), Record::Schema(schema)));
        self.batch.records.extend(said);
        let xid = transaction.xid();
        let ended = transaction.end(end, self.connection, id.clone());
        if ended.adopted.is_none() {
            self.batch.numbers.push((OpId::new(end, 1), xid));
        }
        let writes = ended.writes.into_iter();
        self.batch.records.extend(writes.map(|write| (write.at, Record::Write { transaction: id.clone(), write })));
        self.batch.adopted.extend(ended.adopted);
        let label = gid.filter(|gid| gid.as_bytes() != &id.id[..]).map(str::to_owned);
        let applying = Record::Applying { transaction: id.clone(), records: Some(ended.records), prepared_at, label };
        self.batch.records.push((OpId::new(end, ended.next_index), applying));
        self.batch.bytes += ended.bytes + RECORD_BYTES;
        Ok(ended.next_index + 1)
    }

    /// Hands a transaction's writes over in chunks, behind everything that ended before.
    fn stage(&mut self, transaction: &mut OpenTransaction) {
        let chunks = transaction.take_chunks(self.connection);
        self.hand_over(chunks);
    }

    /// It was rolled back, or it was taken before: what was handed over of it is not to wait for its end.
    fn discard(&mut self, transaction: &OpenTransaction) {
        self.ready.extend(transaction.dropped(self.connection).map(StreamEvent::Dropped));
    }

    fn hand_over(&mut self, chunks: Vec<StagedChunk>) {
        if !chunks.is_empty() {
            self.flush();
            self.ready.extend(chunks.into_iter().map(StreamEvent::Chunk));
        }
    }

    fn advance(&mut self, end: u64) {
        self.position = end;
        self.batch.upto = OpId::end_of_term(end);
        self.batch.bytes += RECORD_BYTES;
    }

    /// Closes the batch if it says anything.
    fn flush(&mut self) {
        let upto = self.batch.upto;
        if self.batch.head < upto {
            self.batch.head = OpId::ZERO;
        }
        if self.batch.bytes > 0 || std::mem::take(&mut self.heard) {
            let next = SourceBatch { upto, ..SourceBatch::default() };
            self.ready.push_back(StreamEvent::Batch(std::mem::replace(&mut self.batch, next)));
        }
    }

    fn take_current(&mut self, what: &str) -> Result<OpenTransaction, String> {
        self.current.take().ok_or_else(|| format!("{what} without a transaction"))
    }

    /// The server may not say again what it told this transaction of relations, after a PREPARE as after a COMMIT.
    fn take_streamed(&mut self, xid: u32, what: &str) -> Result<OpenTransaction, String> {
        let mut transaction =
            self.streamed.remove(&xid).ok_or_else(|| format!("{what} of transaction {xid}, which never began"))?;
        // Another transaction may have been told of a relation since, as it is by now.
        for (relation, told) in transaction.relations.drain() {
            let held = self.relations.entry(relation).or_insert_with(|| told.clone());
            if held.number < told.number {
                *held = told;
            }
        }
        Ok(transaction)
    }

    fn shape(&self, relation: u32) -> Result<Option<Arc<Shape>>, String> {
        let own = self.block.and_then(|xid| self.streamed.get(&xid)).and_then(|t| t.relations.get(&relation));
        let told = own.or_else(|| self.relations.get(&relation));
        let told = told.ok_or_else(|| format!("a change of relation {relation}, whose columns were never sent"))?;
        Ok(told.shape.clone())
    }
}

/// Bytes that a record without a row takes, about.
const RECORD_BYTES: usize = 96;

#[cfg(test)]
mod tests;
