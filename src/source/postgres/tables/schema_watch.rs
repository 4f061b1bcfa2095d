//! Finds out when a connection still has a table under its schema's former name.
//!
//! PostgreSQL 15 sends no new RELATION message after `ALTER SCHEMA … RENAME`. If only one of the
//! two names is replicated, the stream would go on ignoring a replicated table, or sending the rows
//! of an excluded one. Only a new connection describes the table again.
//!
//! A copy that a report causes begins once the stream has reached that report's position. So the
//! copy corrects everything up to there, and the connection must deliver no later transaction.

use super::described::Tables;
use super::relation::Relation;
use super::rules::TableRules;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The reason for the new connection.
pub const SCHEMA_RENAMED: &str = "a table's schema has another name, which includes or excludes it";

/// Compares a connection's RELATION messages with the reports. Shared by a source and its stream.
#[derive(Default)]
pub struct SchemaWatch {
    state: Mutex<State>,
    /// The WAL position after which the connection is outdated, or zero. It is written under the
    /// lock, and read without it for every message.
    outdated_after: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The connection's last description of each table, by OID.
    sent: HashMap<u32, SentName>,
    /// The tables of the last report.
    listed: Arc<Tables>,
    /// The position of the last report.
    until: u64,
    /// The position after which an earlier connection was ended. The next one may get the former
    /// name again, and would never advance if it ended at the same position.
    ended_after: u64,
}

struct SentName {
    schema: String,
    table: String,
    is_replicated: bool,
}

impl State {
    fn is_outdated(&self, oid: u32) -> bool {
        let Some(sent) = self.sent.get(&oid) else { return false };
        let Some(listed) = self.listed.get(oid) else { return false };
        sent.is_replicated != listed.replicated.is_some()
            && sent.table == listed.entry.name
            && sent.schema != listed.entry.namespace
    }
}

impl SchemaWatch {
    /// Forgets the messages of the previous connection.
    pub fn restart(&self) {
        let mut state = self.state.lock();
        state.sent.clear();
        self.outdated_after.store(0, Ordering::Release);
    }

    /// Records a RELATION message.
    pub fn note_sent(&self, relation: &Relation, rules: &TableRules) {
        let sent = SentName {
            schema: relation.namespace.clone(),
            table: relation.name.clone(),
            is_replicated: rules.name_of(&relation.namespace, &relation.name).is_some(),
        };
        let mut state = self.state.lock();
        let was_outdated = state.is_outdated(relation.id);
        state.sent.insert(relation.id, sent);
        if state.is_outdated(relation.id) != was_outdated {
            self.compare(&state);
        }
    }

    /// Records a report, before the transaction leader gets it.
    pub fn note_report(&self, tables: &Arc<Tables>, until: u64) {
        let mut state = self.state.lock();
        state.listed = Arc::clone(tables);
        state.until = until;
        self.compare(&state);
    }

    fn compare(&self, state: &State) {
        let is_known = self.outdated_after.load(Ordering::Acquire) != 0;
        if !state.sent.keys().any(|oid| state.is_outdated(*oid)) {
            self.outdated_after.store(0, Ordering::Release);
        } else if !is_known && state.until != state.ended_after {
            self.outdated_after.store(state.until, Ordering::Release);
        }
    }

    /// Returns whether the connection must end before a message at this WAL position, and if so
    /// records that it does.
    pub fn ends_before(&self, wal_at: u64) -> bool {
        let outdated_after = self.outdated_after.load(Ordering::Acquire);
        if outdated_after == 0 || wal_at <= outdated_after {
            return false;
        }
        self.state.lock().ended_after = outdated_after;
        true
    }
}
