//! Read points: how far readers may read.
//!
//! `latest` is the durable end of the log, or the entry before the current hold. `safe` is the last
//! durable safe time. The state runs ahead of the log, so a new safe point waits here until its
//! entry is durable (rule "durable first").

use super::state::ReadPoint;
use crate::coordinator::Coordinator;
use crate::limits::SAFE_POINTS_KEPT;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, LogPosition, ReplicaTabletId};
use std::collections::VecDeque;

/// The read points that are available to readers.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(crate) struct ReadPoints {
    /// Safe points that are not durable yet, oldest first.
    pending: VecDeque<ReadPoint>,
    /// The newest durable safe point.
    safe: Option<ReadPoint>,
    /// The most recent durable safe points, or `None` unless [`Self::keep_recent`] was called.
    recent: Option<VecDeque<ReadPoint>>,
    /// The first safe point that this machine offered.
    first_safe: Option<ReadPoint>,
    /// The first position that readers may read at; `None` until the start phase is complete.
    readable_from: Option<LogPosition>,
}

impl ReadPoints {
    /// Adds a safe point, which is offered once it is durable.
    pub(crate) fn establish(&mut self, point: ReadPoint) {
        if planted(Bug::SafeTimeBeforeDurable) {
            self.safe = Some(point);
            return;
        }
        self.pending.push_back(point);
    }

    /// Offers the safe points up to this position to readers.
    pub(crate) fn handle_durable(&mut self, position: LogPosition) {
        while let Some(&point) = self.pending.front().filter(|point| point.position <= position) {
            self.safe = Some(point);
            self.first_safe.get_or_insert(point);
            self.pending.pop_front();
            if let Some(recent) = &mut self.recent {
                if recent.len() >= SAFE_POINTS_KEPT {
                    recent.pop_front();
                }
                recent.push_back(point);
            }
        }
    }

    /// Starts keeping the safe points that `safe_time_at` needs.
    pub(crate) fn keep_recent(&mut self) {
        self.recent.get_or_insert_default();
    }

    /// Opens the replica to readers from this position on, unless it is already open.
    pub(super) fn open_from(&mut self, position: LogPosition) {
        self.readable_from.get_or_insert(position);
    }
}

impl Coordinator {
    /// Returns the `latest` read point, once anything may be visible.
    #[must_use]
    pub fn latest(&self) -> Option<ReadPoint> {
        if self.is_between_generations() {
            return self.end_of_previous_generation();
        }

        let is_open = self.read_points.readable_from.is_some_and(|from| from <= self.durable());
        let mut position =
            self.state().parts.holds.at(self.durable()).map_or(self.durable(), |hold| hold.at);
        if planted(Bug::LatestBeforeDurable) {
            position = self.commits().position;
        }

        // A log without streams has only local tables, and no initial copy to wait for.
        (self.commits().streams.is_empty() || is_open)
            .then_some(ReadPoint { position, time: HybridTime::MAX })
    }

    /// Whether a hold is in progress at the durable end of the log.
    #[must_use]
    pub fn is_durably_held(&self) -> bool {
        self.state().parts.holds.at(self.durable()).is_some()
    }

    /// Returns the point at which readers stay while a generation joins, if its rows are intact.
    fn end_of_previous_generation(&self) -> Option<ReadPoint> {
        let generation = &self.commits().generation;
        // Another generation has begun before the entry that shows the last one is durable.
        let is_overtaken =
            self.durable() < generation.visible_at && generation.visible_at < generation.started_at;
        if self.read_points.safe.is_none() || generation.is_write_lost || is_overtaken {
            return None;
        }
        Some(ReadPoint {
            position: generation.started_at.min(self.durable()),
            time: HybridTime::MAX,
        })
    }

    /// Whether new decisions apply on top of a copy that is not visible yet.
    pub(crate) fn is_between_generations(&self) -> bool {
        self.commits().generation.is_joining()
            || self.commits().generation.visible_at > self.durable()
    }

    /// Returns the `safe` read point, once a safe time is durable. Without streams it equals
    /// `latest`.
    #[must_use]
    pub fn safe(&self) -> Option<ReadPoint> {
        if self.commits().streams.iter().all(|stream| stream.left) {
            self.latest()
        } else {
            self.read_points.safe
        }
    }

    /// With a common clock: returns the source's time that a replica without row versions shows at
    /// a recent position.
    #[must_use]
    pub fn safe_time_at(&self, position: LogPosition) -> Option<HybridTime> {
        let recent = self.read_points.recent.as_ref()?;
        recent.iter().rfind(|point| point.position <= position).map(|point| point.time)
    }

    /// Returns the newest known safe point that depends only on decisions already delivered to the
    /// tablet.
    #[must_use]
    pub fn delivered_safe(&self, tablet: ReplicaTabletId) -> Option<ReadPoint> {
        let through = self.delivered_through(tablet);
        let newest =
            if self.commits().streams.is_empty() { self.read_points.safe } else { self.safe() };

        // A tablet that is held back may lack the decisions behind the newest point. The first
        // point is the fallback.
        let mut known = [newest, self.read_points.first_safe].into_iter().flatten();
        // Without streams every time is safe to read, but that must not be sent to a tablet, which
        // treats a safe time as permanent.
        known.find(|safe| safe.position <= through).filter(|safe| safe.time < HybridTime::MAX)
    }
}
