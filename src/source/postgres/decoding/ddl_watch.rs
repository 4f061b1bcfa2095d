//! Collects the signs that a transaction changes the schema, until it ends. The server may send its
//! changes long before the catalog shows them.
//!
//! The signs are *notes*, which untorn's event triggers write into the WAL, and RELATION messages
//! that differ from the publication as it was last read. The stream shows every message to
//! `DdlWatch`, and `stream::schema_changes` passes the results on to the transaction leader.

use super::drop_notes::DropNotes;
use crate::postgres::tables::relation::Relation;
use crate::postgres::tables::reporter::Coverage;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use untorn_capture::triggers::PREFIX;
use untorn_capture::triggers::notes::{COLUMNS_NOTE, DROP_NOTE, Notes, REWRITE_NOTE};
use untorn_core::coordinator::{DropNote, RewriteNote};
use untorn_core::record::TableId;

/// The memory limit for the definitions in the notes of all unannounced transactions.
pub(super) const DEFINITIONS_BYTES_MAX: usize = 32 << 20;

/// How far a transaction had come in the WAL when the server sent it.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Phase {
    InProgress,
    Prepared,
    #[default]
    Committed,
}

/// A transaction that the server has sent, in whole or in part.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SentTransaction {
    pub(crate) xid: u32,
    pub(crate) phase: Phase,
}

/// A partition whose rows are sent under the name of an ancestor. The fields are OIDs.
#[derive(Clone, Copy)]
pub(crate) struct SentPartition {
    pub(crate) root: u32,
    pub(crate) partition: u32,
}

/// A committed transaction that has sent notes.
pub(crate) struct NotedTransaction {
    pub(crate) xid: u32,
    /// Its end in the WAL.
    pub(crate) end: u64,
    pub(crate) notes: Notes,
    /// `None` until the transaction has been added to the publication's timeline.
    pub(crate) coverage: Option<Coverage>,
}

/// A message that an event trigger may have written.
pub(crate) enum NoteKind<'a> {
    /// The unverified columns of some tables. See `History`.
    Columns(&'a [u8]),
    /// A column was dropped.
    Drop(DropNote),
    /// A table was rewritten.
    Rewrite(RewriteNote),
    /// Unverified content, which may be a mark or definitions. See `Notes`.
    Other(&'a [u8]),
}

/// Returns the note in a message, if the message has the prefix of this role's event triggers.
pub(crate) fn note_of<'a>(message: &'a Message, role: &str) -> Option<NoteKind<'a>> {
    let Message::Message { flags, prefix, content, .. } = message else { return None };
    let is_transactional = flags & 1 == 1;
    if !is_transactional || prefix.strip_prefix(PREFIX) != Some(role) {
        return None;
    }

    if let Some(encoded) = content.strip_prefix(COLUMNS_NOTE.as_bytes()) {
        return Some(NoteKind::Columns(encoded));
    }
    let text_after = |tag: &str| str::from_utf8(content.strip_prefix(tag.as_bytes())?).ok();
    if let Some(note) = text_after(DROP_NOTE).and_then(DropNote::parse) {
        return Some(NoteKind::Drop(note));
    }
    if let Some(note) = text_after(REWRITE_NOTE).and_then(RewriteNote::parse) {
        return Some(NoteKind::Rewrite(note));
    }
    Some(NoteKind::Other(content))
}

/// The signs of schema changes that one connection has received.
///
/// The `open_` fields hold them by XID until their transaction ends. They then move to the public
/// fields, which the stream empties as it tells the transaction leader about them.
#[derive(Default)]
pub(crate) struct DdlWatch {
    /// The transaction whose changes are arriving.
    pub(crate) current: SentTransaction,
    /// Whether `current` has committed on the server, and its COMMIT message has yet to arrive.
    is_committing: bool,
    open_notes: HashMap<u32, Notes>,
    pub(crate) drops: DropNotes,
    open_relations: HashMap<u32, BTreeMap<u32, Relation>>,
    open_truncated: HashMap<u32, Vec<TableId>>,
    open_partitions: HashMap<u32, Vec<SentPartition>>,
    /// The partitions that ended transactions have written to, each time the server described one.
    pub(crate) partitions: Vec<(SentTransaction, SentPartition)>,
    open_rewritten: HashMap<u32, BTreeSet<RewriteNote>>,
    /// The rewrite notes of committed transactions, each with the transaction's XID.
    pub(crate) rewritten: BTreeSet<(u32, RewriteNote)>,
    /// The tables that may get changes which the stream does not carry. Rewrites by prepared
    /// transactions are included, because the commit may arrive on a later connection that has not
    /// seen their notes.
    pub(crate) unreliable: BTreeSet<RewriteNote>,
    /// The uncommitted transactions that have sent columns which the publication does not list.
    open_altering: HashSet<u32>,
    /// Whether a transaction from `open_altering` has committed.
    pub(crate) has_altered: bool,
    /// The committed transactions with notes. The notes are unverified, and may be forged.
    pub(crate) notes: Vec<NotedTransaction>,
    /// The tables that the publication lacked while an ended transaction wrote to them.
    pub(crate) relations: Vec<Relation>,
    /// The transactions that `has_altered`, `rewritten` and `relations` come from.
    pub(crate) ended: Vec<SentTransaction>,
    /// The tables that ended transactions have truncated.
    pub(crate) truncated: Vec<TableId>,
}

impl DdlWatch {
    /// Creates the watch for a connection that continues after this position in the WAL.
    pub(crate) fn after(position: u64) -> Self {
        Self { drops: DropNotes::after(position), ..Self::default() }
    }

    /// Records the stream's next message. `role` is the user whose event triggers write notes.
    pub(crate) fn observe(&mut self, message: &Message, role: &str) {
        match message {
            // The server sends a plain BEGIN only for a transaction that has already committed.
            Message::Begin { xid, .. } => self.begin(*xid, Phase::Committed),
            Message::BeginPrepare { xid, .. } => self.begin(*xid, Phase::Prepared),
            Message::StreamStart { xid, .. } => self.begin(*xid, Phase::InProgress),
            Message::Message { .. } => {
                if let Some(note) = note_of(message, role) {
                    self.add_note(note);
                }
            }
            Message::Commit { end_lsn, .. } => {
                self.is_committing = false;
                // This is the fast path, because most transactions have no notes.
                if self.open_notes.is_empty() && self.open_rewritten.is_empty() {
                    self.drops.end(self.current.xid, *end_lsn);
                } else {
                    self.commit(self.current.xid, *end_lsn);
                }
            }
            Message::Prepare { xid, end_lsn, .. } => self.prepare(*xid, *end_lsn),
            Message::StreamCommit { xid, end_lsn, .. }
            | Message::CommitPrepared { xid, end_lsn, .. } => self.commit(*xid, *end_lsn),
            Message::StreamPrepare { xid, end_lsn, .. } => {
                self.prepare(*xid, *end_lsn);
                self.end_writes(*xid, Phase::Prepared);
            }
            Message::StreamAbort { xid, subtransaction_xid, .. } if xid != subtransaction_xid => {
                // It is not known which notes were rolled back with the subtransaction, so none of
                // the definitions can be used.
                if let Some(notes) = self.open_notes.get_mut(xid) {
                    notes.discard_definitions();
                }
            }
            Message::StreamAbort { xid, .. } | Message::RollbackPrepared { xid, .. } => {
                self.open_notes.remove(xid);
                self.drops.abort(*xid);
                self.open_rewritten.remove(xid);
                self.open_altering.remove(xid);
                self.open_relations.remove(xid);
                self.open_truncated.remove(xid);
                self.open_partitions.remove(xid);
            }
            _ => {}
        }
    }

    fn add_note(&mut self, note: NoteKind<'_>) {
        let xid = self.current.xid;
        match note {
            NoteKind::Columns(_) => {}
            NoteKind::Drop(note) => self.drops.add(xid, note),
            NoteKind::Rewrite(note) => {
                self.open_rewritten.entry(xid).or_default().insert(note.clone());
                self.open_notes.entry(xid).or_default().add_rewrite(note);
            }
            NoteKind::Other(content) => {
                // Any role can write such messages, so their total size must be limited.
                let open_bytes: usize = self.open_notes.values().map(Notes::bytes).sum();
                let ended_bytes: usize = self.notes.iter().map(|noted| noted.notes.bytes()).sum();
                let room = DEFINITIONS_BYTES_MAX.saturating_sub(open_bytes + ended_bytes);
                self.open_notes.entry(xid).or_default().add(content, room);
            }
        }
    }

    /// Whether the transaction that is arriving has committed.
    pub(crate) fn is_committing(&self) -> bool {
        self.is_committing
    }

    /// Returns the notes that the arriving transaction has sent so far, if it has committed.
    pub(crate) fn current_notes(&self) -> Option<&Notes> {
        if self.is_committing { self.open_notes.get(&self.current.xid) } else { None }
    }

    /// Handles a PREPARE. Drops and rewrites are passed on now, because a later connection would
    /// not receive their notes again.
    fn prepare(&mut self, xid: u32, end: u64) {
        self.drops.end(xid, end);
        self.unreliable.extend(self.open_rewritten.remove(&xid).unwrap_or_default());
    }

    /// Whether the transaction leader must be told something before the next event.
    pub(crate) fn has_news(&self) -> bool {
        self.has_altered
            || !(self.notes.is_empty() && self.relations.is_empty() && self.rewritten.is_empty())
    }

    /// Records that the current transaction has sent other columns than the catalog shows.
    pub(crate) fn add_altered(&mut self) {
        if self.current.phase != Phase::Committed {
            self.open_altering.insert(self.current.xid);
        }
    }

    /// Records that the current transaction writes to a table that the publication does not list.
    pub(crate) fn add_unlisted(&mut self, relation: Relation) {
        // Only a streamed transaction is remembered. Its table is announced when it ends.
        if self.current.phase == Phase::InProgress {
            self.open_relations.entry(self.current.xid).or_default().insert(relation.id, relation);
        }
    }

    /// Records that the current transaction truncates a table.
    pub(crate) fn add_truncated(&mut self, table: TableId) {
        match self.current.phase {
            Phase::InProgress => {
                self.open_truncated.entry(self.current.xid).or_default().push(table)
            }
            Phase::Prepared | Phase::Committed => self.truncated.push(table),
        }
    }

    /// Records that the current transaction writes to a partition.
    pub(crate) fn add_partition(&mut self, sent: SentPartition) {
        match self.current.phase {
            Phase::InProgress => {
                self.open_partitions.entry(self.current.xid).or_default().push(sent)
            }
            Phase::Prepared | Phase::Committed => self.partitions.push((self.current, sent)),
        }
    }

    fn begin(&mut self, xid: u32, phase: Phase) {
        self.current = SentTransaction { xid, phase };
        self.is_committing = phase == Phase::Committed;
    }

    /// Moves what was collected for a committed transaction to the public fields.
    fn commit(&mut self, xid: u32, end: u64) {
        self.drops.end(xid, end);
        if self.open_altering.remove(&xid) {
            self.has_altered = true;
            self.ended.push(SentTransaction { xid, phase: Phase::Committed });
        }
        if let Some(relations) = self.open_rewritten.remove(&xid) {
            self.rewritten.extend(relations.into_iter().map(|note| (xid, note)));
            self.ended.push(SentTransaction { xid, phase: Phase::Committed });
        }
        if let Some(notes) = self.open_notes.remove(&xid) {
            self.notes.push(NotedTransaction { xid, end, notes, coverage: None });
        }
        self.end_writes(xid, Phase::Committed);
    }

    /// Passes on what was recorded about the tables of a transaction that can write no more.
    fn end_writes(&mut self, xid: u32, phase: Phase) {
        if let Some(relations) = self.open_relations.remove(&xid) {
            self.relations.extend(relations.into_values());
            self.ended.push(SentTransaction { xid, phase });
        }
        self.truncated.extend(self.open_truncated.remove(&xid).unwrap_or_default());
        for sent in self.open_partitions.remove(&xid).unwrap_or_default() {
            self.partitions.push((SentTransaction { xid, phase }, sent));
        }
    }
}
