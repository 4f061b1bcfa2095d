//! The threads that statements run on: one each, outside of the daemon's runtime, with a stack for the deepest statement.
//!
//! A thread's priority cannot be lowered without `unsafe`, and would not reach the threads that read tablets for it. So a long
//! statement makes way itself: it rests whenever the kernel says that it had to queue for a processor.

use super::errors::{fail, internal};
use crate::console::error::{Result, SqlError};
use crate::limits::{SQL_REST_MS, SQL_SLICE_MS, SQL_STACK_BYTES, SQL_THREADS_MAX, SQL_UNPACED_MS};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

pub struct Workers(Arc<Semaphore>);

/// A statement's view of its thread.
pub struct Worker {
    is_ended: AtomicBool,
    runtime: Handle,
    pace: Mutex<Pace>,
}

struct Pace {
    next_look: Instant,
    /// What [`processor_times`] was at the last look.
    times: Option<[u64; 2]>,
}

/// Ends its statement when it is dropped.
pub struct Leash(Arc<Worker>, Thread);

impl Drop for Leash {
    fn drop(&mut self) {
        self.0.is_ended.store(true, Ordering::Release);
        self.1.unpark();
    }
}

fn builder() -> thread::Builder {
    thread::Builder::new().name("query".into()).stack_size(SQL_STACK_BYTES)
}

fn no_thread(reason: impl std::fmt::Display) -> SqlError {
    SqlError::new("53000", format!("no thread for this statement: {reason}"))
        .with_hint("Try again when others are done, or close portals that are left open.")
}

pub fn ended_early() -> SqlError {
    internal("its thread ended early")
}

/// For what needs the stack and cannot wait asynchronously.
pub fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| builder().spawn_scoped(scope, work).map_err(no_thread)?.join().map_err(|_| ended_early())?)
}

impl Workers {
    pub fn new() -> Self {
        Self(Arc::new(Semaphore::new(SQL_THREADS_MAX)))
    }

    pub fn start(&self, work: impl FnOnce(Arc<Worker>) + Send + 'static) -> Result<Leash> {
        let place = self.0.clone().try_acquire_owned();
        let place = place.map_err(|_| no_thread(format_args!("{SQL_THREADS_MAX} are running")))?;
        let pace = Mutex::new(Pace { next_look: Instant::now() + Duration::from_millis(SQL_UNPACED_MS), times: None });
        let runtime = Handle::try_current().map_err(internal)?;
        let worker = Arc::new(Worker { is_ended: AtomicBool::new(false), runtime, pace });
        let own = worker.clone();
        let thread = builder().spawn(move || {
            work(own);
            drop(place);
        });
        Ok(Leash(worker, thread.map_err(no_thread)?.thread().clone()))
    }

    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(Arc<Worker>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, outcome) = oneshot::channel();
        let _leash = self.start(move |worker| _ = sender.send(work(worker)))?;
        outcome.await.map_err(|_| ended_early())?
    }
}

/// Nanoseconds that this thread has run, and has queued to run. Only Linux tells.
fn processor_times() -> Option<[u64; 2]> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let mut numbers = text.split(' ').map_while(|number| number.parse().ok());
    Some([numbers.next()?, numbers.next()?])
}

struct Bell(AtomicBool, Thread);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
        self.1.unpark();
    }
}

impl Worker {
    fn check(&self) -> Result {
        if self.is_ended.load(Ordering::Acquire) { fail("57014", "the statement was cancelled") } else { Ok(()) }
    }

    /// Every loop that may take long calls this: here the statement ends, or rests.
    pub fn tick(&self) -> Result {
        let mut pace = self.pace.lock();
        if Instant::now() >= pace.next_look {
            let before = std::mem::replace(&mut pace.times, processor_times());
            if let (Some(before), Some(now)) = (before, pace.times)
                && now[1].saturating_sub(before[1]) * 10 > now[0].saturating_sub(before[0])
            {
                self.rest();
            }
            pace.next_look = Instant::now() + Duration::from_millis(SQL_SLICE_MS);
        }
        self.check()
    }

    fn rest(&self) {
        let end = Instant::now() + Duration::from_millis(SQL_REST_MS);
        while let (Some(left), Ok(())) = (end.checked_duration_since(Instant::now()), self.check()) {
            thread::park_timeout(left);
        }
    }

    /// Waits for an operator of DataFusion's, which thus finds no runtime to start tasks on. Such waits may be nested.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let bell = Arc::new(Bell(AtomicBool::new(false), thread::current()));
        let (waker, mut future) = (Waker::from(bell.clone()), std::pin::pin!(future));
        loop {
            self.check()?;
            if let Poll::Ready(outcome) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Ok(outcome);
            }
            while !bell.0.swap(false, Ordering::Acquire) {
                self.check()?;
                thread::park();
            }
        }
    }

    /// Waits for a call on the daemon, which may use its runtime.
    pub fn ask<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let _entered = self.runtime.enter();
        self.wait(future)?
    }
}
