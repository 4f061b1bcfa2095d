//! The sessions that load copy tables on one server.

use crate::limits::COPY_SESSIONS_MAX;
use crate::sessions::take_over::{LOCK_TIMEOUT, settings};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::{Semaphore, SemaphorePermit};
use untorn_pg_client::{Failure, Sql, Target};

pub(crate) type IdleSessions = Mutex<Vec<Sql>>;

pub(crate) struct Pool {
    pub(super) target: Target,
    permits: Semaphore,
    /// Owned by the writers, so that the sessions close with the last copy.
    idle: Mutex<Weak<IdleSessions>>,
}

/// Dropping it closes the session, which may be in the middle of a statement.
pub(super) struct Lease<'a> {
    pub(super) sql: Sql,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Pool {
    pub(super) fn new(target: Target) -> Self {
        Self { target, permits: Semaphore::new(COPY_SESSIONS_MAX), idle: Mutex::default() }
    }

    pub(super) async fn lease(&self) -> Result<Lease<'_>, Failure> {
        let _permit = self.permits.acquire().await.ok();
        let idle = self.idle.lock().upgrade().and_then(|idle| idle.lock().pop());
        if let Some(sql) = idle.and_then(Sql::if_alive) {
            return Ok(Lease { sql, _permit });
        }
        // Otherwise an index build would continue after untorn is killed.
        let mut sql = self.target.sql_with(&[("client_connection_check_interval", "1s")]).await?;
        sql.text(&settings(LOCK_TIMEOUT, false)).await?;
        sql.adapt_to_citus().await?;
        Ok(Lease { sql, _permit })
    }

    pub(super) fn release(&self, lease: Lease<'_>) {
        if let Some(idle) = self.idle.lock().upgrade() {
            idle.lock().push(lease.sql);
        }
    }

    pub(crate) async fn run(&self, statement: &str) -> Result<Option<String>, Failure> {
        let mut lease = self.lease().await?;
        lease.sql.text(statement).await.inspect(|_| self.release(lease))
    }

    pub(crate) fn keep_sessions(&self) -> Arc<IdleSessions> {
        let mut weak = self.idle.lock();
        let idle = weak.upgrade().unwrap_or_default();
        *weak = Arc::downgrade(&idle);
        idle
    }
}
