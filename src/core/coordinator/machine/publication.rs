//! Compares a reading of a server's publication with the tables in the log.
//!
//! Changes that need no copy are followed first, and logged as the tables' descriptions
//! (`renaming`, `relabeling`, `binding`). The differences that remain decide whether a table is
//! copied, and whether readers are held or its rows hidden until then.
//!
//! For example, a reading shows that `a` has a renamed column, `b` has another OID, and `c` is
//! missing. The replica renames the column of `a`. `b` was dropped and created again, so its part
//! is hidden and copied. The part of `c` is removed.

use super::column_changes::Reason;
use super::copy_requests::OldRows;
use super::distributed::{self, Hide};
use super::{Coordinator, Promise};
use crate::coordinator::log::{
    Awaited, CopyState, Item, LaggingName, PublishedColumn, PublishedTable, Scope,
};
use crate::coordinator::state::{Refused, TableCopy};
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId};
use std::collections::BTreeSet;

/// A puller's report of its stream's tables.
#[derive(Clone, Copy)]
pub struct PullerTables<'a> {
    pub stream: SourceTabletId,
    pub puller: Epoch,
    /// A flush position of the server from after the last change to these tables.
    pub flushed: OpId,
    pub tables: &'a [PublishedTable],
    /// Whether the tables come from a reading that was taken after the previous report. If not,
    /// they are the tables as of the stream's position, and the server may have added others since.
    pub is_newest: bool,
}

/// What a publication check requires for one table.
struct CopyRequirement {
    /// Whether the table must be copied. If not, none of the other fields has an effect.
    needs_copy: bool,
    /// The reason to show to operators. `None` if the part is not visible, or if the stream has
    /// already requested the copy.
    reason: Option<String>,
    /// Whether the existing rows have their values under other names.
    has_other_columns: bool,
    /// Whether the existing rows must be hidden until then.
    must_hide: bool,
    /// Whether the existing rows have wrong values, so that readers are held until then.
    is_outdated: bool,
}

impl CopyRequirement {
    /// The requirement for a table of which the stream has no part yet.
    const FIRST: Self = Self {
        needs_copy: true,
        reason: None,
        has_other_columns: false,
        must_hide: true,
        is_outdated: false,
    };
}

/// The circumstances that decide how a part is copied, should it need a copy.
#[derive(Clone, Copy)]
struct CopyPlan {
    /// The position up to which the stream must be decided first. It is zero for an empty copy.
    after: OpId,
    /// Whether the name belongs to a newly created table, or to another one than before.
    is_replacement: bool,
    /// Whether a type was altered. On the replica, the other servers' rows share that type.
    changes_types: bool,
}

/// A table part that the publication no longer lists under its name.
struct UnlistedPart {
    name: String,
    /// Its OID in the last reading, and in the stream.
    relations: [u32; 2],
    /// Whether readers see its rows, or are held for them.
    has_rows: bool,
}

impl Coordinator {
    /// Handles the contents of the stream's publication, read before its server had flushed
    /// `flushed`. Returns the tables that may be copied now.
    ///
    /// # Errors
    /// The puller is fenced.
    pub fn handle_published(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        flushed: OpId,
        tables: &[PublishedTable],
    ) -> Result<Promise<Vec<String>>, Refused> {
        self.handle_tables(now, PullerTables { stream, puller, flushed, tables, is_newest: true })
    }

    /// Like [`Self::handle_published`], for tables that may be older than the publication's current
    /// ones.
    ///
    /// # Errors
    /// The puller is fenced.
    pub fn handle_tables(
        &mut self,
        now: HybridTime,
        reading: PullerTables<'_>,
    ) -> Result<Promise<Vec<String>>, Refused> {
        let PullerTables { stream, puller, flushed, tables, is_newest } = reading;
        self.check_puller(stream, puller)?;
        if !self.copies_per_stream() {
            return Ok(self.log.promise(Vec::new()));
        }

        // Following a change replaces the part's column history, so its notes are checked first.
        self.check_drop_notes(now);
        // Follow the changes that need no copy. Table names come first, because the later steps
        // look tables up by their names in the log.
        let mut tables = self.follow_tables(now, stream, flushed, tables);
        let ended = self.translate_tables(stream, &mut tables);
        let tables = &*tables;
        let mut unfollowed = self.follow_labels(now, stream, flushed, tables);
        unfollowed.extend(self.follow_columns(now, stream, flushed, tables, &ended));

        // The stream may have passed this reading already.
        self.check_drop_notes(now);

        for part in self.unlisted_parts(stream, tables) {
            self.remove_unlisted_part(now, stream, flushed, &part, tables);
        }

        // The copier makes an empty copy of every new table that it is allowed to start. If an
        // empty copy would be wrong, the table is withheld now, and gets an ordinary copy after the
        // next report.
        let postponed: Vec<&str> = tables
            .iter()
            .filter(|table| table.is_new && !self.may_copy_empty(stream, table))
            .map(|table| table.name.as_str())
            .collect();

        // Any difference that remains may need a copy.
        for table in tables {
            let reason = unfollowed.remove(&table.name);
            let ended = ended.get(&table.name).map(Vec::as_slice);
            self.compare_table(now, stream, flushed, table, reason, ended);
        }

        self.note_pending_copies(stream, flushed);
        if is_newest {
            self.pullers.note_publication(stream, self.log.state().last_time);
        }

        // The requested copies wait for their streams' heads, which may not be logged yet.
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);

        let startable = self.startable_copies(stream, &postponed);
        Ok(self.log.promise(startable))
    }

    /// Returns the stream's parts whose names a reading does not have.
    fn unlisted_parts(
        &self,
        stream: SourceTabletId,
        tables: &[PublishedTable],
    ) -> Vec<UnlistedPart> {
        let state = self.state();
        let listed: BTreeSet<&str> = tables.iter().map(|table| table.name.as_str()).collect();
        let mut unlisted = Vec::new();
        for copy in state.copies(stream) {
            if listed.contains(copy.table.as_str()) {
                continue;
            }
            let is_awaited = state.holds.awaited.contains(&Awaited::Table(copy.table.clone()));
            unlisted.push(UnlistedPart {
                name: copy.table.clone(),
                relations: [copy.published.relation, copy.sent_relation()],
                has_rows: copy.visible_base.is_some() || is_awaited,
            });
        }
        unlisted
    }

    /// Removes a part that was dropped, unpublished, or renamed in a way that could not be
    /// followed.
    fn remove_unlisted_part(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        part: &UnlistedPart,
        tables: &[PublishedTable],
    ) {
        let name = &part.name;
        let mut is_renamed = false;
        if part.has_rows {
            // A renamed table keeps its old name for readers until its copy is visible under the
            // new one.
            if let Some(renamed) =
                tables.iter().find(|table| part.relations.contains(&table.relation))
            {
                is_renamed = true;
                self.log.hold_for(now, Awaited::Table(renamed.name.clone()));
                self.copy_reasons
                    .note(&renamed.name, &format!("it could not be renamed from {name}"));
            }
            self.hold_for_dropped_table(now, stream, flushed);
        }

        self.note_leaving_part(stream, name);
        distributed::hide(&mut self.log, now, stream, name, Hide::Permanently);

        // The rows must disappear under the old name when they appear under the new one.
        if is_renamed && self.alters_in_place() && self.has_removable_rows(name) {
            self.copy_remaining_parts(now, name, "one of the servers that share it renamed it");
        }
    }

    /// Handles one table of a reading, after the changes that need no copy were followed. `ended`
    /// has the lagging names that the reading no longer shows.
    fn compare_table(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
        mut unfollowed: Option<Reason>,
        ended: Option<&[LaggingName]>,
    ) {
        // Following the server's migration would have removed these names from the bindings.
        let stale_names = ended.filter(|ended| self.has_ended_names(stream, &table.name, ended));
        if stale_names.is_some() && unfollowed.is_none() {
            unfollowed = Some(Reason::EndedLaggingName);
        }

        if unfollowed.is_some() || !self.is_logged_as(stream, table) {
            self.handle_published_table(now, stream, flushed, table, unfollowed);
        }
        if let Some(stale_names) = stale_names {
            self.drop_lagging_names(now, stream, &table.name, |name| stale_names.contains(name));
        }
        self.check_bindings(now, &table.name);
    }

    /// Returns the tables whose copies may begin, because the stream is decided far enough.
    fn startable_copies(&mut self, stream: SourceTabletId, postponed: &[&str]) -> Vec<String> {
        let state = self.log.state();
        let mut startable = Vec::new();
        for copy in state.copies(stream) {
            let is_done = matches!(copy.state, CopyState::Done { .. });
            if is_done || postponed.contains(&copy.table.as_str()) {
                continue;
            }
            if self.blockers.is_decided_upto(state, stream, copy.after) {
                startable.push(copy.table.clone());
            }
        }
        startable
    }

    /// Whether a copied table is exactly as the log describes it. Most are, in every reading.
    fn is_logged_as(&self, stream: SourceTabletId, table: &PublishedTable) -> bool {
        let state = self.state();
        state.table_copy(stream, &table.name).is_some_and(|copy| {
            copy.is_complete()
                && copy.published.relation == table.relation
                && copy.published.columns == table.columns
                && table.has_scope(state.scope(stream, &table.name))
        })
    }

    /// Whether a new table can start with an empty copy, because the stream carries all its rows.
    ///
    /// That is ruled out if the name already has fills, from another server or an earlier table.
    /// Streamed rows that lack a column would wrongly get the fill's value.
    fn may_copy_empty(&self, stream: SourceTabletId, table: &PublishedTable) -> bool {
        let state = self.state();
        table.is_new
            && state.table_copy(stream, &table.name).is_none()
            && state.bound.get(&table.name).is_none_or(|bindings| bindings.fills.is_empty())
    }

    /// Logs a table's new description, and requests the copies that it needs. `unfollowed` is why
    /// the change of its columns needs a copy, if they were examined.
    fn handle_published_table(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
        unfollowed: Option<Reason>,
    ) {
        self.check_key_copy(now, stream, flushed, table);
        let known = self.state().table_copy(stream, &table.name);
        let scope = Scope::parse(self.state().scope(stream, &table.name));
        let unfollowed = unfollowed.or_else(|| self.wrongly_filled(known?, table));
        let required = match known {
            Some(copy) => copy_requirement(copy, &scope, table, unfollowed),
            None => CopyRequirement::FIRST,
        };

        let described = self.next_description(stream, table, &required);
        let is_changed = known.is_none_or(|copy| copy.published != described);
        let plan = CopyPlan {
            after: if self.may_copy_empty(stream, table) { OpId::ZERO } else { flushed },
            is_replacement: known
                .map_or(table.is_new, |copy| copy.published.relation != table.relation),
            changes_types: scope.is_text_form_changed(&Scope::parse(&table.scope)),
        };

        if required.is_outdated {
            self.log.hold_for(now, Awaited::Table(table.name.clone()));
        }

        if required.needs_copy {
            self.request_required_copies(now, stream, table, &required, plan);
        } else {
            self.note_new_file(now, stream, table);
            self.note_dropped_columns(now, stream, flushed, table);
        }

        // The steps above compare with the former description, so it is replaced last.
        if is_changed {
            self.log.add(now, Item::Published { stream, table: described });
        }
        self.add_scope(now, stream, table);
    }

    /// Returns the description that the log must have for a part after this reading.
    fn next_description(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
        required: &CopyRequirement,
    ) -> PublishedTable {
        let Some(copy) = self.state().table_copy(stream, &table.name) else {
            return table.as_logged();
        };
        let awaits_full_copy =
            copy.state == CopyState::Pending && !self.copies_only_keys(stream, &table.name);
        if required.needs_copy || awaits_full_copy {
            // All rows will be replaced, so their former columns no longer matter.
            table.as_logged()
        } else {
            // The replica's rows may still have values in the columns that were dropped.
            copy.published.succeeded_by(table)
        }
    }

    /// Requests a copy of this stream's part, and what it needs from the servers that share the
    /// table: nothing for an upsert, and otherwise their keys or their whole parts.
    fn request_required_copies(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &PublishedTable,
        required: &CopyRequirement,
        plan: CopyPlan,
    ) {
        let name = &table.name;
        if let Some(reason) = &required.reason {
            self.copy_reasons.note(name, reason);
        }

        // If the same rows merely have other values, it may be enough to overwrite them.
        let may_upsert = required.is_outdated && !plan.is_replacement;
        let upsert = if may_upsert { self.plan_upsert(stream, table) } else { None };
        if required.has_other_columns {
            self.rebind_for_copy(now, stream, table);
        }
        self.forget_labels(now, stream, name);

        let upsert_obstacle = match upsert {
            Some(Ok(kept)) => {
                self.request_upsert(now, stream, name, plan.after, kept);
                return;
            }
            Some(Err(cause)) => Some(cause),
            None => None,
        };

        // This copy cannot simply overwrite its old rows, so the replica needs to know which rows
        // belong to the other servers.
        if plan.is_replacement {
            self.request_other_keys(now, stream, name);
        } else if plan.changes_types || required.must_hide {
            // A new type or key also concerns the other servers' rows, so their keys are not
            // enough.
            self.give_up_other_keys(now, stream, name);
            if let Some(cause) = upsert_obstacle {
                self.note_all_servers(stream, name, cause);
            }
            self.copy_requests().request_other_parts(now, stream, name);
        } else if let Some(cause) = upsert_obstacle {
            self.request_keys_for_rewrite(now, stream, name, cause);
        } else {
            self.copy_requests().request_other_parts(now, stream, name);
        }

        let old_rows = OldRows::hidden_if(required.must_hide);
        self.copy_requests().request_copy(now, stream, name, plan.after, old_rows);
    }
}

/// Compares the publication's current description of a table with the known one.
fn copy_requirement(
    copy: &TableCopy,
    scope: &Scope,
    table: &PublishedTable,
    unfollowed: Option<Reason>,
) -> CopyRequirement {
    let now = Scope::parse(&table.scope);
    let is_different_table =
        copy.published.relation != 0 && copy.published.relation != table.relation;
    // If the stream reported the table first, the position that it must reach is not set yet.
    let lacks_position = !matches!(copy.state, CopyState::Done { .. }) && copy.after == OpId::MAX;

    // After DROP EXPRESSION a column looks new, but has values that were never sent.
    let was_generated = |column: &PublishedColumn| {
        scope.is_generated(column.number) && !now.is_generated(column.number)
    };
    let has_other_columns = unfollowed.is_some()
        || copy.published.needs_copy_for(&table.columns)
        || table.columns.iter().any(was_generated);

    let reason = if is_different_table {
        Some("another table has replaced it".to_owned())
    } else if let Some(reason) = scope.lack(&now) {
        Some(reason.to_owned())
    } else if let Some(reason) = unfollowed {
        Some(reason.to_string())
    } else if has_other_columns {
        Some("its columns have changed".to_owned())
    } else {
        None
    };

    let is_visible = copy.visible_base.is_some();
    CopyRequirement {
        needs_copy: lacks_position || reason.is_some(),
        reason: if is_visible { reason } else { None },
        has_other_columns,
        must_hide: is_different_table || scope.is_rekeyed(&now),
        // A suspected gap holds nobody: it is often a false alarm, and otherwise readers have
        // passed it.
        is_outdated: is_visible && (has_other_columns || scope.have_values_changed(&now)),
    }
}
