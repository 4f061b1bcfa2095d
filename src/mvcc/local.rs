//! Which versions of a table of one's own may go.
//!
//! There, times rise with the log's positions and a key has one writer at a time, so a snapshot is a time. A version is **due** once
//! `max_versions` newer ones stand before it, or once it was replaced twice the longest transaction ago. It goes when it is due and
//! no snapshot or copy needs it.

use crate::planted::{Bug, planted};
use crate::record::HybridTime;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalRetention {
    /// The oldest time that somebody reads.
    pub pinned: HybridTime,
    /// What was replaced up to here is due.
    pub aged: HybridTime,
    pub max_versions: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LocalFate {
    /// The row as it is now.
    Current,
    /// Not due yet.
    Recent,
    Pinned,
    Goes,
}

impl LocalRetention {
    /// No row is read below this time.
    #[must_use]
    pub fn floor(&self) -> HybridTime {
        self.aged.min(self.pinned)
    }

    /// The fate of a version with so many `newer` ones. `ended` is when it was replaced; for a newest delete, when that happened. If
    /// one goes, all older ones do.
    #[must_use]
    pub fn fate(&self, newer: usize, ended: Option<HybridTime>) -> LocalFate {
        let Some(ended) = ended else { return LocalFate::Current };
        if newer < self.max_versions.max(1) && ended > self.aged {
            LocalFate::Recent
        } else if ended > self.pinned && !planted(Bug::SnapshotCollected) {
            LocalFate::Pinned
        } else {
            LocalFate::Goes
        }
    }
}
