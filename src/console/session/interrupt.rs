//! Interruption of a statement by a cancel request, its timeout, or daemon shutdown.

use crate::error::{Result, SqlError, SqlState};
use crate::limits::CONSOLE_ORPHAN_TIMEOUT;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// A client's request to cancel its running statement.
#[derive(Default)]
pub struct Cancel {
    is_requested: AtomicBool,
    requested: Notify,
}

impl Cancel {
    pub fn request(&self) {
        self.is_requested.store(true, Ordering::SeqCst);
        self.requested.notify_one();
    }

    /// Discards a pending request: one that arrived while nothing was running was meant for an
    /// earlier statement.
    pub fn reset(&self) {
        self.is_requested.store(false, Ordering::SeqCst);
    }

    /// Periodically cancels the statements of a client that has disconnected. What it sent before
    /// gets time to finish, and a commit is never interrupted.
    pub async fn abandon(&self) -> Infallible {
        loop {
            sleep(CONSOLE_ORPHAN_TIMEOUT).await;
            self.request();
        }
    }

    async fn wait(&self) {
        while !self.is_requested.swap(false, Ordering::SeqCst) {
            self.requested.notified().await;
        }
    }
}

/// The events that can interrupt a statement.
#[derive(Clone)]
pub(super) struct Interrupts {
    pub cancel: Arc<Cancel>,
    pub stopping: CancellationToken,
    pub deadline: Option<Instant>,
}

impl Interrupts {
    /// Runs `work`, and drops it if the statement is interrupted.
    pub async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let canceled = |cause| {
            SqlError::new(SqlState::QUERY_CANCELED, format!("canceling statement due to {cause}"))
        };
        // A timer fires only when the runtime polls it, which rows that are always ready could
        // delay.
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(canceled("statement timeout"));
        }
        tokio::select! {
            biased;
            () = self.cancel.wait() => Err(canceled("user request")),
            () = self.stopping.cancelled() => Err(shutdown_error()),
            result = work => result,
            () = until(self.deadline) => Err(canceled("statement timeout")),
        }
    }
}

pub(super) async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

pub(super) fn shutdown_error() -> SqlError {
    SqlError::new(SqlState::ADMIN_SHUTDOWN, "terminating connection because untorn is stopping")
}
