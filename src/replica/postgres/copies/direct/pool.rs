//! The sessions that load copy tables on one server.
//!
//! Each page of a copy is written in its own transaction, so all running copies can share these
//! sessions. They are separate from the session that applies decisions.

use crate::limits::COPY_SESSIONS_MAX;
use crate::sessions::take_over::{LOCK_TIMEOUT, settings};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{Semaphore, SemaphorePermit};
use untorn_pg_client::{Failure, Sql, Target};

pub(crate) type IdleSessions = Mutex<Vec<Sql>>;

/// A bounded set of sessions on one server.
pub(crate) struct Pool {
    pub(super) target: Target,
    permits: Semaphore,
    /// The idle sessions. Only the handles from `keep_sessions` own the list, so the sessions close
    /// when the last copy ends.
    idle: Mutex<Weak<IdleSessions>>,
}

/// A session that was taken from the pool. It is reused only if it is passed to `Pool::release`.
/// Dropping it closes the session, because it may be in the middle of a statement.
pub(super) struct Lease<'a> {
    pub(super) sql: Sql,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Pool {
    pub(super) fn new(target: Target) -> Self {
        Self { target, permits: Semaphore::new(COPY_SESSIONS_MAX), idle: Mutex::default() }
    }

    /// Waits until a session may be used, and returns an idle one or opens another.
    pub(super) async fn lease(&self) -> Result<Lease<'_>, Failure> {
        let _permit = self.permits.acquire().await.ok();
        let idle = self.idle.lock().upgrade().and_then(|idle| idle.lock().pop());
        if let Some(sql) = idle.and_then(Sql::if_alive) {
            return Ok(Lease { sql, _permit });
        }

        let mut sql = self.target.sql().await?;
        sql.text(&settings(LOCK_TIMEOUT, false)).await?;
        sql.adapt_to_citus().await?;
        Ok(Lease { sql, _permit })
    }

    /// Returns a session for reuse, or closes it if no copy is running.
    pub(super) fn release(&self, lease: Lease<'_>) {
        if let Some(idle) = self.idle.lock().upgrade() {
            idle.lock().push(lease.sql);
        }
    }

    /// Runs a statement in any session of the pool.
    pub(crate) async fn run(&self, statement: &str) -> Result<Option<String>, Failure> {
        let mut lease = self.lease().await?;
        let value = lease.sql.text(statement).await?;
        self.release(lease);
        Ok(value)
    }

    /// Returns a handle that keeps idle sessions open for as long as it lives.
    pub(crate) fn keep_sessions(&self) -> Arc<IdleSessions> {
        let mut weak = self.idle.lock();
        let idle = weak.upgrade().unwrap_or_default();
        *weak = Arc::downgrade(&idle);
        idle
    }
}
