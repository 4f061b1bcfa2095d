//! The engines of the transaction log.
//!
//! **Owns** the implementations of [`untorn_api::txn_log::TransactionLog`]: in a directory (sled,
//! SQLite), in memory, and on a server that standbys share (PostgreSQL, etcd, an object store,
//! Kafka). [`engine()`] creates the one that a configuration selects. An engine treats entries as
//! opaque bytes.
//!
//! **Uses** `untorn-core`, `untorn-api` and `untorn-pg-client`. It knows nothing about the sources
//! or the replica.

mod config;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
mod engine;
mod handle;
mod hazard;
mod head;
pub mod limits;
mod memory;
mod observed;
mod owner;
#[cfg(feature = "shared-log")]
mod shared;
mod sled;
#[cfg(feature = "sqlite")]
mod sqlite;
#[cfg(any(test, feature = "testing"))]
mod unreliable;
mod witness;

pub use config::{
    Credentials, EngineConfig, EtcdConfig, KafkaConfig, ObjectStoreConfig, PasswordFileError,
    PostgresLogConfig, SaslMechanism, ServerConfig, SharedConfig, Timing,
};
pub use engine::{KINDS, engine, hazards, watch};
pub use hazard::Hazard;
pub use memory::MemoryLog;
pub use observed::{Observed, WARNING_PREFIX, is_unreachable};
pub use owner::lock;
pub use sled::SledLog;
#[cfg(feature = "sqlite")]
pub use sqlite::SqliteLog;
#[cfg(any(test, feature = "testing"))]
pub use unreliable::{FaultRates, Unreliable};
