//! The state that this process's transaction leader publishes to other tasks.
//!
//! The leader's task writes `ReadState` and `PullerStates` to watch channels. Readers, the status
//! and the table checker can therefore look at them without sending it a command.

use crate::limits::PULLER_SILENT_MS;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use untorn_api::leader::StreamState;
use untorn_core::coordinator::{ReadPoint, TabletMap};
use untorn_core::record::{HybridTime, OpId, SourceTabletId, TableId, TableSchema};

/// What readers need to know before they read, as of the newest durable entry.
#[derive(Clone, Debug, Default)]
pub struct ReadState {
    /// The `latest` read point, once any data may be visible.
    pub latest: Option<ReadPoint>,
    /// The `safe` read point, once there is one.
    pub safe: Option<ReadPoint>,
    /// The schemas of the tables.
    pub tables: Arc<SchemaVersions>,
    /// The key → tablet map.
    pub map: Arc<TabletMap>,
}

/// Every version of every table's schema, indexed by table. A table's last version is the current
/// one.
#[derive(Clone, Debug, Default)]
pub struct SchemaVersions {
    all: Vec<Arc<[TableSchema]>>,
    /// The tables that no longer exist. Their schemas remain for reads at earlier times.
    dropped: BTreeSet<TableId>,
}

impl SchemaVersions {
    /// Returns the versions of one table's schema.
    #[must_use]
    pub fn of(&self, table: TableId) -> &[TableSchema] {
        self.all.get(table.0 as usize).map_or(&[], |versions| versions)
    }

    /// Iterates over the tables, yielding each one's versions.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<[TableSchema]>> {
        self.all.iter()
    }

    /// Like [`Self::tables`], without the dropped ones.
    pub fn existing(&self) -> impl Iterator<Item = &Arc<[TableSchema]>> {
        self.tables()
            .filter(|versions| versions.last().is_some_and(|schema| !self.is_dropped(schema.table)))
    }

    #[must_use]
    pub fn is_dropped(&self, table: TableId) -> bool {
        self.dropped.contains(&table)
    }

    /// Iterates over all versions of all tables, including dropped tables.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &TableSchema> {
        self.all.iter().flat_map(|versions| versions.iter())
    }

    /// Replaces the schema versions of the `changed` tables. The other tables' versions are not
    /// copied, and stay shared with current readers.
    pub(super) fn update(
        &mut self,
        changed: Vec<(TableId, Vec<TableSchema>)>,
        is_dropped: impl Fn(TableId) -> bool,
    ) {
        for (table, versions) in changed {
            if is_dropped(table) {
                self.dropped.insert(table);
            } else {
                self.dropped.remove(&table);
            }
            let index = table.0 as usize;
            if self.all.len() <= index {
                self.all.resize_with(index + 1, Default::default);
            }
            self.all[index] = versions.into();
        }
    }
}

/// Transactions that this process has finished since it started. Only the leader increments the
/// counts.
#[derive(Debug, Default)]
pub(super) struct FinishedCounts {
    pub(super) committed: AtomicU64,
    pub(super) aborted: AtomicU64,
}

/// What the leader knows about the pullers, in addition to the coordinator's state.
#[derive(Clone, Debug, Default)]
pub struct PullerStates {
    /// The state that each stream's puller last reported.
    pub states: BTreeMap<SourceTabletId, StreamState>,
    /// When each stream's puller last reported.
    pub heartbeat_at: BTreeMap<SourceTabletId, HybridTime>,
    /// When each stream's source last responded according to its puller, or the time of the first
    /// attempt if it never has.
    pub responded_at: BTreeMap<SourceTabletId, HybridTime>,
    /// The human-readable name of each stream's puller.
    pub names: BTreeMap<SourceTabletId, String>,
    /// When the leader last received the contents of each stream's publication.
    pub published: BTreeMap<SourceTabletId, HybridTime>,
    /// The server's flush position in each stream's last report of its publication.
    pub flushed: BTreeMap<SourceTabletId, OpId>,
}

impl PullerStates {
    /// Records a puller's heartbeat with its current state.
    pub(super) fn record_state(
        &mut self,
        stream: SourceTabletId,
        state: &StreamState,
        now: HybridTime,
    ) {
        self.heartbeat_at.insert(stream, now);

        // A heartbeat proves only that the puller is alive. Its state says whether the source is.
        let is_responding = matches!(
            state,
            StreamState::Running | StreamState::Copying { .. } | StreamState::BackPressure { .. }
        );
        let responded_at = self.responded_at.entry(stream).or_insert(now);
        if is_responding {
            *responded_at = now;
        }
    }

    /// Whether a stream's puller has sent a heartbeat recently.
    ///
    /// If the clock was set back, a heartbeat may lie far in the future. It does not count then, or
    /// a dead puller would keep its stream until the clock caught up. A live puller sends another
    /// heartbeat within a second.
    #[must_use]
    pub fn is_alive(&self, stream: SourceTabletId, now: HybridTime) -> bool {
        let Some(heartbeat_at) = self.heartbeat_at.get(&stream) else { return false };
        heartbeat_at.micros().abs_diff(now.micros()) <= PULLER_SILENT_MS * 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_do_not_count_as_responses_of_an_unreachable_source() {
        let stream = SourceTabletId(0);
        let at = |seconds: u64| HybridTime::from_micros(seconds * 1_000_000);
        let mut pullers = PullerStates::default();
        let unreachable = StreamState::Waiting { cause: "connection refused".into() };
        let heartbeats = [
            (unreachable.clone(), 1, 1),
            (unreachable.clone(), 9, 1),
            (StreamState::Running, 10, 10),
            (unreachable, 60, 10),
        ];
        for (state, now, responded_at) in heartbeats {
            pullers.record_state(stream, &state, at(now));
            assert_eq!(
                (pullers.heartbeat_at[&stream], pullers.responded_at[&stream]),
                (at(now), at(responded_at))
            );
        }
    }

    #[test]
    fn a_clock_that_is_set_back_does_not_leave_a_stream_with_a_dead_puller() {
        let stream = SourceTabletId(0);
        let silent = SourceTabletId(1);
        let at = |seconds: u64| HybridTime::from_micros(seconds * 1_000_000);
        let pullers = PullerStates {
            heartbeat_at: BTreeMap::from([(stream, at(600))]),
            ..PullerStates::default()
        };
        assert!(pullers.is_alive(stream, at(600)) && pullers.is_alive(stream, at(605)));
        assert!(!pullers.is_alive(stream, at(606)));
        assert!(!pullers.is_alive(stream, at(10)), "the heartbeat is in the future");
        assert!(!pullers.is_alive(silent, at(600)), "no heartbeat was received");
    }
}
