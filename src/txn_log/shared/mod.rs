//! Transaction logs on a server that several machines can reach.
//!
//! `SharedLog` implements the rules once for all engines. An engine is a `LogStore`: it
//! replaces a small manifest by compare-and-set, and stores an entry only while that manifest's
//! epoch is the highest. No engine holds a lock between requests, so a frozen or disconnected owner
//! never blocks another process. All engines send their requests through a `Connection`, which
//! chooses among the addresses and repeats requests.

mod connection;
#[cfg(feature = "etcd")]
mod etcd;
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

use super::{ServerConfig, SharedConfig};
use log::SharedLog;
use store::LogStore;
use untorn_api::txn_log::LogError;

pub(super) fn log(config: &SharedConfig) -> Result<SharedLog, LogError> {
    Ok(SharedLog::new(store(config)?, config))
}

fn store(config: &SharedConfig) -> Result<Box<dyn LogStore>, LogError> {
    match &config.server {
        #[cfg(feature = "postgres")]
        ServerConfig::Postgres(own) => Ok(Box::new(postgres::PostgresStore::new(own, config)?)),
        #[cfg(feature = "etcd")]
        ServerConfig::Etcd(own) => Ok(Box::new(etcd::EtcdStore::new(own, config))),
        #[cfg(feature = "object-store")]
        ServerConfig::ObjectStore(own) => Ok(Box::new(objects::BucketStore::new(own, config))),
        #[cfg(feature = "kafka")]
        ServerConfig::Kafka(own) => Ok(Box::new(kafka::KafkaStore::new(own, config))),
        #[allow(unreachable_patterns, reason = "a build may include every engine")]
        other => {
            Err(LogError::Unusable(format!("{other}: this build does not include the engine")))
        }
    }
}
