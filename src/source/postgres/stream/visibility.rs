//! Waits until the catalog shows a transaction that the stream has received.
//!
//! The server sends a COMMIT or PREPARE as soon as it is flushed. Other sessions see it later,
//! after any synchronous standby has confirmed it. Until then its new tables and types look like
//! dropped ones.

use crate::limits::{VISIBILITY_POLL, VISIBILITY_WAIT};
use crate::postgres::decoding::ddl_watch::{Phase, SentTransaction};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::XidSnapshot;
use untorn_pg_client::{Failure, Sql, Target};

/// Finds the lock that a transaction holds on its own XID until it is visible. The lock of a
/// prepared transaction has no process.
const XID_LOCK: &str = "
    SELECT pid IS NULL AS is_prepared
    FROM pg_catalog.pg_locks
    WHERE transactionid = $1::text::xid AND mode = 'ExclusiveLock' AND granted";

/// The state of the wait, shared by a stream and its source.
#[derive(Default)]
pub(crate) struct VisibilityWait {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The awaited transaction, once the wait has lasted long enough to be reported.
    overdue: Option<u32>,
    /// The last transaction that was found to have ended.
    ended: Option<u32>,
    /// Whether a wait has ended since the publication was last read.
    has_news: bool,
    /// The transactions that the last reading of the publication has seen.
    read: XidSnapshot,
    /// The transactions seen by the last reading that the transaction leader has received.
    reported: XidSnapshot,
}

impl VisibilityWait {
    /// Waits until other sessions see the transaction in its phase. Returns whether it has ended.
    pub(super) async fn wait(
        &self,
        sql: &mut Sql,
        transaction: SentTransaction,
    ) -> Result<bool, Failure> {
        let xid = transaction.xid.to_string();
        let started_at = Instant::now();
        let has_ended = loop {
            if self.has_ended(transaction.xid) {
                break true;
            }
            let locks = sql.query_cached(XID_LOCK, &[&xid]).await?;
            let Some(lock) = locks.first() else { break true };
            let is_prepared: bool = lock.get("is_prepared");

            // A running or prepared transaction may stay open indefinitely, so its end is not
            // awaited.
            match transaction.phase {
                Phase::InProgress => break false,
                Phase::Prepared if is_prepared => break false,
                Phase::Prepared | Phase::Committed => {}
            }

            // The record is in the WAL, but the transaction may be waiting for a synchronous
            // standby.
            let is_overdue = started_at.elapsed() >= VISIBILITY_WAIT;
            self.state.lock().overdue = is_overdue.then_some(transaction.xid);
            sleep(if is_overdue { VISIBILITY_WAIT / 4 } else { VISIBILITY_POLL }).await;
        };

        let mut state = self.state.lock();
        state.overdue = None;
        if has_ended {
            state.ended = Some(transaction.xid);
            state.has_news |= !state.reported.contains(transaction.xid);
        }
        Ok(has_ended)
    }

    /// Whether the transaction is known to have ended, without asking the server.
    fn has_ended(&self, xid: u32) -> bool {
        let state = self.state.lock();
        state.ended == Some(xid) || state.reported.contains(xid)
    }

    /// Whether the stream has met a change of the catalog since the last call.
    pub(crate) fn take_news(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_news)
    }

    /// Records which transactions a reading of the publication has seen. The reading must have
    /// begun after the stream's connection, because a failover or a crash reuses XIDs.
    pub(crate) fn on_read(&self, snapshot: XidSnapshot) {
        self.state.lock().read = snapshot;
    }

    /// Records that the transaction leader has received the last reading.
    pub(crate) fn on_reported(&self) {
        let state = &mut *self.state.lock();
        state.reported.clone_from(&state.read);
    }

    /// Whether the leader has received a reading of the publication from after a transaction's end.
    pub(crate) fn is_reported(&self, xid: u32) -> bool {
        self.state.lock().reported.contains(xid)
    }

    /// Reports a wait that takes too long.
    pub(crate) fn problem(&self, target: &Target) -> Option<Problem> {
        let xid = self.state.lock().overdue?;
        let message = format!("transaction {xid} may change the schema, and is not visible yet");
        let problem = target.label().problem(Kind::SourceWaitsForStandby, message);
        Some(problem.with_remedy("start the standbys in synchronous_standby_names"))
    }
}
