//! The settings of a replica.

use crate::SharedKeyRules;
use crate::limits::{APPLY_SESSIONS_MAX, DIRECT_COPY_FROM_BYTES, PREFETCH_SESSIONS};
use crate::tables::policy::MissingPolicy;
use std::sync::Arc;
use std::time::Duration;

/// Options for writing to a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaOptions {
    /// Whether a commit waits until the server has flushed it.
    pub synchronous_commit: bool,
    /// How to handle tables and columns that the server lacks.
    pub missing: MissingPolicy,
    /// Whether other clients are kept from writing to the tables until a promotion.
    pub rejects_writes: bool,
    /// Whether materialized views are refreshed when the sources refresh them.
    pub refreshes_views: bool,
    /// The size in bytes from which a table is copied directly.
    pub direct_copy_from: u64,
    /// How many sessions may write a backlog.
    pub sessions: usize,
    /// How much memory the groups that they write may take.
    pub window_bytes: usize,
    /// How many sessions may read pages ahead of the writers, on each server.
    pub prefetch_sessions: usize,
    /// Whether anybody may read on a physical standby of the server.
    pub standby_readers: bool,
    /// How long readers may block replication before they are canceled. With `None`, they never
    /// are.
    pub cancel_readers_after: Option<Duration>,
    /// Whether a commit on Citus locks its tables against queries.
    pub citus_table_locks: bool,
    pub shared_keys: Arc<SharedKeyRules>,
    /// Whether a switchover has moved the application away from these servers, so that it may
    /// return to them.
    pub was_primary: bool,
    /// The names of untorn's own publications and slots at the sources.
    pub own_consumers: Vec<String>,
}

impl Default for ReplicaOptions {
    fn default() -> Self {
        Self {
            synchronous_commit: true,
            missing: MissingPolicy::default(),
            rejects_writes: true,
            refreshes_views: true,
            direct_copy_from: DIRECT_COPY_FROM_BYTES,
            sessions: APPLY_SESSIONS_MAX,
            window_bytes: 128 << 20,
            prefetch_sessions: PREFETCH_SESSIONS,
            standby_readers: true,
            cancel_readers_after: None,
            citus_table_locks: true,
            shared_keys: Arc::default(),
            was_primary: false,
            own_consumers: Vec::new(),
        }
    }
}
