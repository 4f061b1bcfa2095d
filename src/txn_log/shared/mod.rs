//! Transaction logs on a server that several machines can reach.
//!
//! `SharedLog` implements the rules once for all engines. An engine is a `LogStore`: it
//! replaces a small manifest by compare-and-set, and stores an entry only while that manifest's
//! epoch is the highest. No engine holds a lock between requests, so a frozen or disconnected owner
//! never blocks another process.

#[cfg(feature = "etcd")]
mod etcd;
pub mod floor;
mod format;
#[cfg(any(feature = "etcd", feature = "object-store"))]
mod https;
#[cfg(feature = "kafka")]
mod kafka;
mod log;
#[cfg(feature = "object-store")]
mod objects;
#[cfg(feature = "postgres")]
mod postgres;
mod store;

use super::SharedConfig;
use log::SharedLog;
use store::LogStore;
use untorn_api::txn_log::LogError;

pub(super) fn log(config: &SharedConfig) -> Result<SharedLog, LogError> {
    Ok(SharedLog::new(store(config)?, config.to_string()))
}

fn store(config: &SharedConfig) -> Result<Box<dyn LogStore>, LogError> {
    match config {
        #[cfg(feature = "postgres")]
        SharedConfig::Postgres(config) => Ok(Box::new(postgres::PostgresStore::new(config)?)),
        #[cfg(feature = "etcd")]
        SharedConfig::Etcd(config) => Ok(Box::new(etcd::EtcdStore::new(config))),
        #[cfg(feature = "object-store")]
        SharedConfig::ObjectStore(config) => Ok(Box::new(objects::BucketStore::new(config))),
        #[cfg(feature = "kafka")]
        SharedConfig::Kafka(config) => Ok(Box::new(kafka::KafkaStore::new(config))),
        #[allow(unreachable_patterns, reason = "a build may include every engine")]
        other => {
            Err(LogError::Unusable(format!("{other}: this build does not include the engine")))
        }
    }
}
