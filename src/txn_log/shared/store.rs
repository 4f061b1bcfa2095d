//! The interface between a shared log and its server.
//!
//! `SharedLog` validates each call and then uses a `LogStore`, which the PostgreSQL, etcd,
//! object-store and Kafka engines implement. The module `format` explains manifests and parts.

use super::format::Manifest;
use crate::Hazard;
use crate::limits::{LOG_ENTRY_OVERHEAD_BYTES, LOG_PART_BYTES};
pub(super) use crate::observed::CHECK_ADDRESS;
use async_trait::async_trait;
use bytes::Bytes;
use std::fmt::Display;
use std::ops::RangeInclusive;
use untorn_api::txn_log::{LogError, LogWatch};
use untorn_core::record::LogPosition;

/// One engine's requests. Each call connects if necessary. Every transient failure is
/// [`LogError::Unavailable`] here, including a write whose outcome is unknown. A conditional
/// write that was repeated may return `false` because its own first attempt succeeded.
#[async_trait]
pub(super) trait LogStore: LogWatch {
    /// Returns the manifest and the highest position that has an entry, both as of the same point
    /// in time.
    async fn load(&mut self) -> Result<(Option<Manifest>, LogPosition), LogError>;

    /// Replaces `old`, the most recently loaded manifest, and returns `true`. Returns `false` if
    /// `old` is no longer current. After a swap, an entry of a lower epoch is valid only if the
    /// next `load` includes it.
    async fn swap(&mut self, old: &Manifest, new: &Manifest) -> Result<bool, LogError>;

    /// Stores an entry, if the manifest's epoch is the highest and the position is the next one.
    /// Returns `false` if the entry is not part of the log.
    async fn append(
        &mut self,
        manifest: &Manifest,
        position: LogPosition,
        value: Bytes,
    ) -> Result<bool, LogError>;

    /// Returns entries that `load` has reported, in order. May stop early, and omits missing
    /// entries.
    async fn entries(&mut self, positions: RangeInclusive<u64>) -> Result<Vec<Bytes>, LogError>;

    /// Stores a part durably. A given name always has the same bytes.
    async fn put_part(&mut self, name: &str, bytes: Bytes) -> Result<(), LogError>;

    /// Reads a part. Returns `None` if it does not exist.
    async fn part(&mut self, name: &str) -> Result<Option<Bytes>, LogError>;

    /// Deletes trimmed entries and obsolete parts to free their space.
    async fn sweep(&mut self, manifest: &Manifest) -> Result<(), LogError>;

    /// Checks the server's settings and the user's privileges, without changing the log.
    async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError>;

    /// How many of the requests for entries and manifests have been repeated so far.
    fn repeats(&self) -> u64;

    /// The likely cause of missing data, as a clause that begins with a comma.
    fn loss_cause(&self) -> &'static str {
        ""
    }

    /// See [`untorn_api::txn_log::TransactionLog::needs_snapshot`].
    fn needs_snapshot(&self) -> bool {
        false
    }

    /// The maximum size in bytes of a part, and of an entry that is stored inline.
    fn part_bytes(&self) -> usize {
        LOG_PART_BYTES
    }

    /// See [`untorn_api::txn_log::TransactionLog::entry_overhead`].
    fn entry_overhead(&self) -> usize {
        LOG_ENTRY_OVERHEAD_BYTES
    }
}

/// Returns the error itself, or the first of its causes, that has type `T`.
#[cfg(any(feature = "etcd", feature = "object-store", feature = "kafka"))]
pub(super) fn find_cause<'a, T: std::error::Error + 'static>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a T> {
    // The `source` of an I/O error skips the error that it wraps.
    let mut causes =
        std::iter::successors(Some(error), |error| match error.downcast_ref::<std::io::Error>() {
            Some(io) => io.get_ref().map(|inner| inner as _),
            None => error.source(),
        });
    causes.find_map(|error| error.downcast_ref())
}

/// Describes a connection's failure, with its remedy.
#[cfg(any(feature = "etcd", feature = "object-store", feature = "kafka"))]
pub(super) fn connection_error(error: &(dyn std::error::Error + 'static)) -> String {
    let remedy = match find_cause::<tokio_rustls::rustls::Error>(error) {
        Some(_) => "check the certificates in log.tls, and that the server uses TLS",
        None => CHECK_ADDRESS,
    };
    let message = untorn_api::proto::transport::with_causes(error.to_string(), error.source());
    format!("{message}; {remedy}")
}

pub(super) fn unavailable(message: impl Display) -> LogError {
    LogError::Unavailable(message.to_string())
}

/// Returns the error for a call that lost a race with other processes, and may be tried again.
pub(super) fn contended() -> LogError {
    unavailable("too many concurrent changes by other processes; try again")
}
