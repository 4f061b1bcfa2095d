//! Finds out when a connection still has a table under its schema's former name.
//!
//! PostgreSQL 15 sends no new RELATION message after `ALTER SCHEMA … RENAME`. The stream would go
//! on ignoring a table that is now replicated, or writing to a name that a copy has replaced. Only
//! a new connection describes the table again.
//!
//! A copy that a report causes begins once the stream has reached that report's position. So the
//! copy corrects everything up to there, and the connection must deliver no later change.

use super::described::Tables;
use super::relation::Relation;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The reason for the new connection.
pub const SCHEMA_RENAMED: &str = "a table's schema has been renamed";

/// Compares a connection's RELATION messages with the reports. Shared by a source and its stream.
#[derive(Default)]
pub struct SchemaWatch {
    state: Mutex<State>,
    /// Whether any description may be outdated, so that a row usually needs no lock.
    has_outdated: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The connection's last description of each table, by its OID in the stream.
    sent: HashMap<u32, Sent>,
    /// The tables of the last report.
    listed: Arc<Tables>,
    /// The position of the last report.
    until: u64,
}

struct Sent {
    /// The OID in the reports, which is that of the distributed table for a Citus shard.
    table: u32,
    schema: String,
    /// The transaction in which the description arrived.
    xid: u32,
    /// The position of the first report that had the table in another schema.
    outdated_from: Option<u64>,
}

impl Sent {
    /// Compares the description with a report, and returns whether it is outdated.
    fn compare(&mut self, listed: &Tables, until: u64) -> bool {
        let has_moved =
            listed.get(self.table).is_some_and(|table| table.entry.namespace != self.schema);
        if has_moved {
            self.outdated_from.get_or_insert(until);
        } else {
            self.outdated_from = None;
        }
        has_moved
    }
}

impl SchemaWatch {
    /// Forgets the messages of the previous connection.
    pub fn restart(&self) {
        self.state.lock().sent.clear();
    }

    /// Records that the transaction `xid` has described the stream's table `oid` as `relation`.
    pub fn note_sent(&self, oid: u32, relation: &Relation, xid: u32) {
        let mut state = self.state.lock();
        let schema = relation.namespace.clone();
        let mut sent = Sent { table: relation.id, schema, xid, outdated_from: None };
        let is_outdated = sent.compare(&state.listed, state.until);
        state.sent.insert(oid, sent);
        self.has_outdated.fetch_or(is_outdated, Ordering::AcqRel);
    }

    /// Records a report, before the transaction leader gets it.
    pub fn note_report(&self, tables: &Arc<Tables>, until: u64) {
        let mut state = self.state.lock();
        state.listed = Arc::clone(tables);
        state.until = until;
        let mut has_outdated = false;
        for sent in state.sent.values_mut() {
            has_outdated |= sent.compare(tables, until);
        }
        self.has_outdated.store(has_outdated, Ordering::Release);
    }

    /// Whether a change that begins at the WAL position `wal_at` needs a new connection.
    ///
    /// A description from the change's own transaction is accepted, because every connection would
    /// get the same one.
    pub fn is_outdated(&self, oid: u32, xid: u32, wal_at: u64) -> bool {
        if !self.has_outdated.load(Ordering::Acquire) {
            return false;
        }
        let state = self.state.lock();
        let Some(sent) = state.sent.get(&oid) else { return false };
        sent.xid != xid && sent.outdated_from.is_some_and(|from| wal_at >= from)
    }
}
