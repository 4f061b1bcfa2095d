//! Ensures that servers with the same column names also have the same columns.
//!
//! A name is *disputed* if two servers mean different columns by it, as when one of them has passed
//! it from one column to another. The replica has only one column of that name, in which the other
//! server's rows would show a default or another column's values. So all columns are matched by
//! name again, and the servers whose IDs change are copied.

use super::{Columns, live};
use crate::coordinator::tables::ColumnId;
use crate::planted::{Bug, planted};
use crate::record::SourceTabletId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

impl Columns {
    /// Ends all disputes, and returns the servers whose IDs have changed.
    pub(crate) fn settle_disputes(&mut self) -> BTreeSet<SourceTabletId> {
        if self.has_disputed_name() && !planted(Bug::DisputeNeverSettled) {
            self.match_by_name()
        } else {
            BTreeSet::new()
        }
    }

    fn has_disputed_name(&self) -> bool {
        let mut ids = BTreeMap::new();
        for column in self.servers.values().flat_map(|columns| live(columns)) {
            if *ids.entry(&column.read.name).or_insert(&column.id) != &column.id {
                return true;
            }
        }
        false
    }

    /// Gives all columns of one name the ID that most of them have.
    fn match_by_name(&mut self) -> BTreeSet<SourceTabletId> {
        let mut votes: BTreeMap<(String, ColumnId), usize> = BTreeMap::new();
        for (server, columns) in &self.servers {
            for column in live(columns) {
                // In a tie, the server that has just migrated is copied.
                *votes.entry((column.read.name.clone(), column.id.clone())).or_default() +=
                    if *server == self.stream { 1 } else { 2 };
            }
        }
        let mut votes = Vec::from_iter(votes);
        votes.sort_by_key(|(_, count)| Reverse(*count));
        let mut chosen: BTreeMap<String, ColumnId> = BTreeMap::new();
        for ((name, id), _) in votes {
            if !chosen.values().any(|taken| *taken == id) {
                chosen.entry(name).or_insert(id);
            }
        }

        let mut changed = BTreeSet::new();
        for (server, mut columns) in std::mem::take(&mut self.servers) {
            for column in columns.iter_mut().filter(|column| column.is_live) {
                let name = &column.read.name;
                let id = chosen.entry(name.clone()).or_insert_with(|| self.create(name));
                if column.id != *id {
                    self.get_mut(&column.id).has_stray_values = true;
                    column.id.clone_from(id);
                    changed.insert(server);
                }
            }
            let used: BTreeSet<_> = live(&columns).map(|column| column.id.clone()).collect();
            columns.retain(|column| column.is_live || !used.contains(&column.id));
            self.servers.insert(server, columns);
        }
        // A column that all its servers have again gets its values back with their copies.
        for id in chosen.values() {
            if self.at_servers(id).all(|(_, column)| column.is_live) {
                self.get_mut(id).has_abandoned_values = false;
            }
        }
        self.new_names.clear();
        changed
    }
}
