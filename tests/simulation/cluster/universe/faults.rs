//! Decides which faults are injected, and when, in two stages. A kind is *active* in a quarter of
//! all seeds, so that some runs have it and others do not, and many combinations occur. An active
//! kind is *firing* in a quarter of the time windows.

use super::chance::SimRng;
use std::collections::BTreeMap;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultKind {
    /// A request is lost, and its sender gets no response.
    Drop,
    /// A request or a response is delayed.
    Delay,
    /// A request arrives twice.
    Duplicate,
    /// A request from minutes ago arrives again.
    Replay,
    /// Streams run at their own pace: one stalls while the others continue.
    ReorderStreams,
    /// All messages from one process to another are lost, but none in the other direction.
    OneWayPartition,
    /// Links are clogged one after another and unclogged in a different order.
    SwizzleClog,
    /// A request is executed, but its response is lost.
    LostAnswer,
    /// A response arrives after the caller has timed out.
    LateAnswer,
    /// A log append succeeds, but its owner is told that the outcome is unknown.
    LostAppend,
    /// A log append takes effect after its owner was told that the outcome is unknown, possibly
    /// after another owner's append.
    LateAppend,
    /// The log is unreachable.
    LogUnavailable,
    /// The leader's process crashes at an I/O point.
    CrashLeader,
    /// The leader crashes again during recovery.
    CrashInRecovery,
    /// A tablet's process crashes.
    CrashTablet,
    /// A tablet's process is killed between two writes of one call. The earlier writes survive.
    KilledInWrite,
    /// Only a prefix of the unsynced writes survives a crash.
    TornTail,
    /// A sync fails.
    FailedBarrier,
    /// A process's clock jumps forward or backward.
    ClockSkew,
    /// A tablet responds slowly.
    SlowTablet,
    /// A tablet does not respond for a while.
    StoppedTablet,
    /// A tablet rejects a transaction's write until the cause is fixed.
    RefusedWrite,
    /// The leader is asked to shut down, and drains the work in flight.
    Drained,
    /// Another process takes over the log while the old owner is still running.
    LeaderChange,
    /// Another puller takes over a stream.
    PullerChange,
    /// A source discards WAL that was not acknowledged.
    WalCollected,
    /// The transaction manager crashes before it has committed all prepared branches, and resumes
    /// later.
    ManagerDies,
    /// A gid is reused, possibly while an unrelated transaction has it on other servers.
    GidReuse,
    /// A slot is created while transactions are prepared, so their branches arrive late.
    LateBranch,
    /// A stream's connection breaks.
    ConnectionLost,
    /// A server's flush position lies inside a record that it does not send.
    ShortFlush,
    /// An acknowledgement reaches the source late.
    LateAcknowledgement,
    /// A server neither sends nor responds for a while.
    SilentServer,
    /// A source sends earlier records again, at new positions.
    Repeated,
    /// A transaction's abort never appears in its source's streams.
    LostAbort,
    /// An operator requests a recopy of tables.
    Recopy,
    /// The configured set of source tablets changes: one leaves, joins or rejoins.
    StreamsComeAndGo,
    /// A table is added to a server's publication, or leaves it for a while.
    TableAdded,
    /// A server's table is replaced by another with the same name and the same rows.
    TableReplaced,
    /// A column of a server's table is dropped, or added.
    TableAltered,
}

impl FaultKind {
    /// Every kind.
    pub const ALL: [Self; 40] = [
        Self::Drop,
        Self::Delay,
        Self::Duplicate,
        Self::Replay,
        Self::ReorderStreams,
        Self::OneWayPartition,
        Self::SwizzleClog,
        Self::LostAnswer,
        Self::LateAnswer,
        Self::LostAppend,
        Self::LateAppend,
        Self::LogUnavailable,
        Self::CrashLeader,
        Self::CrashInRecovery,
        Self::CrashTablet,
        Self::KilledInWrite,
        Self::TornTail,
        Self::FailedBarrier,
        Self::ClockSkew,
        Self::SlowTablet,
        Self::StoppedTablet,
        Self::RefusedWrite,
        Self::Drained,
        Self::LeaderChange,
        Self::PullerChange,
        Self::WalCollected,
        Self::ManagerDies,
        Self::GidReuse,
        Self::LateBranch,
        Self::ConnectionLost,
        Self::ShortFlush,
        Self::LateAcknowledgement,
        Self::SilentServer,
        Self::Repeated,
        Self::LostAbort,
        Self::Recopy,
        Self::StreamsComeAndGo,
        Self::TableAdded,
        Self::TableReplaced,
        Self::TableAltered,
    ];
}

/// Kinds that are active only on request, because they make runs longer. The `tables` campaign and
/// the planted bugs in copies request them.
pub const TABLE_FAULTS: [FaultKind; 5] = [
    FaultKind::Recopy,
    FaultKind::StreamsComeAndGo,
    FaultKind::TableAdded,
    FaultKind::TableReplaced,
    FaultKind::TableAltered,
];

/// The length of a time window, in milliseconds.
pub const WINDOW_MS: u64 = 10_000;
const ACTIVE: f64 = 0.25;
const FIRING: f64 = 0.25;
const FIRING_OFTEN: f64 = 0.6;

/// The faults of one run.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    active: Vec<FaultKind>,
    firing: Vec<FaultKind>,
    window: Option<u64>,
    healed: bool,
    always: bool,
    /// Kinds that fire in more windows than others.
    often: Vec<FaultKind>,
    counts: BTreeMap<FaultKind, u64>,
}

impl Faults {
    /// Draws at least one active kind at random, and adds the `extra` kinds.
    pub fn draw(rng: &mut SimRng, extra: &[FaultKind]) -> Self {
        let mut active: Vec<_> =
            FaultKind::ALL.into_iter().filter(|_| rng.happens(ACTIVE)).collect();
        active.retain(|kind| !TABLE_FAULTS.contains(kind));
        if active.is_empty() {
            active.push(FaultKind::ALL[rng.below(FaultKind::ALL.len() - TABLE_FAULTS.len())]);
        }
        // Losing needed WAL stops a stream for the rest of the run, so it is made rare and most
        // runs complete. In runs with recopies, the stream joins again.
        if !rng.happens(0.2) && !extra.contains(&FaultKind::Recopy) {
            active.retain(|kind| *kind != FaultKind::WalCollected);
        }
        active.extend(
            extra.iter().filter(|kind| !active.contains(kind)).copied().collect::<Vec<_>>(),
        );
        Self { active, often: extra.to_vec(), ..Self::default() }
    }

    /// Makes exactly these kinds active, and firing in every window.
    pub fn always(kinds: &[FaultKind]) -> Self {
        Self { active: kinds.to_vec(), always: true, ..Self::default() }
    }

    /// Whether the kind is active in this run.
    pub fn is_active(&self, kind: FaultKind) -> bool {
        !self.healed && self.active.contains(&kind)
    }

    /// Redraws the firing kinds if a new window has started.
    pub fn enter_window(&mut self, window: u64, rng: &mut SimRng) {
        if self.window != Some(window) {
            self.window = Some(window);
            let often = |kind| if self.often.contains(kind) { FIRING_OFTEN } else { FIRING };
            self.firing = self
                .active
                .iter()
                .filter(|kind| self.always || rng.happens(often(kind)))
                .copied()
                .collect();
        }
    }

    /// Whether the kind fires in this window.
    pub fn fires(&self, kind: FaultKind) -> bool {
        !self.healed && self.firing.contains(&kind)
    }

    /// Counts an injected fault.
    pub fn count(&mut self, kind: FaultKind) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// Stops injecting faults.
    pub fn heal(&mut self) {
        self.healed = true;
    }

    /// How often each kind was injected.
    pub fn counts(&self) -> &BTreeMap<FaultKind, u64> {
        &self.counts
    }
}
