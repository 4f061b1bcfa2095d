//! Where a transaction log is stored, and how to connect to it.

use std::fmt;
use std::path::PathBuf;
use untorn_api::access::{Secret, ThirdPartyTls};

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

/// The engines that several machines can share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SharedConfig {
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
    pub schema: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdConfig {
    /// `host:port` of the cluster's members.
    pub members: Vec<String>,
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
    /// The address of an S3 server other than Amazon's.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// `None` if the endpoint is plain HTTP.
    pub tls: Option<ThirdPartyTls>,
    /// An S3 access key. Without one, the provider's environment variables and the machine's role
    /// are used.
    pub credentials: Option<Credentials>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KafkaConfig {
    /// `host:port` of the bootstrap brokers.
    pub brokers: Vec<String>,
    pub topic: String,
    pub tls: Option<ThirdPartyTls>,
    pub credentials: Option<Credentials>,
    pub sasl: SaslMechanism,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SaslMechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credentials {
    pub user: String,
    pub password_file: PathBuf,
}

impl Credentials {
    /// Reads the current password from its file. Called for every connection, because the password
    /// may be rotated.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn password(&self) -> Result<String, String> {
        match std::fs::read_to_string(&self.password_file) {
            Ok(text) => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
            Err(error) => {
                Err(format!("log.password_file {}: {error}", self.password_file.display()))
            }
        }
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
        match self {
            Self::Postgres(config) => {
                write!(f, "postgres {} (schema {})", config.database, config.schema)
            }
            Self::Etcd(config) => {
                write!(f, "etcd {} (prefix {}/)", config.members.join(","), config.prefix)
            }
            Self::ObjectStore(ObjectStoreConfig { url, endpoint: Some(endpoint), .. }) => {
                write!(f, "object-store {url} (at {endpoint})")
            }
            Self::ObjectStore(config) => write!(f, "object-store {}", config.url),
            Self::Kafka(config) => {
                write!(f, "kafka {} (topic {})", config.brokers.join(","), config.topic)
            }
        }
    }
}
