//! Where a transaction log is stored, and how to connect to it.
//!
//! The daemon builds an `EngineConfig` from its `[log]` section. The `Display` implementations name
//! a log in messages, and contain no secrets.

use crate::Observed;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use untorn_api::access::{Secret, ThirdPartyTls};
use untorn_api::limits::HEARTBEAT_EVERY;

/// An engine and the location of its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EngineConfig {
    /// In memory; lost when the process exits.
    Memory,
    /// sled, the embedded default: one owner at a time.
    Sled {
        /// A dedicated directory.
        dir: PathBuf,
    },
    /// SQLite: several processes on one machine may open it, and the newest fences the others.
    Sqlite {
        /// The database file. SQLite creates two more files next to it.
        file: PathBuf,
    },
    /// On a server that several machines can reach.
    Shared(Box<SharedConfig>),
}

impl EngineConfig {
    /// Whether daemons on several machines can take the log over from each other.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        matches!(self, Self::Shared(_))
    }
}

/// A log on a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharedConfig {
    pub server: ServerConfig,
    pub timing: Timing,
    /// The state that all connections made from this configuration share.
    pub observed: Observed,
}

/// The intervals and timeouts of requests and of the leader election. They affect only how soon a
/// failure is noticed; correctness does not depend on them (rule "fencing").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// How often a daemon writes its heartbeat and reads the others'.
    pub heartbeat_interval: Duration,
    /// How long a request may get no response before it is repeated on another connection.
    pub request_timeout: Duration,
    /// How long a daemon may be silent before the others consider it dead.
    pub takeover_after: Duration,
    /// How long a leader that has a standby may be unable to reach the log before it resigns.
    pub resign_after: Duration,
    /// After how many heartbeats a standby replays new entries.
    pub follow_every: u32,
}

impl Timing {
    /// The timing for PostgreSQL, etcd and `file:` object stores.
    ///
    /// A leading daemon has time to repeat one request before it counts as dead, and does not
    /// resign during an election among etcd's members. A failover may take 3 s: one half to notice
    /// the failure, and the other half to take over.
    pub const FAST: Self = Self {
        heartbeat_interval: HEARTBEAT_EVERY,
        request_timeout: Duration::from_millis(750),
        takeover_after: Duration::from_millis(1_500),
        resign_after: Duration::from_secs(5),
        follow_every: 2,
    };
    /// The timing for Kafka, which takes 9 s to notice a dead broker (`broker.session.timeout.ms`).
    const KAFKA: Self = Self {
        heartbeat_interval: Duration::from_millis(500),
        request_timeout: Duration::from_secs(2),
        takeover_after: Duration::from_secs(5),
        resign_after: Duration::from_secs(30),
        follow_every: 2,
    };
    /// The timing for object stores. Their requests cost money, some accept one write per second to
    /// a name, and Amazon advises repeating a request after 2 s.
    const BUCKET: Self = Self {
        heartbeat_interval: Duration::from_secs(4),
        request_timeout: Duration::from_secs(2),
        takeover_after: Duration::from_secs(12),
        resign_after: Duration::from_secs(30),
        follow_every: 10,
    };
}

impl ServerConfig {
    #[must_use]
    pub fn default_timing(&self) -> Timing {
        match self {
            Self::ObjectStore(store) if !store.is_directory() => Timing::BUCKET,
            Self::Kafka(_) => Timing::KAFKA,
            _ => Timing::FAST,
        }
    }
}

/// The engines that several machines can share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServerConfig {
    Postgres(PostgresLogConfig),
    Etcd(EtcdConfig),
    ObjectStore(ObjectStoreConfig),
    Kafka(KafkaConfig),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresLogConfig {
    pub url: Secret,
    /// The URL's hosts and database, which are safe to display.
    pub database: String,
    pub password_file: Option<PathBuf>,
    /// The schema that contains the log's tables.
    pub schema: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdConfig {
    /// `host:port` of the cluster's members.
    pub members: Vec<String>,
    /// The common prefix of the log's keys, without the trailing slash.
    pub prefix: String,
    pub tls: Option<ThirdPartyTls>,
    pub credentials: Option<Credentials>,
    /// Whether untorn compacts the cluster's revision history, which also affects other users of
    /// the cluster.
    pub compact: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectStoreConfig {
    /// The log's dedicated directory: `s3://bucket/dir`, `gs://…`, `az://…` or `file:///dir`.
    pub url: String,
    /// The addresses of an S3 server other than Amazon's.
    pub endpoints: Vec<String>,
    pub region: Option<String>,
    /// `None` if the endpoint is plain HTTP.
    pub tls: Option<ThirdPartyTls>,
    /// An S3 access key. Without one, the provider's environment variables and the machine's role
    /// are used.
    pub credentials: Option<Credentials>,
}

impl ObjectStoreConfig {
    /// Returns whether the objects are files in a directory, instead of objects in a bucket.
    pub(crate) fn is_directory(&self) -> bool {
        self.url.starts_with("file:")
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KafkaConfig {
    /// `host:port` of the bootstrap brokers.
    pub brokers: Vec<String>,
    /// The log's topic. Heartbeats go to a second topic, whose name has the suffix `_heartbeats`.
    pub topic: String,
    pub tls: Option<ThirdPartyTls>,
    pub credentials: Option<Credentials>,
    /// How to log in. It is ignored without `credentials`.
    pub sasl: SaslMechanism,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SaslMechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

/// A user name and the file with its password. For S3, these are the access key's ID and secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credentials {
    pub user: String,
    pub password_file: PathBuf,
}

/// The file that `log.password_file` names could not be read.
#[derive(Debug, thiserror::Error)]
#[error("log.password_file {}: {cause}", path.display())]
pub struct PasswordFileError {
    path: PathBuf,
    cause: std::io::Error,
}

impl Credentials {
    /// Reads the current password from its file. Called for every connection, because the password
    /// may be rotated.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn password(&self) -> Result<String, PasswordFileError> {
        let text = std::fs::read_to_string(&self.password_file)
            .map_err(|cause| PasswordFileError { path: self.password_file.clone(), cause })?;
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }
}

impl fmt::Display for EngineConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => f.write_str("memory"),
            Self::Sled { dir } => write!(f, "sled {}", dir.display()),
            Self::Sqlite { file } => write!(f, "sqlite {}", file.display()),
            Self::Shared(config) => config.fmt(f),
        }
    }
}

impl fmt::Display for SharedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.server.fmt(f)
    }
}

impl fmt::Display for ServerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Postgres(config) => {
                write!(f, "postgres {} (schema {})", config.database, config.schema)
            }
            Self::Etcd(config) => {
                write!(f, "etcd {} (prefix {}/)", config.members.join(","), config.prefix)
            }
            Self::ObjectStore(ObjectStoreConfig { url, endpoints, .. })
                if !endpoints.is_empty() =>
            {
                write!(f, "object-store {url} (at {})", endpoints.join(","))
            }
            Self::ObjectStore(config) => write!(f, "object-store {}", config.url),
            Self::Kafka(config) => {
                write!(f, "kafka {} (topic {})", config.brokers.join(","), config.topic)
            }
        }
    }
}
