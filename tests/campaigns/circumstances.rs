//! The conditions that are most likely to expose each planted bug. `bugs` tries them first to save
//! time.

use super::universe::RunConfig;
use super::universe::faults::FaultKind::{self, *};
use untorn_core::coordinator::CommitOrder::{self, *};
use untorn_core::planted::Bug;

/// The faults that are active in addition to the randomly drawn ones, and the commit order (`None`
/// draws it from the seed).
pub struct Conditions(pub &'static [FaultKind], pub Option<CommitOrder>);

impl Conditions {
    /// Returns the configuration of a run under these conditions. Everything else is drawn from the
    /// seed.
    pub fn config(&self, seed: u64) -> RunConfig {
        RunConfig { extra_faults: self.0, commit_order: self.1, ..RunConfig::from_seed(seed) }
    }
}

/// Returns the conditions that are most likely to expose `bug`.
pub fn for_bug(bug: Bug) -> Conditions {
    let (kinds, commit_order): (&[FaultKind], _) = match bug {
        Bug::GateWithoutOne | Bug::SafeTimeIsLargest => (&[ReorderStreams], Some(CommonClock)),
        Bug::AbortIsCommit => (&[LostAbort], Some(CommonClock)),
        Bug::DecidedAgain | Bug::ReadIgnoresPosition | Bug::SecondTabletsWritesLost => (&[], None),
        Bug::PageMissesWrite | Bug::PageMissesLaterVersion => (&[], None),
        Bug::SafeTimeWithoutSilent => (&[SilentServer], Some(CommonClock)),
        Bug::SafeTimeBeforeDurable => {
            (&[CrashLeader, LogUnavailable, LateAppend], Some(CommonClock))
        }
        Bug::LatestBeforeDurable | Bug::AppliedBeforeDurable => {
            (&[CrashLeader, LogUnavailable, LateAppend, LeaderChange], None)
        }
        Bug::NoDiscovery | Bug::RoundProvesTooMuch | Bug::RoundPassedByOne => {
            (&[ReorderStreams, SilentServer], Some(Ordered))
        }
        Bug::RoundProvesItself => (&[ReorderStreams, Delay], Some(Ordered)),
        Bug::SnapshotWithoutUnproved => (&[CrashLeader, LeaderChange, SilentServer], Some(Ordered)),
        Bug::LostChunksAreNotMissed => (&[CrashTablet, ReorderStreams], Some(Ordered)),
        Bug::CutWithoutPrepares | Bug::TimesOfServers => {
            (&[ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::FenceAtOnce | Bug::FenceWithoutPrepared | Bug::ReadersBeforeFirstCut => {
            (&[LateBranch, SilentServer, ReorderStreams], Some(Ordered))
        }
        Bug::WritersReordered => (&[ReorderStreams, ManagerDies], Some(Atomic)),
        Bug::GidJoinsAnyUse => (&[GidReuse, ReorderStreams], Some(Ordered)),
        Bug::RolledBackBranchStays => (&[GidReuse], Some(Ordered)),
        Bug::StalePullerReports => (&[PullerChange, LateAnswer, Replay, Delay], None),
        Bug::ForgottenWhenOneApplied => {
            (&[StoppedTablet, SlowTablet, CrashLeader, CrashTablet], None)
        }
        Bug::RestartAppliesNothing | Bug::SnapshotWithoutUndecided => {
            (&[CrashLeader, LeaderChange], None)
        }
        Bug::AnswerBeforeDurable | Bug::AcknowledgedWhenStored => {
            (&[CrashLeader, LogUnavailable, LateAppend], None)
        }
        Bug::FailedWriteCounts => (&[Drop, LostAnswer, CrashTablet], None),
        Bug::UnknownAppendCounts => (&[LostAppend, LateAppend], None),
        Bug::LogTakesAnyAppend => (&[LateAppend, LeaderChange], None),
        Bug::DroppedWhenHeard | Bug::HeardIsAssumed | Bug::HeardIsDurable => {
            (&[CrashTablet, LostAnswer, FailedBarrier], None)
        }
        Bug::MarkBeforeData
        | Bug::StoredBeforeBarrier
        | Bug::FailedBarrierForgotten
        | Bug::RecordsDeletedFirst
        | Bug::HeardBeforeVersions => {
            (&[KilledInWrite, CrashTablet, CrashLeader, TornTail, FailedBarrier], None)
        }
        Bug::TabletTakesAgain => (&[Duplicate, Replay, Delay, LostAnswer], None),
        Bug::LastAppliedWins => (&[ReorderStreams], Some(CommonClock)),
        Bug::DeleteBeatsWrite => (&[], Some(Ordered)),
        Bug::ReadDoesNotWait => (&[SlowTablet, StoppedTablet], None),
        Bug::CollectsTooMuch => (&[SlowTablet], None),
        Bug::LatePrepareDropped => (&[LateBranch], Some(Ordered)),
        Bug::KeepaliveConfirms => (&[ConnectionLost, CrashLeader, ReorderStreams], Some(Ordered)),
        Bug::CutOffCopyCounts => (&[ConnectionLost, LateBranch, CrashLeader], Some(Ordered)),
        Bug::CopyShownAtOnce | Bug::CopiedRowsAlone | Bug::CopyEndUnheard | Bug::OldCopyStays => {
            (&[Recopy, ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::RemovedTwice => (&[KilledInWrite], Some(Ordered)),
        Bug::DecidedComesBack => (&[CrashTablet], None),
        Bug::ContentForgotten => (&[TableAltered], Some(Ordered)),
        Bug::NothingIsOwed => (&[TableAdded, StreamsComeAndGo], Some(Ordered)),
        Bug::CopiedTwice => {
            (&[TableReplaced, TableAdded, ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::JoinShownAtOnce => (&[StreamsComeAndGo, SilentServer, ManagerDies], Some(Ordered)),
        Bug::LeftStreamStays | Bug::JoinWithoutPrepared => {
            (&[StreamsComeAndGo, ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::AbortedStays
        | Bug::TruncatesAllStreams
        | Bug::RolledBackChunksCount
        | Bug::TruncateToOneTablet
        | Bug::UnchangedIsEmpty => (&[], Some(Ordered)),
        // This universe has no local tables.
        Bug::SecondWriterGoesOn
        | Bug::UpdateIsLost
        | Bug::ForgottenWritesUnchecked
        | Bug::ShownWriteConflicts
        | Bug::OwnWritesUnseen
        | Bug::SnapshotMoves
        | Bug::LocalReadDoesNotWait
        | Bug::CachedRowStays
        | Bug::LocalStoredBeforeBarrier
        | Bug::LostRecordsUnnoticed
        | Bug::LocalShownBeforeDurable
        | Bug::NeverExpires
        | Bug::EndedRecordsStay
        | Bug::ForgottenIsAborted
        | Bug::IdsFollowClock
        | Bug::SnapshotCollected
        | Bug::CollectedIsAbsent => (&[], None),
    };
    Conditions(kinds, commit_order)
}
