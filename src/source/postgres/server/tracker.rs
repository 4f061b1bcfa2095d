//! What this process knows about its source server beyond the transaction log: that it has read
//! from that server, and up to which XID the log is complete.
//!
//! `upgrade` needs these facts to prove that no transaction was lost in a `pg_upgrade`. Each
//! reading of the publication supplies the server's *xmin*, the XID before which all transactions
//! have ended. Once xmin has stopped changing and the stream has caught up, it is stored in the
//! log.

use super::failover::ServerIdentity;
use parking_lot::Mutex;
use untorn_core::record::OpId;

/// Tracks the server that this process has read, and an operator's confirmation of an unverified
/// one.
#[derive(Default)]
pub struct ServerTracker(Mutex<TrackerState>);

#[derive(Default)]
struct TrackerState {
    /// The server on which this process last opened the stream.
    last_read: Option<ServerIdentity>,
    /// The system identifier of the server that waits for an operator's confirmation.
    unverified: Option<String>,
    /// The system identifier of the server that was confirmed or accepted.
    confirmed: Option<String>,
    quiet: Option<QuietPeriod>,
}

/// A period during which the server's xmin has not changed.
#[derive(Clone, Copy)]
struct QuietPeriod {
    /// See [`ServerIdentity::xmin`].
    xmin: u64,
    /// All changes of the transactions before `xmin` are at or before this position. It becomes
    /// `u64::MAX` once the log has this `xmin`, which prevents another update.
    wal_end: u64,
    /// Whether the same xmin was observed again.
    is_stable: bool,
}

impl ServerTracker {
    fn state(&self) -> parking_lot::MutexGuard<'_, TrackerState> {
        self.0.lock()
    }

    /// Records that a stream was opened on this server. The transaction log has all transactions
    /// before `xmin`.
    pub fn on_opened(&self, identity: &ServerIdentity, xmin: u64) {
        let mut state = self.state();
        state.last_read = Some(identity.clone());
        state.quiet = Some(QuietPeriod { xmin, wal_end: u64::MAX, is_stable: false });
    }

    /// Records that every transaction before `xmin` had ended when the server's WAL ended at
    /// `wal_end`.
    pub fn observe_xmin(&self, xmin: u64, wal_end: u64) {
        let mut state = self.state();
        match state.quiet.as_mut().filter(|quiet| quiet.xmin == xmin) {
            Some(quiet) => quiet.is_stable = true,
            None => state.quiet = Some(QuietPeriod { xmin, wal_end, is_stable: false }),
        }
    }

    /// Returns a new identity for the transaction log, which is complete up to the WAL position
    /// `logged`. Returns `None` unless the server is quiet, so that a busy server causes no extra
    /// writes.
    #[must_use]
    pub fn identity_update(&self, logged: u64) -> Option<ServerIdentity> {
        let state = self.state();
        let quiet = state.quiet.filter(|quiet| quiet.is_stable && quiet.wal_end <= logged)?;
        Some(ServerIdentity { xmin: quiet.xmin, ..state.last_read.clone()? })
    }

    /// Records that the transaction log has stored this `xmin`.
    pub fn on_logged(&self, xmin: u64) {
        if let Some(quiet) = self.state().quiet.as_mut().filter(|quiet| quiet.xmin == xmin) {
            quiet.wal_end = u64::MAX;
        }
    }

    /// Returns the server that was read last, if it is the one in the transaction log. This process
    /// knows more about it than the log does.
    #[must_use]
    pub fn last_read(&self, logged: &ServerIdentity) -> Option<ServerIdentity> {
        self.state()
            .last_read
            .clone()
            .filter(|read| read.system == logged.system && read.is_same_database(logged))
    }

    /// Accepts this server as the one in the transaction log, even if the log never gets to record
    /// that.
    pub fn accept(&self, system: &str) {
        self.state().confirmed = Some(system.to_owned());
    }

    /// Records that an operator must confirm that the transaction log is the newest before this
    /// server is accepted.
    pub fn require_confirmation(&self, system: &str) {
        self.state().unverified = Some(system.to_owned());
    }

    /// Records that an operator has retried the stopped stream, which confirms the unverified
    /// server.
    pub fn on_operator_retry(&self) {
        let mut state = self.state();
        state.confirmed = state.unverified.take();
    }

    /// Whether this server was confirmed by an operator, or already accepted.
    #[must_use]
    pub fn is_confirmed(&self, system: &str) -> bool {
        self.state().confirmed.as_deref() == Some(system)
    }
}

/// The result of [`crate::postgres::PostgresSource::check_continuation`].
pub struct Continuation {
    /// The server identity to store in the transaction log.
    pub encoded_identity: String,
    /// Where the slot starts, if that differs from the transaction log's position.
    pub start: Option<OpId>,
}
