//! The validated `[source]` section.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::access::{ClientFiles, KeyError, Keyring, Secret};
use untorn_core::coordinator::GidRules;
use untorn_source::cdc::{CdcSource, CdcTablet, KeyFormat};
use untorn_source::postgres::TableRules;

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
    /// What the applications promise about their gids.
    pub gids: GidRules,
    /// The maximum bytes per second that a copy reads from one server. `None` means unlimited.
    pub copy_rate: Option<u64>,
    /// How many tables of one server are copied in parallel; at least 1.
    pub copy_parallel: usize,
    /// The minimum time between two discovery rounds, each of which reads every server's flush
    /// position. `None` selects a default that grows with the number of servers.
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
    /// Finds changes in the server's catalog. It is shared by all tasks that poll that catalog.
    pub watcher: untorn_pg_client::catalog_changes::Watcher,
}

/// One tablet of a CDC service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CdcTabletConfig {
    /// The form in which the replica needs the rows' keys.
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

/// Why the clients of a CDC service cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum CdcSourceError {
    #[error(transparent)]
    Keys(#[from] KeyError),
    #[error(transparent)]
    Address(Box<dyn std::error::Error + Send + Sync>),
}

impl CdcTabletConfig {
    /// Builds the sources for these entries. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Fails if a certificate cannot be loaded or an address is invalid.
    pub fn sources(
        entries: &[Self],
        keyring: &mut Keyring,
    ) -> Result<Vec<CdcSource>, CdcSourceError> {
        let mut tablets = Vec::new();
        for entry in entries {
            let Self { name, urls, tls, tablet, key_format, .. } = entry.clone();
            let keys = match tls {
                Some(files) => Some(keyring.client(files)?),
                None => None,
            };
            tablets.push(CdcTablet { name, urls, keys, tablet, key_format });
        }
        CdcSource::all(tablets).map_err(|error| CdcSourceError::Address(error.into()))
    }
}
