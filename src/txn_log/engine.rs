//! Creates the engine that a configuration selects.

#[cfg(feature = "sqlite")]
use super::SqliteLog;
#[cfg(feature = "shared-log")]
use super::shared;
use super::{EngineConfig, Hazard, MemoryLog, SledLog};
use untorn_api::txn_log::{LogError, LogWatch, TransactionLog};

/// The engine kinds, and whether this build includes each.
pub const KINDS: [(&str, bool); 7] = [
    ("sled", true),
    ("sqlite", cfg!(feature = "sqlite")),
    ("postgres", cfg!(feature = "postgres")),
    ("etcd", cfg!(feature = "etcd")),
    ("object-store", cfg!(feature = "object-store")),
    ("kafka", cfg!(feature = "kafka")),
    ("memory", true),
];

/// Creates the configured engine. No storage is accessed before [`TransactionLog::open`].
///
/// # Errors
/// [`LogError::Unusable`] if this build does not include the engine.
pub fn engine(config: EngineConfig) -> Result<Box<dyn TransactionLog>, LogError> {
    Ok(match config {
        EngineConfig::Memory => Box::new(MemoryLog::default()),
        EngineConfig::Sled { dir } => Box::new(SledLog::new(dir)),
        #[cfg(feature = "sqlite")]
        EngineConfig::Sqlite { file } => Box::new(SqliteLog::new(file)),
        #[cfg(feature = "shared-log")]
        EngineConfig::Shared(config) => Box::new(shared::log(&config)?),
        #[cfg(not(all(feature = "sqlite", feature = "shared-log")))]
        other => {
            return Err(LogError::Unusable(format!(
                "{other}: this build does not include the engine"
            )));
        }
    })
}

/// Creates a separate connection for watching a shared log, or returns `None` for single-machine
/// engines. It does not connect before its first call.
///
/// # Errors
/// As for [`engine`].
pub fn watch(config: &EngineConfig) -> Result<Option<Box<dyn LogWatch>>, LogError> {
    match config {
        #[cfg(feature = "shared-log")]
        EngineConfig::Shared(config) => Ok(Some(Box::new(shared::log(config)?))),
        _ => Ok(None),
    }
}

/// Checks the settings of a shared log's server and the user's privileges. Leaves the log
/// unchanged. Single-machine engines have no hazards.
///
/// # Errors
/// The server cannot be reached, or contains something other than a log.
#[cfg_attr(not(feature = "shared-log"), allow(clippy::unused_async, reason = "no server"))]
pub async fn hazards(config: &EngineConfig) -> Result<Vec<Hazard>, LogError> {
    match config {
        #[cfg(feature = "shared-log")]
        EngineConfig::Shared(config) => shared::log(config)?.hazards().await,
        _ => Ok(Vec::new()),
    }
}
