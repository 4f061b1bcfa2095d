//! The threads of a tablet's storage. Storage calls block, so they never run on the callers' tasks.
//!
//! One worker owns the state of all tablets that share one storage and takes calls in the order in which they come. It
//! takes every call that waits, then makes one durability barrier for all of them, then answers: group commit, across
//! streams and tablets. Other workers read, from frozen views, so that readers hold up no write: one looks keys up, and a few scan
//! tablets side by side. The last one tidies the storage up, which may take seconds.

use super::state::TabletState;
use crate::limits::{SCAN_THREADS, TABLET_GROUP, TABLET_QUEUE};
use crate::planted::{Bug, planted};
use crate::tablet::TabletError;
use crate::tablet::store::Store;
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};

/// A loop that the caller runs; it ends when every engine that it serves is dropped. Storage calls block, so it belongs
/// on a thread of its own ([`Worker::run`]).
pub struct Worker {
    name: String,
    work: BoxFuture<'static, ()>,
}

impl Worker {
    /// A name for the thread.
    #[must_use]
    pub fn name(&self) -> String {
        self.name.clone()
    }

    /// Runs the loop on this thread.
    pub fn run(self) {
        futures::executor::block_on(self.work);
    }

    /// Does this, too, when the loop has ended.
    #[must_use]
    pub fn then(self, ended: impl FnOnce() + Send + 'static) -> Self {
        let work = async move {
            self.work.await;
            ended();
        };
        Self { name: self.name, work: Box::pin(work) }
    }

    /// The loop as a task, for storage that does not block.
    #[must_use]
    pub fn into_task(self) -> BoxFuture<'static, ()> {
        self.work
    }
}

/// Gives the answer of a call once the barrier that covers it has passed or failed.
type Answer = Box<dyn FnOnce(Result<(), TabletError>) + Send>;
type Job<S> = Box<dyn FnOnce(&mut TabletState<S>) -> Option<Answer> + Send>;
type SideJob = Box<dyn FnOnce() + Send>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AnswerWhen {
    Now,
    /// Once everything written so far is durable. Refusals wait too: "the tablet holds 7" is a promise as well.
    Durable,
}

/// The first failure of the storage. Set by the worker that met it, for ever (rule "failed barrier"); every call asks it first.
#[derive(Clone, Debug)]
pub(super) struct Poison(Arc<watch::Sender<Option<String>>>);

impl Default for Poison {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl Poison {
    pub(super) fn check(&self) -> Result<(), TabletError> {
        self.0.borrow().as_ref().map_or(Ok(()), |cause| Err(TabletError::Poisoned(cause.clone())))
    }

    fn note(&self, error: &TabletError) {
        if let TabletError::Poisoned(cause) = error {
            self.0.send_if_modified(|noted| {
                let first = noted.is_none();
                if first {
                    *noted = Some(cause.clone());
                }
                first
            });
        }
    }

    async fn noted(&self) -> String {
        let mut watched = self.0.subscribe();
        let noted = watched.wait_for(Option::is_some).await.map(|cause| cause.clone().unwrap_or_default());
        match noted {
            Ok(cause) => cause,
            Err(_) => std::future::pending().await,
        }
    }
}

/// Notes that a worker panicked: without one a process would stand there half dead, and nobody start it again.
struct Panics(Poison);

impl Drop for Panics {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.note(&TabletError::Poisoned(
                "a worker of the storage panicked, and said why on standard error".into(),
            ));
        }
    }
}

/// The way to the workers of one storage.
pub(super) struct Queue<S> {
    jobs: mpsc::Sender<(usize, Job<S>)>,
    reads: mpsc::Sender<SideJob>,
    scans: Arc<[mpsc::Sender<SideJob>]>,
    tidying: mpsc::Sender<SideJob>,
    poison: Poison,
}

impl<S> Clone for Queue<S> {
    fn clone(&self) -> Self {
        let (jobs, reads, tidying) = (self.jobs.clone(), self.reads.clone(), self.tidying.clone());
        Self { jobs, reads, scans: Arc::clone(&self.scans), tidying, poison: self.poison.clone() }
    }
}

fn stopped() -> TabletError {
    TabletError::Indeterminate("the tablet's worker has stopped".into())
}

impl<S: Store> Queue<S> {
    /// The queue, and the workers that serve it.
    pub(super) fn new(name: &str, tablets: Vec<TabletState<S>>) -> (Self, Vec<Worker>) {
        let (jobs, job_queue) = mpsc::channel(TABLET_QUEUE);
        let poison = Poison::default();
        let beside = |kind: &str| {
            let (sender, mut queue) = mpsc::channel::<SideJob>(TABLET_QUEUE);
            let panics = Panics(poison.clone());
            let work = Box::pin(async move {
                let _noted = panics;
                while let Some(job) = queue.recv().await {
                    job();
                }
            });
            (sender, Worker { name: format!("{name}-{kind}"), work })
        };
        let ((reads, read), (tidying, tidy)) = (beside("read"), beside("tidy"));
        let (scans, mut workers): (Vec<_>, Vec<_>) =
            (0..tablets.len().clamp(1, SCAN_THREADS)).map(|_| beside("scan")).unzip();
        let queue = Self { jobs, reads, scans: scans.into(), tidying, poison: poison.clone() };
        let writes = Panics(poison.clone());
        let write = Box::pin(async move {
            let _noted = writes;
            serve(tablets, job_queue, poison).await;
        });
        workers.extend([Worker { name: format!("{name}-write"), work: write }, read, tidy]);
        (queue, workers)
    }

    /// Waits until the storage fails, and says how.
    pub(super) async fn failed(&self) -> String {
        self.poison.noted().await
    }

    /// That it has not failed.
    pub(super) fn check(&self) -> Result<(), TabletError> {
        self.poison.check()
    }

    /// Runs a call on a tablet's state.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        tablet: usize,
        answered: AnswerWhen,
        call: impl FnOnce(&mut TabletState<S>) -> Result<T, TabletError> + Send + 'static,
    ) -> Result<T, TabletError> {
        let (reply, answer) = oneshot::channel();
        let poison = self.poison.clone();
        let job: Job<S> = Box::new(move |state| {
            let outcome = poison.check().and_then(|()| call(state)).inspect_err(|error| poison.note(error));
            match answered {
                AnswerWhen::Now => {
                    let _ = reply.send(outcome);
                    None
                }
                AnswerWhen::Durable => Some(Box::new(move |barrier: Result<(), TabletError>| {
                    let _ = reply.send(barrier.and(outcome));
                })),
            }
        });
        self.jobs.send((tablet, job)).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())?
    }

    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, TabletError> + Send + 'static,
    ) -> Result<T, TabletError> {
        self.beside(&self.reads, read).await
    }

    pub(super) async fn scan<T: Send + 'static>(
        &self,
        tablet: usize,
        scan: impl FnOnce() -> Result<T, TabletError> + Send + 'static,
    ) -> Result<T, TabletError> {
        self.beside(&self.scans[tablet % self.scans.len()], scan).await
    }

    /// Tidies the storage up.
    pub(super) async fn tidy(
        &self,
        tidy: impl FnOnce() -> Result<(), TabletError> + Send + 'static,
    ) -> Result<(), TabletError> {
        self.beside(&self.tidying, tidy).await
    }

    async fn beside<T: Send + 'static>(
        &self,
        queue: &mpsc::Sender<SideJob>,
        work: impl FnOnce() -> Result<T, TabletError> + Send + 'static,
    ) -> Result<T, TabletError> {
        let (reply, answer) = oneshot::channel();
        let poison = self.poison.clone();
        let job: SideJob = Box::new(move || {
            let outcome = poison.check().and_then(|()| work()).inspect_err(|error| poison.note(error));
            let _ = reply.send(outcome);
        });
        queue.send(job).await.map_err(|_| stopped())?;
        answer.await.map_err(|_| stopped())?
    }
}

async fn serve<S: Store>(mut tablets: Vec<TabletState<S>>, mut queue: mpsc::Receiver<(usize, Job<S>)>, poison: Poison) {
    let mut waiting: Vec<Answer> = Vec::new();
    while let Some(first) = queue.recv().await {
        let mut next = Some(first);
        let mut taken = 0;
        while let Some((tablet, job)) = next {
            if let Some(state) = tablets.get_mut(tablet) {
                waiting.extend(job(state));
            }
            taken += 1;
            next = if taken < TABLET_GROUP { queue.try_recv().ok() } else { None };
        }
        if waiting.is_empty() {
            continue;
        }
        let barrier = poison.check().and_then(|()| barrier(&mut tablets)).inspect_err(|error| poison.note(error));
        waiting.drain(..).for_each(|answer| answer(barrier.clone()));
    }
}

/// One barrier for all tablets: they share the storage.
fn barrier<S: Store>(tablets: &mut [TabletState<S>]) -> Result<(), TabletError> {
    tablets.iter_mut().try_for_each(TabletState::write_local_run)?;
    let synced = tablets.first().map_or(Ok(()), |tablet| tablet.store.sync());
    if !planted(Bug::FailedBarrierForgotten) {
        synced?;
    }
    tablets.iter_mut().for_each(TabletState::now_durable);
    Ok(())
}
