//! Removing source servers, and protecting the rows that they leave behind. `state/removal.rs` has
//! the rule.
//!
//! A PostgreSQL replica keeps the rows of a server that is removed from the configuration. They may
//! exist nowhere else, so a copy that would delete them needs an operator's
//! permission. This module also words the problems and warnings that tell the operator so.

use super::distributed;
use super::distributed::Hide;
use crate::coordinator::Coordinator;
use crate::coordinator::log::{Item, RemovalItem};
use crate::problem::{DELETE_REMOVED_ROWS, Kind, Problem, REBUILD, command};
use crate::record::{HybridTime, SourceTabletId, matches_table};
use std::collections::{BTreeMap, BTreeSet};

impl Coordinator {
    /// Stops waiting for a stream. It leaves at once, unless its prepared branches may still
    /// commit.
    pub(super) fn begin_removal(&mut self, now: HybridTime, stream: SourceTabletId) {
        let has_joined = self.state().stream(stream).is_some_and(|record| record.joining.is_none());
        distributed::hide_tables_with_shards_on(&mut self.log, now, stream);
        let keeps_rows = self.settings.read_directly && self.state().commits.safe.is_some();
        self.log.add(now, Item::Removal(RemovalItem::Began { stream, keeps_rows }));
        // The branches do not matter if the rows are deleted, or if nobody has seen them.
        if !has_joined || !keeps_rows || self.state().delays_removal(stream).is_none() {
            self.finish_removal(now, stream);
        }
    }

    /// Lets the removed streams leave that no transaction needs any more.
    pub(crate) fn finish_removals(&mut self, now: HybridTime) {
        let leaving: Vec<_> = self.state().parts.removals.leaving.keys().copied().collect();
        for stream in leaving {
            if self.state().delays_removal(stream).is_none() {
                self.finish_removal(now, stream);
            }
        }
    }

    /// Makes a removed stream leave for good, and discards its remaining open branches.
    pub(crate) fn finish_removal(&mut self, now: HybridTime, stream: SourceTabletId) {
        self.remove_stream(now, stream, Hide::Permanently);
    }

    /// Returns the item that makes [`crate::coordinator::Settings::source_column`] take effect, or
    /// `None` if the log already has that value.
    pub(crate) fn source_column_change(&self) -> Option<Item> {
        let wanted = self.settings.source_column;
        (wanted != self.state().parts.removals.has_source_column)
            .then_some(Item::Removal(RemovalItem::SourceColumn(wanted)))
    }

    /// Gives up the rows of removed servers in a table, so that a copy may delete them.
    pub fn handle_may_delete(&mut self, now: HybridTime, table: &str) {
        if self.state().parts.removals.has_kept_rows(table) {
            self.log.add(now, Item::Removal(RemovalItem::MayDelete { table: table.to_owned() }));
        }
    }

    /// Returns the tables whose copies wait for permission to delete or duplicate rows of removed
    /// servers.
    pub(super) fn tables_awaiting_permission(&self) -> BTreeSet<String> {
        let state = self.state();
        let kept = state.parts.removals.kept_rows.iter();
        let deleted = kept.filter(|(table, _)| self.waits_to_delete(table));
        let duplicated = state.live_streams().filter_map(|it| state.may_duplicate_rows(it.stream));
        deleted.chain(duplicated).map(|(table, _)| table.clone()).collect()
    }

    fn waits_to_delete(&self, table: &str) -> bool {
        let state = self.state();
        self.replacement_rules().would_delete_kept_rows(table)
            && state.live_streams().any(|record| state.table_copy(record.stream, table).is_some())
    }

    /// Returns a table and a removed server whose rows a requested copy would delete. With neither
    /// a stream nor a table, the request is a rebuild.
    #[must_use]
    pub fn rows_deleted_by_copy(
        &self,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Option<(String, String)> {
        let state = self.state();
        let is_rebuild = stream.is_none() && table.is_none();
        if state.parts.removals.has_source_column && !is_rebuild {
            return None;
        }
        let is_copied = |(kept, _): &&(String, String)| {
            table.is_none_or(|name| matches_table(name, kept)) && state.is_provided(kept, stream)
        };
        state.parts.removals.kept_rows.iter().find(is_copied).cloned()
    }

    /// Returns the tables that have rows of removed servers, and that no other server has. No copy
    /// would delete those rows. Returns `None` while a server joins or leaves, because its tables
    /// or its last rows are not known then.
    #[must_use]
    pub fn abandoned_tables(&self) -> Option<BTreeSet<String>> {
        let state = self.state();
        let tables = state.parts.removals.kept_rows.iter().map(|(table, _)| table);
        let abandoned: BTreeSet<String> =
            tables.filter(|table| !state.is_provided(table, None)).cloned().collect();
        let is_changing = !state.parts.removals.leaving.is_empty()
            || state.live_streams().any(|record| record.joining.is_some());
        (abandoned.is_empty() || !is_changing).then_some(abandoned)
    }

    /// Returns the removals that have not finished, and the copies that wait for permission to
    /// delete or duplicate rows.
    #[must_use]
    pub fn removal_problems(&self) -> Vec<Problem> {
        let state = self.state();
        let mut problems = Vec::new();
        for &stream in state.parts.removals.leaving.keys() {
            problems.push(self.unfinished_removal(stream));
        }

        for (table, server) in &state.parts.removals.kept_rows {
            if self.waits_to_delete(table) {
                problems.push(copy_would_delete(table, server));
            }
        }

        for record in state.live_streams() {
            if let Some((table, removed)) = state.may_duplicate_rows(record.stream) {
                problems.push(copy_may_duplicate(&record.name, removed, table));
            }
        }
        problems
    }

    /// Describes a removal in progress, with the transaction that delays it.
    fn unfinished_removal(&self, stream: SourceTabletId) -> Problem {
        let name = self.state().stream_name(stream);
        let problem =
            Problem::new(Kind::ServerRemoval, format!("source server {name} is being removed"));
        let Some(transaction) = self.state().delays_removal(stream) else { return problem };

        let id = transaction.source.to_string();
        let message = format!("{}, but transaction {id} has a part on it", problem.message);
        let remedy = format!(
            "wait until the other servers have ended it; `{}` shows which",
            command("explain", &id)
        );
        problem.with_message(message).with_remedy(remedy)
    }

    /// Returns the names of the removed servers whose rows remain at the replica.
    #[must_use]
    pub fn removed_with_rows(&self) -> Vec<String> {
        let kept = self.state().parts.removals.kept_rows.iter();
        let mut servers: Vec<String> = kept.map(|(_, server)| server.clone()).collect();
        servers.sort();
        servers.dedup();
        servers
    }

    /// Returns a warning for each removed server whose rows remain, and for a setting
    /// that is not in effect.
    #[must_use]
    pub fn removal_warnings(&self) -> Vec<String> {
        let mut tables: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (table, server) in &self.state().parts.removals.kept_rows {
            tables.entry(server).or_default().push(table);
        }
        let mut warnings = Vec::new();
        for (server, tables) in tables {
            warnings.push(Self::kept_rows_warning(server, &tables));
        }
        if self.source_column_change().is_some() {
            warnings.push(format!(
                "the new value of replica.source_column takes effect with `{REBUILD}`"
            ));
        }
        warnings
    }

    fn kept_rows_warning(server: &str, tables: &[&str]) -> String {
        let tables = match *tables {
            [table] => table.to_owned(),
            _ => format!("{} tables", tables.len()),
        };
        format!(
            "the rows of the removed source server {server} remain in {tables}; \
             `{REBUILD} {DELETE_REMOVED_ROWS}` deletes them"
        )
    }
}

fn copy_would_delete(table: &str, server: &str) -> Problem {
    let message = format!(
        "table {table} needs a new copy, which would delete the rows of the removed source \
         server {server}"
    );
    Problem::new(Kind::ServerRemoval, message)
        .with_table(table)
        .with_remedy("save the rows that you need in another table, then allow it")
        .with_command(command("skip --table", table))
}

fn copy_may_duplicate(server: &str, removed: &str, table: &str) -> Problem {
    let message = format!(
        "source server {server} is the removed server {removed} or a clone of it, so its copy may \
         duplicate the rows that remain in {table}"
    );
    let remedy = format!(
        "if it has other rows, run `{}`, after which a later copy may delete the old ones; \
         otherwise rebuild, which deletes the rows of all removed servers",
        command("skip --table", table)
    );
    Problem::new(Kind::ServerRemoval, message)
        .with_remedy(remedy)
        .with_command(format!("{REBUILD} {DELETE_REMOVED_ROWS}"))
}
