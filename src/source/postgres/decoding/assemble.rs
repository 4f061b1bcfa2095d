//! Assembles pgoutput messages into batches. This is the core of the PostgreSQL source, and does no
//! I/O. `stream::decoded` feeds it the messages, and polls it for events.
//!
//! A record's position consists of a *term*, which is the WAL position at which its transaction
//! ends, and an index within that term. A *branch* is this server's share of a transaction. A
//! *chunk* holds writes that are emitted before their transaction ends, and so have no term yet.
//!
//! The server sends a transaction when it ends or, if it is large, in blocks before that. Its
//! records therefore take the end position of the message that ends it, which puts them in stream
//! order. Messages map to records as follows:
//!
//! | message | records, all in the term of its end position |
//! |---|---|
//! | COMMIT | Ordinary; with markers or chunks: the Writes, Applying, its markers, Commit |
//! | PREPARE | the Writes, Applying: a branch opens |
//! | COMMIT PREPARED | Commit, which names the branch that it ends |
//! | ROLLBACK PREPARED | Aborted, for that branch only |
//!
//! **Late PREPAREs.** A transaction that was prepared while the slot was being created is sent only
//! at its COMMIT PREPARED, after later commits and with its old positions. A PREPARE that ends at
//! or before the stream's position is therefore buffered until its COMMIT PREPARED, and takes that
//! end position. (An open branch that the server resends is recognized by its position.) A COMMIT
//! PREPARED or ROLLBACK PREPARED that matches no known branch is ignored: a transaction that only
//! locked rows sends no PREPARE, and one that was prepared before the slot existed and then rolled
//! back sends only its end.
//!
//! **Changed keys.** An update that changes a row's key does not send unchanged TOAST values. They
//! must be filled from the latest earlier write of the old key, which may be on another replica
//! tablet. Such a transaction is emitted in chunks, and such a row starts a new chunk, so that
//! everything before it has been emitted.
//!
//! **Copied tables.** The slot's own snapshot waits for every running and prepared transaction, so
//! everything that the slot sends committed after it. The snapshot of a recopied table, however, is
//! in the middle of the stream: transactions that committed at or before it are in the copy and are
//! also sent. A branch's records must be emitted at its PREPARE, but the position of its COMMIT
//! PREPARED, which decides whether it is in the copy, is not known yet. So nothing is dropped here:
//! the records carry their XID, and the copy reports which XIDs it contains
//! ([`untorn_core::record::XidSnapshot`]).

mod open;
mod writes;

use super::description::Description;
use super::error::ProtocolError;
use super::frame;
use super::gid::GidPattern;
use super::marker::marker;
use super::transaction::{KnownRelation, OpenTransaction, UnreplicableChange};
use super::tuple::TableLayout;
use crate::limits::CHECKPOINT_IDLE_MS;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use rustc_hash::FxHashMap;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use untorn_api::limits::BATCH_BYTES;
use untorn_api::source::{Resume, StreamEvent};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{
    BranchId, HybridTime, Involved, Marker, OpId, OrdinaryCommit, OrdinaryTransaction, Record,
    RowEncoder, SourceBatch, SourceTabletId, SourceTransactionId, StagedChunk, TableSchema,
};

/// An open branch, keyed by its full gid.
struct OpenBranch {
    transaction: SourceTransactionId,
    /// The position of the branch's first record, which identifies the branch within the stream.
    opened: OpId,
    /// Whether an earlier connection has received its PREPARE.
    is_inherited: bool,
}

/// A late PREPARE that waits for its COMMIT PREPARED.
struct LatePrepare {
    transaction: OpenTransaction,
    prepared_at: HybridTime,
}

/// The origin of a change, from the frame that contains its message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    /// The change's position in the WAL.
    pub wal_at: u64,
    /// The change's subtransaction, within a streamed block.
    pub sub_xid: u32,
}

/// Assembles one connection's messages. Feed them in order, and collect the results with
/// [`TransactionAssembler::poll`].
pub struct TransactionAssembler {
    name: Arc<str>,
    encoder: RowEncoder,
    stream: SourceTabletId,
    /// Tags the chunks, to tell them from those that another connection emitted for the same XID.
    connection: u64,
    gids: GidPattern,
    /// The highest end position that arrived in order. Anything that ends at or before it is late
    /// or a duplicate.
    position: u64,
    /// The prepared transactions that have been emitted and have not ended, by gid.
    branches: HashMap<String, OpenBranch>,
    /// The late PREPAREs, by gid.
    late: HashMap<String, LatePrepare>,
    /// The non-streamed transaction that is being sent, from its BEGIN to its end.
    current: Option<OpenTransaction>,
    /// The transactions that the server is sending in blocks before their end, by XID.
    streamed: HashMap<u32, OpenTransaction>,
    /// The streamed transaction whose block is being sent.
    block: Option<u32>,
    /// Every relation that was sent.
    relations: FxHashMap<u32, KnownRelation>,
    /// The number of RELATION messages received.
    relation_messages: u64,
    /// Schemas that have not been emitted as records yet. The next branch emits them, because
    /// replica tablets fill unchanged cells by column name, across versions.
    unsent_schemas: Vec<TableSchema>,
    /// The batch that is being filled.
    batch: SourceBatch,
    /// The highest position that a keepalive has reported.
    head: OpId,
    /// The server's clock when a keepalive moved the position last.
    advanced_at: Option<HybridTime>,
    /// Whether a keepalive has arrived since the last batch. If so, even an empty batch is emitted,
    /// because the lag of an idle stream is the age of the server's last response.
    got_keepalive: bool,
    /// The finished events, in the order in which `poll` returns them.
    ready: VecDeque<StreamEvent>,
    /// The number of markers outside ordinary transactions since the count was last taken.
    ignored_markers: u64,
}

impl TransactionAssembler {
    /// Creates the assembler for a connection that resumes a stream. `connection` must be unique
    /// among the stream's connections.
    #[must_use]
    pub fn new(name: &str, gids: GidPattern, connection: u64, resume: &Resume) -> Self {
        let mut branches = HashMap::new();
        for branch in &resume.open_branches {
            // A branch has a label unless its gid is its transaction's ID.
            let gid = match &branch.label {
                Some(label) => label.clone(),
                None => String::from_utf8_lossy(&branch.transaction.id).into_owned(),
            };
            let transaction = branch.transaction.clone();
            branches
                .insert(gid, OpenBranch { transaction, opened: branch.opened, is_inherited: true });
        }

        Self {
            name: name.into(),
            encoder: RowEncoder::default(),
            stream: resume.stream,
            connection,
            gids,
            position: resume.after.term,
            branches,
            late: HashMap::new(),
            current: None,
            streamed: HashMap::new(),
            block: None,
            relations: FxHashMap::default(),
            relation_messages: 0,
            unsent_schemas: Vec::new(),
            batch: SourceBatch { upto: resume.after, ..SourceBatch::default() },
            head: OpId::ZERO,
            advanced_at: None,
            got_keepalive: false,
            ready: VecDeque::new(),
            ignored_markers: 0,
        }
    }

    /// Returns the next event that is ready. With `flush`, also returns a batch that is not full.
    pub fn poll(&mut self, flush: bool) -> Option<StreamEvent> {
        if self.ready.is_empty() && (flush || self.batch.bytes >= BATCH_BYTES) {
            self.flush();
        }
        self.ready.pop_front()
    }

    /// Whether a large transaction is being streamed before its end.
    #[must_use]
    pub fn has_streamed_transaction(&self) -> bool {
        !self.streamed.is_empty()
    }

    /// Handles a keepalive: everything that ends at or before `end` has been sent. Positions that
    /// are zero or go backward are ignored. Occasionally it advances the position, because only
    /// logged positions are confirmed, and a server must not retain WAL that has nothing for this
    /// stream.
    pub fn keepalive(&mut self, end: u64, sent_at: HybridTime) {
        self.batch.sent_at = self.batch.sent_at.max(sent_at);

        // Each advance costs an entry in the transaction log, so keepalives advance the position
        // only at intervals. The head below is always updated.
        let advanced_at = self.advanced_at.get_or_insert(sent_at);
        let idle_micros = sent_at.micros().saturating_sub(advanced_at.micros());
        let is_due = idle_micros >= CHECKPOINT_IDLE_MS * 1000;
        let is_between_transactions = self.current.is_none() && self.block.is_none();
        if end > self.position && is_between_transactions && is_due {
            self.advance(end);
            self.advanced_at = Some(sent_at);
        }

        if end != 0 {
            self.head = self.head.max(OpId::end_of_term(end));
        }
        self.batch.head = self.head;
        self.got_keepalive = true;
    }

    /// Sets a relation's layout from now on, in response to a RELATION message.
    pub fn relation(&mut self, relation: u32, layout: Arc<TableLayout>) {
        self.describe(relation, Some(layout), Description::default());
    }

    /// Like [`Self::relation`], with the rest of the message. Without a layout, the relation is not
    /// replicated, and its changes are ignored.
    pub fn describe(
        &mut self,
        relation: u32,
        layout: Option<Arc<TableLayout>>,
        description: Description,
    ) {
        if let Some(layout) = &layout
            && !self.unsent_schemas.contains(&layout.schema)
        {
            self.unsent_schemas.push(layout.schema.clone());
        }

        // A streamed transaction may have altered the table, which other transactions cannot see.
        let relations = match self.block.and_then(|xid| self.streamed.get_mut(&xid)) {
            Some(transaction) => &mut transaction.relations,
            None => &mut self.relations,
        };
        self.relation_messages += 1;
        let description = Arc::new(description);
        let known = KnownRelation { sequence: self.relation_messages, layout, description };
        relations.insert(relation, known);
    }

    /// Handles the next message. For a RELATION message, call [`TransactionAssembler::relation`]
    /// instead.
    ///
    /// # Errors
    /// The message is inconsistent with earlier ones. The stream must stop.
    pub fn message(
        &mut self,
        change: Change,
        sent_at: HybridTime,
        message: &Message,
    ) -> Result<(), ProtocolError> {
        self.batch.sent_at = self.batch.sent_at.max(sent_at);
        match *message {
            Message::Begin { xid, .. } | Message::BeginPrepare { xid, .. } => self.begin(xid)?,
            Message::Commit { end_lsn, timestamp, .. } => {
                let transaction = self.take_current("COMMIT")?;
                self.commit(transaction, end_lsn, frame::time(timestamp));
            }
            Message::Prepare { end_lsn, timestamp, ref gid, .. } => {
                let transaction = self.take_current("PREPARE")?;
                self.prepare(transaction, end_lsn, frame::time(timestamp), gid.clone());
            }
            Message::CommitPrepared { xid, end_lsn, timestamp, ref gid, .. } => {
                self.batch.committed.push(xid);
                self.commit_prepared(end_lsn, frame::time(timestamp), gid);
            }
            Message::RollbackPrepared { rollback_end_lsn, ref gid, .. } => {
                self.rollback_prepared(rollback_end_lsn, gid);
            }

            Message::StreamStart { xid, .. } => self.start_block(xid)?,
            Message::StreamStop => self.stop_block(),
            Message::StreamCommit { xid, end_lsn, timestamp, .. } => {
                let transaction = self.take_streamed(xid, "STREAM COMMIT")?;
                self.commit(transaction, end_lsn, frame::time(timestamp));
            }
            Message::StreamPrepare { xid, end_lsn, timestamp, ref gid, .. } => {
                let transaction = self.take_streamed(xid, "STREAM PREPARE")?;
                self.prepare(transaction, end_lsn, frame::time(timestamp), gid.clone());
            }
            Message::StreamAbort { xid, subtransaction_xid, .. } => {
                self.abort_streamed(xid, subtransaction_xid);
            }

            Message::Insert { relation_id, ref tuple } => {
                self.insert(change, relation_id, tuple)?
            }
            Message::Update { relation_id, ref old_tuple, ref new_tuple, .. } => {
                self.update(change, relation_id, old_tuple.as_ref(), new_tuple)?;
            }
            Message::Delete { relation_id, ref old_tuple, .. } => {
                self.delete(change, relation_id, old_tuple)?;
            }
            Message::Truncate { ref relation_ids, .. } => self.truncate(change, relation_ids)?,
            Message::Message { flags, ref prefix, ref content, .. } => {
                if let Some(transaction) = self.active_transaction() {
                    transaction.has_messages = true;
                }
                if let Some(marker) = marker(prefix, content) {
                    self.add_marker(marker, flags);
                }
            }
            // The caller handles relations and types. Origins have no effect.
            Message::Relation { .. } | Message::Type { .. } | Message::Origin { .. } => {}
        }
        Ok(())
    }

    fn start_block(&mut self, xid: u32) -> Result<(), ProtocolError> {
        self.check_none_open(xid)?;
        self.streamed.entry(xid).or_insert_with(|| OpenTransaction::new(xid));
        self.block = Some(xid);
        Ok(())
    }

    /// Ends a block and emits its writes. A transaction's writes thus use no memory between its
    /// blocks, however many transactions are in progress.
    fn stop_block(&mut self) {
        let Some(xid) = self.block.take() else { return };
        if let Some(mut transaction) = self.streamed.remove(&xid) {
            self.stage(&mut transaction);
            self.streamed.insert(xid, transaction);
        }
    }

    /// Rolls back a subtransaction of a streamed transaction, or all of it if the XIDs are equal.
    fn abort_streamed(&mut self, xid: u32, sub_xid: u32) {
        if xid == sub_xid {
            if let Some(transaction) = self.streamed.remove(&xid) {
                self.discard(&transaction);
            }
        } else if let Some(transaction) = self.streamed.get_mut(&xid) {
            let dropped = transaction.roll_back(self.connection, sub_xid);
            self.ready.extend(dropped.map(StreamEvent::Dropped));
        }
    }

    fn add_marker(&mut self, marker: Marker, message_flags: u8) {
        // A nontransactional message is sent even if its transaction rolls back, so it cannot mark
        // that transaction.
        let is_transactional = message_flags & 1 == 1;
        match self.active_transaction() {
            Some(transaction) if is_transactional => transaction.markers.push(marker),
            _ => self.ignored_markers += 1,
        }
    }

    /// Returns how many markers arrived outside ordinary transactions since the last call.
    pub fn take_ignored_markers(&mut self) -> u64 {
        std::mem::take(&mut self.ignored_markers)
    }

    fn begin(&mut self, xid: u32) -> Result<(), ProtocolError> {
        self.check_none_open(xid)?;
        self.current = Some(OpenTransaction::new(xid));
        Ok(())
    }

    fn check_none_open(&self, xid: u32) -> Result<(), ProtocolError> {
        if self.current.is_some() || self.block.is_some() {
            return Err(ProtocolError::NestedTransaction { xid });
        }
        Ok(())
    }

    /// Returns the unreplicable changes of the transaction that this message ends, each with the
    /// end position (`None` for a PREPARE). Returns nothing for a commit that was already
    /// processed.
    #[must_use]
    pub fn left_out(&self, message: &Message) -> Vec<(UnreplicableChange, Option<OpId>)> {
        let (transaction, commit_end) = match message {
            Message::Commit { end_lsn, .. } => (self.current.as_ref(), Some(*end_lsn)),
            Message::Prepare { .. } => (self.current.as_ref(), None),
            Message::StreamCommit { xid, end_lsn, .. } => (self.streamed.get(xid), Some(*end_lsn)),
            Message::StreamPrepare { xid, .. } => (self.streamed.get(xid), None),
            _ => return Vec::new(),
        };
        let Some(transaction) = transaction else { return Vec::new() };

        // Only a commit is recognized as a duplicate by its position. A PREPARE at an old position
        // may be a late one, which is processed at its COMMIT PREPARED.
        if commit_end.is_some_and(|end| end <= self.position) {
            return Vec::new();
        }
        let end = commit_end.map(OpId::end_of_term);
        transaction.left_out().map(|change| (change.clone(), end)).collect()
    }

    /// Returns the transaction whose changes are arriving, whether or not it is streamed.
    fn active_transaction(&mut self) -> Option<&mut OpenTransaction> {
        match self.block {
            Some(xid) => self.streamed.get_mut(&xid),
            None => self.current.as_mut(),
        }
    }

    /// Handles the COMMIT of a transaction that was not prepared. A duplicate is discarded.
    fn commit(&mut self, mut transaction: OpenTransaction, end: u64, time: HybridTime) {
        if end <= self.position {
            self.discard(&transaction);
            return;
        }

        self.batch.committed.push(transaction.xid());
        if transaction.is_ordinary() {
            self.push_ordinary(transaction, end, time);
            self.advance(end);
            return;
        }

        let has_only_writes = !transaction.has_messages && transaction.branch_of.is_none();
        let before = self.batch.upto;

        // With Citus, an ordinary COMMIT can be a branch of a two-phase transaction. See `join`.
        let (id, involved) = match transaction.branch_of.take() {
            Some(id) => (id, Involved::Discovered),
            None => (
                SourceTransactionId::ordinary(&self.name, transaction.xid()),
                Involved::OnlyThisStream,
            ),
        };

        // A transaction without writes is still emitted if it has a marker, because the other parts
        // wait for it.
        let markers = std::mem::take(&mut transaction.markers);
        if !transaction.is_empty() || !markers.is_empty() {
            let mut index = self.push_branch(transaction, end, &id, None, None);
            for marker in markers {
                self.batch.records.push((
                    OpId::new(end, index),
                    Record::Marked { transaction: id.clone(), marker },
                ));
                self.batch.bytes += RECORD_BYTES;
                index += 1;
            }
            // The Commit record names its own branch, because a branch that is never reported as
            // ended is never garbage-collected.
            let branch = Some(BranchId { stream: self.stream, opened: OpId::new(end, 1) });
            let commit = Record::Commit { transaction: id, branch, time, involved };
            self.batch.records.push((OpId::new(end, index), commit));
        }
        self.advance(end);

        // A transaction that may become volatile ends its batch (rule "volatile").
        if has_only_writes
            && let Some(origin) = self.batch.adopted.last_mut()
            && origin.opened.term == end
        {
            origin.resendable_after = Some(before);
            self.flush();
        }
    }

    fn push_ordinary(&mut self, transaction: OpenTransaction, end: u64, time: HybridTime) {
        self.push_schemas(end);
        self.batch.bytes += transaction.bytes();
        let xid = transaction.xid();
        let writes = transaction.into_writes(end);
        // A transaction with more writes than fit into a chunk is not ordinary.
        let commit = OrdinaryCommit { end, xid, time, writes: writes.len() as u32 };
        let ordinary = OrdinaryTransaction { server: Arc::clone(&self.name), commit, writes };
        self.batch.records.push((commit.position(), Record::Ordinary(ordinary)));
    }

    fn push_schemas(&mut self, end: u64) {
        // Writes are numbered from 1, so index 0 puts the schemas before them.
        for schema in self.unsent_schemas.drain(..) {
            self.batch.records.push((OpId::new(end, 0), Record::Schema(schema)));
        }
    }

    /// Handles a PREPARE, which opens a branch unless it is late or a duplicate.
    fn prepare(&mut self, transaction: OpenTransaction, end: u64, time: HybridTime, gid: String) {
        if end <= self.position {
            if planted(Bug::LatePrepareDropped) {
                self.discard(&transaction);
                return;
            }

            // An open branch with this gid and position was emitted before. Anything else is late,
            // and gets its position at its COMMIT PREPARED.
            let is_duplicate = self.branches.get(&gid).is_some_and(|open| open.opened.term == end);
            if is_duplicate {
                self.discard(&transaction);
            } else {
                self.late.insert(gid, LatePrepare { transaction, prepared_at: time });
            }
            return;
        }

        // The transaction's ID is the part of the gid that its branches on all servers share.
        let id = SourceTransactionId::first(self.gids.transaction(&gid).as_bytes());
        self.push_branch(transaction, end, &id, Some(time), Some(&gid));
        let branch = OpenBranch { transaction: id, opened: OpId::new(end, 1), is_inherited: false };
        self.branches.insert(gid, branch);
        self.advance(end);
    }

    /// Handles a COMMIT PREPARED. If the gid is unknown, only the position advances.
    fn commit_prepared(&mut self, end: u64, time: HybridTime, gid: &str) {
        let late = self.late.remove(gid);
        // The commit is a duplicate, and so is any PREPARE that was resent with it.
        if end <= self.position {
            if let Some(late) = late {
                self.discard(&late.transaction);
            }
            return;
        }

        let open = self.branches.remove(gid);
        if let Some(LatePrepare { transaction, prepared_at }) = late {
            // The branch opens and ends in the same term.
            let id = SourceTransactionId::first(self.gids.transaction(gid).as_bytes());
            let index = self.push_branch(transaction, end, &id, Some(prepared_at), Some(gid));
            let branch =
                OpenBranch { transaction: id, opened: OpId::new(end, 1), is_inherited: false };
            self.push_branch_commit(branch, gid, OpId::new(end, index), time);
        } else if let Some(branch) = open {
            self.push_branch_commit(branch, gid, OpId::new(end, 1), time);
        }
        self.advance(end);
    }

    /// Adds the Commit record that ends a prepared branch to the batch.
    fn push_branch_commit(&mut self, branch: OpenBranch, gid: &str, at: OpId, time: HybridTime) {
        let involved =
            if self.gids.is_unique(gid) { Involved::Discovered } else { Involved::Guessed };
        let commit = Record::Commit {
            transaction: branch.transaction,
            branch: Some(BranchId { stream: self.stream, opened: branch.opened }),
            time,
            involved,
        };
        self.batch.records.push((at, commit));
    }

    fn rollback_prepared(&mut self, end: u64, gid: &str) {
        // A late PREPARE has opened no branch, so it needs no Aborted record.
        if let Some(late) = self.late.remove(gid) {
            self.discard(&late.transaction);
        }
        if end <= self.position {
            return;
        }
        if let Some(open) = self.branches.remove(gid) {
            let branch = Some(BranchId { stream: self.stream, opened: open.opened });
            self.batch.records.push((
                OpId::new(end, 1),
                Record::Aborted { transaction: open.transaction, branch },
            ));
        }
        self.advance(end);
    }

    /// Adds a branch's writes and its Applying record to the batch, and returns the next index.
    /// `prepared_at` and `gid` are `None` for an ordinary commit.
    fn push_branch(
        &mut self,
        mut transaction: OpenTransaction,
        end: u64,
        id: &SourceTransactionId,
        prepared_at: Option<HybridTime>,
        gid: Option<&str>,
    ) -> u64 {
        // An ordinary commit has taken its markers, so these belong to a prepared transaction.
        self.ignored_markers += transaction.markers.len() as u64;
        if transaction.is_staged() {
            self.stage(&mut transaction);
            // A batch's adopted chunks are processed before its records. Earlier records may belong
            // to another branch of the same transaction, whose writes must not be counted for this
            // one.
            if !self.batch.records.is_empty() {
                self.flush();
            }
        }

        self.push_schemas(end);

        let xid = transaction.xid();
        let ended = transaction.end(end, self.connection, id.clone());

        // The XID shows whether a copy already contains the writes. Chunks carry their own.
        if ended.adopted.is_none() {
            self.batch.xids.push((OpId::new(end, 1), xid));
        }
        let writes = ended.writes.into_iter();
        self.batch.records.extend(
            writes.map(|write| (write.at, Record::Write { transaction: id.clone(), write })),
        );
        self.batch.adopted.extend(ended.adopted);

        // The label lets a later connection find the branch by its full gid. It also tells the
        // leader that the other branches have no other ID.
        let is_recognized =
            |gid: &&str| gid.as_bytes() != &id.id[..] || self.gids.recognize(gid).is_some();
        let label = gid.filter(is_recognized).map(str::to_owned);
        let applying = Record::Applying {
            transaction: id.clone(),
            records: Some(ended.records),
            prepared_at,
            label,
        };
        self.batch.records.push((OpId::new(end, ended.next_index), applying));
        self.batch.bytes += ended.bytes + RECORD_BYTES;
        ended.next_index + 1
    }

    /// Emits a transaction's writes as chunks, after everything that ended earlier.
    fn stage(&mut self, transaction: &mut OpenTransaction) {
        let chunks = transaction.take_chunks(self.connection);
        self.emit_chunks(chunks);
    }

    /// Drops the emitted chunks of a transaction that was rolled back or is a duplicate, so that
    /// they do not wait for its end.
    fn discard(&mut self, transaction: &OpenTransaction) {
        self.ready.extend(transaction.dropped(self.connection).map(StreamEvent::Dropped));
    }

    fn emit_chunks(&mut self, chunks: Vec<StagedChunk>) {
        if !chunks.is_empty() {
            // The transactions that ended earlier must be emitted first.
            self.flush();
            self.ready.extend(chunks.into_iter().map(StreamEvent::Chunk));
        }
    }

    /// Moves the stream's position to `end`.
    fn advance(&mut self, end: u64) {
        self.position = end;
        self.batch.upto = OpId::end_of_term(end);

        // A nonzero size makes `flush` emit the new position, even without records.
        self.batch.bytes += RECORD_BYTES;
    }

    /// Emits the current batch if it has anything to report.
    fn flush(&mut self) {
        let upto = self.batch.upto;
        // A head that the batch has passed says nothing about the server's position.
        if self.batch.head < upto {
            self.batch.head = OpId::ZERO;
        }
        if self.batch.bytes == 0 {
            if !self.got_keepalive {
                return;
            }
            self.got_keepalive = false;
        }

        let next = SourceBatch { upto, ..SourceBatch::default() };
        let batch = std::mem::replace(&mut self.batch, next);
        self.ready.push_back(StreamEvent::Batch(batch));
    }

    fn take_current(&mut self, message: &'static str) -> Result<OpenTransaction, ProtocolError> {
        self.current.take().ok_or(ProtocolError::EndWithoutTransaction { message })
    }

    /// Removes a streamed transaction and merges its relations into the connection's, because the
    /// server may not resend them after a PREPARE or COMMIT.
    fn take_streamed(
        &mut self,
        xid: u32,
        message: &'static str,
    ) -> Result<OpenTransaction, ProtocolError> {
        let Some(mut transaction) = self.streamed.remove(&xid) else {
            return Err(ProtocolError::UnknownTransaction { message, xid });
        };
        // Another transaction may have received a newer description of the relation since.
        for (relation, known) in transaction.relations.drain() {
            let current = self.relations.entry(relation).or_insert_with(|| known.clone());
            if current.sequence < known.sequence {
                *current = known;
            }
        }
        Ok(transaction)
    }

    /// Returns a relation's layout as the arriving transaction sees it, or `None` if the relation
    /// is not replicated.
    pub(crate) fn layout(&self, relation: u32) -> Result<Option<Arc<TableLayout>>, ProtocolError> {
        let known = self.known(relation).ok_or(ProtocolError::UnknownRelation { relation })?;
        Ok(known.layout.clone())
    }

    fn known(&self, relation: u32) -> Option<&KnownRelation> {
        let streamed = self.block.and_then(|xid| self.streamed.get(&xid));
        let own = streamed.and_then(|transaction| transaction.relations.get(&relation));
        own.or_else(|| self.relations.get(&relation))
    }
}

/// The approximate size of a record without a row.
const RECORD_BYTES: usize = 96;

#[cfg(test)]
mod tests;
