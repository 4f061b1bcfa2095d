//! Copies one server's part of a shared table without reading anything from the other servers.
//!
//! The rows do not record their server, so the replica can find the rows that such a copy replaces
//! only by their keys (rule "kept keys"). Two conditions must hold:
//!
//! - The stream has sent every insert and delete. The catalog shows this.
//! - The migration has not changed the values of the key's columns. The event trigger's note about
//!   each rewrite shows this. Those notes precede the copy's snapshot, so all have arrived when the
//!   copy is ready.
//!
//! The part is *marked* ([`ColumnHistory::upsert`]) while it is copied. In case of doubt the mark
//! is removed, and the old rows are found by the other servers' keys instead (`key_copies`).
//!
//! # Example
//!
//! Server A rewrites a table with the key `id` by `ALTER price TYPE numeric USING price / 100`. Its
//! part is requested with the mark [`KeptKeys::AwaitingNote`]. The note names only `price`, so the
//! mark becomes [`KeptKeys::Proved`]. Each copied row then replaces the row with its `id`, and
//! nothing is read from the other servers.

use super::Coordinator;
use super::binding::{all_parts, bindings_of};
use super::replacing::{ReadyCopy, was_visible};
use super::rewrites::RewriteNote;
use crate::coordinator::log::{
    Alteration, BindingItem, ColumnHistory, Item, KeptKeys, PublishedColumn, PublishedTable, Scope,
    Step,
};
use crate::coordinator::state::TableCopy;
use crate::definition::INTEGER_TYPES;
use crate::record::{HybridTime, OpId, SourceTabletId};
use std::collections::BTreeSet;

pub(super) const MAY_HAVE_OTHER_ROWS: &str = "rows may have been added or deleted unseen";

/// Why a copy may have other keys than the rows that it replaces.
type Cause = &'static str;

/// Whether equal values have the same text in a column's old and new type.
pub(super) fn prints_alike(known: &PublishedColumn, newer: &PublishedColumn) -> bool {
    known.type_id == newer.type_id
        || INTEGER_TYPES.contains(&known.type_id) && INTEGER_TYPES.contains(&newer.type_id)
}

/// Returns the column with this attribute number.
pub(super) fn column(table: &PublishedTable, number: i16) -> Option<&PublishedColumn> {
    table.columns.iter().find(|column| column.number == number)
}

impl Coordinator {
    /// Returns the mark of a part that is being copied alone.
    fn upsert_of(&self, stream: SourceTabletId, table: &str) -> Option<KeptKeys> {
        let state = self.state();
        if state.keeps_rows(stream, state.table_copy(stream, table)?) {
            return None;
        }
        state.column_history(stream, table)?.upsert
    }

    /// Whether an ordinary copy of this part would need copies of other, complete parts.
    pub(super) fn has_complete_others(&self, stream: SourceTabletId, table: &str) -> bool {
        !self.replacement_rules().copied_with(stream, table).is_empty()
    }

    /// Decides whether a part whose values have changed can be copied alone, and returns its mark
    /// or the obstacle. Returns `None` if the table is not shared, the replica cannot alter it in
    /// place, or an ordinary copy is under way. The log must still have the part's former
    /// description.
    pub(super) fn plan_upsert(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
    ) -> Option<Result<KeptKeys, Cause>> {
        let state = self.state();
        let name = &*table.name;
        let copy = state.table_copy(stream, name)?;
        let before =
            if copy.is_complete() { KeptKeys::Proved } else { self.upsert_of(stream, name)? };
        if !self.alters_in_place() || !self.replacement_rules().is_shared(stream, name) {
            return None;
        }

        // A new file means a rewrite, and only its note can show that the keys are unchanged.
        let is_rewritten =
            Scope::parse(state.scope(stream, name)).file != Scope::parse(&table.scope).file;
        let kept = if is_rewritten { KeptKeys::AwaitingNote } else { before };
        Some(self.check_keys(stream, copy, table).map(|()| kept))
    }

    /// Checks that, as far as the catalog shows, a new copy has the keys of the part's old rows.
    fn check_keys(
        &self,
        stream: SourceTabletId,
        copy: &TableCopy,
        table: &PublishedTable,
    ) -> Result<(), Cause> {
        let state = self.state();
        let name = &*table.name;
        let scope = Scope::parse(state.scope(stream, name));
        if copy.published.relation != table.relation || scope.distribution().is_some() {
            return Err(MAY_HAVE_OTHER_ROWS);
        }
        if let Some(doubt) = scope.doubt_about_keys(&Scope::parse(&table.scope)) {
            return Err(doubt);
        }
        if state.incidents.event(stream, name).is_some() {
            return Err("the replica lacks some of its changes");
        }

        for number in scope.key().unwrap_or_default() {
            let both = column(&copy.published, number).zip(column(table, number));
            if !both.is_some_and(|(known, newer)| prints_alike(known, newer)) {
                return Err("its key has another type");
            }
        }

        let key = self.copied_key(stream, name);
        if all_parts(state, name).any(|(other, _)| self.copied_key(other, name) != key) {
            return Err("the servers have different keys");
        }
        if !self.keeps_bindings(stream, table) {
            return Err("a column was renamed, or has a name or a default that other rows rely on");
        }
        Ok(())
    }

    /// Requests a copy of this part alone.
    pub(super) fn request_upsert(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        after: OpId,
        kept: KeptKeys,
    ) {
        let history = ColumnHistory { upsert: Some(kept), ..ColumnHistory::default() };
        let request = Item::CopyAsked { stream, table: table.to_owned(), after };
        let mark = Item::Binding(BindingItem::History { stream, table: table.to_owned(), history });
        // A request clears the part's mark, so the mark must follow it.
        self.log.add_together(now, [request, mark]);
    }

    /// Changes or removes the mark of a part that is being copied alone.
    fn mark(&mut self, now: HybridTime, stream: SourceTabletId, table: &str, to: Option<KeptKeys>) {
        let known = self.state().column_history(stream, table);
        let Some(known) = known.filter(|known| known.upsert != to) else { return };
        let history = ColumnHistory { upsert: to, ..known.clone() };
        self.log_history(now, stream, table, history);
    }

    /// Records why the other parts of a table are about to be copied with this one, if there are
    /// any.
    pub(super) fn note_all_servers(&mut self, stream: SourceTabletId, table: &str, cause: Cause) {
        if self.alters_in_place() && self.has_complete_others(stream, table) {
            self.copy_reasons.note_all_servers(table, cause);
        }
    }

    /// Stops copying a part alone, and requests what is needed from the other servers.
    fn give_up_upsert(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        cause: Cause,
    ) {
        self.mark(now, stream, table, None);
        self.request_keys_for_rewrite(now, stream, table, cause);
    }

    /// Compares a stream's notes with the keys of the parts that are being copied alone.
    pub(super) fn check_upserts(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        notes: &BTreeSet<RewriteNote>,
    ) {
        let copies = self.state().copies(stream).iter();
        let marked: Vec<(String, u32)> = copies
            .filter(|copy| self.upsert_of(stream, &copy.table).is_some())
            .map(|copy| (copy.table.clone(), copy.published.relation))
            .collect();
        for (table, relation) in marked {
            let key = Scope::parse(self.state().scope(stream, &table)).key().unwrap_or_default();
            let doubt = |note: &RewriteNote| match &note.columns {
                None => Some(MAY_HAVE_OTHER_ROWS),
                Some(columns) if key.iter().any(|number| columns.contains(number)) => {
                    Some("the statement may have changed the keys")
                }
                Some(_) => None,
            };

            // A table may have been rewritten several times. Every rewrite must have kept the keys.
            let own: Vec<_> = notes.iter().filter(|note| note.relation == relation).collect();
            if let Some(cause) = own.iter().find_map(|note| doubt(note)) {
                self.give_up_upsert(now, stream, &table, cause);
            } else if !own.is_empty() {
                self.mark(now, stream, &table, Some(KeptKeys::Proved));
            }
        }
    }

    /// Requests the other parts for each ready copy that would replace rows without proof that it
    /// has their keys.
    pub(super) fn give_up_unproved_upserts(&mut self, now: HybridTime, ready: &[ReadyCopy]) {
        for ReadyCopy { stream, table, .. } in ready {
            if self.copies_only_keys(*stream, table) {
                continue;
            }
            let has_rows = self.state().table_copy(*stream, table).is_some_and(was_visible);
            let cause = match self.upsert_of(*stream, table) {
                Some(KeptKeys::Proved) if self.alters_in_place() => continue,
                // All notes have arrived when a copy is ready, so waiting longer would not help.
                Some(_) => "no event trigger has reported what the rewrite changed",
                // A part loses its mark when it is hidden.
                None if has_rows && self.settings.follows_schema => {
                    self.note_all_servers(*stream, table, MAY_HAVE_OTHER_ROWS);
                    self.copy_requests().request_other_parts(now, *stream, table);
                    continue;
                }
                None => continue,
            };
            self.give_up_upsert(now, *stream, table, cause);
        }
    }

    /// Returns the alterations that tell the replica which of these copies replace rows by their
    /// keys. They belong in the entry that makes them visible.
    pub(super) fn upsert_alterations(&self, parts: &[&ReadyCopy]) -> Vec<Alteration> {
        let state = self.state();
        let mut alterations = Vec::new();
        for ReadyCopy { stream, table, .. } in parts {
            let is_proved = self.upsert_of(*stream, table) == Some(KeptKeys::Proved);
            if !is_proved || !self.has_complete_others(*stream, table) {
                continue;
            }
            let Some(key) = self.copied_key(*stream, table) else { continue };
            let Some((id, _)) = state.tables.find(table) else { continue };
            let key = key.into_iter().map(str::to_owned).collect();
            let steps = vec![Step::Upsert { stream: *stream, key }];
            alterations.push(Alteration { table: id, steps, bindings: bindings_of(state, table) });
        }
        alterations
    }
}
