//! Takes a reading of a server's publication. The tables are renamed first, because everything else
//! finds them by their names in the log. Then each gets its verdict.
//!
//! For example, a reading shows that `a` has a renamed column, `b` has another OID, and `c` is
//! missing. The replica renames the column of `a`. `b` was dropped and created again, so its part
//! is hidden and copied. The part of `c` is removed.

use super::distributed;
use super::distributed::Hide;
use super::state::TableCopy;
use crate::coordinator::log::{Awaited, CopyState, Item, PartNote};
use crate::coordinator::tables::{PublishedTable, Reading, Renames, TableItem};
use crate::coordinator::transactions::state::Refused;
use crate::coordinator::{Coordinator, Promise};
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId};
use std::borrow::Cow;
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

        // A migration that the stream has passed is checked and forgotten before the next one is
        // added.
        self.pullers.flush_heads(&mut self.log, now);
        self.check_drop_notes(now);
        let reading = Reading { stream, flushed, is_noted: !is_newest };
        let tables = &*self.follow_names(now, reading, tables);
        for part in self.unlisted_parts(stream, tables) {
            self.remove_unlisted_part(now, stream, flushed, &part, tables);
        }

        let mut verdicts = Vec::new();
        let mut empty = BTreeSet::new();
        for table in tables {
            let judge = self.judge();
            let mut verdict = judge.judge_reading(reading, table);
            let copy = self.state().table_copy(stream, &table.name);
            if copy.is_none() && judge.allows_empty_copy(table) {
                empty.insert(&*table.name);
                for need in verdict.copies.extract_if(.., |need| need.stream == stream) {
                    self.request_needed(now, &need, OpId::ZERO);
                }
            } else if verdict.copies.iter().all(|need| need.stream != stream)
                && copy.is_some_and(TableCopy::awaits_reading)
            {
                self.set_start(now, reading, &table.name);
            }
            verdicts.push((&*table.name, verdict));
        }
        self.carry_out(now, reading, verdicts);
        // The stream may have passed this reading already.
        self.check_drop_notes(now);

        // The copier makes an empty copy of every new table that it may start. If that would be
        // wrong, the table gets an ordinary copy after the next report.
        let must_reopen = self.must_reopen(stream);
        let withheld = tables
            .iter()
            .filter(|table| (table.is_new || must_reopen) && !empty.contains(&*table.name));
        let postponed = withheld.map(|table| &*table.name).collect();

        self.note_pending_copies(stream, flushed);
        if is_newest {
            self.pullers.note_publication(stream, self.log.state().commits.last_time);
        }

        self.settle(now);

        let startable = self.startable_copies(stream, &postponed);
        Ok(self.log.promise(startable))
    }

    /// Gives a copy that was requested without a reading the position that its stream must reach
    /// first.
    fn set_start(
        &mut self,
        now: HybridTime,
        Reading { stream, flushed, .. }: Reading,
        table: &str,
    ) {
        let note = self.state().note(stream, table);
        if note.kept_keys.is_none() {
            self.copy_requests().request_other_parts(now, stream, table);
        }
        self.request_marked(now, stream, table, flushed, note);
    }

    /// Follows the renamed tables in a reading, and returns it under the log's names.
    fn follow_names<'a>(
        &mut self,
        now: HybridTime,
        reading: Reading,
        tables: &'a [PublishedTable],
    ) -> Cow<'a, [PublishedTable]> {
        let stream = reading.stream;
        let mut renames = self.judge().judge_names(stream, tables);
        while !renames.alterations.is_empty() {
            self.log_renames(now, reading, renames);
            renames = self.judge().judge_names(stream, tables);
        }
        // The remaining tables are copied under their new names, where the stream must then write.
        if renames.is_incomplete && self.replacement_rules().replaces_tables() {
            self.outdate_puller(stream);
        }

        let names = self.state().tables.mappings.names_at(stream);
        let mut renamed = Cow::Borrowed(tables);
        for (index, PublishedTable { name, .. }) in tables.iter().enumerate() {
            if names.in_log(name) != name {
                names.in_log(name).clone_into(&mut renamed.to_mut()[index].name);
            }
        }
        renamed
    }

    fn log_renames(
        &mut self,
        now: HybridTime,
        Reading { stream, flushed, .. }: Reading,
        renames: Renames,
    ) {
        let Renames { dropped, alterations, renamed, items, .. } = renames;
        // Holds and notes move to the new names together with the tables.
        for table in &renamed {
            self.log.hold_for_alteration(now, table);
            self.log_note(
                now,
                stream,
                table,
                PartNote { until: flushed, ..self.state().note(stream, table) },
            );
        }
        let time = self.log.next_time(now);
        let dropped =
            dropped.into_iter().map(|table| Item::CopyHidden { stream, table, time, gone: true });
        self.log.add_together(
            now,
            dropped.chain([Item::Tables(TableItem::Altered(alterations))]).chain(items),
        );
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
            let is_awaited =
                state.parts.holds.awaited.contains(&Awaited::Table(copy.table.clone()));
            unlisted.push(UnlistedPart {
                name: copy.table.clone(),
                relations: state
                    .tables
                    .source(stream, &copy.table)
                    .map_or([0; 2], |source| [source.read.relation, source.sent_relation]),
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
                self.parts
                    .copy_reasons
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

    /// Returns the tables whose copies may begin, because the stream is decided far enough.
    fn startable_copies(
        &mut self,
        stream: SourceTabletId,
        postponed: &BTreeSet<&str>,
    ) -> Vec<String> {
        let state = self.log.state();
        let mut startable = Vec::new();
        for copy in state.copies(stream) {
            let is_done = matches!(copy.state, CopyState::Done { .. });
            if is_done || postponed.contains(&copy.table.as_str()) {
                continue;
            }
            if self.blockers.is_decided_upto(&state.commits, stream, copy.after) {
                startable.push(copy.table.clone());
            }
        }
        startable
    }
}
