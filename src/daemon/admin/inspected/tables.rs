//! Derives each table's state from its copy in the transaction log and from the results of the last
//! check.

use crate::admin::status::{TableState, TableStatus};
use std::collections::BTreeMap;
use untorn_api::tablet::schema::TableProblems;
use untorn_applier::{StreamCheck, StreamProgress, TableCheck};
use untorn_core::coordinator::{CopyState, TableCopy, TableEvent};
use untorn_core::problem::Problem;

/// Everything that is known about one stream's tables.
pub(super) struct Evidence<'a> {
    pub(super) copies: &'a [TableCopy],
    /// The stream's open incidents, by table.
    pub(super) incidents: BTreeMap<&'a str, &'a TableEvent>,
    pub(super) copy_reasons: &'a BTreeMap<String, String>,
    /// Tables in which two source servers had the same key.
    pub(super) overlaps: &'a TableProblems,
    pub(super) progress: &'a StreamProgress,
    /// Whether the source defines no tables that the replica could be compared with.
    pub(super) needs_no_check: bool,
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
        let unpublished = self
            .incidents
            .iter()
            .filter(|(_, event)| event.is_left())
            .map(|(table, _)| (*table, None));
        let state = |(name, copy): (&str, Option<&TableCopy>)| {
            let unfinished = copy.filter(|copy| !is_visible(copy));
            let (state, problem) = self.state(name, unfinished);
            problems.extend(problem.cloned());
            let copy_reason = unfinished.and(self.copy_reasons.get(name)).cloned();
            TableStatus { name: name.to_owned(), state, copy_reason }
        };
        published.chain(unpublished).map(state).collect()
    }

    fn state(&self, table: &str, unfinished: Option<&TableCopy>) -> (TableState, Option<&Problem>) {
        let copying = &self.progress.copy;
        let check = self.check.and_then(|check| check.tables.get(table));
        let state = match (unfinished.map(|copy| copy.state), self.incidents.get(table), check) {
            (Some(_), ..)
                if copying.interrupted.iter().any(|failed| failed == table)
                    && copying.cause.is_some() =>
            {
                TableState::CopyFailing
            }
            (Some(CopyState::Pending), ..) => TableState::CopyPending,
            (Some(_), ..) => TableState::Copying,
            (_, Some(TableEvent::Left { .. }), Some(TableCheck::Incident(problem))) => {
                return (TableState::Unpublished, Some(problem));
            }
            (_, Some(_), Some(TableCheck::Incident(problem))) => {
                return (TableState::Incomplete, Some(problem));
            }
            (_, None, Some(TableCheck::Different(problem))) => {
                return (TableState::Different, Some(problem));
            }
            _ if self.overlaps.contains_key(table) => {
                return (TableState::Different, self.overlaps.get(table));
            }
            _ if self.blocking == Some(table) => TableState::Incomplete,
            (_, None, Some(TableCheck::Same)) if !self.has_check_expired => TableState::Running,
            (_, None, None) if self.needs_no_check => TableState::Running,
            _ => TableState::Unchecked,
        };
        (state, None)
    }
}
