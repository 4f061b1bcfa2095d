//! Deliberate bugs, which test the simulator. A simulation without failures is evidence only if the
//! simulator is known to find bugs like these.
//!
//! Each bug is behind a switch that exists only with the `planted-bugs` feature, which no
//! production build enables. Without the feature, [`planted`] is a constant `false` and the bugs
//! are compiled out. `tests/prove bugs` enables them one by one and counts the seeds needed to find
//! each.
//!
//! Some bugs that seem worth planting have no observable effect, because another rule is sufficient
//! by itself. These rules have their own unit tests and scenarios instead:
//!
//! - A cut that ignores a stream's first position: no PREPARE after it is inside the cut.
//! - A log or tablet that does not fence an old epoch: the expected position in every append and
//!   batch rejects the call.
//! - A tablet or leader that accepts a gap: a puller sends batches, and reports on one connection,
//!   only in order.
//! - Garbage-collecting a transaction before its acknowledgment to the source: repeated records of
//!   such a branch are ignored.
//! - A repeated Commit record below safe time: a correct source never sends one.

#[cfg(feature = "planted-bugs")]
mod mutant;
#[cfg(feature = "planted-bugs")]
pub use mutant::{mutant, mutant_where, mutate, take_effective};

/// A bug that tests can enable. Each variant describes the wrong behavior.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// The commit gate opens although one involved source tablet has not reported.
    GateIgnoresOneStream,
    /// A transaction that the source aborted is decided as committed.
    AbortIsCommit,
    /// A decided transaction can be decided again.
    DecidedAgain,
    /// Safe time is the maximum over all streams instead of the minimum.
    SafeTimeIsLargest,
    /// Safe time ignores streams that have not reported anything yet.
    SafeTimeIgnoresSilentStreams,
    /// Safe time is visible before it is durable.
    SafeTimeBeforeDurable,
    /// `latest` is a log position that is not durable yet.
    LatestBeforeDurable,
    /// Decisions go to the tablets before they are durable.
    AppliedBeforeDurable,
    /// Discovery is skipped: the branches seen at the first COMMIT PREPARED count as the complete
    /// set.
    NoDiscovery,
    /// A discovery round proves commits that it may have missed.
    RoundProvesTooMuch,
    /// A discovery round counts as passed when any one stream has passed it.
    RoundPassedByOne,
    /// A discovery round proves the commits at which its own positions were read.
    RoundProvesItself,
    /// The cut ignores PREPAREs.
    CutWithoutPrepares,
    /// The start phase ends as soon as the start fence is taken.
    StartFenceSkipped,
    /// The start phase does not wait for transactions that were prepared when the fence was taken.
    FenceWithoutPrepared,
    /// Readers are served before the first cut is decided.
    ReadersBeforeFirstCut,
    /// The source's timestamps are used although its servers' clocks differ.
    SourceClocksTrusted,
    /// Under `atomic`, two writes of one key can be decided in reverse order.
    WritersReordered,
    /// A gid that may not be unique is decided by its first commit.
    OutcomeNotAwaited,
    /// The uses of a gid are taken to be in the right records.
    UsesDecidedApart,
    /// A gid that no other server has is taken for a whole transaction.
    UnmatchedDecidedApart,
    /// A part of a marked transaction does not wait for the others to arrive.
    PartsNotAwaited,
    /// Readers are not held while transactions are decided without proof.
    ForcedWithoutHold,
    /// A branch that was rolled back stays in its transaction.
    RolledBackBranchStays,
    /// A report from a replaced puller is accepted, whatever position it follows.
    StalePullerReports,
    /// A transaction is garbage-collected as soon as one tablet has applied it.
    EvictedWhenOneApplied,
    /// Decisions from before a restart are not applied after it.
    RestartAppliesNothing,
    /// A snapshot omits undecided transactions.
    SnapshotWithoutUndecided,
    /// A snapshot omits the commits that no discovery round has proved yet.
    SnapshotWithoutUnproved,
    /// Responses are sent before the log entry is durable.
    ResponseBeforeDurable,
    /// A position is acknowledged to the source once the tablets have stored it, before the
    /// transaction log has.
    AcknowledgedWhenStored,
    /// A failed write to a tablet counts as stored.
    FailedWriteCounts,
    /// An append with an unknown outcome counts as successful.
    UnknownAppendCounts,
    /// The log accepts any append, regardless of its sender and its expected position.
    LogAcceptsAnyAppend,
    /// Decisions are dropped once a tablet has received them, durably or not.
    DroppedWhenReceived,
    /// A tablet that has received only some decisions is assumed to have all of them.
    ReceiptAssumed,
    /// A tablet advances its watermark before it writes the data.
    WatermarkBeforeData,
    /// A tablet accepts a batch that it has already stored.
    DuplicateBatchAccepted,
    /// A tablet responds before it syncs.
    ResponseBeforeSync,
    /// A failed sync is retried and the failure is ignored.
    FailedSyncIgnored,
    /// A tablet reports decisions as durable that it has only received.
    ReceivedCountsAsDurable,
    /// Provisional records are deleted before their versions are written.
    RecordsDeletedFirst,
    /// The position of the received decisions is stored before their versions.
    PositionBeforeVersions,
    /// The version that was applied last wins, whatever its time.
    LastAppliedWins,
    /// A delete also removes another stream's row with the same key.
    DeleteBeatsWrite,
    /// A truncation also removes other streams' rows.
    TruncatesAllStreams,
    /// A read does not wait for the tablet to receive the decisions up to its read point.
    ReadDoesNotWait,
    /// A read sees versions of any position.
    ReadIgnoresPosition,
    /// A cached page is not notified when one of its keys is written.
    PageMissesWrite,
    /// A cached page does not record that one of its keys has a version after its read point.
    PageMissesLaterVersion,
    /// Versions that readers can still see are garbage-collected.
    CollectsTooMuch,
    /// The provisional records of an aborted transaction are not deleted.
    AbortedStays,
    /// Chunks of a rolled-back subtransaction are applied.
    RolledBackChunksCount,
    /// A large transaction is stored although the tablet has lost chunks of it.
    LostChunksUnnoticed,
    /// A late PREPARE is mistaken for a duplicate.
    LatePrepareDropped,
    /// A keepalive confirms its position to the server, although earlier changes are not
    /// acknowledged yet.
    KeepaliveConfirms,
    /// A TRUNCATE goes to the first tablet only.
    TruncateToOneTablet,
    /// The third write of a branch is lost, but still counted, if it goes to the second tablet.
    SecondTabletsWritesLost,
    /// The last transaction of a span is never decided.
    SpanLosesItsLast,
    /// A span is acknowledged, but a snapshot keeps only its first transaction.
    SnapshotWithoutSpans,
    /// An interrupted copy counts as complete.
    InterruptedCopyCounts,
    /// An unchanged value is filled in as empty.
    UnchangedIsEmpty,
    /// A copy becomes visible before the transactions that committed before its snapshot are
    /// decided.
    CopyVisibleTooEarly,
    /// Streamed changes after a copy's base time are ignored, leaving only the copied rows.
    ChangesAfterCopyIgnored,
    /// Changes that a copy's snapshot already contains are applied again on top of its rows.
    CopiedTwice,
    /// After a crash interrupts the removal of a keyless row, that row stays removed and the next
    /// one is removed too.
    RemovedTwice,
    /// The remainder of a run of provisional records is not persisted, so a restart brings back
    /// decided records.
    DecidedRecordsReappear,
    /// A removal that finds no row yet is not deferred for the copy that may contain the row.
    RemovalNotDeferred,
    /// Keyless rows are still looked up by their content after one of their columns was dropped.
    DroppedColumnIgnored,
    /// The tablets are not notified that a copy has finished.
    CopyEndNotSent,
    /// Rows of an earlier copy stay visible alongside those of the current one.
    OldCopyStays,
    /// The rows of a stream that has left stay visible.
    LeftStreamStays,
    /// A joining stream becomes visible before the transactions that the streams have carried so
    /// far are decided.
    JoinVisibleTooEarly,
    /// A joining stream does not wait for transactions that were prepared when its fence was taken.
    JoinWithoutPrepared,
    /// A local transaction can write a key that another open one has written.
    RowLockIgnored,
    /// A local transaction can write a key that was committed after its snapshot.
    UpdateIsLost,
    /// A local transaction can write a key that was committed after its snapshot and evicted from
    /// the leader's memory.
    EvictedWritesUnchecked,
    /// A local transaction is aborted because of a write that is visible in its snapshot.
    VisibleWriteConflicts,
    /// A local transaction does not see its own writes.
    OwnWritesUnseen,
    /// A local transaction sees commits after its snapshot.
    SnapshotMoves,
    /// A local transaction reads before the tablet has applied everything in its snapshot.
    LocalReadDoesNotWait,
    /// A local transaction reads a cached row that has been overwritten.
    CachedRowStays,
    /// A local transaction commits before its provisional records are durable.
    LocalCommitBeforeSync,
    /// A local transaction commits although a tablet has lost some of its provisional records.
    LostRecordsUnnoticed,
    /// A local commit becomes visible, and is acknowledged, before its decision is durable.
    LocalVisibleBeforeDurable,
    /// A local transaction stays open past its maximum duration.
    NeverExpires,
    /// The provisional records of an aborted local transaction are not deleted.
    EndedRecordsStay,
    /// A local transaction that committed long ago is reported as aborted.
    EvictedCommitIsAborted,
    /// A new leader assigns IDs from its clock alone.
    IdsFollowClock,
    /// Versions that an open snapshot needs are garbage-collected.
    SnapshotCollected,
    /// A row whose version was garbage-collected is read as absent.
    CollectedIsAbsent,
    /// A new column is taken for the earlier column of its name.
    ReusedNameIsSameColumn,
    /// Servers may mean different columns by one name forever.
    DisputeNeverSettled,
    /// A server's new column keeps the value that another server gave the old rows.
    OtherDefaultAccepted,
    /// A row without a key must match in a column that one of the servers has dropped.
    AbandonedValuesCompared,
    /// A dropped column is followed although no note says when it was dropped.
    DropWithoutNoteFollowed,
    /// Rows from before a drop are attributed as if they came after it.
    DropNotesIgnored,
    /// A copy's columns are identified by the names in the last reading.
    CopyMatchedByName,
    /// A copy replaces rows by their keys although those may have changed.
    ChangedKeysUpserted,
    /// A column that has become excluded keeps its place among those that the stream sends.
    ExcludedColumnStaysLive,
    /// Rows that lack a value are copied only after their table's next migration.
    DoubtAwaitsMigration,
    /// Columns that no report has shown become a version of their table.
    UnreadColumnsLogged,
}

impl Bug {
    /// The bugs in replication. Those in local tables are listed in `LOCAL`.
    pub const ALL: &[Self] = &[
        Self::GateIgnoresOneStream,
        Self::AbortIsCommit,
        Self::DecidedAgain,
        Self::SafeTimeIsLargest,
        Self::SafeTimeIgnoresSilentStreams,
        Self::SafeTimeBeforeDurable,
        Self::LatestBeforeDurable,
        Self::AppliedBeforeDurable,
        Self::NoDiscovery,
        Self::RoundProvesTooMuch,
        Self::RoundPassedByOne,
        Self::RoundProvesItself,
        Self::CutWithoutPrepares,
        Self::StartFenceSkipped,
        Self::FenceWithoutPrepared,
        Self::ReadersBeforeFirstCut,
        Self::SourceClocksTrusted,
        Self::WritersReordered,
        Self::OutcomeNotAwaited,
        Self::UsesDecidedApart,
        Self::UnmatchedDecidedApart,
        Self::PartsNotAwaited,
        Self::ForcedWithoutHold,
        Self::RolledBackBranchStays,
        Self::StalePullerReports,
        Self::EvictedWhenOneApplied,
        Self::RestartAppliesNothing,
        Self::SnapshotWithoutUndecided,
        Self::SnapshotWithoutUnproved,
        Self::ResponseBeforeDurable,
        Self::AcknowledgedWhenStored,
        Self::FailedWriteCounts,
        Self::UnknownAppendCounts,
        Self::LogAcceptsAnyAppend,
        Self::DroppedWhenReceived,
        Self::ReceiptAssumed,
        Self::WatermarkBeforeData,
        Self::DuplicateBatchAccepted,
        Self::ResponseBeforeSync,
        Self::FailedSyncIgnored,
        Self::ReceivedCountsAsDurable,
        Self::RecordsDeletedFirst,
        Self::PositionBeforeVersions,
        Self::LastAppliedWins,
        Self::DeleteBeatsWrite,
        Self::TruncatesAllStreams,
        Self::ReadDoesNotWait,
        Self::ReadIgnoresPosition,
        Self::PageMissesWrite,
        Self::PageMissesLaterVersion,
        Self::CollectsTooMuch,
        Self::AbortedStays,
        Self::RolledBackChunksCount,
        Self::LostChunksUnnoticed,
        Self::LatePrepareDropped,
        Self::KeepaliveConfirms,
        Self::TruncateToOneTablet,
        Self::SecondTabletsWritesLost,
        Self::SpanLosesItsLast,
        Self::SnapshotWithoutSpans,
        Self::InterruptedCopyCounts,
        Self::UnchangedIsEmpty,
        Self::CopyVisibleTooEarly,
        Self::ChangesAfterCopyIgnored,
        Self::CopiedTwice,
        Self::RemovedTwice,
        Self::DecidedRecordsReappear,
        Self::RemovalNotDeferred,
        Self::DroppedColumnIgnored,
        Self::CopyEndNotSent,
        Self::OldCopyStays,
        Self::LeftStreamStays,
        Self::JoinVisibleTooEarly,
        Self::JoinWithoutPrepared,
    ];

    /// The bugs in local tables, which `tests/prove local` searches for.
    pub const LOCAL: &[Self] = &[
        Self::RowLockIgnored,
        Self::UpdateIsLost,
        Self::EvictedWritesUnchecked,
        Self::VisibleWriteConflicts,
        Self::OwnWritesUnseen,
        Self::SnapshotMoves,
        Self::LocalReadDoesNotWait,
        Self::CachedRowStays,
        Self::LocalCommitBeforeSync,
        Self::LostRecordsUnnoticed,
        Self::LocalVisibleBeforeDurable,
        Self::NeverExpires,
        Self::EndedRecordsStay,
        Self::EvictedCommitIsAborted,
        Self::IdsFollowClock,
        Self::SnapshotCollected,
        Self::CollectedIsAbsent,
    ];

    /// The bugs that the simulation of migrations must find.
    pub const MIGRATIONS: &[Self] = &[
        Self::ReusedNameIsSameColumn,
        Self::DisputeNeverSettled,
        Self::OtherDefaultAccepted,
        Self::AbandonedValuesCompared,
        Self::DropWithoutNoteFollowed,
        Self::DropNotesIgnored,
        Self::CopyMatchedByName,
        Self::ChangedKeysUpserted,
        Self::ExcludedColumnStaysLive,
        Self::DoubtAwaitsMigration,
        Self::UnreadColumnsLogged,
    ];
}

#[cfg(feature = "planted-bugs")]
thread_local! {
    static ON: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Whether the bug is enabled on this thread.
#[cfg(feature = "planted-bugs")]
#[must_use]
pub fn planted(bug: Bug) -> bool {
    ON.get() == Some(bug)
}

/// Whether the bug is enabled: never, in this build.
#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
#[must_use]
pub const fn planted(_bug: Bug) -> bool {
    false
}

/// Enables one bug on this thread, or disables all.
#[cfg(feature = "planted-bugs")]
pub fn plant(bug: Option<Bug>) {
    ON.set(bug);
}
