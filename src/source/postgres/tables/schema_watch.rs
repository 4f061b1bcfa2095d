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
use crate::postgres::decoding::description::Description;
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
    /// The schemas in which the connection has described each table, by its OID in the reports. Only
    /// the assembler knows which description counts, because a later one may have rolled back.
    sent: HashMap<u32, Vec<Sent>>,
    /// The tables of the last report.
    listed: Arc<Tables>,
    /// The position of the last report.
    until: u64,
}

struct Sent {
    schema: String,
    /// The position of the first report that had the table in another schema.
    outdated_from: Option<u64>,
}

impl Sent {
    /// Compares the description with a report, and returns whether it is outdated.
    fn compare(&mut self, oid: u32, listed: &Tables, until: u64) -> bool {
        let has_moved = listed.get(oid).is_some_and(|table| table.entry.namespace != self.schema);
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

    /// Records that the connection has described a table.
    pub fn note_sent(&self, relation: &Relation) {
        let State { sent, listed, until } = &mut *self.state.lock();
        let schemas = sent.entry(relation.id).or_default();
        if schemas.iter().all(|sent| sent.schema != relation.namespace) {
            let mut sent = Sent { schema: relation.namespace.clone(), outdated_from: None };
            self.has_outdated.fetch_or(sent.compare(relation.id, listed, *until), Ordering::AcqRel);
            schemas.push(sent);
        }
    }

    /// Records a report, before the transaction leader gets it.
    pub fn note_report(&self, tables: &Arc<Tables>, until: u64) {
        let mut state = self.state.lock();
        state.listed = Arc::clone(tables);
        state.until = until;
        let mut has_outdated = false;
        for (oid, schemas) in &mut state.sent {
            for sent in schemas {
                has_outdated |= sent.compare(*oid, tables, until);
            }
        }
        self.has_outdated.store(has_outdated, Ordering::Release);
    }

    pub fn has_outdated(&self) -> bool {
        self.has_outdated.load(Ordering::Acquire)
    }

    /// Whether a change that begins at the WAL position `wal_at` needs a new connection.
    ///
    /// A description from the change's own transaction is accepted, because every connection would
    /// get the same one.
    pub fn is_outdated(&self, description: &Description, xid: u32, wal_at: u64) -> bool {
        let state = self.state.lock();
        let mut schemas = state.sent.get(&description.table).into_iter().flatten();
        let sent = schemas.find(|sent| sent.schema == description.schema);
        let outdated_from = sent.and_then(|sent| sent.outdated_from);
        description.xid != xid && outdated_from.is_some_and(|from| wal_at >= from)
    }
}
