//! Lets the owner of a session tell its socket, beneath TLS, to leave data in the kernel's buffer.

use futures::task::AtomicWaker;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::Waker;

const OPEN: u8 = 0;
const DRAINING: u8 = 1;
const CLOSED: u8 = 2;

#[derive(Default)]
pub struct ReadGate {
    state: AtomicU8,
    reader: AtomicWaker,
}

impl ReadGate {
    /// Lets the socket read data as it arrives.
    pub fn open(&self) {
        self.set(OPEN);
    }

    /// Lets the socket read what has arrived so far, and then closes the gate.
    pub fn drain(&self) {
        self.set(DRAINING);
    }

    /// Whether the socket must not be read. `reader` is woken when that changes.
    pub fn is_closed(&self, reader: &Waker) -> bool {
        self.reader.register(reader);
        self.state.load(Ordering::SeqCst) == CLOSED
    }

    /// Records that the socket has no more data. Returns whether that has closed the gate.
    pub fn on_drained(&self) -> bool {
        self.state.compare_exchange(DRAINING, CLOSED, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }

    fn set(&self, state: u8) {
        if self.state.swap(state, Ordering::SeqCst) != state {
            self.reader.wake();
        }
    }
}
