//! Collects the signs that a transaction changes the schema, until it ends. The server may send its
//! changes long before the catalog shows them.

use crate::postgres::tables::relation::Relation;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use untorn_core::record::TableId;
use untorn_pg_client::notes::PREFIX;

/// A note's secret is a UUID.
const NOTE_BYTES: usize = 36;
/// Different notes that are kept of one transaction. At most one is genuine.
const NOTES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct DdlWatch {
    /// The transaction whose changes are arriving, and whether it is still in progress.
    xid: u32,
    is_streamed: bool,
    open_notes: HashMap<u32, BTreeSet<Vec<u8>>>,
    open_relations: HashMap<u32, BTreeMap<u32, Relation>>,
    open_truncated: HashMap<u32, Vec<TableId>>,
    /// The contents of the notes in committed transactions. They may be forged.
    pub(crate) notes: Vec<Vec<u8>>,
    /// The tables that the publication lacked while an ended transaction wrote to them.
    pub(crate) relations: Vec<Relation>,
    /// The tables that ended transactions have truncated.
    pub(crate) truncated: Vec<TableId>,
}

impl DdlWatch {
    pub(crate) fn observe(&mut self, message: &Message, role: &str) {
        match message {
            Message::Begin { xid, .. } | Message::BeginPrepare { xid, .. } => {
                (self.xid, self.is_streamed) = (*xid, false)
            }
            Message::StreamStart { xid, .. } => (self.xid, self.is_streamed) = (*xid, true),
            Message::Message { flags, prefix, content, .. }
                if flags & 1 == 1
                    && content.len() == NOTE_BYTES
                    && prefix.strip_prefix(PREFIX) == Some(role) =>
            {
                let notes = self.open_notes.entry(self.xid).or_default();
                if notes.len() < NOTES_MAX {
                    notes.insert(content.to_vec());
                }
            }
            Message::Commit { .. } if !self.open_notes.is_empty() => self.commit(self.xid),
            Message::StreamCommit { xid, .. } | Message::CommitPrepared { xid, .. } => {
                self.commit(*xid)
            }
            Message::StreamPrepare { xid, .. } => self.end_writes(*xid),
            Message::StreamAbort { xid, subtransaction_xid, .. } if xid != subtransaction_xid => {}
            Message::StreamAbort { xid, .. } | Message::RollbackPrepared { xid, .. } => {
                self.open_notes.remove(xid);
                self.open_relations.remove(xid);
                self.open_truncated.remove(xid);
            }
            _ => {}
        }
    }

    pub(crate) fn add_unlisted(&mut self, relation: Relation) {
        if self.is_streamed {
            self.open_relations.entry(self.xid).or_default().insert(relation.id, relation);
        }
    }

    pub(crate) fn add_truncated(&mut self, table: TableId) {
        match self.is_streamed {
            true => self.open_truncated.entry(self.xid).or_default().push(table),
            false => self.truncated.push(table),
        }
    }

    fn commit(&mut self, xid: u32) {
        self.notes.extend(self.open_notes.remove(&xid).unwrap_or_default());
        self.end_writes(xid);
    }

    fn end_writes(&mut self, xid: u32) {
        self.relations.extend(self.open_relations.remove(&xid).unwrap_or_default().into_values());
        self.truncated.extend(self.open_truncated.remove(&xid).unwrap_or_default());
    }
}
