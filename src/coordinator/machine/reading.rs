//! How far readers may read.

use super::Coordinator;
use crate::coordinator::state::ReadPoint;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, LogPosition, ReplicaTabletId};
use std::collections::VecDeque;

/// Where readers may stand.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct ReadPoints {
    /// Safe points that are not durable yet, and the last one that is.
    pending: VecDeque<ReadPoint>,
    safe: Option<ReadPoint>,
    /// The first safe point that this machine offered.
    first_safe: Option<ReadPoint>,
    /// Where readers may begin; none before the start is over.
    readable_from: Option<LogPosition>,
}

impl ReadPoints {
    /// A safe point, which may be offered once it is durable.
    pub(super) fn establish(&mut self, point: ReadPoint) {
        if planted(Bug::SafeTimeBeforeDurable) {
            self.safe = Some(point);
        } else {
            self.pending.push_back(point);
        }
    }

    pub(super) fn handle_durable(&mut self, position: LogPosition) {
        while let Some(&point) = self.pending.front().filter(|point| point.position <= position) {
            self.safe = Some(point);
            self.first_safe.get_or_insert(point);
            self.pending.pop_front();
        }
    }

    /// The start is over: readers may begin here, unless they may already.
    pub(super) fn open_from(&mut self, position: LogPosition) {
        self.readable_from.get_or_insert(position);
    }
}

impl Coordinator {
    /// The `latest` read point, once anything may be shown.
    #[must_use]
    pub fn latest(&self) -> Option<ReadPoint> {
        if self.is_between_generations() {
            let generation = &self.state().generation;
            let is_overtaken = self.durable() < generation.shown_at && generation.shown_at < generation.begun_at;
            let is_whole = self.read_points.safe.is_some() && !generation.is_write_lost && !is_overtaken;
            return is_whole
                .then_some(ReadPoint { position: generation.begun_at.min(self.durable()), time: HybridTime::MAX });
        }
        let has_begun = self.read_points.readable_from.is_some_and(|from| from <= self.durable());
        let position = if planted(Bug::LatestBeforeDurable) { self.state().position } else { self.durable() };
        (self.state().streams.is_empty() || has_begun).then_some(ReadPoint { position, time: HybridTime::MAX })
    }

    /// Whether what is decided lies above a copy that readers do not see yet.
    pub(crate) fn is_between_generations(&self) -> bool {
        self.state().generation.is_joining() || self.state().generation.shown_at > self.durable()
    }

    /// The `safe` read point, once there is one: its safe time is durable. Without streams it is `latest`.
    #[must_use]
    pub fn safe(&self) -> Option<ReadPoint> {
        if self.state().streams.iter().all(|stream| stream.left) { self.latest() } else { self.read_points.safe }
    }

    /// A safe point that rests on nothing but decisions that the tablet was handed, the newest that is known here.
    #[must_use]
    pub fn handed_safe(&self, tablet: ReplicaTabletId) -> Option<ReadPoint> {
        let through = self.handed_through(tablet);
        let newest = if self.state().streams.is_empty() { self.read_points.safe } else { self.safe() };
        let mut known = [newest, self.read_points.first_safe].into_iter().flatten();
        // While there is no stream, everything is safe to read; what a tablet is told of it holds for ever.
        known.find(|safe| safe.position <= through).filter(|safe| safe.time < HybridTime::MAX)
    }
}
