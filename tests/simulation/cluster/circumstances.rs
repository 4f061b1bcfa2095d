//! The conditions that are most likely to expose each planted bug. `bugs` tries them first to save
//! time.

use super::universe::RunConfig;
use super::universe::faults::FaultKind::{self, *};
use super::universe::plan::Gids;
use untorn_core::coordinator::CommitOrder::{Atomic, CommonClock, Ordered};
use untorn_core::planted::Bug;

/// Returns the configuration of a run that is likely to expose `bug`. For most bugs, it adds some
/// faults to those that are drawn from the seed, and may fix the commit order.
pub fn for_bug(bug: Bug, seed: u64) -> RunConfig {
    // The waits for guessed gids make up for many mistakes, so most bugs show best without them.
    let gids = match bug {
        Bug::OutcomeNotAwaited | Bug::UsesDecidedApart | Bug::RolledBackBranchStays => Gids::Equal,
        Bug::UnmatchedDecidedApart => Gids::Unmatched,
        Bug::PartsNotAwaited | Bug::ForcedWithoutHold => Gids::Markers,
        _ => Gids::Unique,
    };
    let drawn = RunConfig { gids, ..RunConfig::from_seed(seed) };
    let (kinds, commit_order): (&[FaultKind], _) = match bug {
        Bug::GateIgnoresOneStream | Bug::SafeTimeIsLargest => {
            (&[ReorderStreams], Some(CommonClock))
        }
        Bug::AbortIsCommit => (&[LostAbort], Some(CommonClock)),
        Bug::DecidedAgain | Bug::ReadIgnoresPosition | Bug::SecondTabletsWritesLost => (&[], None),
        Bug::PageMissesWrite | Bug::PageMissesLaterVersion => (&[], None),
        Bug::SafeTimeIgnoresSilentStreams => (&[SilentServer], Some(CommonClock)),
        Bug::SafeTimeBeforeDurable => {
            (&[CrashLeader, LogUnavailable, LateAppend], Some(CommonClock))
        }
        Bug::LatestBeforeDurable | Bug::AppliedBeforeDurable => {
            (&[CrashLeader, LogUnavailable, LateAppend, LeaderChange], None)
        }
        Bug::NoDiscovery | Bug::RoundProvesTooMuch | Bug::RoundPassedByOne => {
            (&[ReorderStreams, SilentServer], Some(Ordered))
        }
        // A transaction must fit between two readings of one round, and both streams must stall.
        // Other faults and more servers make that rare.
        Bug::RoundProvesItself => {
            return RunConfig {
                only_faults: Some(&[Delay, ReorderStreams]),
                commit_order: Some(Ordered),
                source_tablets: Some(2),
                ..drawn
            };
        }
        // A reader must arrive during the first discovery round, which only delays make long. That
        // round happens once in a run, so the runs are short.
        Bug::ReadersBeforeFirstCut => {
            return RunConfig {
                only_faults: Some(&[Delay, ReorderStreams, LateBranch]),
                commit_order: Some(Ordered),
                source_tablets: Some(3),
                transactions: Some(150),
                ..drawn
            };
        }
        Bug::SpanLosesItsLast | Bug::SnapshotWithoutSpans => {
            return RunConfig {
                extra_faults: &[CrashLeader, CrashTablet, LeaderChange, SlowTablet],
                commit_order: Some(Ordered),
                source_tablets: Some(1 + seed as usize % 2),
                has_one_replica_tablet: true,
                ..drawn
            };
        }
        Bug::SnapshotWithoutUnproved => (&[CrashLeader, LeaderChange, SilentServer], Some(Ordered)),
        // A tablet must crash between a chunk and its commit, while the source's connection lasts.
        // Most other faults end that connection, and the chunks are then sent again.
        Bug::LostChunksUnnoticed => {
            return RunConfig {
                only_faults: Some(&[CrashTablet, ReorderStreams]),
                commit_order: Some(Ordered),
                ..drawn
            };
        }
        Bug::CutWithoutPrepares | Bug::SourceClocksTrusted => {
            (&[ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::StartFenceSkipped | Bug::FenceWithoutPrepared => {
            (&[LateBranch, SilentServer, ReorderStreams], Some(Ordered))
        }
        Bug::WritersReordered => (&[ReorderStreams, ManagerDies], Some(Atomic)),
        Bug::OutcomeNotAwaited | Bug::UsesDecidedApart => {
            (&[GidReuse, ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::UnmatchedDecidedApart | Bug::PartsNotAwaited | Bug::ForcedWithoutHold => {
            (&[ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::RolledBackBranchStays => (&[GidReuse], Some(Ordered)),
        Bug::StalePullerReports => (&[PullerChange, LateAnswer, Replay, Delay], None),
        Bug::EvictedWhenOneApplied => {
            (&[StoppedTablet, SlowTablet, CrashLeader, CrashTablet], None)
        }
        Bug::RestartAppliesNothing | Bug::SnapshotWithoutUndecided => {
            (&[CrashLeader, LeaderChange], None)
        }
        Bug::ResponseBeforeDurable | Bug::AcknowledgedWhenStored => {
            (&[CrashLeader, LogUnavailable, LateAppend], None)
        }
        Bug::FailedWriteCounts => (&[Drop, LostAnswer, CrashTablet], None),
        Bug::UnknownAppendCounts => (&[LostAppend, LateAppend], None),
        Bug::LogAcceptsAnyAppend => (&[LateAppend, LeaderChange], None),
        Bug::DroppedWhenReceived | Bug::ReceiptAssumed | Bug::ReceivedCountsAsDurable => {
            (&[CrashTablet, LostAnswer, FailedBarrier], None)
        }
        Bug::WatermarkBeforeData
        | Bug::ResponseBeforeSync
        | Bug::FailedSyncIgnored
        | Bug::RecordsDeletedFirst
        | Bug::PositionBeforeVersions => {
            (&[KilledInWrite, CrashTablet, CrashLeader, TornTail, FailedBarrier], None)
        }
        Bug::DuplicateBatchAccepted => (&[Duplicate, Replay, Delay, LostAnswer], None),
        Bug::LastAppliedWins => (&[ReorderStreams], Some(CommonClock)),
        Bug::DeleteBeatsWrite => (&[], Some(Ordered)),
        Bug::ReadDoesNotWait => (&[SlowTablet, StoppedTablet], None),
        Bug::CollectsTooMuch => (&[SlowTablet], None),
        Bug::LatePrepareDropped => (&[LateBranch], Some(Ordered)),
        Bug::KeepaliveConfirms => (&[ConnectionLost, CrashLeader, ReorderStreams], Some(Ordered)),
        Bug::InterruptedCopyCounts => (&[ConnectionLost, LateBranch, CrashLeader], Some(Ordered)),
        Bug::CopyVisibleTooEarly
        | Bug::ChangesAfterCopyIgnored
        | Bug::CopyEndNotSent
        | Bug::OldCopyStays => (&[Recopy, ReorderStreams, ManagerDies], Some(Ordered)),
        Bug::RemovedTwice => (&[KilledInWrite], Some(Ordered)),
        Bug::DecidedRecordsReappear => (&[CrashTablet], None),
        Bug::DroppedColumnIgnored => (&[TableAltered], Some(Ordered)),
        // A server must remove a keyless row while it is copied. `LateBranch` makes copies slow.
        Bug::RemovalNotDeferred => {
            return RunConfig {
                only_faults: Some(&[LateBranch, TableAdded]),
                commit_order: Some(Ordered),
                source_tablets: Some(2),
                ..drawn
            };
        }
        Bug::CopiedTwice => {
            (&[TableReplaced, TableAdded, ReorderStreams, ManagerDies], Some(Ordered))
        }
        // A server must join while a transaction is half committed. Other faults make joins rare.
        Bug::JoinVisibleTooEarly => {
            return RunConfig {
                only_faults: Some(&[StreamsComeAndGo, ManagerDies, ReorderStreams]),
                commit_order: Some(Ordered),
                source_tablets: Some(3),
                ..drawn
            };
        }
        Bug::LeftStreamStays | Bug::JoinWithoutPrepared => {
            (&[StreamsComeAndGo, ReorderStreams, ManagerDies], Some(Ordered))
        }
        Bug::AbortedStays
        | Bug::TruncatesAllStreams
        | Bug::RolledBackChunksCount
        | Bug::TruncateToOneTablet
        | Bug::UnchangedIsEmpty => (&[], Some(Ordered)),
        // This universe has no local tables, and does not follow migrations.
        Bug::ReusedNameIsSameColumn
        | Bug::DisputeNeverSettled
        | Bug::OtherDefaultAccepted
        | Bug::AbandonedValuesCompared
        | Bug::DropWithoutNoteFollowed
        | Bug::DropNotesIgnored
        | Bug::CopyMatchedByName
        | Bug::ChangedKeysUpserted
        | Bug::ExcludedColumnStaysLive
        | Bug::DoubtAwaitsMigration
        | Bug::UnreadColumnsLogged
        | Bug::RowLockIgnored
        | Bug::UpdateIsLost
        | Bug::EvictedWritesUnchecked
        | Bug::VisibleWriteConflicts
        | Bug::OwnWritesUnseen
        | Bug::SnapshotMoves
        | Bug::LocalReadDoesNotWait
        | Bug::CachedRowStays
        | Bug::LocalCommitBeforeSync
        | Bug::LostRecordsUnnoticed
        | Bug::LocalVisibleBeforeDurable
        | Bug::NeverExpires
        | Bug::EndedRecordsStay
        | Bug::EvictedCommitIsAborted
        | Bug::IdsFollowClock
        | Bug::SnapshotCollected
        | Bug::CollectedIsAbsent => (&[], None),
    };
    RunConfig { extra_faults: kinds, commit_order, ..drawn }
}
