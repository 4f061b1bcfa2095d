//! Incidents: problems that cannot be detected again by examining the servers, so the log retains
//! them until they are fixed or an operator accepts them.

use super::State;
use crate::coordinator::log::{IncidentItem, Scope};
use crate::limits::PARTIALS_NAMED_MAX;
use crate::record::{LastCommit, LogPosition, SourceTabletId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The recorded incidents, and the evidence that is needed to detect a rewound server.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Incidents {
    /// The commit that each stream's server must still have; see [`LastCommit`].
    pub(crate) last_commits: BTreeMap<SourceTabletId, LastCommit>,
    /// Streams whose servers were rewound, each with a description of the evidence.
    pub(crate) rewound: BTreeMap<SourceTabletId, String>,
    /// At most one for each stream's part of a table.
    pub tables: BTreeMap<(SourceTabletId, String), TableIncident>,
    /// Set if transactions became visible without one of their parts, until an operator accepts
    /// that or the replica is rebuilt.
    pub partial: Option<PartialTransactions>,
    /// The names and descriptions of those before the latest, oldest first. Snapshots have them
    /// from format 14 on.
    #[serde(skip)]
    pub earlier_partials: VecDeque<(String, String)>,
}

/// An incident that concerns one stream's part of a table.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableIncident {
    pub event: TableEvent,
    /// The entry that recorded the incident.
    pub position: LogPosition,
    /// False once it needs no more attention.
    pub is_open: bool,
}

/// What happened to a stream's part of a table.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub enum TableEvent {
    /// The table left the publication, possibly before its copy became visible. Ends when it
    /// returns.
    Left { was_visible: bool },
    /// The table lacks the writes of this transaction. Ends with the next copy.
    Skipped(String),
    /// The publication stopped sending some kinds of changes. Ends when it sends all kinds.
    Restricted,
}

impl TableEvent {
    #[must_use]
    pub fn is_left(&self) -> bool {
        matches!(self, Self::Left { .. })
    }
}

/// Transactions that became visible without one of their parts.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialTransactions {
    pub count: u64,
    /// The name of the latest one.
    pub latest: String,
    /// A description of what the latest one lacks.
    pub message: String,
}

impl Incidents {
    pub(super) fn record_partial(&mut self, latest: String, message: String) {
        let count = self.partial.as_ref().map_or(0, |partial| partial.count) + 1;
        let previous = self.partial.replace(PartialTransactions { count, latest, message });
        self.earlier_partials.extend(previous.map(|partial| (partial.latest, partial.message)));
        if self.earlier_partials.len() >= PARTIALS_NAMED_MAX {
            self.earlier_partials.pop_front();
        }
    }

    /// Forgets one partially visible transaction. The last named one takes the unnamed ones along.
    fn accept_partial(&mut self, transaction: &str) {
        let Some(PartialTransactions { count, latest, message }) = self.partial.take() else {
            return;
        };
        let named = &mut self.earlier_partials;
        named.push_back((latest, message));
        let unnamed = count.saturating_sub(named.len() as u64);
        named.retain(|(name, _)| name != transaction);
        let count = unnamed + named.len() as u64;
        self.partial = named.pop_back().map(|(latest, message)| PartialTransactions {
            count,
            latest,
            message,
        });
    }

    pub(super) fn close_partials(&mut self) {
        self.partial = None;
        self.earlier_partials.clear();
    }

    /// Returns the name and the description of each partially visible transaction, newest first.
    pub fn partials(&self) -> impl Iterator<Item = (&str, &str)> {
        let latest = self.partial.iter().map(|partial| (&*partial.latest, &*partial.message));
        latest
            .chain(self.earlier_partials.iter().rev().map(|(name, message)| (&**name, &**message)))
    }

    pub(super) fn record(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        event: TableEvent,
        position: LogPosition,
    ) {
        self.tables
            .insert((stream, table.to_owned()), TableIncident { event, position, is_open: true });
    }

    /// Ends the incident for a stream's part of a table, if its event satisfies `is_ended`.
    pub(super) fn end(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        is_ended: impl Fn(&TableEvent) -> bool,
    ) {
        if self.event(stream, table).is_some_and(is_ended) {
            self.tables.remove(&(stream, table.to_owned()));
        }
    }

    pub(crate) fn event(&self, stream: SourceTabletId, table: &str) -> Option<&TableEvent> {
        self.tables.get(&(stream, table.to_owned())).map(|incident| &incident.event)
    }

    /// Forgets the incidents of a stream that leaves. One that will rejoin keeps its unpublished
    /// tables for [`State::inherit_unpublished`].
    pub(super) fn remove_stream(&mut self, stream: SourceTabletId, will_rejoin: bool) {
        self.last_commits.remove(&stream);
        self.rewound.remove(&stream);
        self.tables.retain(|(of, _), incident| {
            *of != stream || will_rejoin && incident.is_open && incident.event.is_left()
        });
    }
}

impl State {
    /// Records the tables that a server published before its stream rejoined, and that its new
    /// slot's snapshot lacks. Must be called before that slot is recorded.
    pub(super) fn inherit_unpublished(&mut self, stream: SourceTabletId) {
        let Some(record) = self.stream(stream).filter(|record| record.slot.is_none()) else {
            return;
        };

        // Collect the tables of the server's previous stream, including those that had already left
        // its publication.
        let mut previous = self.streams.iter().filter(|other| other.left && other.slot.is_some());
        let Some(previous) = previous.rfind(|other| other.name == record.name) else { return };
        let listed = previous.copies.iter().filter(|copy| !copy.published.columns.is_empty());
        let mut tables: Vec<_> = listed.map(|copy| copy.table.clone()).collect();
        let previous = previous.stream;
        let unpublished = self.incidents.tables.extract_if(.., |(of, _), _| *of == previous);
        tables.extend(
            unpublished.filter(|(_, incident)| incident.is_open).map(|((_, table), _)| table),
        );

        for table in tables {
            if self.table_copy(stream, &table).is_none() {
                // Unless the rows record their server, the other servers' copies delete its rows.
                let event = TableEvent::Left { was_visible: self.removals.has_source_column };
                self.incidents.record(stream, &table, event, self.position);
                self.note_dropped(&table, self.last_time);
            }
        }
    }

    pub(super) fn apply_incident(&mut self, item: &IncidentItem) {
        match item {
            IncidentItem::Rewound { stream, message } => {
                self.incidents.rewound.insert(*stream, message.clone());
            }
            IncidentItem::Resumed { stream } => {
                self.incidents.rewound.remove(stream);
            }
            IncidentItem::Skipped { transaction, tables } => {
                for record in self.streams.iter().filter(|record| !record.left) {
                    for copy in record.copies.iter().filter(|copy| tables.contains(&copy.table)) {
                        let event = TableEvent::Skipped(transaction.clone());
                        self.incidents.record(record.stream, &copy.table, event, self.position);
                    }
                }
            }
            IncidentItem::TableClosed { stream, table } => {
                if let Some(incident) = self.incidents.tables.get_mut(&(*stream, table.clone())) {
                    incident.is_open = false;
                }
            }
            IncidentItem::PartialClosed => self.incidents.close_partials(),
            IncidentItem::PartialAccepted { transaction } => {
                self.incidents.accept_partial(transaction)
            }
        }
    }

    /// Records or ends a restriction incident before a table gets a new scope. A publication that
    /// has omitted changes from the start is assumed to do so intentionally.
    pub(super) fn record_restriction(&mut self, stream: SourceTabletId, table: &str, scope: &str) {
        let before = self.scope(stream, table);
        let omitted = Scope::parse(scope).omitted_operations();
        if omitted == 0 {
            self.incidents.end(stream, table, |event| *event == TableEvent::Restricted);
        } else if !Scope::parse(before).since.is_empty()
            && omitted > Scope::parse(before).omitted_operations()
        {
            self.incidents.record(stream, table, TableEvent::Restricted, self.position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_partials(count: usize) -> Incidents {
        let mut incidents = Incidents::default();
        for number in 0..count {
            incidents.record_partial(number.to_string(), String::new());
        }
        incidents
    }

    #[test]
    fn partial_transactions_are_accepted_in_any_order() {
        for order in [["0", "1", "2"], ["2", "1", "0"], ["1", "2", "0"]] {
            let mut incidents = with_partials(3);
            let mut left = vec!["2", "1", "0"];
            for accepted in order {
                incidents.accept_partial(accepted);
                left.retain(|name| *name != accepted);
                assert_eq!(Vec::from_iter(incidents.partials().map(|(name, _)| name)), left);
            }
            assert_eq!(incidents, Incidents::default());
        }
    }

    #[test]
    fn the_oldest_partial_transactions_are_only_counted() {
        let mut incidents = with_partials(PARTIALS_NAMED_MAX + 5);
        assert_eq!(incidents.partials().count(), PARTIALS_NAMED_MAX);
        incidents.accept_partial("5");
        assert_eq!(incidents.partial.unwrap().count, PARTIALS_NAMED_MAX as u64 + 4);
    }
}
