//! What the connections of one login have found out about its server. No I/O and no clock.

use super::fault;
use crate::Failure;
use crate::limits::{
    LOGIN_PAUSE_BUSY, LOGIN_PAUSE_FIRST, LOGIN_PAUSE_MAX, PROBE_AFTER, WRITE_FAULT_EXPIRES,
};
use std::time::{Duration, Instant};
use untorn_core::problem::ServerState;

/// A fault that has not ended yet.
#[derive(Clone, Debug)]
pub struct Outage {
    pub state: ServerState,
    /// The error by which it was last noticed.
    pub failure: Failure,
    noticed_at: Instant,
}

/// Identifies a password, so that a new one can be tried at once.
pub(crate) type PasswordHash = [u8; 32];

#[derive(Default)]
pub(super) struct Record {
    /// Why the last login failed.
    login: Option<Outage>,
    /// Why a write last failed. Reads still succeed then, so this fault ends by not recurring.
    write: Option<Outage>,
    /// Since when a lost session or an unanswered login has put the server in doubt.
    doubted_at: Option<Instant>,
    /// How long after the last failed login the next one is due.
    pause: Duration,
    last_password: PasswordHash,
    pub(super) recovered_at: Option<Instant>,
}

impl Record {
    pub(super) fn outage(&self, now: Instant) -> Option<&Outage> {
        let write = self.write.as_ref().filter(|at| now < at.noticed_at + WRITE_FAULT_EXPIRES);
        self.login.as_ref().or(write)
    }

    /// Whether the state would stay unknown or outdated unless somebody logs in.
    pub(super) fn needs_probe(&self, now: Instant) -> bool {
        match &self.login {
            Some(outage) => now >= outage.noticed_at + self.pause.max(PROBE_AFTER),
            None => self.doubted_at.is_some_and(|at| now >= at + PROBE_AFTER),
        }
    }

    /// Whether nothing is wrong or in doubt, so that the state cannot change by time alone.
    pub(super) fn is_sound(&self, now: Instant) -> bool {
        self.outage(now).is_none() && self.doubted_at.is_none()
    }

    pub(super) fn doubt(&mut self, now: Instant) {
        self.doubted_at.get_or_insert(now);
    }

    /// Returns how long after the last failed login no other is attempted.
    fn enforced_pause(&self, password: PasswordHash) -> Option<Duration> {
        let Outage { state, failure, .. } = self.login.as_ref()?;
        match state {
            ServerState::LoginRejected if password == self.last_password => Some(self.pause),
            // A server logs each login that it refuses. A single refusal must delay nothing, though.
            ServerState::TooManyConnections | ServerState::Down
                if self.pause == LOGIN_PAUSE_MAX && !failure.code.is_empty() =>
            {
                Some(LOGIN_PAUSE_BUSY)
            }
            _ => None,
        }
    }

    /// Admits a login, unless the server has just rejected one like it. Many tasks retry on
    /// their own, and together they would flood the server's log or get the role locked.
    pub(super) fn admit(&mut self, password: PasswordHash, now: Instant) -> Result<(), Failure> {
        if let Some(pause) = self.enforced_pause(password)
            && let Some(outage) = &mut self.login
        {
            if now < outage.noticed_at + pause {
                return Err(outage.failure.clone());
            }
            // This attempt stands for all that begin before its result is known.
            outage.noticed_at = now;
        }
        self.last_password = password;
        self.doubt(now);
        Ok(())
    }

    pub(super) fn on_login(&mut self, failure: Option<&Failure>, began_at: Instant, now: Instant) {
        // A login that began during the outage may time out after a later one has succeeded.
        if self.recovered_at.is_some_and(|at| began_at < at) {
            return;
        }
        self.doubted_at = None;
        let outage = failure.and_then(|failure| outage(fault::of_login(failure), failure, now));
        self.pause = match outage {
            Some(_) => (2 * self.pause).clamp(LOGIN_PAUSE_FIRST, LOGIN_PAUSE_MAX),
            None => Duration::ZERO,
        };
        if outage.is_none() && self.login.is_some() {
            self.recovered_at = Some(now);
        }
        self.login = outage;
    }

    pub(super) fn on_failed_statement(&mut self, failure: &Failure, now: Instant) {
        if fault::ends_session(failure) {
            self.doubt(now);
        } else if let Some(outage) = outage(fault::of_statement(failure), failure, now) {
            self.write = Some(outage);
        }
    }
}

fn outage(state: ServerState, failure: &Failure, now: Instant) -> Option<Outage> {
    (state != ServerState::Ok).then(|| Outage { state, failure: failure.clone(), noticed_at: now })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(record: &Record, now: Instant) -> ServerState {
        record.outage(now).map_or(ServerState::Ok, |outage| outage.state)
    }

    #[test]
    fn rejected_logins_back_off_until_the_password_changes() {
        let rejected = Failure::new("28P01", "password authentication failed");
        let mut record = Record::default();
        let mut now = Instant::now();
        let mut attempts = 0;
        for _ in 0..6000 {
            now += Duration::from_millis(10);
            if record.admit([1; 32], now).is_ok() {
                attempts += 1;
                record.on_login(Some(&rejected), now, now);
            }
        }
        assert!((12..20).contains(&attempts), "{attempts} attempts in a minute");
        assert_eq!(state(&record, now), ServerState::LoginRejected);
        assert_eq!(record.admit([2; 32], now), Ok(()));
    }

    #[test]
    fn a_lost_session_is_an_outage_only_if_the_next_login_fails() {
        let lost = Failure::connection("connection reset");
        let start = Instant::now();
        let later = start + PROBE_AFTER;
        let mut record = Record::default();
        record.on_failed_statement(&lost, start);
        assert_eq!(state(&record, later), ServerState::Ok);
        assert!(record.needs_probe(later));

        record.on_login(Some(&lost), later, later);
        assert_eq!(state(&record, later), ServerState::Down);
        record.on_login(None, later, later);
        record.on_login(Some(&lost), start, later);
        assert_eq!(state(&record, later), ServerState::Ok, "the failed login was older");
        assert!(!record.needs_probe(later + LOGIN_PAUSE_MAX));
    }

    #[test]
    fn a_full_disk_outlasts_a_login_and_ends_when_no_write_fails() {
        let now = Instant::now();
        let mut record = Record::default();
        record.on_failed_statement(&Failure::new("23505", "duplicate key"), now);
        assert_eq!(state(&record, now), ServerState::Ok);
        record.on_failed_statement(&Failure::new("53100", "no space left"), now);
        record.on_login(None, now, now);
        assert_eq!(state(&record, now), ServerState::DiskFull);
        assert_eq!(state(&record, now + WRITE_FAULT_EXPIRES), ServerState::Ok);
    }
}
