//! Frees a column's name for another column, without a copy. It is pure.
//!
//! The replica's column of that name is set aside: it gets a provisional name, under which it is later
//! dropped or renamed again. The versions of the table that exist so far keep the name's former meaning,
//! and later rows get new versions.

use super::column_changes::ColumnChange;
use crate::coordinator::log::{Bindings, PublishedColumn, ReusedName, Step};
use crate::definition::PROVISIONAL_PREFIX;
use crate::record::OpId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct FreedNames {
    pub(super) steps: Vec<Step>,
    /// For each freed name, the replica's name of the column that had it.
    columns: BTreeMap<String, String>,
}

impl FreedNames {
    /// Frees the new names of a change, except those that other servers use and that are not `transferable`.
    /// `version` is the table's last one, and `flushed` identifies the reading.
    pub(super) fn free(
        change: &ColumnChange<'_>,
        transferable: &BTreeSet<&str>,
        bindings: &mut Bindings,
        version: u32,
        flushed: OpId,
    ) -> Self {
        let mut freed = Self::default();
        let renamed = change.renamed().map(|(from, to)| (Some(from), to));
        let added = change
            .added()
            .filter(|column| change.known(column.number).is_none())
            .map(|column| (None, &*column.name));
        for (from, name) in renamed.chain(added) {
            let meaning = |known| bindings.column(freed.name_of(known));
            let is_same = |known| meaning(known) == bindings.column(name);
            let is_transferable = transferable.contains(name);
            if change.other_live.contains(name) && !is_transferable || from.is_some_and(is_same) {
                continue;
            }
            if !bindings.aliases.contains_key(name) {
                let own = change.known.iter().map(|column| &*column.name);
                let is_taken = own.chain(change.other_known.iter().copied()).any(is_same);
                if !is_taken || !is_transferable && change.other_live.iter().copied().any(is_same) {
                    continue;
                }
                // All partitions of a table must choose the same name.
                let aside = format!(
                    "{PROVISIONAL_PREFIX}{:x}_{:x}",
                    flushed.term,
                    crc32fast::hash(name.as_bytes())
                );
                bindings.rename_column(name, &aside);
                for column in freed.columns.values_mut().filter(|column| *column == name) {
                    column.clone_from(&aside);
                }
                freed.steps.push(Step::SetColumnAside { from: name.to_owned(), to: aside });
            }
            if let Some((name, column)) = bindings.aliases.remove_entry(name) {
                freed.columns.insert(name.clone(), column.clone());
                bindings.reused.push(ReusedName { name, through_version: version, column });
            }
        }
        freed
    }

    /// Replaces the provisional names with those that the change has given to the columns.
    pub(super) fn resolve(&mut self, bindings: &Bindings) {
        for column in self.columns.values_mut() {
            *column = bindings.column(column).to_owned();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.columns.is_empty()
    }

    /// Returns the name that a known column has from now on.
    pub(super) fn name_of<'a>(&'a self, name: &'a str) -> &'a str {
        self.columns.get(name).map_or(name, String::as_str)
    }

    pub(super) fn rename(&self, columns: &mut [PublishedColumn]) {
        for column in columns {
            column.name = self.name_of(&column.name).to_owned();
        }
    }
}
