//! Frees a column's name for another column, without a copy. `binding` calls this before it follows
//! the rest of a migration. Nothing is logged here.
//!
//! The replica's column of that name is set aside: it gets a provisional name, under which it is
//! later dropped or renamed again. The versions of the table that exist so far keep the name's
//! former meaning, and later rows get new versions.
//!
//! # Example
//!
//! A migration renames `id` to `id_old`, and adds a new `id`. The replica's `id` is set aside
//! first. For `column_changes`, the rest is then an ordinary rename of the provisional name to
//! `id_old`, and an ordinary new column. A [`ReusedName`] records that `id` means `id_old` in the
//! rows of the earlier versions.

use super::column_changes::ColumnChange;
use crate::coordinator::log::{Bindings, PublishedColumn, ReusedName, Step};
use crate::definition::PROVISIONAL_PREFIX;
use crate::record::OpId;
use std::collections::{BTreeMap, BTreeSet};

/// The names that one change takes from their columns, and the steps that set those columns aside.
#[derive(Default)]
pub(super) struct FreedNames {
    pub(super) steps: Vec<Step>,
    /// For each freed name, the replica's name of the column that had it.
    columns: BTreeMap<String, String>,
}

impl FreedNames {
    /// Frees the new names of a change, except those that other servers use and that are not
    /// `transferable`. `version` is the table's last one, and `flushed` identifies the reading.
    pub(super) fn free(
        change: &ColumnChange<'_>,
        transferable: &BTreeSet<&str>,
        bindings: &mut Bindings,
        version: u32,
        flushed: OpId,
    ) -> Self {
        let mut freed = Self::default();
        // Pair each new name with its column's old name, which is `None` for an added column.
        let renamed = change.renamed().map(|(from, to)| (Some(from), to));
        let added = change
            .added()
            .filter(|column| change.known(column.number).is_none())
            .map(|column| (None, column.name.as_str()));

        for (old_name, name) in renamed.chain(added) {
            let means_same_column =
                |other| bindings.column(freed.name_of(other)) == bindings.column(name);
            let is_transferable = transferable.contains(name);
            if change.other_live.contains(name) && !is_transferable {
                continue;
            }
            // The column gets a name that already means it, so nothing has to make room.
            if old_name.is_some_and(means_same_column) {
                continue;
            }

            // An alias is freed by removing it. The name of a replica's column must become an alias
            // first.
            if !bindings.aliases.contains_key(name) {
                let own_names = change.known.iter().map(|column| column.name.as_str());
                let is_taken =
                    own_names.chain(change.other_known.iter().copied()).any(means_same_column);
                let is_used_elsewhere = change.other_live.iter().copied().any(means_same_column);
                if !is_taken || (is_used_elsewhere && !is_transferable) {
                    continue;
                }
                freed.set_aside(name, bindings, flushed);
            }

            // Rows up to the current version keep the name's former meaning.
            if let Some((name, column)) = bindings.aliases.remove_entry(name) {
                freed.columns.insert(name.clone(), column.clone());
                bindings.reused.push(ReusedName { name, through_version: version, column });
            }
        }
        freed
    }

    /// Gives the replica's column a provisional name, which makes its current name an alias.
    fn set_aside(&mut self, name: &str, bindings: &mut Bindings, flushed: OpId) {
        // All partitions of a table must choose the same name.
        let checksum = crc32fast::hash(name.as_bytes());
        let provisional = format!("{PROVISIONAL_PREFIX}{:x}_{checksum:x}", flushed.term);

        bindings.rename_column(name, &provisional);
        // A name that was freed earlier may lead to the column that has just been renamed.
        for column in self.columns.values_mut() {
            if column == name {
                column.clone_from(&provisional);
            }
        }
        self.steps.push(Step::SetColumnAside { from: name.to_owned(), to: provisional });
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

    /// Gives these known columns the names that they have from now on.
    pub(super) fn rename(&self, columns: &mut [PublishedColumn]) {
        for column in columns {
            column.name = self.name_of(&column.name).to_owned();
        }
    }
}
