//! Finds the columns to which the values of a stream's rows belong.
//!
//! The stream names the columns as they were called when the rows were written. The last *reading*
//! (a query of the source's catalog) may be many migrations later. But PostgreSQL sends a row's
//! columns in the order of their attribute numbers, so it is enough to know which columns had been
//! dropped by then. The event triggers write a *note* into the stream for each dropped column. The
//! rows are then logged under the column names of the last reading.
//!
//! Any role can write such a note, but none can suppress the genuine one. So readers are held until
//! the stream has passed the reading, and the table is copied unless each dropped column had
//! exactly one note.
//!
//! # Example
//!
//! A table has the columns `1 id, 2 price`. A migration drops `price` and adds it again, so the
//! reading shows `1 id, 3 price`. The stream describes all rows as `(id, price)`. Before the note
//! about column 2, a row's two values are those of columns 1 and 2. After it, they are those of
//! columns 1 and 3.

use super::binding::{all_parts, bindings_of, live_columns};
use super::copy_requests::OldRows;
use super::{Coordinator, Promise};
use crate::coordinator::log::{
    Awaited, BindingItem, Bindings, ColumnHistory, DropNote, Item, PublishedColumn, PublishedTable,
    RelationInfo, Scope,
};
use crate::definition::PROVISIONAL_PREFIX;
use crate::record::{Column, HybridTime, OpId, SourceTabletId};
use std::collections::BTreeSet;

/// How the columns that a stream is about to send relate to the last reading of the catalog.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum SentColumns {
    /// Their names identify them.
    Known,
    /// They were identified by their positions, and the reading has these names for them.
    Called(Vec<String>),
    /// These names are unknown. A later reading must explain them.
    Unexplained(Vec<String>),
    /// A value could belong to several columns, so the table must be copied.
    Ambiguous,
}

/// The last reading of one server's table.
pub(super) struct KnownColumns<'a> {
    /// The logged columns, including dropped columns whose values the replica may still have.
    pub(super) known: &'a [PublishedColumn],
    /// The attribute numbers of the columns that exist in the reading.
    pub(super) live: &'a [i16],
    pub(super) bindings: &'a Bindings,
    /// The changes that the rows may predate.
    pub(super) history: &'a ColumnHistory,
    /// The columns that were dropped before the rows, according to the notes.
    pub(super) gone: &'a BTreeSet<i16>,
}

impl KnownColumns<'_> {
    /// Returns the attribute number for a name, unless that column was dropped before the rows.
    fn number_of(&self, name: &str) -> Option<i16> {
        let name = self.bindings.column(name);
        let column = self.known.iter().find(|known| self.bindings.column(&known.name) == name)?;
        let number = column.number;
        let is_dropped_later =
            self.history.dropped.contains(&number) && !self.gone.contains(&number);
        (self.live.contains(&number) || is_dropped_later).then_some(number)
    }

    /// Whether the rows follow a drop that the reading does not show.
    fn is_outdated(&self) -> bool {
        if self.live.iter().any(|number| self.gone.contains(number)) {
            return true;
        }

        // A column may also have been both added and dropped since the reading.
        let Some(&highest_gone) = self.gone.last() else { return false };
        self.known.iter().all(|column| column.number < highest_gone)
            && self.history.dropped.iter().all(|number| *number < highest_gone)
    }

    /// Matches the sent columns with the reading: by name if that is safe, and otherwise by
    /// position. `is_read` says that the catalog was read after the rows' transaction had
    /// committed.
    pub(super) fn classify(&self, sent: &[Column], is_read: bool) -> SentColumns {
        // A name may have passed from one column to another, so even a known name proves nothing.
        if self.history.is_numbered {
            return self.by_position(sent, is_read);
        }

        let matched: Vec<i16> =
            sent.iter().filter_map(|column| self.number_of(&column.name)).collect();
        let is_possible_row = self.is_possible_row(&matched);
        if is_possible_row && matched.len() == sent.len() {
            return SentColumns::Known;
        }

        // The names do not fit. But a later reading has all of the rows' columns, and at the same
        // positions, unless one was dropped.
        if is_read && self.history.dropped.is_empty() {
            return self.by_position(sent, is_read);
        }

        if !is_possible_row || !self.may_await_explanation(sent) {
            return SentColumns::Ambiguous;
        }
        let unknown = sent.iter().filter(|column| !self.is_known(column));
        SentColumns::Unexplained(unknown.map(|column| column.name.clone()).collect())
    }

    fn is_known(&self, column: &Column) -> bool {
        self.number_of(&column.name).is_some()
    }

    /// Whether a row can have had the columns with these attribute numbers, in this order.
    fn is_possible_row(&self, numbers: &[i16]) -> bool {
        // PostgreSQL sends columns in the order of their numbers.
        if !numbers.is_sorted_by(|one, next| one < next) {
            return false;
        }
        let may_predate_migration = self.history.has_new_names || !self.history.dropped.is_empty();
        if !may_predate_migration {
            return true;
        }

        // The row must have every column that exists now and already existed when it was written.
        // Attribute numbers only grow, so a column existed then if it is older than the migrations,
        // or has a lower number than one of the row's columns.
        let highest_before = self.history.highest_before;
        let highest = numbers.last().map_or(highest_before, |last| highest_before.max(*last));
        let mut required = self.live.iter().filter(|number| **number <= highest);
        required.all(|number| numbers.contains(number))
    }

    /// Whether the unknown names among the sent ones can be left for a later reading to explain.
    fn may_await_explanation(&self, sent: &[Column]) -> bool {
        if self.history.has_new_names {
            return false;
        }
        if self.history.dropped.is_empty() {
            return true;
        }

        // Between two readings, a column may have lent its name to one that has since been dropped.
        // So unknown names are accepted only where added columns would be: after all known ones.
        let mut from_first_unknown = sent.iter().skip_while(|column| self.is_known(column));
        from_first_unknown.all(|column| !self.is_known(column))
    }

    /// Matches the sent columns, in order, with the attribute numbers that had not been dropped
    /// yet.
    fn by_position(&self, sent: &[Column], is_read: bool) -> SentColumns {
        let dropped_after_rows = &self.history.dropped - self.gone;
        // Rows that precede the note of a drop also precede the reading that shows this drop.
        let precedes_reading = is_read || !dropped_after_rows.is_empty();

        // Columns that were added after the rows have the highest numbers, and are left over.
        let mut candidates = dropped_after_rows;
        candidates.extend(self.live);
        if candidates.len() < sent.len() {
            return SentColumns::Ambiguous;
        }
        let names: Vec<String> =
            candidates.into_iter().take(sent.len()).map(|number| self.name_of(number)).collect();

        // Rows that are newer than the reading may follow a migration that it does not show. They
        // are accepted only if neither their names nor a note suggests one.
        let has_same_names = names.iter().eq(sent.iter().map(|column| &column.name));
        let agrees_with_reading = has_same_names && !self.is_outdated();
        if precedes_reading || agrees_with_reading {
            SentColumns::Called(names)
        } else {
            SentColumns::Ambiguous
        }
    }

    /// Returns a column's name, or a provisional one if it was dropped before any reading saw it.
    fn name_of(&self, number: i16) -> String {
        match self.known.iter().find(|known| known.number == number) {
            Some(known) => known.name.clone(),
            None => format!("{PROVISIONAL_PREFIX}{number}"),
        }
    }
}

/// Returns the columns that a reading shows as dropped for the first time.
pub(super) fn newly_dropped(known_scope: &str, table: &PublishedTable) -> BTreeSet<i16> {
    &Scope::parse(&table.scope).dropped_columns() - &Scope::parse(known_scope).dropped_columns()
}

/// Returns the columns whose drops the stream had passed when it sent this description.
fn dropped_before_rows(history: &ColumnHistory, info: &RelationInfo) -> BTreeSet<i16> {
    let mut gone = BTreeSet::new();
    for (&number, note) in &history.drop_notes {
        // `None` means that the column has several notes. It then counts as dropped.
        if note.is_none_or(|note| note.end <= info.passed_drops.through) {
            gone.insert(number);
        }
    }
    gone.extend(&info.passed_drops.unreported);
    gone
}

/// Returns a description that also has columns of these names, without attribute numbers.
fn with_unnumbered_columns(table: &PublishedTable, names: &[String]) -> PublishedTable {
    let mut described = table.clone();
    for name in names {
        if described.columns.iter().all(|known| known.name != *name) {
            described.columns.push(PublishedColumn {
                number: 0,
                name: name.clone(),
                type_id: 0,
                filled: false,
            });
        }
    }
    described
}

/// Whether a dropped column had exactly one note, and the rows before that note had the column.
fn is_drop_proved(history: &ColumnHistory, table: &PublishedTable, number: i16) -> bool {
    let Some(Some(note)) = history.drop_notes.get(&number) else { return false };
    // A column that no reading has shown may have been generated, and then no row had it.
    let was_read = table.columns.iter().any(|known| known.number == number);
    was_read || !note.had_expression
}

impl Coordinator {
    /// Logs the history of a part's columns, unless it is unchanged.
    pub(super) fn log_history(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        history: ColumnHistory,
    ) {
        if self.state().column_history(stream, table) != Some(&history) {
            let item = BindingItem::History { stream, table: table.to_owned(), history };
            self.log.add(now, Item::Binding(item));
        }
    }

    /// Gives the columns with which a stream is about to send a table's rows names that the
    /// bindings know. Returns whether their values can be attributed to the replica's columns.
    pub(super) fn attribute_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        sent: &mut [Column],
        info: &RelationInfo,
    ) -> bool {
        let state = self.state();
        // Without a followed reading of this same relation, there is nothing to match the names
        // against. `tables` then decides whether a copy is needed.
        let Some(copy) = self.followed_part(stream, table) else { return true };
        if copy.published.relation != info.relation || copy.published.columns.is_empty() {
            return true;
        }

        let mut history = self.current_history(stream, table);
        let gone = dropped_before_rows(&history, info);
        let live: Vec<i16> =
            live_columns(state, stream, copy).map(|column| column.number).collect();
        let known = KnownColumns {
            known: &copy.published.columns,
            live: &live,
            bindings: &bindings_of(state, table),
            history: &history,
            gone: &gone,
        };

        // If the rows follow a drop that the reading does not show, even a known name may mean a
        // new column. All of the names must then be confirmed by a later reading.
        let mut unexplained = Vec::new();
        if !info.is_read && known.is_outdated() {
            unexplained.extend(sent.iter().map(|column| column.name.clone()));
        }

        match known.classify(sent, info.is_read) {
            SentColumns::Known => {}
            SentColumns::Called(names) if copy.is_complete() => {
                for (column, name) in sent.iter_mut().zip(names) {
                    column.name = name;
                }
                return true;
            }
            // The snapshot of a copy that is under way may have the same names.
            SentColumns::Called(_) | SentColumns::Ambiguous => return false,
            // The replica gets these columns with their rows, so their names are no longer free.
            SentColumns::Unexplained(names) if info.is_read || !history.dropped.is_empty() => {
                let described = with_unnumbered_columns(&copy.published, &names);
                if described != copy.published {
                    self.log.add(now, Item::Published { stream, table: described });
                }
                if !info.is_read {
                    unexplained.extend(names);
                }
            }
            SentColumns::Unexplained(names) => unexplained.extend(names),
        }

        if !unexplained.is_empty() {
            history.unexplained.extend(unexplained);
            self.log_history(now, stream, table, history);
        }
        true
    }

    /// Records the notes about dropped columns in the transactions that a stream is about to
    /// report. The same note may arrive again in a later call, which has no effect.
    pub fn handle_dropped_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        notes: &[DropNote],
    ) -> Promise<()> {
        self.check_drop_notes(now);
        // Group the notes by table, and then by column.
        let mut notes = notes.to_vec();
        notes.sort_unstable_by_key(|note| (note.relation, note.number));
        for notes in notes.chunk_by(|one, next| one.relation == next.relation) {
            let mut copies = self.state().copies(stream).iter();
            let Some(copy) = copies.find(|copy| copy.published.relation == notes[0].relation)
            else {
                continue;
            };
            if !self.settings.follows_schema || self.state().active_stream(stream).is_err() {
                break;
            }

            let table = copy.table.clone();
            let mut history = self.current_history(stream, &table);
            for column_notes in notes.chunk_by(|one, next| one.number == next.number) {
                let first = column_notes[0];
                let known = history.drop_notes.entry(first.number).or_insert(Some(first));
                // A column is dropped only once. If it has several notes, the genuine one is
                // unknown.
                if column_notes.len() > 1 || *known != Some(first) {
                    *known = None;
                }
            }
            self.log_history(now, stream, &table, history);
        }
        self.log.promise(())
    }

    /// Records that a stream may still send the columns that a reading shows as dropped, even if
    /// the change was not followed. The log must still have the part's former scope.
    pub(super) fn note_dropped_columns(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
    ) {
        let known_scope = self.state().scope(stream, &table.name);
        if !self.settings.follows_schema
            || known_scope == table.scope
            || self.settled_part(stream, &table.name).is_some()
        {
            return;
        }

        let dropped = newly_dropped(known_scope, table);
        if !dropped.is_empty() {
            let mut history = self.current_history(stream, &table.name);
            history.dropped.extend(dropped);
            history.until = flushed;
            self.log_history(now, stream, &table.name, history);
        }
    }

    /// Copies the parts whose rows were attributed by notes that have turned out to be missing or
    /// forged. It must run before a hold ends, and before such a history is replaced.
    pub(super) fn check_drop_notes(&mut self, now: HybridTime) {
        let state = self.state();
        let mut unproved = Vec::new();
        for awaited in &state.holds.awaited {
            let Awaited::Table(table) = awaited else { continue };
            for (stream, copy) in all_parts(state, table) {
                let Some(history) = state.column_history(stream, table) else { continue };
                // More notes may arrive until the stream has passed the reading.
                if !history.is_numbered || state.pending_history(stream, table).is_some() {
                    continue;
                }
                if !history
                    .dropped
                    .iter()
                    .all(|number| is_drop_proved(history, &copy.published, *number))
                {
                    unproved.push((stream, table.clone()));
                }
            }
        }

        for (stream, table) in unproved {
            self.copy_reasons
                .note(&table, "its stream does not show exactly when a column was dropped");
            self.copy_requests().request_other_parts(now, stream, &table);
            self.copy_requests().request_copy(now, stream, &table, OpId::MAX, OldRows::Keep);
        }
    }
}
