//! What ends a statement early: a cancel, its time limit, the daemon's end.

use crate::console::error::{Result, SqlError};
use crate::limits::CONSOLE_ORPHAN;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// A client's wish that its statement end.
#[derive(Default)]
pub struct Cancel {
    is_asked: AtomicBool,
    asked: Notify,
}

impl Cancel {
    pub fn ask(&self) {
        self.is_asked.store(true, Ordering::SeqCst);
        self.asked.notify_one();
    }

    /// One that came while nothing ran was meant for an earlier statement.
    pub fn forget(&self) {
        self.is_asked.store(false, Ordering::SeqCst);
    }

    /// For a client that is gone. What it sent before it left may end by itself, and a commit is never cut off.
    pub async fn abandon(&self) -> Infallible {
        loop {
            sleep(CONSOLE_ORPHAN).await;
            self.ask();
        }
    }

    async fn wait(&self) {
        while !self.is_asked.swap(false, Ordering::SeqCst) {
            self.asked.notified().await;
        }
    }
}

/// Watches over one statement.
#[derive(Clone)]
pub(super) struct Watch {
    pub cancel: Arc<Cancel>,
    pub stopping: CancellationToken,
    pub deadline: Option<Instant>,
}

impl Watch {
    /// Drops the work where the statement is to end.
    pub async fn over<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        // A timer fires only when its runtime gets to it, which rows that never wait could put off.
        let timed_out = || SqlError::new("57014", "canceling statement due to statement timeout");
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(timed_out());
        }
        tokio::select! {
            biased;
            () = self.cancel.wait() => Err(SqlError::new("57014", "canceling statement due to user request")),
            () = self.stopping.cancelled() => Err(stopping()),
            done = work => done,
            () = until(self.deadline) => Err(timed_out()),
        }
    }
}

pub(super) async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

pub(super) fn stopping() -> SqlError {
    SqlError::new("57P01", "terminating connection because untorn is stopping")
}
