//! Asks the machine for tables, and carries out its verdicts.

use super::copy_requests::OldRows;
use super::replacing::was_visible;
use crate::coordinator::log::{Awaited, CommitOrder, CopyState, Item, PartNote};
use crate::coordinator::tables::{
    Abilities, CopyNeed, Damage, Judge, PartStatus, Progress, Reading, Search, Surroundings,
    TableItem, Verdict,
};
use crate::coordinator::{Coordinator, Promise, Settings, State};
use crate::record::{HybridTime, OpId, SourceTabletId};

impl Surroundings for State {
    fn stream_head(&self, stream: SourceTabletId) -> Option<OpId> {
        self.head(stream)
    }

    fn part(&self, stream: SourceTabletId, table: &str) -> Option<PartStatus> {
        let copy = self.table_copy(stream, table)?;
        let progress = match copy.state {
            _ if copy.is_complete() => Progress::Complete,
            _ if self.copies_only_keys(stream, table) => Progress::ReadingKeys,
            CopyState::Pending => Progress::Requested,
            CopyState::Running { .. } | CopyState::Done { .. } => Progress::Begun,
        };
        // An empty copy is requested with an `after` of zero, and finishes without a snapshot.
        let is_empty_copy = match copy.state {
            CopyState::Pending => copy.after == OpId::ZERO && !was_visible(copy),
            CopyState::Running { .. } => false,
            CopyState::Done { snapshot, .. } => snapshot == OpId::ZERO,
        };
        let has_joined = self.stream(stream)?.joining.is_none();
        Some(PartStatus {
            progress,
            is_empty_copy,
            has_joined,
            visible_base: copy.visible_base,
            was_visible: was_visible(copy),
        })
    }

    fn needs_attention(&self, table: &str) -> bool {
        let has_incident = self.commits.streams.iter().any(|record| {
            let incident = self.parts.incidents.tables.get(&(record.stream, table.to_owned()));
            incident.is_some_and(|incident| incident.is_open)
        });
        has_incident || self.parts.removals.has_kept_rows(table)
    }
}

impl Coordinator {
    /// Whether the replica can make changes without a copy.
    pub(super) fn alters_in_place(&self) -> bool {
        self.settings.follows_schema && self.replacement_rules().replaces_tables()
    }

    pub(super) fn judge(&self) -> Judge<'_> {
        let state = self.state();
        let Settings { follows_schema, read_directly, backfills, .. } = self.settings;
        let replica = Abilities {
            follows: follows_schema && read_directly,
            has_tables: self.replacement_rules().replaces_tables(),
            changes_keys: !state.parts.removals.has_source_column,
            backfills,
            // The atomic commit order compares keys as text, so one key would look like two.
            renames_labels: state.live_streams().count() == 1
                && state.commits.commit_order == CommitOrder::Ordered,
        };
        Judge { tables: &state.tables, others: state, replica }
    }

    /// Carries out the verdicts on the tables of a reading.
    ///
    /// The descriptions are logged last, so that a crash in between leads to the same verdicts
    /// again. All alterations share an entry, because the replica alters the partitions of a table
    /// at once.
    pub(super) fn carry_out(
        &mut self,
        now: HybridTime,
        Reading { stream, flushed, .. }: Reading,
        verdicts: Vec<(&str, Verdict)>,
    ) {
        let mut alterations = Vec::new();
        let mut items = Vec::new();
        for (table, verdict) in verdicts {
            if verdict.holds_readers {
                self.log.hold_for_alteration(now, table);
            }
            for need in &verdict.copies {
                self.request_needed(
                    now,
                    need,
                    if need.stream == stream { flushed } else { OpId::MAX },
                );
            }
            let mut note = self.state().note(stream, table);
            note.has_new_file |= verdict.has_new_file;
            if verdict.is_ahead_of_stream {
                note.until = note.until.max(flushed);
            }
            self.log_note(now, stream, table, note);
            if let Some(alteration) = verdict.alteration {
                alterations.push(alteration);
                items.extend(verdict.items);
            } else {
                self.log.add_unsplit(now, verdict.items);
            }
        }
        if !alterations.is_empty() {
            self.log.add_together(
                now,
                [Item::Tables(TableItem::Altered(alterations))].into_iter().chain(items),
            );
        }
    }

    /// Carries out a verdict that no reading has caused. The next reading says when its copies may
    /// start.
    pub(super) fn carry_out_unread(&mut self, now: HybridTime, verdict: Verdict) {
        // A new version comes first, because it may give its table an ID.
        let (versions, items): (Vec<_>, Vec<_>) =
            verdict.items.into_iter().partition(|item| matches!(item, Item::Table { .. }));
        self.log.add_unsplit(now, versions);
        for need in &verdict.copies {
            self.request_needed(now, need, OpId::MAX);
        }
        self.log.add_unsplit(now, items);
    }

    /// Requests a copy of a part whose backfill the replica cannot finish, unless one is under way.
    pub fn handle_failed_backfill(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
    ) -> Promise<()> {
        let state = self.state();
        if state.table_copy(stream, table).is_some_and(|copy| copy.is_complete()) {
            let verdict = self.judge().instead_of_backfill(stream, table);
            self.carry_out_unread(now, verdict);
        }
        self.log.promise(())
    }

    pub(super) fn log_note(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        note: PartNote,
    ) {
        if self.state().note(stream, table) != note {
            self.log.add(now, Item::PartNoted { stream, table: table.to_owned(), note });
        }
    }

    /// Requests a copy of a part, and what it needs from the servers that share the table: nothing
    /// for an upsert, and otherwise their keys or their whole parts.
    pub(super) fn request_needed(&mut self, now: HybridTime, need: &CopyNeed, after: OpId) {
        let CopyNeed { stream, ref table, ref reason, damage, search, needs_reopening } = *need;
        if needs_reopening {
            self.outdate_puller(stream);
        }
        if self.state().table_copy(stream, table).is_some_and(|copy| copy.visible_base.is_some()) {
            self.parts.copy_reasons.note(table, &reason.to_string());
            if damage != Damage::Incomplete {
                self.log.hold_for(now, Awaited::Table(table.clone()));
            }
        }
        if self.copies_only_keys(stream, table) {
            self.note_rows_after_all(table, "another server has changed it meanwhile");
        }

        match search {
            Search::OwnKeys { is_rewritten } => {
                if let Some(kept) = self.plan_upsert(stream, table, is_rewritten) {
                    self.log.hold_for(now, Awaited::Table(table.clone()));
                    return self.request_marked(
                        now,
                        stream,
                        table,
                        after,
                        PartNote { kept_keys: Some(kept), ..PartNote::default() },
                    );
                }
                self.request_keys_for_rewrite(
                    now,
                    stream,
                    table,
                    "the replica lacks some of its changes",
                );
            }
            Search::OtherKeys(Some(obstacle)) => {
                self.request_keys_for_rewrite(now, stream, table, obstacle)
            }
            Search::OtherKeys(None) => self.request_other_keys(now, stream, table),
            Search::Impossible(obstacle) => {
                if let Some(obstacle) = obstacle {
                    self.give_up_other_keys(now, stream, table);
                    self.note_all_servers(stream, table, obstacle);
                }
                self.copy_requests().request_other_parts(now, stream, table);
            }
        }
        // Without a hold, changes under outdated IDs would put values into the wrong columns.
        let is_misplacing = needs_reopening && !self.settings.holds;
        let old_rows = OldRows::hidden_if(damage == Damage::Unusable || is_misplacing);
        self.copy_requests().request_copy(now, stream, table, after, old_rows);
    }

    /// Requests a copy of a part that has this note afterward.
    pub(super) fn request_marked(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        after: OpId,
        note: PartNote,
    ) {
        let request = Item::CopyAsked { stream, table: table.to_owned(), after };
        let mark = (note != PartNote::default()).then(|| Item::PartNoted {
            stream,
            table: table.to_owned(),
            note,
        });
        self.log.add_unsplit(now, [request].into_iter().chain(mark));
    }

    pub(super) fn outdate_puller(&mut self, stream: SourceTabletId) {
        let puller = self.state().stream(stream).map(|record| (stream, record.puller));
        self.parts.outdated_pullers.extend(puller);
    }

    /// Whether a stream writes rows under outdated IDs of tables or columns. It must be opened
    /// again, and so describe its tables again, before a copy can replace those rows.
    #[must_use]
    pub fn must_reopen(&self, stream: SourceTabletId) -> bool {
        self.state()
            .stream(stream)
            .is_some_and(|record| self.parts.outdated_pullers.get(&stream) == Some(&record.puller))
    }
}
