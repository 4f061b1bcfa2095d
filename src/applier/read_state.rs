//! What the transaction leader of this process shows.

use super::leader::StreamState;
use crate::coordinator::{ReadPoint, TabletMap};
use crate::limits::PULLER_SILENT_MS;
use crate::record::{HybridTime, SourceTabletId, TableId, TableSchema};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// What readers need to know before they read, as of the newest durable entry.
#[derive(Clone, Debug, Default)]
pub struct ReadState {
    /// The `latest` read point, once anything may be shown.
    pub latest: Option<ReadPoint>,
    /// The `safe` read point, once there is one.
    pub safe: Option<ReadPoint>,
    /// The shapes of the tables.
    pub tables: Arc<SchemaVersions>,
    /// The key → tablet map.
    pub map: Arc<TabletMap>,
}

/// Every version of every table's shape, by table. Of one the last is how it is now.
#[derive(Clone, Debug, Default)]
pub struct SchemaVersions(Vec<Arc<[TableSchema]>>);

impl SchemaVersions {
    /// The versions of one table's shape.
    #[must_use]
    pub fn of(&self, table: TableId) -> &[TableSchema] {
        self.0.get(table.0 as usize).map_or(&[], |versions| versions)
    }

    /// Those of each table.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<[TableSchema]>> {
        self.0.iter()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &TableSchema> {
        self.0.iter().flat_map(|versions| versions.iter())
    }

    /// Puts these in the place of what the tables had. The others are shared with whoever reads the shapes now.
    pub(super) fn take(&mut self, reshaped: Vec<(TableId, Vec<TableSchema>)>) {
        for (table, versions) in reshaped {
            let place = table.0 as usize;
            if self.0.len() <= place {
                self.0.resize_with(place + 1, Default::default);
            }
            self.0[place] = versions.into();
        }
    }
}

/// Transactions that this process has finished since it started. The leader counts; anyone looks.
#[derive(Debug, Default)]
pub(super) struct FinishedCounts {
    pub(super) committed: AtomicU64,
    pub(super) aborted: AtomicU64,
}

/// What the leader says of its streams, beside what its machine knows.
#[derive(Clone, Debug, Default)]
pub struct PullerStates {
    /// What each stream's puller says that it does.
    pub states: BTreeMap<SourceTabletId, StreamState>,
    /// When each stream's puller said so last.
    pub heard: BTreeMap<SourceTabletId, HybridTime>,
    /// When each stream's source answered last, as far as its puller's word goes; when it was asked first, where it never did.
    pub answered: BTreeMap<SourceTabletId, HybridTime>,
    /// Who each stream's puller is, for people.
    pub names: BTreeMap<SourceTabletId, String>,
    /// When the leader last heard what each stream's publication has.
    pub published: BTreeMap<SourceTabletId, HybridTime>,
    /// Why markers that the streams carry have no effect.
    pub ignored_markers: Option<String>,
}

impl PullerStates {
    /// A puller says what it does now.
    pub(super) fn record_state(&mut self, stream: SourceTabletId, state: &StreamState, now: HybridTime) {
        self.heard.insert(stream, now);
        let answers =
            matches!(state, StreamState::Running | StreamState::Copying { .. } | StreamState::BackPressure { .. });
        let answered = self.answered.entry(stream).or_insert(now);
        if answers {
            *answered = now;
        }
    }

    /// Whether a stream's puller was heard a moment ago. A clock that was set back since says nothing of it: whoever lives
    /// says so again within a second, and whoever is dead must not keep its stream until the clock has caught up.
    #[must_use]
    pub fn is_alive(&self, stream: SourceTabletId, now: HybridTime) -> bool {
        let apart = |heard: &HybridTime| heard.micros().abs_diff(now.micros());
        self.heard.get(&stream).map(apart).is_some_and(|micros| micros <= PULLER_SILENT_MS * 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_is_away_is_not_heard_by_its_pullers_words() {
        let (stream, at) = (SourceTabletId(0), |seconds: u64| HybridTime::from_micros(seconds * 1_000_000));
        let mut pullers = PullerStates::default();
        let away = StreamState::Waiting { cause: "connection refused".into() };
        let told = [(away.clone(), 1, 1), (away.clone(), 9, 1), (StreamState::Running, 10, 10), (away, 60, 10)];
        for (state, now, answered) in told {
            pullers.record_state(stream, &state, at(now));
            assert_eq!((pullers.heard[&stream], pullers.answered[&stream]), (at(now), at(answered)));
        }
    }

    #[test]
    fn a_clock_that_is_set_back_does_not_leave_a_stream_with_a_dead_puller() {
        let [stream, silent] = [SourceTabletId(0), SourceTabletId(1)];
        let at = |seconds: u64| HybridTime::from_micros(seconds * 1_000_000);
        let pullers = PullerStates { heard: BTreeMap::from([(stream, at(600))]), ..PullerStates::default() };
        assert!(pullers.is_alive(stream, at(600)) && pullers.is_alive(stream, at(605)));
        assert!(!pullers.is_alive(stream, at(606)));
        assert!(!pullers.is_alive(stream, at(10)), "heard at a time that has not come yet");
        assert!(!pullers.is_alive(silent, at(600)), "never heard");
    }
}
