//! Follows a renamed enum label without a copy, if there is one source server. `log/labels.rs`
//! explains how rows with the old name are translated.
//!
//! Two readings of the catalog do not show which names a label had between them. So a rename is
//! followed only if no other label of the enum has changed. An intermediate name then cannot have
//! been another label's, and the replica rejects a row that has it instead of misreading it.
//!
//! For example, after `ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'` the replica renames its label,
//! and `sad` becomes `blue` in the rows that are still on their way. If a new label is later called
//! `sad`, a row could mean either, and the table is copied.

use super::Coordinator;
use super::binding::{Changes, Unfollowed, bindings_of};
use super::column_changes::Reason;
use crate::coordinator::log::{
    Alteration, BindingItem, Bindings, ColumnHistory, CommitOrder, Item, Labels, PublishedTable,
    Scope, Shape, Step,
};
use crate::record::{HybridTime, OpId, SourceTabletId};

/// Returns the old and the new name of an enum's renamed label, or `None` unless exactly one label
/// has changed.
fn single_rename(known: &Scope<'_>, newer: &Scope<'_>, id: u32) -> Option<(String, String)> {
    let before = known.labels(id)?;
    let now = newer.labels(id)?;
    if before.len() != now.len() {
        return None;
    }
    let mut changed = before.into_iter().zip(now).filter(|(before, now)| before != now);
    let (from, to) = changed.next()?;
    (changed.next().is_none() && from.name != to.name).then_some((from.name, to.name))
}

/// Refuses a label that has a former name, because rows with that name could mean either label.
fn check_unused(labels: &Labels, scope: &Scope<'_>) -> Result<(), Reason> {
    for id in scope.enums() {
        let Some(former) = labels.former.get(&id) else { continue };
        let current = scope.labels(id).ok_or(Reason::ReusedLabel)?;
        if current.iter().any(|label| former.all.contains_key(&label.name)) {
            return Err(Reason::ReusedLabel);
        }
    }
    Ok(())
}

impl Coordinator {
    /// Follows the renamed labels in a reading of a stream's catalog. What is followed is logged in
    /// the part's scope, so that comparing the two afterward finds no reason for a copy.
    pub(super) fn follow_labels(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        tables: &[PublishedTable],
    ) -> Unfollowed {
        self.follow_each(now, tables, |coordinator, table, changes| {
            coordinator.follow_labels_of(stream, flushed, table, changes)
        })
    }

    /// Adds the renamed labels that one table uses to `changes`.
    fn follow_labels_of(
        &self,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
        changes: &mut Changes,
    ) -> Result<(), Reason> {
        let state = self.state();
        let name = &*table.name;
        let known = state.scope(stream, name);
        if table.has_scope(known) {
            return Ok(());
        }

        let known = Scope::parse(known);
        let newer = Scope::parse(&table.scope);
        let is_changed = |id: &u32| known.parts_of(*id).ne(newer.parts_of(*id));
        let changed: Vec<u32> = newer.enums().filter(is_changed).collect();
        if changed.is_empty() {
            return Ok(());
        }

        let Some((table_id, _)) = state.tables.find(name) else { return Ok(()) };
        let before = bindings_of(state, name);
        let mut bindings = before.clone();
        let mut labels = bindings.labels.take().unwrap_or_else(|| Labels::new(stream));

        // Labels are recorded by the enums' OIDs, which are valid on only one server.
        if labels.stream != stream {
            return Ok(());
        }

        let shapes = self.translatable_shapes(stream, table, &bindings).unwrap_or_default();
        let mut steps = Vec::new();
        let mut followed = Vec::new();
        for id in changed {
            let type_name = shapes.iter().find_map(|(_, shape)| shape.name_of(id));
            if let Some(type_name) = type_name
                && let Some((from, to)) = single_rename(&known, &newer, id)
            {
                let is_renamed = labels.former.entry(id).or_default().rename(&from, &to);
                if !is_renamed {
                    return Err(Reason::ReusedLabel);
                }
                steps.push(Step::RenameLabel { id, type_name: type_name.to_owned(), from, to });
                followed.push(id);
            } else if let Some(former) = labels.former.get_mut(&id) {
                // This change is not followed, and may have used any name for a while. So the
                // former names can no longer be translated safely.
                former.translated.clear();
            }
        }

        check_unused(&labels, &newer)?;
        if !followed.is_empty() {
            labels.shapes.extend(shapes);
            // The value for rows that lack a column may contain the renamed label too.
            for (column, fill) in &mut bindings.fills {
                if let Some(value) = labels.translate(column, &fill.value) {
                    fill.value = value;
                }
            }

            // Log the new labels as known, and hold readers until the stream has passed the
            // reading.
            let scope = known.with_enums_of(&newer, &followed);
            let history = ColumnHistory { until: flushed, ..self.current_history(stream, name) };
            changes.items.extend([
                Item::Scoped { stream, table: name.to_owned(), scope },
                Item::Binding(BindingItem::History { stream, table: name.to_owned(), history }),
            ]);
        }

        if !labels.former.is_empty() {
            bindings.labels = Some(labels);
        }
        if bindings != before {
            changes.alterations.push(Alteration { table: table_id, steps, bindings });
        }
        Ok(())
    }

    /// Returns the columns that contain labels, by the replica's names, if a rename may be
    /// followed.
    fn translatable_shapes(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
        bindings: &Bindings,
    ) -> Option<Vec<(String, Shape)>> {
        let state = self.state();
        let known = &self.settled_part(stream, &table.name)?.published;
        let scope = Scope::parse(state.scope(stream, &table.name));
        // Notes are required because they keep readers from seeing rows that are ahead of this
        // reading. The atomic commit order is excluded because it compares keys as text, so one key
        // would look like two after a rename.
        let is_possible = state.live_streams().count() == 1
            && state.commit_order == CommitOrder::Ordered
            && known.relation == table.relation
            && scope.has_notes(&Scope::parse(&table.scope));
        if !is_possible {
            return None;
        }

        let mut shapes = Vec::new();
        for column in &table.columns {
            let Some(shape) = &table.details_of(column.number)?.shape else { continue };
            // The same reading may rename the column, which is followed afterward.
            let before = known.columns.iter().find(|known| known.number == column.number);
            let name = bindings.column(&before.unwrap_or(column).name);
            shapes.push((name.to_owned(), shape.clone()));
        }
        Some(shapes)
    }

    /// Stops translating a part's rows, because it is about to be copied and may have other types
    /// then.
    pub(super) fn forget_labels(&mut self, now: HybridTime, stream: SourceTabletId, table: &str) {
        let state = self.state();
        let Some(bindings) = state.bound.get(table) else { return };
        let is_over =
            |labels: &Labels| labels.stream == stream || state.head(labels.stream).is_none();
        if bindings.labels.as_ref().is_some_and(is_over)
            && let Some((id, _)) = state.tables.find(table)
        {
            let bindings = Bindings { labels: None, ..bindings.clone() };
            self.log_changes(now, Changes::of_bindings(id, bindings));
        }
    }
}
