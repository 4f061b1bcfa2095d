//! The configuration: a TOML file, in which every key can also be set in the environment as
//! `UNTORN__SECTION__KEY`.
//!
//! Types in files are strict and unknown keys are errors. All errors are reported together, each
//! with its dotted key and a remedy ([`ConfigErrors`]). [`keys::KEYS`] is the single list of keys.
//! [`Configuration::load`] builds the typed configuration below from a file; its result needs no
//! further structural validation.

mod build;
mod error;
pub mod keys;
mod location;
pub mod pgdog;
mod text;
mod tree;
pub mod value;
mod way_back;

pub use error::{ConfigError, ConfigErrors};
pub use untorn_api::access::Secret;
pub use value::Vars;
pub use way_back::WayBackConfig;

use location::PathResolver;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use untorn_api::access::{ClientFiles, Grant, Keyring, ServerFiles};
use untorn_core::coordinator::CommitOrder;
use untorn_replica::servers::{Distribution, Placement, ServerTables, Sharded};
use untorn_source::cdc::{CdcSource, CdcTablet, KeyFormat};
use untorn_source::postgres::TableRules;
use untorn_txn_log::EngineConfig;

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
    pub local: untorn_core::coordinator::LocalSettings,
    /// Where the transaction leader runs.
    pub leader: LeaderConfig,
    /// The journal of a PostgreSQL replica's staged rows. With it, `data_dir` is only scratch space.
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

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listen {
    pub address: SocketAddr,
    /// TLS and access control. Without it, the listener accepts any client.
    pub tls: Option<ListenTls>,
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.address, f)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsoleConfig {
    /// The address for the PostgreSQL protocol.
    pub listen: Option<SocketAddr>,
    /// The address for HTTP and WebSocket.
    pub http: Option<SocketAddr>,
    /// TLS for both listeners.
    pub tls: Option<ServerFiles>,
    pub users_file: Option<PathBuf>,
    /// The roles of users and of certificate names. Without TLS and users, every client has full
    /// access.
    pub grants: Vec<Grant>,
    /// The memory limit, in bytes, for all queries together.
    pub query_memory: u64,
    /// Every configured key in dotted form with its value, without secrets, for `SHOW CONFIG`.
    pub keys: Vec<(String, String)>,
    /// The PostgreSQL sources, whose catalogs the console reads.
    pub sources: Vec<PostgresTabletConfig>,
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
            sources: Vec::new(),
        }
    }
}

impl ConsoleConfig {
    /// Returns the listen addresses, each with its configuration key.
    pub fn addresses(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let all = [("console.listen", self.listen), ("console.http", self.http)];
        all.into_iter().filter_map(|(key, address)| Some((key, address?)))
    }
}

/// A listener's TLS files and access control.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenTls {
    /// The TLS files. They were valid when the configuration was read.
    pub files: ServerFiles,
    /// The authorized clients; at least one.
    pub grants: Vec<Grant>,
}

/// Where streams come from.
#[derive(Clone, PartialEq, Debug)]
pub enum SourceConfig {
    /// No source: a replica without one, or a transaction leader whose remote pullers name their
    /// own streams.
    None,
    Postgres(PostgresSourceConfig),
    Cdc(Vec<CdcTabletConfig>),
}

impl SourceConfig {
    /// The configuration key under which the streams are listed.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Postgres(source) => &source.key,
            Self::Cdc(tablets) => tablets.first().map_or("source.tablets", |first| &first.list_key),
            Self::None => "source.tablets",
        }
    }

    /// The streams' names, in the file's order.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        match self {
            Self::None => Vec::new(),
            Self::Postgres(source) => {
                source.tablets.iter().map(|tablet| tablet.name.as_str()).collect()
            }
            Self::Cdc(tablets) => tablets.iter().map(|tablet| tablet.name.as_str()).collect(),
        }
    }
}

/// PostgreSQL servers as a source.
#[derive(Clone, PartialEq, Debug)]
pub struct PostgresSourceConfig {
    /// Which part of a gid identifies the transaction: `citus`, `pgdog`, `xa`, or a valid regular
    /// expression with a group `txn`. `None` means the known coordinators' patterns, or else the
    /// entire gid.
    pub gid_pattern: Option<String>,
    /// How far the servers' clocks may differ.
    pub clock_skew: Duration,
    /// The maximum bytes per second that a copy reads from one server. `None` means unlimited.
    pub copy_rate: Option<u64>,
    /// How many tables of one server are copied in parallel; at least 1.
    pub copy_parallel: usize,
    /// The least time between two discovery rounds, unless it depends on the number of servers.
    pub discovery_interval: Option<Duration>,
    /// The databases, one per stream; at least one.
    pub tablets: Vec<PostgresTabletConfig>,
    /// The configuration key under which they are listed: `source.servers` or `source.tablets`.
    pub key: String,
}

/// One PostgreSQL database as a source tablet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresTabletConfig {
    pub name: String,
    /// `postgres://…`, possibly with a password.
    pub url: Secret,
    /// The password file. It was readable and not empty when the configuration was read.
    pub password_file: Option<PathBuf>,
    pub publication: String,
    pub slot: String,
    /// Which published tables are replicated, and under which names.
    pub tables: Arc<TableRules>,
    /// Shared by everything in this process that reads the server's catalog.
    pub watcher: untorn_pg_client::catalog_changes::Watcher,
}

/// One tablet of a CDC service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CdcTabletConfig {
    /// What the replica needs.
    pub key_format: KeyFormat,
    pub name: String,
    /// The tablet's candidate addresses: either all `http://host:port` or all `https://host:port`.
    pub urls: Vec<String>,
    /// The client's TLS files; present with `https`.
    pub tls: Option<ClientFiles>,
    /// The tablet's name at the service.
    pub tablet: String,
    /// The configuration key under which it is listed: `source.tablets` or `source.servers`.
    pub list_key: String,
}

impl CdcTabletConfig {
    /// Builds the sources for these entries. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Fails if a certificate cannot be loaded or an address is invalid.
    pub fn sources(entries: &[Self], keys: &mut Keyring) -> Result<Vec<CdcSource>, String> {
        let loaded =
            entries.iter().cloned().map(|Self { name, urls, tls, tablet, key_format, .. }| {
                let keys = tls
                    .map(|files| keys.client(files))
                    .transpose()
                    .map_err(|error| error.to_string())?;
                Ok(CdcTablet { name, urls, keys, tablet, key_format })
            });
        CdcSource::all(loaded.collect::<Result<_, String>>()?).map_err(|error| error.to_string())
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum ReplicaConfig {
    /// Tablets in this process.
    Embedded {
        /// At least one.
        tablet_count: u32,
    },
    /// Tablet servers; at least one tablet.
    Grpc(Vec<GrpcTabletConfig>),
    Postgres(PostgresReplicaConfig),
}

/// A PostgreSQL database as the replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresReplicaConfig {
    /// Set only if there are several servers.
    pub distribution: Option<Distribution>,
    /// The servers; at least one in a valid configuration.
    pub servers: Vec<PostgresServerConfig>,
    /// The configuration key under which they are listed: `replica.servers` or `replica.tablets`.
    pub key: String,
    /// The tables whose rows are distributed across several servers.
    pub sharded: Vec<Sharded>,
    /// The tables that every server has in full.
    pub shared: Vec<String>,
    /// The standby whose flushed WAL limits what is confirmed to the sources.
    pub standby: Option<String>,
    /// Whether materialized views are refreshed when the sources refresh them.
    pub refresh_views: bool,
    /// Whether a commit waits until the server has flushed it to disk.
    pub synchronous_commit: bool,
    /// Whether missing tables are created.
    pub create_tables: bool,
    /// Whether missing columns are added.
    pub add_columns: bool,
    /// Whether rows record their source server.
    pub source_column: bool,
    /// Whether the server's schema follows the sources'.
    pub follow_schema: bool,
    /// The schemas whose definitions follow.
    pub schemas: Arc<untorn_replica::Selection>,
    /// Whether other clients are kept from writing until a promotion.
    pub reject_writes: bool,
    /// How long readers may block replication before they are canceled.
    pub cancel_readers_after: Option<Duration>,
    pub direct_copy_from: u64,
    pub standby_readers: bool,
    pub apply_sessions: usize,
    /// Whether the tables have the sources' rows already. No key sets it: only a switchover can know.
    pub adopts_rows: bool,
}

/// One server of a PostgreSQL replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresServerConfig {
    pub name: String,
    /// `postgres://…`, possibly with a password.
    pub url: Secret,
    /// The password file. It was readable and not empty when the configuration was read.
    pub password_file: Option<PathBuf>,
    /// The tables that this server stores.
    pub tables: ServerTables,
    /// Set if the daemon's own state could go back in time together with this server.
    pub timeline: Option<untorn_pg_client::timeline::PinnedTimeline>,
}

impl PostgresReplicaConfig {
    /// The replica's name in the transaction log's tablet map: its server names, joined with `+`.
    #[must_use]
    pub fn name(&self) -> String {
        let names: Vec<&str> = self.servers.iter().map(|server| server.name.as_str()).collect();
        names.join("+")
    }

    /// Which server has which table.
    #[must_use]
    pub fn placement(&self) -> Placement {
        let servers =
            self.servers.iter().map(|server| (server.name.clone(), server.tables.clone()));
        Placement {
            key: self.key.clone(),
            servers: servers.collect(),
            sharded: self.sharded.clone(),
            shared: self.shared.clone(),
            distribution: self.distribution.clone(),
        }
    }
}

/// One tablet at a tablet server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GrpcTabletConfig {
    /// The tablet's name at the server and in the transaction log's tablet map.
    pub name: String,
    /// `http://host:port`, or `https://host:port`.
    pub url: String,
    /// The client's TLS files; present with `https`.
    pub tls: Option<ClientFiles>,
    /// The lowest value of the first key column that this tablet stores. Either set in ascending
    /// order on every tablet except the first, or on none, in which case keys are partitioned by
    /// hash.
    pub from_key: Option<String>,
    /// The configuration key under which it is listed: `replica.tablets` or `replica.servers`.
    pub list_key: String,
}

/// The order in which transactions of a source without a common clock are decided. A `cdc` source
/// has a common clock and ignores this.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CommitOrderConfig {
    /// Repeatedly commits the largest consistent cut.
    #[default]
    Ordered,
    Atomic,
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

impl Default for TracingConfig {
    fn default() -> Self {
        Self { json: false, filter: keys::DEFAULT_FILTER.into() }
    }
}

impl Configuration {
    /// Reads a file and applies overrides from the environment.
    ///
    /// # Errors
    /// Returns all errors in the file, the environment and the password files together.
    pub fn load(path: &Path, vars: &Vars) -> Result<Self, ConfigErrors> {
        let text = Self::file_text(path)?;
        let mut configuration = Self::read(&text, vars, &PathResolver::new(Some(path), vars))?;
        if let Self::Daemon(config) = &mut configuration {
            config.file = Some(path.to_owned());
        }
        Ok(configuration)
    }

    /// Reads a daemon's configuration for a command that calls it, and whether its admin listener uses TLS.
    /// Most errors are ignored, because the caller may be unable to read passwords and keys. Without a file,
    /// only the environment counts.
    ///
    /// # Errors
    /// The file cannot be parsed, or `admin.listen` is invalid.
    pub fn for_client(
        path: Option<&Path>,
        vars: &Vars,
    ) -> Result<(DaemonConfig, bool), ConfigErrors> {
        let text = path.map(Self::file_text).transpose()?.unwrap_or_default();
        let mut errors = ConfigErrors::default();
        let tree = tree::read(&text, vars, &PathResolver::new(path, vars), &mut errors)?;
        let has_tls = tree.get("admin").is_some_and(|admin| admin.get("tls").is_some());
        let config = build::for_client(&tree, vars, errors)?;
        Ok((DaemonConfig { file: path.map(Path::to_owned), ..config }, has_tls))
    }

    /// Reads only `data_dir`, even if other keys have errors.
    ///
    /// # Errors
    /// The file cannot be parsed, or lacks that key.
    pub fn data_dir(path: &Path, vars: &Vars) -> Result<PathBuf, ConfigErrors> {
        let text = Self::file_text(path)?;
        let paths = PathResolver::new(Some(path), vars);
        let tree = tree::read(&text, vars, &paths, &mut ConfigErrors::default())?;
        let data_dir = tree.get("data_dir").and_then(toml::Value::as_str).map(PathBuf::from);
        data_dir.ok_or_else(|| ConfigErrors::one("data_dir", "is missing", "specify a directory"))
    }

    fn file_text(path: &Path) -> Result<String, ConfigErrors> {
        let file_error = |message: String, remedy| {
            ConfigErrors::one(&path.display().to_string(), message, remedy)
        };
        let bytes = std::fs::read(path).map_err(|error| {
            file_error(
                format!("could not be read: {error}"),
                "specify a file with --config, or create one: untorn config > untorn.toml",
            )
        })?;
        text::decode(bytes).map_err(|message| file_error(message, "save it as UTF-8"))
    }

    /// Parses a file's text and applies overrides from the environment. `vars` is the entire
    /// environment, because libpq's variables (`PGPASSFILE`) count as credentials.
    ///
    /// # Errors
    /// The same as for [`Configuration::load`].
    pub fn parse(text: &str, vars: &Vars) -> Result<Self, ConfigErrors> {
        Self::read(text, vars, &PathResolver::new(None, vars))
    }

    fn read(text: &str, vars: &Vars, paths: &PathResolver) -> Result<Self, ConfigErrors> {
        let mut errors = ConfigErrors::default();
        let tree = tree::read(text, vars, paths, &mut errors)?;
        build::configuration(&tree, vars, errors)
    }

    /// Returns the daemon's configuration.
    ///
    /// # Errors
    /// Fails if the file configures a tablet server.
    pub fn daemon(self) -> Result<DaemonConfig, ConfigErrors> {
        match self {
            Self::Daemon(config) => Ok(*config),
            Self::TabletServer(_) => Err(ConfigErrors::one(
                "tablet",
                "belongs to a tablet server",
                "start it with `untorn tablet`, or remove [tablet]",
            )),
        }
    }

    /// Returns the tablet server's configuration.
    ///
    /// # Errors
    /// Fails if the file configures a daemon.
    pub fn tablet_server(self) -> Result<TabletServerConfig, ConfigErrors> {
        match self {
            Self::TabletServer(config) => Ok(*config),
            Self::Daemon(_) => Err(ConfigErrors::one(
                "tablet",
                "is missing",
                "add [tablet] with listen and names, or start it with `untorn run`",
            )),
        }
    }
}

/// Returns the process's environment. Non-Unicode variables are skipped, since they cannot be a
/// valid key or value.
#[must_use]
pub fn process_vars() -> Vars {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests;
