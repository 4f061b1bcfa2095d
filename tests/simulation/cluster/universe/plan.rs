//! A run's topology and parameters, drawn from its seed.

use super::chance::SimRng;
use std::time::Duration;
use untorn_api::limits::APPLY_BATCH_DECISIONS;
use untorn_core::coordinator::CommitOrder;
use untorn_core::limits::{APPLY_WINDOW, TRANSACTIONS_HELD};
use untorn_store::engine::TabletOptions;

/// The topology and parameters of a universe.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How transactions are decided: with a common clock, ordered, or atomic.
    pub commit_order: CommitOrder,
    /// Source tablets, 2 to 64.
    pub source_tablets: usize,
    /// Replica tablets, 1 to 16.
    pub replica_tablets: usize,
    /// Whether the replica tablets live in the leader's process.
    pub embedded: bool,
    /// The number of processes that pull streams for the leader. With none, the leader pulls them
    /// itself.
    pub pullers: usize,
    /// The number of transactions that the source commits.
    pub transactions: u64,
    /// The number of concurrent users.
    pub users: usize,
    /// How long the source writes, in seconds.
    pub seconds: u64,
    /// The limit on bytes in flight.
    pub memory_budget: usize,
    /// Bytes of log entries between two snapshots.
    pub snapshot_after_bytes: usize,
    /// The longest ordinary log append, in milliseconds.
    pub log_delay_ms: u64,
    /// The tablets' options, such as how they retain versions.
    pub tablet_options: TabletOptions,
    /// The leader's windows.
    pub windows: Windows,
    /// Whether all servers' WALs grow by the same steps, so that positions in different streams
    /// often coincide.
    pub uniform_wal: bool,
    /// Whether a source tablet is split during the run, or tables leave their publications for a
    /// while.
    pub reshapes: bool,
    /// The resolution of every clock, in microseconds. The coarser it is, the more timestamps
    /// coincide.
    pub clock_micros: u64,
}

/// How an application ties the parts of a transaction together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gids {
    /// With PgDog's gids, which are never reused.
    Unique,
    /// With the same gid on every server.
    Equal,
    /// With gids that only the configured pattern groups.
    Patterned,
    /// Some transactions have an unrelated gid on each server, and the others equal ones.
    Unmatched,
    /// Some transactions have markers instead, and the others equal gids.
    Markers,
}

impl Gids {
    /// Draws from a separate generator, like the windows.
    pub fn draw(seed: u64) -> Self {
        let all = [Self::Unique, Self::Equal, Self::Patterned, Self::Unmatched, Self::Markers];
        *SimRng::new(seed ^ 0x6769_6473).pick(&all)
    }
}

/// Limits on the leader's work in flight. They are drawn from a separate generator, so that they do
/// not change the rest of a seed's run.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// The limit on decisions in flight to one replica tablet.
    pub apply: usize,
    /// The number of retained transactions above which streams pause.
    pub transactions: usize,
    /// The limit on decisions per batch to a replica tablet.
    pub batch: usize,
    /// The staged bytes above which streams pause.
    pub staged: Option<u64>,
    /// The interval of the pace. A long one makes long spans.
    pub interval: Duration,
}

impl Windows {
    /// Draws the windows, often so small that tablets are throttled and streams pause.
    pub fn draw(seed: u64) -> Self {
        let mut rng = SimRng::new(seed ^ 0x77_696e_646f_7773);
        let mut window = |default: usize, min: u64, max: u64| {
            if rng.happens(0.5) { default } else { rng.skewed(min, max) as usize }
        };
        Self {
            apply: window(APPLY_WINDOW, 1, 100),
            transactions: window(TRANSACTIONS_HELD, 1, 1_000),
            batch: window(APPLY_BATCH_DECISIONS, 1, 100),
            staged: Some(window(0, 1, 100_000) as u64).filter(|bytes| *bytes > 0),
            interval: Duration::from_millis(window(0, 1, 200) as u64),
        }
    }
}

impl Plan {
    /// Draws a random plan.
    pub fn draw(rng: &mut SimRng, windows: Windows) -> Self {
        let commit_order = *rng.pick(&[
            CommitOrder::CommonClock,
            CommitOrder::Ordered,
            CommitOrder::Ordered,
            CommitOrder::Atomic,
        ]);
        let embedded = rng.happens(0.4);
        // Many small universes cover more than a few large ones. The largest run long enough for
        // slow effects.
        let transactions = rng.skewed(100, 1_200);
        let seconds = transactions * rng.between(20, 40) / 100;
        let keep_age = match rng.below(3) {
            0 => None,
            1 => Some(Duration::from_secs(600)),
            _ => Some(Duration::from_secs(rng.skewed(1, 60))),
        };
        Self {
            commit_order,
            source_tablets: rng.skewed(2, 64) as usize,
            replica_tablets: rng.skewed(1, 16) as usize,
            embedded,
            pullers: if embedded || rng.happens(0.5) { 0 } else { rng.between(1, 3) as usize },
            transactions,
            users: rng.between(4, 16) as usize,
            seconds,
            memory_budget: rng.skewed(2_000, 8 << 20) as usize,
            snapshot_after_bytes: rng.skewed(2_000, 8 << 20) as usize,
            log_delay_ms: rng.skewed(1, 50),
            tablet_options: TabletOptions {
                keep_age,
                keep_versions: rng.between(1, 3) as usize,
                wal: rng.happens(0.3),
                read_cache: rng.skewed(1_000, 8 << 20),
                ..TabletOptions::default()
            },
            windows,
            reshapes: false,
            uniform_wal: rng.happens(0.3),
            clock_micros: *rng.pick(&[1, 1, 1_000, 100_000]),
        }
    }
}
