//! Waits until the catalog shows a transaction that the stream has received.
//!
//! The server sends a COMMIT or PREPARE as soon as it is flushed. Other sessions see it later, after
//! any synchronous standby has confirmed it. Until then its new tables and types look like dropped ones.

use crate::limits::{VISIBILITY_POLL, VISIBILITY_WAIT, VISIBILITY_WAIT_AS_STANDBY};
use crate::postgres::check::matches_untorn;
use crate::postgres::decoding::ddl_watch::{Phase, SentTransaction};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::{Failure, Sql, Target};

/// A transaction holds this lock until it is visible. Once prepared, it has no process.
const XID_LOCK: &str = "
    SELECT pid IS NULL, pg_catalog.current_setting('synchronous_standby_names') FROM pg_catalog.pg_locks
    WHERE transactionid = $1::text::xid AND mode = 'ExclusiveLock' AND granted";

#[derive(Default)]
pub(crate) struct VisibilityWait(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last transaction and when its wait began. The stream's calls are canceled and repeated.
    awaited: Option<(SentTransaction, Instant)>,
    is_overdue: bool,
}

impl VisibilityWait {
    /// Waits until other sessions see the transaction in its phase. Returns whether it has ended.
    pub(super) async fn wait(
        &self,
        sql: &mut Sql,
        transaction: SentTransaction,
    ) -> Result<bool, Failure> {
        let (xid, started_at) = (transaction.xid.to_string(), self.started_at(transaction));
        let has_ended = loop {
            let locks = sql.query(XID_LOCK, &[&xid]).await?;
            let Some(lock) = locks.first() else { break true };
            let (is_prepared, standbys): (bool, &str) = (lock.get(0), lock.get(1));
            let waited = started_at.elapsed();
            match transaction.phase {
                Phase::InProgress => break false,
                Phase::Prepared if is_prepared => break false,
                // It may be waiting for this very stream.
                _ if waited >= VISIBILITY_WAIT_AS_STANDBY && matches_untorn(standbys) => {
                    break false;
                }
                _ if waited < VISIBILITY_WAIT => sleep(VISIBILITY_POLL).await,
                _ => {
                    self.0.lock().is_overdue = true;
                    sleep(VISIBILITY_WAIT / 4).await;
                }
            }
        };
        self.0.lock().is_overdue = false;
        Ok(has_ended)
    }

    fn started_at(&self, transaction: SentTransaction) -> Instant {
        let awaited = &mut self.0.lock().awaited;
        awaited.take_if(|(last, _)| *last != transaction);
        awaited.get_or_insert((transaction, Instant::now())).1
    }

    /// Reports a wait that takes too long.
    pub(crate) fn problem(&self, target: &Target) -> Option<Problem> {
        let state = self.0.lock();
        let (SentTransaction { xid, .. }, _) = state.awaited.filter(|_| state.is_overdue)?;
        let message = format!("transaction {xid} may change the schema, and is not visible yet");
        let problem = target.label().problem(Kind::SourceWaitsForStandby, message);
        Some(problem.with_remedy("start the standbys in synchronous_standby_names"))
    }
}
