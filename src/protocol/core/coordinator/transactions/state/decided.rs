//! The types that the leader exchanges with replica tablets and readers.
//!
//! A tablet receives `Decided` work in log order, and reports its progress as `Applied`. A reader
//! uses a `ReadPoint` to see the same decisions at every tablet.

use crate::coordinator::log::LocalItem;
use crate::record::{
    BranchId, HybridTime, LogPosition, ReplicaTabletId, SourceTabletId, TableId, TransactionId,
};

/// The work that a decision creates for one tablet.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub enum Work {
    /// Turn these branches' provisional records into versions.
    Commit {
        transaction: TransactionId,
        /// Its commit hybrid time.
        time: HybridTime,
        /// Its branches that wrote to this tablet, in the order in which they must be applied.
        /// Within one transaction, a write takes precedence over another stream's delete of the
        /// same key.
        branches: Vec<BranchId>,
        /// Every replica tablet that it wrote to, which the Commit record in this tablet's own WAL
        /// lists.
        tablets: Vec<ReplicaTabletId>,
    },
    /// Change which rows of one stream's part of a table are visible.
    TableSwitch { stream: SourceTabletId, table: TableId, switch: TableSwitch },
    /// Discard these branches' provisional records, because they were aborted or rolled back.
    Discard { branches: Vec<BranchId> },
    /// A stream has left the log. Discard what it had stored but not reported, which will never be
    /// decided, and accept nothing more from the stream.
    Left {
        stream: SourceTabletId,
        /// The stream's branches that the log knows and will decide later; sorted.
        retained: Vec<BranchId>,
    },
    /// An item about local tables, which no stream carries.
    Local(LocalItem),
    /// Begin or end a hold. Sent only to a replica that is read directly.
    Hold(HoldChange),
    /// Change tables without a copy. Sent only to a replica whose schema follows.
    Alter(Vec<crate::coordinator::Alteration>),
}

impl Work {
    /// Returns the branches that the work refers to.
    #[must_use]
    pub fn branches(&self) -> &[BranchId] {
        match self {
            Self::Commit { branches, .. } | Self::Discard { branches } => branches,
            Self::TableSwitch { .. }
            | Self::Left { .. }
            | Self::Local(_)
            | Self::Hold(_)
            | Self::Alter(_) => &[],
        }
    }

    /// Returns the streams that carried the affected data.
    pub(crate) fn streams(&self) -> impl Iterator<Item = SourceTabletId> + '_ {
        let switched = match self {
            Self::TableSwitch { stream, .. } | Self::Left { stream, .. } => Some(*stream),
            Self::Commit { .. }
            | Self::Discard { .. }
            | Self::Local(_)
            | Self::Hold(_)
            | Self::Alter(_) => None,
        };
        self.branches().iter().map(|branch| branch.stream).chain(switched)
    }
}

/// A change in whether readers may see new decisions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, serde::Serialize, serde::Deserialize)]
pub enum HoldChange {
    /// Nothing from this entry on may be visible before the next `End`.
    Begin,
    /// Within a hold: the copies that follow replace all rows, so earlier decisions are obsolete.
    Rebuild,
    /// Everything up to and including this entry becomes visible in one step.
    End,
}

/// A change in which rows of one stream's part of a table are visible.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, serde::Serialize, serde::Deserialize)]
pub enum TableSwitch {
    /// No change yet: a copy with this base is in progress. Cells that its stream omits are filled
    /// from it.
    Started {
        /// The hybrid time assigned to the copied rows.
        base: HybridTime,
    },
    /// From this position and time on, the copied rows at the base and the stream's later writes
    /// are visible.
    Visible { base: HybridTime, time: HybridTime },
    /// From this position and time on, nothing is visible.
    Hidden { time: HybridTime },
    /// No change: all rows of the copy with this base were sent, and a tablet that lacks them must
    /// refuse. It is never stored ([`crate::coordinator::Coordinator::check_before`]).
    Sent { base: HybridTime },
}

/// A unit of work, and the log position of the decision that created it.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct Decided {
    /// The decision's log position.
    pub position: LogPosition,
    pub work: Work,
}

/// A tablet's progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Applied {
    /// The position up to which the tablet has received the log, and reads reflect it.
    pub received: LogPosition,
    /// The position up to which the tablet has applied the log durably, so that it survives a
    /// crash.
    pub applied: LogPosition,
}

/// What a reader sees: exactly the transactions decided at or before `position` whose hybrid time
/// is at or before `time`. Fixed before the first tablet is read. `latest` is (a durable log
/// position, [`HybridTime::MAX`]); `safe` is the safe time and the position of the entry that
/// established it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct ReadPoint {
    pub position: LogPosition,
    pub time: HybridTime,
}
