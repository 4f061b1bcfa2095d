//! Watches a shared transaction log without opening it, because opening a log takes it over.
//!
//! Daemons signal that they are alive with heartbeats. These are stored alongside the entries but
//! use a separate connection, so a snapshot that takes seconds does not delay them. Heartbeats
//! determine only when a daemon attempts a takeover; the epoch determines who may append.

use super::LogError;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeMap;
use untorn_core::record::Epoch;

/// A log's current owner and heartbeats.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchState {
    /// The highest epoch and the name of its owner. `None` until the log is first opened.
    pub owner: Option<(Epoch, String)>,
    /// Each daemon's last heartbeat, by daemon name. An engine may drop heartbeats older than a
    /// minute.
    pub heartbeats: BTreeMap<String, Bytes>,
}

/// A separate connection to a shared log. A call may be cancelled at any time; the next one
/// reconnects if necessary.
#[async_trait]
pub trait LogWatch: Send {
    /// Returns the log's current owner and the heartbeats. Creates and changes nothing.
    async fn poll(&mut self) -> Result<WatchState, LogError>;

    /// Stores a daemon's heartbeat, replacing its previous one. It need not be durable, and the log
    /// need not exist yet.
    async fn put_heartbeat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<(), LogError>;

    /// Stores a heartbeat and polls. An engine may do both in one request.
    async fn beat(&mut self, daemon: &str, heartbeat: Bytes) -> Result<WatchState, LogError> {
        self.put_heartbeat(daemon, heartbeat).await?;
        self.poll().await
    }

    async fn remove_heartbeat(&mut self, daemon: &str) -> Result<(), LogError>;
}
