//! Derives each table's state from its copy in the transaction log and from the results of the last
//! check.
//!
//! A *check* compares a table's definition on the replica with the source's. An *incident* is a
//! problem that the transaction log remembers, such as a table that left the publication. A table
//! is reported as running only if there is evidence for that (rule "green is proved").

use crate::status::model::{TableState, TableStatus};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use untorn_api::tablet::schema::{RowFindings, TableProblems};
use untorn_applier::{StreamCheck, StreamProgress, TableCheck};
use untorn_core::coordinator::{CopyState, TableCopy, TableEvent};
use untorn_core::problem::Kind;
use untorn_core::problem::Problem;
use untorn_core::record::SourceTabletId;

/// Everything that is known about one stream's tables.
pub(super) struct Evidence<'a> {
    pub(super) stream: SourceTabletId,
    pub(super) copies: &'a [TableCopy],
    /// The stream's open incidents, by table.
    pub(super) incidents: BTreeMap<&'a str, &'a TableEvent>,
    /// Why each table is being copied again, by table.
    pub(super) copy_reasons: &'a BTreeMap<String, String>,
    /// Tables in which several sources have different rows with one key.
    pub(super) conflicts: &'a TableProblems,
    /// Tables whose rows differ, or are being repaired.
    pub(super) row_findings: &'a RowFindings,
    /// Tables that are expected to lack rows.
    pub(super) tables_with_losses: &'a BTreeSet<String>,
    pub(super) progress: &'a StreamProgress,
    /// Whether the source defines no tables that the replica could be compared with.
    pub(super) needs_no_check: bool,
    /// The result of the last check, or `None` if there has been none.
    pub(super) check: Option<&'a StreamCheck>,
    pub(super) has_check_expired: bool,
    /// The table that blocks the stream.
    pub(super) blocking: Option<&'a str>,
}

impl Evidence<'_> {
    /// Returns each table's state, and adds the tables' problems to `problems`.
    pub(super) fn states(
        &self,
        is_visible: impl Fn(&TableCopy) -> bool,
        problems: &mut Vec<Problem>,
    ) -> Vec<TableStatus> {
        let published = self.copies.iter().map(|copy| (&*copy.table, Some(copy)));

        // A table that left the publication stays in the list while its incident is open.
        let unpublished = self
            .incidents
            .iter()
            .filter(|(_, event)| event.is_left())
            .map(|(table, _)| (*table, None));
        let mut tables = Vec::new();
        for (name, copy) in published.chain(unpublished) {
            let unfinished = copy.filter(|copy| !is_visible(copy));
            let repair = copy.and(self.online_work(name));
            let ((state, problem), copy_reason) = match (unfinished, repair) {
                // A copy with a conflict would otherwise seem to be still in progress.
                _ if self.conflicts.contains_key(name) => ((TableState::Different, None), None),
                (Some(copy), _) => {
                    ((self.state_during_copy(copy), None), self.copy_reasons.get(name).cloned())
                }
                (None, Some(progress)) => (self.state_during_repair(name), Some(progress)),
                (None, None) => (self.state_after_copy(name), None),
            };
            problems.extend(problem.cloned());
            tables.push(TableStatus { name: name.to_owned(), state, copy_reason });
        }
        tables
    }

    /// Describes a table's backfill or online repair.
    fn online_work(&self, table: &str) -> Option<String> {
        let RowFindings { backfills, repairs, .. } = self.row_findings;
        let backfill = backfills.iter().find(|it| it.stream == self.stream && it.name == table);
        backfill.map(ToString::to_string).or_else(|| repairs.get(table).cloned())
    }

    fn state_during_copy(&self, copy: &TableCopy) -> TableState {
        let progress = &self.progress.copy;
        if progress.interrupted.contains(&copy.table) && progress.cause.is_some() {
            TableState::CopyFailing
        } else if copy.state == CopyState::Pending {
            TableState::CopyPending
        } else {
            TableState::Copying
        }
    }

    /// A repair hides only the problem that it is about to fix.
    fn state_during_repair(&self, table: &str) -> (TableState, Option<&Problem>) {
        match self.state_after_copy(table) {
            (state, Some(problem)) if problem.kind != Kind::RowMissing => (state, Some(problem)),
            _ => (TableState::Copying, None),
        }
    }

    /// Returns the state of a table that is not being copied, and its problem if it has one.
    fn state_after_copy(&self, table: &str) -> (TableState, Option<&Problem>) {
        let check = self.check.and_then(|check| check.tables.get(table));
        let row_problem = self.row_findings.problems.get(table).filter(|problem| {
            problem.kind != Kind::RowMissing || !self.tables_with_losses.contains(table)
        });
        match (self.incidents.get(table), check) {
            (Some(TableEvent::Left { .. }), Some(TableCheck::Incident(problem))) => {
                (TableState::Unpublished, Some(problem))
            }
            (Some(_), Some(TableCheck::Incident(problem))) => {
                (TableState::Incomplete, Some(problem))
            }
            (None, Some(TableCheck::Different(problem))) => (TableState::Different, Some(problem)),
            _ if row_problem.is_some() => (TableState::Different, row_problem),
            // The stream reports this problem as its own cause.
            _ if self.blocking == Some(table) => (TableState::Incomplete, None),
            (None, Some(TableCheck::Same)) if !self.has_check_expired => {
                (TableState::Running, None)
            }
            (None, None) if self.needs_no_check => (TableState::Running, None),
            // The check is missing or too old, or it does not reflect the open incidents.
            _ => (TableState::Unchecked, None),
        }
    }
}
