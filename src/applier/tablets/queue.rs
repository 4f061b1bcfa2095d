//! Decisions on their way from the transaction leader to one replica tablet.

use crate::coordinator::{Decided, ReadPoint};
use crate::problem::Problem;
use crate::record::LogPosition;
use crate::tablet::RefusedWrite;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::{Notify, watch};

/// At most the machine's window of them.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    state: Mutex<QueuedDecisions>,
    moved: Notify,
    /// Set by the executor while the tablet does not take decisions; status and explain show it.
    held: watch::Sender<Option<Hold>>,
    /// A transaction that the tablet refuses, from the call that met it to the executor's next word.
    refused: Mutex<Option<RefusedWrite>>,
    again: Notify,
    /// Decisions that were handed over, and that the tablet has not heard.
    unheard: watch::Sender<usize>,
}

/// Why a replica tablet does not take decisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hold {
    pub tablet: String,
    pub cause: Problem,
    /// It takes nothing at all until somebody mends it. Where it refuses a decision, the leader knows which streams stop.
    pub stopped: bool,
    /// The write that it refuses, if that is it.
    pub refused: Option<RefusedWrite>,
}

/// What gathered while the tablet was busy.
#[derive(Debug, Default)]
pub(crate) struct QueuedDecisions {
    /// The decisions, positions rising.
    pub(crate) work: VecDeque<Decided>,
    /// Every decision at or below this one that concerns the tablet was handed over.
    pub(crate) through: LogPosition,
    /// The newest safe point at or below `through`.
    pub(crate) safe: Option<ReadPoint>,
    /// No more will come.
    pub(crate) closing: bool,
}

impl ApplyQueue {
    /// Hands decisions over, all of them up to `through`.
    pub(crate) fn hand_over(&self, work: &mut Vec<Decided>, through: LogPosition, safe: Option<ReadPoint>) {
        let mut state = self.state.lock();
        if work.is_empty() && state.through == through {
            return;
        }
        self.unheard.send_modify(|unheard| *unheard += work.len());
        state.work.extend(work.drain(..));
        state.through = through;
        state.safe = safe;
        drop(state);
        self.moved.notify_one();
    }

    /// No more will come: the executor ends once the tablet has applied everything durably.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.moved.notify_one();
    }

    /// Moves everything that gathered behind `kept`.
    pub(crate) fn take_into(&self, kept: &mut VecDeque<Decided>) -> QueuedDecisions {
        let mut state = self.state.lock();
        kept.append(&mut state.work);
        QueuedDecisions { work: VecDeque::new(), ..*state }
    }

    /// The tablet has not heard so many of the decisions that were taken.
    pub(crate) fn set_unheard(&self, left: usize) {
        let state = self.state.lock();
        self.unheard.send_replace(left + state.work.len());
    }

    /// Decisions that the tablet has not heard, where it takes any.
    pub(crate) fn unheard(&self) -> usize {
        if self.held.borrow().is_some() { 0 } else { *self.unheard.borrow() }
    }

    /// Waits until no more than so many are left that the tablet has not heard.
    pub(crate) async fn wait_for_unheard(&self, left: usize) {
        // The sender lives as long as this.
        self.unheard.subscribe().wait_for(|unheard| *unheard <= left).await.ok();
    }

    /// Waits until something was handed over.
    pub(crate) async fn moved(&self) {
        self.moved.notified().await;
    }

    /// Says why the tablet does not take decisions, or that it does; whether that is news.
    pub(crate) fn hold(&self, tablet: &str, trouble: Option<(Problem, bool)>) -> bool {
        let refused = self.refused.lock().take();
        let hold = trouble.map(|(cause, stopped)| Hold { tablet: tablet.to_owned(), cause, stopped, refused });
        self.held.send_if_modified(|held| {
            let news = *held != hold;
            *held = hold;
            news
        })
    }

    /// The tablet refuses this write.
    pub(crate) fn refuse(&self, write: RefusedWrite) {
        *self.refused.lock() = Some(write);
    }

    /// Why the tablet does not take decisions, if it does not.
    pub(crate) fn hold_now(&self) -> Option<Hold> {
        self.held.borrow().clone()
    }

    /// What the tablet refused is to be tried at once.
    pub(crate) fn request_retry(&self) {
        self.again.notify_one();
    }

    /// Waits for [`Self::request_retry`].
    pub(crate) async fn retry_requested(&self) {
        self.again.notified().await;
    }
}
