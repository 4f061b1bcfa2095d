//! Source servers that are removed from the configuration, and tables that no server has any more.
//!
//! If the replica keeps a server's rows, the server is removed in two steps. This avoids tearing a
//! transaction whose branches have all arrived.
//!
//! - First, nothing waits for the stream any more, but its prepared branches are kept and its rows
//!   stay visible. The other streams then show which of those branches commit.
//! - Then the stream leaves, and its remaining branches are discarded.

use crate::coordinator::State;
use crate::coordinator::log::RemovalItem;
use crate::coordinator::transactions::state::{Branch, Transaction};
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId, TableId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A stream between the two steps of its removal.
#[derive(Clone, Debug, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct Leaving {
    /// The entry that began the removal.
    since: LogPosition,
    /// The positions of a round that began later. Once the other streams have passed them, they
    /// have carried the other branches of whatever this server had prepared.
    upto: Option<Vec<(SourceTabletId, OpId)>>,
}

/// The removals in progress, and what removed servers and tables have left behind.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Removals {
    pub(crate) leaving: BTreeMap<SourceTabletId, Leaving>,
    /// Pairs of a table and a removed server whose rows are still in it. A copy would delete them,
    /// and they may exist nowhere else.
    pub(crate) kept_rows: BTreeSet<(String, String)>,
    /// The tables whose last part was removed, with the entry and time of the removal.
    pub(crate) dropped: BTreeMap<TableId, (LogPosition, HybridTime)>,
    /// Whether the replica's rows record their source server, so that one server's can be deleted.
    pub has_source_column: bool,
}

impl Removals {
    pub(crate) fn needs_round(&self) -> bool {
        self.leaving.values().any(|leaving| leaving.upto.is_none())
    }

    /// Gives a round's positions to the removals that began before the round and have none yet.
    pub(super) fn add_round(&mut self, begun_after: LogPosition, at: &[(SourceTabletId, OpId)]) {
        for leaving in self.leaving.values_mut().filter(|leaving| leaving.since <= begun_after) {
            leaving.upto.get_or_insert_with(|| at.to_vec());
        }
    }

    /// Whether a removed server has rows in a table.
    #[must_use]
    pub fn has_kept_rows(&self, table: &str) -> bool {
        self.servers_with_rows(table).next().is_some()
    }

    /// Returns the removed servers that have rows in a table.
    pub fn servers_with_rows(&self, table: &str) -> impl Iterator<Item = &str> {
        let rows = self.kept_rows.range((table.to_owned(), String::new())..);
        rows.take_while(move |(of, _)| of == table).map(|(_, server)| server.as_str())
    }
}

impl State {
    pub(super) fn apply_removal(&mut self, item: &RemovalItem) {
        match item {
            RemovalItem::Began { stream, keeps_rows } => {
                if *keeps_rows {
                    self.record_kept_rows(*stream);
                }
                self.parts
                    .removals
                    .leaving
                    .insert(*stream, Leaving { since: self.commits.position, upto: None });
                // A branch that has arrived completely stays, because another stream may still
                // commit it.
                self.commits.detach(*stream, |branch| !branch.applying, true);
            }
            RemovalItem::SourceColumn(has) => self.parts.removals.has_source_column = *has,
            RemovalItem::MayDelete { table } => {
                self.parts.removals.kept_rows.retain(|(of, _)| of != table)
            }
        }
    }

    /// Records the tables in which a server has rows, from this stream or an earlier one of its
    /// name.
    fn record_kept_rows(&mut self, stream: SourceTabletId) {
        let name = self.stream_name(stream).to_owned();
        for record in self.commits.streams.iter().filter(|record| record.name == name) {
            for copy in self.parts.copies.get(&record.stream).into_iter().flatten() {
                if copy.visible_at > LogPosition(0) {
                    self.parts.removals.kept_rows.insert((copy.table.clone(), name.clone()));
                }
            }
        }
    }

    /// Whether a remaining server has a table, or the one of this name. While it rejoins, only its
    /// earlier streams show that.
    pub(crate) fn is_provided(&self, table: &str, server: Option<&str>) -> bool {
        let selected = self.live_streams().filter(|it| server.is_none_or(|name| name == it.name));
        for live in selected {
            let mut streams = self.commits.streams.iter().filter(|record| {
                record.stream == live.stream || (live.joining.is_some() && record.name == live.name)
            });
            if streams.any(|record| self.table_copy(record.stream, table).is_some()) {
                return true;
            }
        }
        false
    }

    /// Forgets the rows of removed servers that a rebuild deletes. It leaves the tables alone that
    /// no remaining server has.
    pub(super) fn forget_rebuilt_rows(&mut self) {
        let mut kept = std::mem::take(&mut self.parts.removals.kept_rows);
        kept.retain(|(table, _)| !self.is_provided(table, None));
        self.parts.removals.kept_rows = kept;
    }

    /// Checks whether a joining stream may be a removed server under another name, whose copy would
    /// duplicate the rows that it left behind. Returns the table and the removed server. Only
    /// tables without a key count, because otherwise the replica would notice the duplicates.
    #[must_use]
    pub fn may_duplicate_rows(&self, stream: SourceTabletId) -> Option<&(String, String)> {
        let database = self.stream(stream).filter(|record| record.joining.is_some())?.database()?;
        let is_same_database = |server: &str| {
            self.commits
                .streams
                .iter()
                .any(|old| old.name == server && old.database() == Some(database))
        };
        let lacks_key = |table: &str| {
            let columns = self.tables.find(table).and_then(|(_, table)| table.newest());
            columns.is_some_and(|columns| !columns.iter().any(|column| column.key))
        };
        self.parts.removals.kept_rows.iter().find(|(table, server)| {
            is_same_database(server) && self.table_copy(stream, table).is_some() && lacks_key(table)
        })
    }

    /// Returns a transaction that may still commit a branch of a stream that is being removed.
    pub(crate) fn delays_removal(&self, stream: SourceTabletId) -> Option<&Transaction> {
        let is_passed = |(other, at): &(_, OpId)| self.head(*other).is_none_or(|head| head >= *at);
        let upto = self.parts.removals.leaving.get(&stream)?.upto.as_ref();
        let are_branches_known = upto.is_some_and(|upto| upto.iter().all(is_passed));

        // Once all branches are known, a transaction can commit only if it already has its Commit
        // record, or has a branch on a stream that can still carry one.
        let is_live = |branch: &Branch| self.head(branch.stream).is_some();
        let undecided = self.commits.transactions.iter().filter(|t| t.decision.is_none());
        undecided
            .filter(|t| t.branches.iter().any(|branch| branch.stream == stream))
            .filter(|t| !are_branches_known || t.commit.is_some() || t.branches.iter().any(is_live))
            .min_by_key(|t| t.id)
    }

    /// Returns the committed transactions that may have a branch on this stream's server which
    /// has not arrived completely, oldest first.
    pub fn may_lack_branch(&self, stream: SourceTabletId) -> impl Iterator<Item = &Transaction> {
        let committed =
            self.commits.undecided.iter().filter_map(|(_, id)| self.commits.transactions.get(*id));
        committed.filter(move |t| {
            t.commit.as_ref().is_some_and(|commit| !commit.discovered)
                && !t.branches.iter().any(|branch| branch.stream == stream && branch.applying)
        })
    }

    /// Records that a table was dropped, unless some stream still has a part of it.
    pub(super) fn note_dropped(&mut self, table: &str, time: HybridTime) {
        let has_rows = |stream| {
            self.head(stream).is_some() || self.parts.removals.leaving.contains_key(&stream)
        };
        let mut streams = self.commits.streams.iter().map(|record| record.stream);
        if !streams.any(|stream| has_rows(stream) && self.table_copy(stream, table).is_some())
            && let Some((id, _)) = self.tables.find(table)
        {
            self.parts.removals.dropped.insert(id, (self.commits.position, time));
            self.commits.agenda.schema_changed(id);
        }
    }

    /// Records that a stream has a part of a table, which may have been dropped before.
    pub(super) fn note_created(&mut self, table: &str) {
        if !self.parts.removals.dropped.is_empty()
            && let Some((id, _)) = self.tables.find(table)
            && self.parts.removals.dropped.remove(&id).is_some()
        {
            self.commits.agenda.schema_changed(id);
        }
    }

    /// Whether readers at this position and time see a table as dropped.
    #[must_use]
    pub fn is_dropped(&self, table: &str, position: LogPosition, time: HybridTime) -> bool {
        let is_before = |(at, since): &(LogPosition, HybridTime)| *at <= position && *since <= time;
        let mut dropped = self.parts.removals.dropped.iter().filter(|(_, at)| is_before(at));
        dropped.any(|(id, _)| self.tables.get(*id).is_some_and(|known| known.name == table))
    }
}
