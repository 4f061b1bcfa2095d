//! The validated configuration of a whole process: a daemon or a tablet server.

use super::listen::{ConsoleConfig, Listen};
use super::replica::{CommitOrderConfig, ReplicaConfig};
use super::source::SourceConfig;
use std::path::PathBuf;
use std::time::Duration;
use untorn_api::access::ClientFiles;
use untorn_core::coordinator::CommitOrder;
use untorn_replica::servers::{Distribution, Sharded};
use untorn_txn_log::EngineConfig;

/// What a file configures.
#[derive(Clone, PartialEq, Debug)]
pub enum Configuration {
    /// `untorn run`.
    Daemon(Box<DaemonConfig>),
    /// `untorn tablet`: the file has a `[tablet]` section.
    TabletServer(Box<TabletServerConfig>),
}

/// The configuration of `untorn run`.
#[derive(Clone, PartialEq, Debug)]
pub struct DaemonConfig {
    /// The file that it was read from.
    pub file: Option<PathBuf>,
    /// The directory of the transaction log and of embedded tablets.
    pub data_dir: PathBuf,
    /// The memory limit, in bytes, for batches in progress.
    pub memory_budget: u64,
    /// Where streams come from.
    pub source: SourceConfig,
    /// The names of the streams that this process pulls. Each is defined in `source`.
    pub poll: Vec<String>,
    pub replica: ReplicaConfig,
    /// The commit order for a source without a common clock.
    pub order: CommitOrderConfig,
    /// How long a part of a marked transaction may take to arrive, if configured.
    pub parts_within: Option<Duration>,
    /// Whether readers stay at the last consistent point while a copy is needed to reach the next.
    pub hold: bool,
    /// How long embedded tablets retain old versions.
    pub history: Duration,
    /// The size in bytes of the embedded tablets' row cache.
    pub read_cache: u64,
    /// The settings of local tables.
    pub local: untorn_core::coordinator::LocalSettings,
    /// Where the transaction leader runs.
    pub leader: LeaderConfig,
    /// The journal of a PostgreSQL replica's staged rows. With it, `data_dir` is only scratch
    /// space.
    pub staging: Option<EngineConfig>,
    /// Set if `untorn switchover` can reverse the direction.
    pub way_back: Option<WayBackConfig>,
    /// Where status, explain and scan are served.
    pub admin: Listen,
    /// Where metrics are served.
    pub metrics: Listen,
    /// `None` if the console is disabled.
    pub console: Option<ConsoleConfig>,
    /// What is logged, and how.
    pub tracing: TracingConfig,
}

impl DaemonConfig {
    /// The commit order for this source. Without a source there is nothing to order, so that case
    /// is treated like a common clock.
    #[must_use]
    pub fn commit_order(&self) -> CommitOrder {
        match (&self.source, self.order) {
            (SourceConfig::None | SourceConfig::Cdc(_), _) => CommitOrder::CommonClock,
            (SourceConfig::Postgres(_), CommitOrderConfig::Ordered) => CommitOrder::Ordered,
            (SourceConfig::Postgres(_), CommitOrderConfig::Atomic) => CommitOrder::Atomic,
        }
    }
}

/// The configuration of `untorn tablet`.
#[derive(Clone, PartialEq, Debug)]
pub struct TabletServerConfig {
    /// The directory of the tablets.
    pub data_dir: PathBuf,
    /// Where TabletService and CdcService are served.
    pub listen: Listen,
    /// The names of the server's tablets: at least one, without duplicates.
    pub names: Vec<String>,
    /// How long the tablets retain old versions.
    pub history: Duration,
    /// The size in bytes of the tablets' row cache.
    pub read_cache: u64,
    /// The maximum bytes of WAL retained per tablet for readers that have not acknowledged it.
    pub wal_retention: u64,
    /// Where metrics are served, if anywhere.
    pub metrics: Option<Listen>,
    /// What is logged, and how.
    pub tracing: TracingConfig,
}

/// Where the transaction leader runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderConfig {
    InProcess {
        log: EngineConfig,
        /// Where the leader is served to pullers in other processes.
        listen: Option<Listen>,
    },
    /// In another process. This process only pulls streams.
    Remote {
        /// The daemons that may be the leader: either all `http://host:port` or all
        /// `https://host:port`.
        urls: Vec<String>,
        /// The client's TLS files; present with `https`.
        tls: Option<ClientFiles>,
    },
}

/// What is logged, and how.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TracingConfig {
    /// Whether to log one JSON object per line instead of text.
    pub json: bool,
    /// Directives in the syntax of tracing-subscriber's `EnvFilter`.
    pub filter: String,
}

/// What is needed to replicate in the opposite direction after a switchover.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WayBackConfig {
    /// The publication and the slot at the configured replica, which the role `{name}_reader`
    /// reads.
    pub name: String,
    /// How the rows are divided among the configured sources.
    pub sharded: Vec<Sharded>,
    /// Set instead of `sharded` if the replica's distribution column divides the rows.
    pub distribution: Option<Distribution>,
    /// `replica.standby` while the configured source is the replica.
    pub standby: Option<String>,
    /// How many times the direction has been reversed. This is 0 in the file's own configuration,
    /// and is set by [`DaemonConfig::after_reversals`].
    pub reversals: u32,
}
