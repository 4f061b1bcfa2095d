//! The incidents of table parts: problems that could not be detected a second time, so the log
//! retains them until they are fixed or an operator accepts them.

use crate::coordinator::State;
use crate::coordinator::tables::Scope;
use crate::coordinator::transactions::state::StreamRecord;
use crate::record::{LogPosition, SourceTabletId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct TableIncidents {
    /// At most one for each stream's part of a table.
    pub tables: BTreeMap<(SourceTabletId, String), TableIncident>,
    /// The OIDs of the tables that have left, while their incidents are open. Snapshots store them
    /// separately.
    #[serde(skip)]
    pub relations: BTreeMap<(SourceTabletId, String), u32>,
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

impl TableIncidents {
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
            self.relations.remove(&(stream, table.to_owned()));
        }
    }

    pub(crate) fn event(&self, stream: SourceTabletId, table: &str) -> Option<&TableEvent> {
        self.tables.get(&(stream, table.to_owned())).map(|incident| &incident.event)
    }

    /// Returns the entry since which a stream does not send a table, unless that is accepted.
    pub(super) fn unsent_since(&self, stream: SourceTabletId, table: &str) -> Option<LogPosition> {
        let incident = self.tables.get(&(stream, table.to_owned()))?;
        (incident.is_open && incident.event.is_left()).then_some(incident.position)
    }

    /// Forgets the incidents of a stream that leaves. One that will rejoin keeps its unpublished
    /// tables for [`State::inherit_unpublished`].
    pub(super) fn remove_stream(&mut self, stream: SourceTabletId, will_rejoin: bool) {
        self.relations.retain(|(of, _), _| *of != stream);
        self.tables.retain(|(of, _), incident| {
            *of != stream || will_rejoin && incident.is_open && incident.event.is_left()
        });
    }
}

impl State {
    /// Returns the tables that are known to lack some changes, because a transaction was skipped or
    /// a publication omits them.
    #[must_use]
    pub fn tables_with_losses(&self) -> BTreeSet<String> {
        let incidents =
            self.parts.incidents.tables.iter().filter(|(_, incident)| !incident.event.is_left());
        let sources = self.live_streams().flat_map(|record| self.tables.sources_at(record.stream));
        let restricted = sources.filter(|source| source.scope().omitted_operations() > 0);
        incidents
            .map(|((_, table), _)| table)
            .chain(restricted.map(|source| &source.read.name))
            .cloned()
            .collect()
    }

    /// Like [`Self::tables_with_losses`], and also the tables that may have rows which no source
    /// publishes any more.
    #[must_use]
    pub fn tables_with_known_differences(&self) -> BTreeSet<String> {
        let mut tables = self.tables_with_losses();
        tables.extend(self.parts.incidents.tables.keys().map(|(_, table)| table.clone()));
        tables.extend(self.parts.removals.kept_rows.iter().map(|(table, _)| table.clone()));
        tables
    }

    /// Records the tables that a server published before its stream rejoined, and that its new
    /// slot's snapshot lacks. Must be called before that slot is recorded.
    pub(super) fn inherit_unpublished(&mut self, stream: SourceTabletId) {
        let Some(record) = self.stream(stream).filter(|record| record.slot.is_none()) else {
            return;
        };

        // Collect the tables of the server's previous stream, including those that had already left
        // its publication.
        let mut previous =
            self.commits.streams.iter().filter(|other| other.left && other.slot.is_some());
        let Some(previous) = previous.rfind(|other| other.name == record.name) else { return };
        let listed = self
            .copies(previous.stream)
            .iter()
            .filter(|copy| self.tables.is_read(previous.stream, &copy.table));
        let mut tables: Vec<_> = listed.map(|copy| copy.table.clone()).collect();
        let previous = previous.stream;
        let unpublished = self.parts.incidents.tables.extract_if(.., |(of, _), _| *of == previous);
        tables.extend(
            unpublished.filter(|(_, incident)| incident.is_open).map(|((_, table), _)| table),
        );

        for table in tables {
            if self.table_copy(stream, &table).is_none() {
                // Unless the rows record their server, the other servers' copies delete its rows.
                let event = TableEvent::Left { was_visible: self.parts.removals.has_source_column };
                self.parts.incidents.record(stream, &table, event, self.commits.position);
                self.note_dropped(&table, self.commits.last_time);
            }
        }
    }

    /// Records or ends a restriction incident before a table gets a new scope. A publication that
    /// has omitted changes from the start is assumed to do so intentionally.
    pub(super) fn record_restriction(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        scope: &Scope,
    ) {
        let before = self.tables.source(stream, table).map(|source| source.scope());
        let omitted = scope.omitted_operations();
        if omitted == 0 {
            self.parts.incidents.end(stream, table, |event| *event == TableEvent::Restricted);
        } else if before.is_some_and(|before| {
            !before.operations.is_empty() && omitted > before.omitted_operations()
        }) {
            self.parts.incidents.record(
                stream,
                table,
                TableEvent::Restricted,
                self.commits.position,
            );
        }
    }

    /// Records that these tables lack the writes of a transaction.
    pub(super) fn record_skipped(&mut self, transaction: &str, tables: &[String]) {
        for StreamRecord { stream, .. } in self.commits.live_streams() {
            for table in tables {
                if self.table_copy(*stream, table).is_some() {
                    let event = TableEvent::Skipped(transaction.to_owned());
                    self.parts.incidents.record(*stream, table, event, self.commits.position);
                }
            }
        }
    }
}
