//! Follows a migration that passes a column's name to another column, while other servers have yet
//! to run it.
//!
//! `RENAME id TO id_old; ADD id bigint` and a swap of two names are the usual ways to change a
//! table that is too large to rewrite. The replica makes the change with the first server. For the
//! others, `id` still means the old column, so each gets a [`LaggingName`]. Everything that such a
//! server reports is translated on arrival, and the rest of the machine sees a server that has
//! renamed the column too.
//!
//! The translation ends with the reading that shows the server's own migration. Its rows are then
//! attributed by their attribute numbers until the stream has passed that reading. If that is not
//! possible, the table is copied.
//!
//! # Example
//!
//! Servers A and B run the migration above, one after the other:
//!
//! | migrated | the replica has | B sends | B's rows are logged with |
//! |---|---|---|---|
//! | neither | `id` | `id` | `id` |
//! | A | `id_old, id` | `id` | `id_old` |
//! | both | `id_old, id` | `id_old, id` | `id_old, id` |

use super::Coordinator;
use super::binding::{Changes, all_parts, bindings_of, live_columns};
use super::column_changes::ColumnChange;
use super::reused_names::FreedNames;
use super::upserts::column;
use crate::coordinator::log::{Bindings, LaggingName, PublishedTable, RelationInfo, Scope};
use crate::record::{Column, HybridTime, SourceTabletId};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The lagging names that a reading no longer shows, by table.
pub(super) type EndedNames = BTreeMap<String, Vec<LaggingName>>;

impl Coordinator {
    fn lagging_names(&self, stream: SourceTabletId, table: &str) -> Vec<LaggingName> {
        let all = self.state().bound.get(table).into_iter().flat_map(|bindings| &bindings.lagging);
        all.filter(|lagging| lagging.stream == stream).cloned().collect()
    }

    /// Returns the names that a change may give to other columns although other servers use them.
    /// The columns that have them must survive the change.
    pub(super) fn transferable_names<'a>(
        &self,
        stream: SourceTabletId,
        change: &ColumnChange<'a>,
        bindings: &Bindings,
    ) -> BTreeSet<&'a str> {
        let state = self.state();
        let table = &*change.table.name;
        // Only a note reveals that a transaction which is still open has replaced the column.
        let can_translate = |other: SourceTabletId| {
            let scope = Scope::parse(state.scope(other, table));
            scope.has_notes(&scope)
                && self.settled_part(other, table).is_some()
                && self.current_history(other, table).unexplained.is_empty()
        };
        if !all_parts(state, table).all(|(other, _)| other == stream || can_translate(other)) {
            return BTreeSet::new();
        }

        let is_transferable = |name: &&str| {
            let mut known = change.known.iter();
            let Some(old) =
                known.find(|known| bindings.column(&known.name) == bindings.column(name))
            else {
                return false;
            };
            let Some(new) = change.table.columns.iter().find(|new| new.name == *name) else {
                return false;
            };
            // Only the types show whether another server has yet to migrate, or did so before it
            // was copied.
            let is_distinct = new.type_id != old.type_id;
            let mut other_types = self.other_types(stream, table, name).into_iter().flatten();
            column(change.table, old.number).is_some()
                && is_distinct
                && other_types.all(|found| found == old.type_id)
        };
        change.other_live.iter().copied().filter(is_transferable).collect()
    }

    /// Records which of the other servers' columns have the freed names. Returns those servers.
    pub(super) fn add_lagging_names(
        &self,
        stream: SourceTabletId,
        freed: &FreedNames,
        bindings: &mut Bindings,
    ) -> Vec<SourceTabletId> {
        let state = self.state();
        let table = bindings.name.clone();
        let mut streams = Vec::new();
        for (other, copy) in all_parts(state, &table).filter(|(other, _)| *other != stream) {
            for live in live_columns(state, other, copy) {
                let column = freed.name_of(&live.name).to_owned();
                if column == live.name {
                    continue;
                }
                streams.push(other);
                // A column that already lags keeps the server's own name for it, and only gets a
                // new name in the log.
                let is_same =
                    |known: &&mut LaggingName| known.stream == other && known.number == live.number;
                match bindings.lagging.iter_mut().find(is_same) {
                    Some(known) => known.column = column,
                    None => bindings.lagging.push(LaggingName {
                        stream: other,
                        relation: copy.published.relation,
                        number: live.number,
                        name: live.name.clone(),
                        column,
                    }),
                }
            }
        }
        // The first server may have undone its migration.
        bindings.lagging.retain(|lagging| lagging.name != lagging.column);
        streams
    }

    /// Whether each lagging name still means a column of another type at some server that has
    /// migrated. Otherwise that migration was undone, or the servers have come to agree in another
    /// way.
    pub(super) fn are_names_still_lagging(&self, table: &str, bindings: &Bindings) -> bool {
        bindings.lagging.iter().all(|lagging| self.is_still_lagging(table, bindings, lagging))
    }

    /// Whether a server that has migrated uses the lagging name for a column of another type. Also
    /// `true` if the lagging server no longer has the table.
    fn is_still_lagging(&self, table: &str, bindings: &Bindings, lagging: &LaggingName) -> bool {
        let state = self.state();
        let own_part = all_parts(state, table).find(|(stream, _)| *stream == lagging.stream);
        let Some((_, own_copy)) = own_part else { return true };
        let own_type = column(&own_copy.published, lagging.number).map(|column| column.type_id);

        for (other, copy) in all_parts(state, table) {
            let lags_too = bindings
                .lagging
                .iter()
                .any(|known| known.stream == other && known.name == lagging.name);
            if lags_too {
                continue;
            }
            let mut columns = live_columns(state, other, copy);
            if columns.any(|column| column.name == lagging.name && Some(column.type_id) != own_type)
            {
                return true;
            }
        }
        false
    }

    /// Replaces the lagging names in a reading of a server's tables with the log's names. Returns
    /// those that the server no longer uses.
    pub(super) fn translate_tables(
        &self,
        stream: SourceTabletId,
        tables: &mut Cow<'_, [PublishedTable]>,
    ) -> EndedNames {
        let mut all_ended = EndedNames::new();
        // Iterate by index, so that the reading is cloned only if a table needs translating.
        for index in 0..tables.len() {
            let names = self.lagging_names(stream, &tables[index].name);
            if names.is_empty() {
                continue;
            }

            let table = &mut tables.to_mut()[index];
            let is_shown = |lagging: &LaggingName| {
                lagging.relation == table.relation
                    && column(table, lagging.number).is_some_and(|found| found.name == lagging.name)
            };
            let (shown, mut ended): (Vec<_>, Vec<_>) = names.into_iter().partition(is_shown);
            let bindings = Bindings { lagging: shown, ..Bindings::default() };
            match bindings.logged_names(stream, table.columns.iter().map(|column| &column.name)) {
                Some(logged) => {
                    for (column, name) in table.columns.iter_mut().zip(logged) {
                        column.name = name;
                    }
                }
                // Two columns would get the same name, which shows that the server has migrated.
                None => ended.extend(bindings.lagging),
            }
            if !ended.is_empty() {
                all_ended.insert(table.name.clone(), ended);
            }
        }
        all_ended
    }

    /// Translates the columns of a copy from this server.
    pub fn translate_copied_columns(
        &self,
        stream: SourceTabletId,
        table: &str,
        columns: &mut [Column],
    ) {
        // If the server has just migrated, its next reading starts the copy again.
        if let Some(bindings) = self.state().bound.get(table) {
            bindings.rename_lagging(stream, columns);
        }
    }

    /// Translates the columns with which a stream is about to send rows, and then attributes them.
    /// Returns whether that was possible. Otherwise they keep their names, and the caller must
    /// request a copy.
    pub(super) fn translate_and_attribute(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        sent: &mut [Column],
        info: &mut RelationInfo,
    ) -> bool {
        let mut names = self.lagging_names(stream, table);
        names.retain(|lagging| lagging.relation == info.relation);

        // Work on a clone, so that `sent` keeps its names if a step fails.
        let mut translated = sent.to_vec();
        let bindings = Bindings { lagging: names, ..Bindings::default() };
        if !bindings.rename_lagging(stream, &mut translated) {
            return false;
        }

        self.check_key_copy_columns(now, stream, table, &translated);
        if !self.attribute_columns(now, stream, table, &mut translated, info) {
            return false;
        }
        sent.clone_from_slice(&translated);

        // The columns that identify a row without a key need the same translation.
        let content = bindings.logged_names(stream, info.content.iter().map(|column| &column.name));
        for (column, name) in info.content.iter_mut().zip(content.unwrap_or_default()) {
            column.name = name;
        }
        true
    }

    /// Whether a server's migration has ended some of its lagging names, and was not followed.
    pub(super) fn has_ended_names(
        &self,
        stream: SourceTabletId,
        table: &str,
        ended: &[LaggingName],
    ) -> bool {
        self.lagging_names(stream, table).iter().any(|lagging| ended.contains(lagging))
    }

    /// Removes the server's lagging names for which `is_dropped` is true. The caller must have
    /// requested a copy of the server's part, which will use the server's own names.
    pub(super) fn drop_lagging_names(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        is_dropped: impl Fn(&LaggingName) -> bool,
    ) {
        let mut bindings = bindings_of(self.state(), table);
        let count = bindings.lagging.len();
        bindings.lagging.retain(|lagging| lagging.stream != stream || !is_dropped(lagging));
        if bindings.lagging.len() < count
            && let Some((id, _)) = self.state().tables.find(table)
        {
            self.log_changes(
                now,
                Changes { reopened: vec![stream], ..Changes::of_bindings(id, bindings) },
            );
        }
    }
}
