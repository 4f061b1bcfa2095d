//! A tablet as others hold it.

use super::parts::shared::Shared;
use super::state::TabletState;
use super::worker::{AnswerWhen, Queue};
use crate::limits::READ_WAIT_MS;
use crate::planted::{Bug, planted};
use crate::record::LogPosition;
use crate::tablet::store::Store;
use crate::tablet::{Result, TabletError};
use std::sync::Arc;
use std::time::Duration;

/// A tablet in this process. A clone is the same tablet.
pub struct Engine<S: Store> {
    pub(super) tablet: usize,
    pub(super) queue: Queue<S>,
    pub(super) shared: Arc<Shared<S>>,
}

impl<S: Store> Clone for Engine<S> {
    fn clone(&self) -> Self {
        Self { tablet: self.tablet, queue: self.queue.clone(), shared: Arc::clone(&self.shared) }
    }
}

impl<S: Store> Engine<S> {
    /// Waits until the tablet's storage fails, and says how: the process that holds it must end then (rule "failed barrier").
    pub async fn failed(&self) -> String {
        self.queue.failed().await
    }

    /// Waits until the tablet has heard the log up to here.
    pub(super) async fn hear(&self, wanted: LogPosition) -> Result {
        if *self.shared.heard.borrow() >= wanted || planted(Bug::ReadDoesNotWait) {
            return Ok(());
        }
        let mut heard = self.shared.heard.subscribe();
        let wait = tokio::time::timeout(Duration::from_millis(READ_WAIT_MS), heard.wait_for(|heard| *heard >= wanted));
        wait.await.map(drop).map_err(|_| {
            let heard = *self.shared.heard.borrow();
            TabletError::Indeterminate(
                format!("it has heard the log up to {heard} and waited {READ_WAIT_MS} ms for {wanted}").into(),
            )
        })
    }

    /// Reads beside the worker.
    pub(super) async fn read_beside<T: Send + 'static>(
        &self,
        is_scan: bool,
        read: impl FnOnce(&Shared<S>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let shared = Arc::clone(&self.shared);
        let read = move || read(&shared);
        if is_scan { self.queue.scan(self.tablet, read).await } else { self.queue.read(read).await }
    }

    pub(super) async fn call<T: Send + 'static>(
        &self,
        answered: AnswerWhen,
        call: impl FnOnce(&mut TabletState<S>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.queue.call(self.tablet, answered, call).await
    }
}
