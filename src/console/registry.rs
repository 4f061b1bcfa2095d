//! The sessions that there are, so that one connection can cancel another's statement.

use super::error::{Result, SqlError};
use super::session::Cancel;
use crate::limits::CONSOLE_SESSIONS_MAX;
use crate::metrics::CONSOLE_SESSIONS;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<Sessions>>);

#[derive(Default)]
struct Sessions {
    last: i32,
    /// Each one's secret, by its number.
    by_pid: BTreeMap<i32, (i32, Arc<Cancel>)>,
}

/// A session's place, until it is dropped.
pub struct Ticket {
    pub pid: i32,
    pub secret: i32,
    pub cancel: Arc<Cancel>,
    registry: Registry,
}

impl Registry {
    pub fn enter(&self) -> Result<Ticket> {
        let mut sessions = self.0.lock();
        if sessions.by_pid.len() >= CONSOLE_SESSIONS_MAX {
            let message = format!("too many clients already: the console has {CONSOLE_SESSIONS_MAX} sessions");
            return Err(SqlError::new("53300", message).with_hint("Close some, or use a pool."));
        }
        let mut pid = sessions.last % i32::MAX + 1;
        while sessions.by_pid.contains_key(&pid) {
            pid = pid % i32::MAX + 1;
        }
        let ticket = Ticket { pid, secret: super::random(), cancel: Arc::default(), registry: self.clone() };
        sessions.last = pid;
        sessions.by_pid.insert(pid, (ticket.secret, Arc::clone(&ticket.cancel)));
        ::metrics::gauge!(CONSOLE_SESSIONS).set(sessions.by_pid.len() as f64);
        Ok(ticket)
    }

    /// Whoever guesses wrong is told nothing.
    pub fn cancel(&self, pid: i32, secret: i32) {
        if let Some((_, cancel)) = self.0.lock().by_pid.get(&pid).filter(|(known, _)| *known == secret) {
            cancel.ask();
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut sessions = self.registry.0.lock();
        sessions.by_pid.remove(&self.pid);
        ::metrics::gauge!(CONSOLE_SESSIONS).set(sessions.by_pid.len() as f64);
    }
}
