//! The configuration: a TOML file, each key also as `UNTORN__SECTION__KEY` in the environment.
//!
//! Types in files are strict, an unknown key is a fault, and all faults are told at once, each with its dotted key and
//! how to mend it ([`Faults`]). [`keys::KEYS`] is the one list of keys; [`Configuration::load`] makes the typed
//! configuration below from a file, and what it hands out needs no further check of its own shape.

mod build;
mod fault;
pub mod keys;
pub mod pgdog;
mod place;
mod text;
mod tree;
pub mod value;

pub use crate::access::Secret;
pub use fault::{Fault, Faults};
pub use value::Vars;

use crate::access::{ClientFiles, Grant, Keyring, ServerFiles};
use crate::coordinator::CommitOrder;
use crate::source::cdc::{CdcSource, CdcTablet};
use crate::source::postgres::TableRules;
use crate::tablet::postgres::servers::{Placement, ServerTables, Sharded};
use crate::txn_log::EngineConfig;
use place::Places;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// What a file configures.
#[derive(Clone, PartialEq, Debug)]
pub enum Configuration {
    /// `untorn run`.
    Daemon(Box<DaemonConfig>),
    /// `untorn tablet`: the file has a `[tablet]` section.
    TabletServer(Box<TabletServerConfig>),
}

#[derive(Clone, PartialEq, Debug)]
pub struct DaemonConfig {
    /// The file that it was read from.
    pub file: Option<PathBuf>,
    /// Folder of the log and of embedded tablets.
    pub data_dir: PathBuf,
    /// Bound, in bytes, on what batches in work may take.
    pub memory_budget: u64,
    /// Where streams come from.
    pub source: SourceConfig,
    /// The streams that this process pulls, by name; each stands in `source`.
    pub poll: Vec<String>,
    pub replica: ReplicaConfig,
    /// How a source without a common clock is decided.
    pub release: ReleaseConfig,
    /// How long a part of a marked transaction may take, if that is set.
    pub parts_within: Option<Duration>,
    /// How long embedded tablets keep old versions.
    pub history: Duration,
    /// Bytes of rows that they keep in memory for readers.
    pub read_cache: u64,
    pub local: crate::coordinator::LocalSettings,
    /// Who owns the transaction records.
    pub leader: LeaderConfig,
    /// Where status, explain and scan are served.
    pub admin: Listen,
    /// Where metrics are served.
    pub metrics: Listen,
    /// `None` where it is off.
    pub console: Option<ConsoleConfig>,
    /// What is logged, and how.
    pub tracing: TracingConfig,
}

#[derive(Clone, PartialEq, Debug)]
pub struct TabletServerConfig {
    /// Folder of its tablets.
    pub data_dir: PathBuf,
    /// Where TabletService and CdcService are served.
    pub listen: Listen,
    /// The tablets that it holds; at least one, each once.
    pub names: Vec<String>,
    /// How long its tablets keep old versions.
    pub history: Duration,
    /// Bytes of rows that they keep in memory for readers.
    pub read_cache: u64,
    /// Bytes of WAL kept at most, per tablet, for readers that have not acknowledged.
    pub wal_retention: u64,
    /// Where metrics are served, if anywhere.
    pub metrics: Option<Listen>,
    /// What is logged, and how.
    pub tracing: TracingConfig,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listen {
    pub address: SocketAddr,
    /// Its TLS, and who may call; without it the listener is open.
    pub tls: Option<ListenTls>,
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.address, f)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsoleConfig {
    /// For PostgreSQL's protocol.
    pub listen: Option<SocketAddr>,
    /// For HTTP and WebSocket.
    pub http: Option<SocketAddr>,
    /// Of both.
    pub tls: Option<ServerFiles>,
    pub users_file: Option<PathBuf>,
    /// The roles of users, and of names in certificates. Without TLS and users anybody may do everything.
    pub grants: Vec<Grant>,
    /// Bytes that all queries together may hold.
    pub query_memory: u64,
    /// What the whole configuration sets, by dotted key, without secrets: for `SHOW CONFIG`.
    pub keys: Vec<(String, String)>,
}

impl Default for ConsoleConfig {
    fn default() -> Self {
        let query_memory = crate::limits::CONSOLE_QUERY_MEMORY;
        Self {
            listen: None,
            http: None,
            tls: None,
            users_file: None,
            grants: Vec::new(),
            query_memory,
            keys: Vec::new(),
        }
    }
}

impl ConsoleConfig {
    /// Where it listens, by key.
    pub fn addresses(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let all = [("console.listen", self.listen), ("console.http", self.http)];
        all.into_iter().filter_map(|(key, address)| Some((key, address?)))
    }
}

/// A listener's TLS, and who may call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenTls {
    /// Its files; they were of use when the configuration was read.
    pub files: ServerFiles,
    /// Who may call; at least one.
    pub grants: Vec<Grant>,
}

/// Where streams come from.
#[derive(Clone, PartialEq, Debug)]
pub enum SourceConfig {
    /// Nowhere: a replica without a source, or the transaction leader of pullers that name their streams themselves.
    None,
    Postgres(PostgresSourceConfig),
    Cdc(Vec<CdcTabletConfig>),
}

impl SourceConfig {
    /// Where the streams stand in the file.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Postgres(source) => &source.key,
            Self::None | Self::Cdc(_) => "source.tablets",
        }
    }

    /// The streams' names, in the file's order.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        match self {
            Self::None => Vec::new(),
            Self::Postgres(source) => source.tablets.iter().map(|tablet| tablet.name.as_str()).collect(),
            Self::Cdc(tablets) => tablets.iter().map(|tablet| tablet.name.as_str()).collect(),
        }
    }
}

/// PostgreSQL servers as a source.
#[derive(Clone, PartialEq, Debug)]
pub struct PostgresSourceConfig {
    /// Which part of a gid names the transaction: `citus`, `xa`, or a regular expression with a group `txn`, which
    /// compiles. `None` is the whole gid.
    pub gid_pattern: Option<String>,
    /// How far the servers' clocks may differ.
    pub clock_skew: Duration,
    /// Bytes a second that a copy reads from one server at most; `None`: as many as it gives.
    pub copy_rate: Option<u64>,
    /// Tables of one server that are copied at once; at least 1.
    pub copy_parallel: usize,
    /// The databases, one a stream; at least one.
    pub tablets: Vec<PostgresTabletConfig>,
    /// Where they stand in the file: `source.servers`, or `source.tablets`.
    pub key: String,
}

/// One PostgreSQL database as a source tablet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresTabletConfig {
    pub name: String,
    /// `postgres://…`, perhaps with a password.
    pub url: Secret,
    /// The file that holds its password; readable and not empty when the configuration was read.
    pub password_file: Option<PathBuf>,
    pub publication: String,
    pub slot: String,
    /// Which published tables are replicated, and under which names.
    pub tables: Arc<TableRules>,
}

/// One tablet of a CDC service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CdcTabletConfig {
    pub name: String,
    /// Where the tablet may be: each `http://host:port`, or each `https://host:port`.
    pub urls: Vec<String>,
    /// The certificates to reach it with; there with `https`.
    pub tls: Option<ClientFiles>,
    /// The tablet's name at the service.
    pub tablet: String,
}

impl CdcTabletConfig {
    /// The sources of these entries. To be called within a tokio runtime.
    ///
    /// # Errors
    /// A certificate cannot be loaded, or an address is none.
    pub fn sources(entries: &[Self], keys: &mut Keyring) -> Result<Vec<CdcSource>, String> {
        let loaded = entries.iter().cloned().map(|Self { name, urls, tls, tablet }| {
            let keys = tls.map(|files| keys.client(files)).transpose().map_err(|error| error.to_string())?;
            Ok(CdcTablet { name, urls, keys, tablet })
        });
        CdcSource::all(loaded.collect::<Result<_, String>>()?).map_err(|error| error.to_string())
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum ReplicaConfig {
    /// Tablets in this process.
    Embedded {
        /// How many; at least one.
        tablet_count: u32,
    },
    /// Tablet servers; at least one tablet.
    Grpc(Vec<GrpcTabletConfig>),
    Postgres(PostgresReplicaConfig),
}

/// A PostgreSQL database as the replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresReplicaConfig {
    /// The servers; at least one, where there is no fault.
    pub servers: Vec<PostgresServerConfig>,
    /// Where they stand in the file: `replica.servers`, or `replica.tablets`.
    pub key: String,
    /// The tables whose rows several of them share.
    pub sharded: Vec<Sharded>,
    /// Whether a commit waits until the server has it on disk.
    pub synchronous_commit: bool,
    /// Whether tables that it lacks are created.
    pub create_tables: bool,
    /// Whether columns that it lacks are added.
    pub add_columns: bool,
}

/// One server of a PostgreSQL replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresServerConfig {
    pub name: String,
    /// `postgres://…`, perhaps with a password.
    pub url: Secret,
    /// The file that holds its password; readable and not empty when the configuration was read.
    pub password_file: Option<PathBuf>,
    /// What it is to have.
    pub tables: ServerTables,
}

impl PostgresReplicaConfig {
    /// Its name in the log's map: those of its servers.
    #[must_use]
    pub fn name(&self) -> String {
        let names: Vec<&str> = self.servers.iter().map(|server| server.name.as_str()).collect();
        names.join("+")
    }

    /// Which server has which table.
    #[must_use]
    pub fn placement(&self) -> Placement {
        let servers = self.servers.iter().map(|server| (server.name.clone(), server.tables.clone()));
        Placement { key: self.key.clone(), servers: servers.collect(), sharded: self.sharded.clone() }
    }
}

/// One tablet at a tablet server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GrpcTabletConfig {
    /// Its name at the server, and in the log's map.
    pub name: String,
    /// `http://host:port`, or `https://host:port`.
    pub url: String,
    /// The certificates to reach it with; there with `https`.
    pub tls: Option<ClientFiles>,
    /// The lowest value of the first key column that it holds. Given for every tablet but the first, rising, or for
    /// none: then the map is cut by hash.
    pub from_key: Option<String>,
}

/// How transactions of a source without a common clock are decided; a `cdc` source has one and ignores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReleaseConfig {
    /// The largest consistent cut, again and again.
    #[default]
    Ordered,
    Atomic,
}

impl DaemonConfig {
    /// How the log of this source decides. Without a source there is nothing to decide: as with a common clock.
    #[must_use]
    pub fn commit_order(&self) -> CommitOrder {
        match (&self.source, self.release) {
            (SourceConfig::None | SourceConfig::Cdc(_), _) => CommitOrder::CommonClock,
            (SourceConfig::Postgres(_), ReleaseConfig::Ordered) => CommitOrder::Ordered,
            (SourceConfig::Postgres(_), ReleaseConfig::Atomic) => CommitOrder::Atomic,
        }
    }
}

/// Who owns the transaction records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderConfig {
    Here {
        log: EngineConfig,
        /// Where it is served to pullers in other processes.
        listen: Option<Listen>,
    },
    /// Another process: this one only pulls streams.
    At {
        /// The daemons that may lead: each `http://host:port`, or each `https://host:port`.
        urls: Vec<String>,
        /// The certificates to reach it with; there with `https`.
        tls: Option<ClientFiles>,
    },
}

/// What is logged, and how.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TracingConfig {
    /// One JSON object a line instead of text.
    pub json: bool,
    /// Directives as tracing-subscriber's `EnvFilter` reads them.
    pub filter: String,
}

impl Default for TracingConfig {
    fn default() -> Self {
        Self { json: false, filter: keys::DEFAULT_FILTER.into() }
    }
}

impl Configuration {
    /// Reads a file and lays the environment over it.
    ///
    /// # Errors
    /// Every fault of the file, the environment and the password files, at once.
    pub fn load(path: &Path, vars: &Vars) -> Result<Self, Faults> {
        let fault = |what: String, mend| Faults::one(&path.display().to_string(), what, mend);
        let bytes = std::fs::read(path).map_err(|error| {
            fault(
                format!("cannot be read: {error}"),
                "name a file with --config, or make one: untorn config > untorn.toml",
            )
        })?;
        let text = text::decode(bytes).map_err(|what| fault(what, "save it as UTF-8"))?;
        let mut configuration = Self::read(&text, vars, &Places::new(Some(path), vars))?;
        if let Self::Daemon(config) = &mut configuration {
            config.file = Some(path.to_owned());
        }
        Ok(configuration)
    }

    /// Reads a file's text and lays the environment over it. `vars` are all variables: libpq's own (`PGPASSFILE`) count
    /// as credentials.
    ///
    /// # Errors
    /// As [`Configuration::load`].
    pub fn parse(text: &str, vars: &Vars) -> Result<Self, Faults> {
        Self::read(text, vars, &Places::new(None, vars))
    }

    fn read(text: &str, vars: &Vars, places: &Places) -> Result<Self, Faults> {
        let mut faults = Faults::default();
        let tree = tree::read(text, vars, places, &mut faults)?;
        build::configuration(&tree, vars, faults)
    }

    /// The daemon's configuration.
    ///
    /// # Errors
    /// A tablet server's file.
    pub fn daemon(self) -> Result<DaemonConfig, Faults> {
        match self {
            Self::Daemon(config) => Ok(*config),
            Self::TabletServer(_) => Err(Faults::one(
                "tablet",
                "belongs to a tablet server",
                "start it with `untorn tablet`, or remove [tablet]",
            )),
        }
    }

    /// The tablet server's configuration.
    ///
    /// # Errors
    /// A daemon's file.
    pub fn tablet_server(self) -> Result<TabletServerConfig, Faults> {
        match self {
            Self::TabletServer(config) => Ok(*config),
            Self::Daemon(_) => Err(Faults::one(
                "tablet",
                "is missing",
                "write [tablet] with listen and names, or start it with `untorn run`",
            )),
        }
    }
}

/// The process's environment. Variables that are not Unicode are left out: no key and no value of ours can be one.
#[must_use]
pub fn process_vars() -> Vars {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests;
