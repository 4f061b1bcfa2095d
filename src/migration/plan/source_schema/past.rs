//! The part of a source's `SourceSchema` that survives a restart of the stream or the process.
//!
//! A stream resumes after its checkpoint, and after a failover the server may send different
//! transactions from there. So the schema after each transaction is kept, as a *milestone*, until a
//! later transaction is durably reported.

use crate::catalog::Catalog;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use untorn_core::timeline::Place;
use untorn_pg_client::catalog_changes::Summary;

/// How many schemas are kept of transactions that the stream may repeat.
const MILESTONES_MAX: usize = 256;

/// The schema from one transaction until the next.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Milestone<C> {
    #[serde(flatten)]
    pub(super) place: Place,
    /// The schema, if it is known.
    pub(super) catalog: Option<C>,

    /// The fingerprints of a reading that showed the same schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) summary: Option<Summary>,
}

/// The schemas at the positions from which a stream may resume. `C` is a catalog, or a reference to
/// a stored one.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Past<C = Arc<Catalog>> {
    /// Oldest first. The schema before the first is unknown.
    milestones: VecDeque<Milestone<C>>,
    /// The WAL position of the newest reading that a migration may have used.
    pub(super) used_at: u64,
}

impl<C> Past<C> {
    pub fn catalogs(&self) -> impl Iterator<Item = &C> {
        self.milestones.iter().filter_map(|milestone| milestone.catalog.as_ref())
    }

    /// Converts each catalog, for example to its stored form. A schema for which `replace` returns
    /// `None` becomes unknown.
    pub fn map<D>(&self, mut replace: impl FnMut(&C) -> Option<D>) -> Past<D> {
        let convert = |Milestone { place, catalog, summary }: &Milestone<C>| Milestone {
            place: place.clone(),
            catalog: catalog.as_ref().and_then(&mut replace),
            summary: summary.clone(),
        };
        Past { milestones: self.milestones.iter().map(convert).collect(), used_at: self.used_at }
    }

    /// Returns the last schema, if a reading has shown it, with that reading's fingerprints.
    pub fn last_read(&self) -> Option<(&C, &Summary)> {
        let last = self.last()?;
        last.catalog.as_ref().zip(last.summary.as_ref())
    }

    pub(super) fn last(&self) -> Option<&Milestone<C>> {
        self.milestones.back()
    }

    /// Adds a milestone, or replaces the one of the same transaction.
    pub(super) fn push(&mut self, milestone: Milestone<C>) {
        self.milestones.pop_back_if(|last| last.place.end == milestone.place.end);
        // A schema that was unknown and stays so needs no milestone.
        if milestone.catalog.is_none() && self.last().is_none_or(|last| last.catalog.is_none()) {
            return;
        }
        if self.milestones.len() == MILESTONES_MAX {
            self.milestones.pop_front();
        }
        self.milestones.push_back(milestone);
    }

    /// Forgets the schemas before the one at this WAL position.
    pub(super) fn forget_before(&mut self, position: u64) {
        let reached = self.milestones.partition_point(|milestone| milestone.place.end <= position);
        // The last milestone that was reached is still the schema at `position`.
        self.milestones.drain(..reached.saturating_sub(1));
    }

    /// Keeps only the schema at this WAL position.
    pub(super) fn rewind(&mut self, position: u64) {
        self.milestones.retain(|milestone| milestone.place.end <= position);
        self.forget_before(position);
    }

    pub(super) fn forget_schemas(&mut self) {
        self.milestones.clear();
    }
}
