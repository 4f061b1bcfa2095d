//! Holds readers before a transaction that changes the schema, until the replica is ready to apply
//! the new definitions together with the rows.
//!
//! Rows are complete without those definitions, so this hold alone ends after a time.

use super::{Coordinator, Promise};
use crate::coordinator::Awaited;
use crate::limits::SCHEMA_HOLD_MAX;
use crate::record::{HybridTime, LogPosition};

/// Not logged: a new leader waits again.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(super) struct SchemaHold {
    /// The number of changes that were reported, and the number for which the replica is ready.
    changes: u64,
    ready_for: Option<u64>,
    /// Since when nothing else has been awaited.
    pub(super) since: Option<HybridTime>,
}

impl SchemaHold {
    pub(super) fn is_over(&mut self, now: HybridTime) -> bool {
        self.ready_for == Some(self.changes)
            || self.since.get_or_insert(now).seconds_behind(now) >= SCHEMA_HOLD_MAX.as_secs_f64()
    }
}

impl Coordinator {
    /// Records that a stream is about to report a commit that changed the schema. Returns a
    /// position of the log that is after every earlier hold, and not after the end of this one.
    pub fn handle_schema_change(&mut self, now: HybridTime) -> Promise<LogPosition> {
        if self.settings.follows_schema && self.settings.holds {
            self.schema_hold.changes += 1;
            self.log.hold_for(now, Awaited::Schema);
        }
        self.log.promise(self.state().position)
    }

    /// Returns the number of the newest change, while readers are held for it.
    #[must_use]
    pub fn awaited_schema_change(&self) -> Option<u64> {
        self.state().holds.awaited.contains(&Awaited::Schema).then_some(self.schema_hold.changes)
    }

    /// Stops holding readers for the schema, unless it has changed again.
    pub fn handle_schema_ready(&mut self, now: HybridTime, change: u64) -> Promise<()> {
        self.schema_hold.ready_for = Some(change);
        self.end_hold(now);
        self.settle(now);
        self.log.promise(())
    }
}
