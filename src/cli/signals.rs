//! SIGTERM and SIGINT. The first signal drains the process, and a second one stops it immediately.

use super::CommandError;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals that stop a daemon.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(super) fn new() -> Result<Self, CommandError> {
        let register = |kind| {
            signal(kind).map_err(|error| {
                CommandError::Failed(format!("could not install a signal handler: {error}"))
            })
        };
        Ok(Self {
            terminate: register(SignalKind::terminate())?,
            interrupt: register(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal.
    pub(super) async fn terminated(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
