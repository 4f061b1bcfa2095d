//! Waits until the catalog shows a transaction that the stream has received.
//!
//! The server sends a COMMIT or PREPARE as soon as it is flushed. Other sessions see it later, after
//! any synchronous standby has confirmed it. Until then its new tables and types look like dropped ones.

use crate::limits::{VISIBILITY_POLL, VISIBILITY_WAIT};
use crate::postgres::check::matches_untorn;
use crate::postgres::decoding::ddl_watch::{Phase, SentTransaction};
use crate::postgres::error::SourceFailure;
use tokio::time::{Instant, sleep};
use untorn_api::source::SourceError;
use untorn_core::problem::{Kind, Server};
use untorn_pg_client::Sql;

/// A transaction holds this lock until it is visible. Once prepared, it has no process.
const XID_LOCK: &str = "
    SELECT pid IS NULL, pg_catalog.current_setting('synchronous_standby_names') FROM pg_catalog.pg_locks
    WHERE transactionid = $1::text::xid AND mode = 'ExclusiveLock' AND granted";

/// Keeps the deadline, because the stream's calls are canceled and repeated.
#[derive(Default)]
pub(super) struct VisibilityWait(Option<(SentTransaction, Instant)>);

impl VisibilityWait {
    /// Waits until other sessions see the transaction in its phase. Returns whether it has ended.
    pub(super) async fn wait(
        &mut self,
        sql: &mut Sql,
        server: &Server,
        transaction: SentTransaction,
    ) -> Result<bool, SourceError> {
        self.0.take_if(|(awaited, _)| *awaited != transaction);
        let (_, deadline) = *self.0.get_or_insert((transaction, Instant::now() + VISIBILITY_WAIT));
        let xid = transaction.xid.to_string();
        loop {
            let locks = sql.query(XID_LOCK, &[&xid]).await;
            let locks = locks.map_err(|failure| failure.to_source_error(server))?;
            let Some(lock) = locks.first() else { return Ok(true) };
            let (is_prepared, standbys): (bool, &str) = (lock.get(0), lock.get(1));
            match transaction.phase {
                Phase::InProgress => return Ok(false),
                Phase::Prepared if is_prepared => return Ok(false),
                _ if Instant::now() < deadline => sleep(VISIBILITY_POLL).await,
                // It may be waiting for this very stream.
                _ if matches_untorn(standbys) => return Ok(false),
                _ => break,
            }
        }
        let message = format!("transaction {xid} has changed the schema, but is not visible yet");
        let problem = server.problem(Kind::SourceUnavailable, message);
        Err(SourceError::Retry(problem.with_remedy("check the server's synchronous standbys")))
    }
}
