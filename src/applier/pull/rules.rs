//! A puller's part in rule "rules first": it reports a run only once its source's access rules have
//! been read.
//!
//! The replica applies decisions in the order of the log, so waiting there for one source would
//! delay the rows of all. The run is kept even after the server is lost, because a promotion needs
//! it.

use super::puller::{Puller, drain_requested, puller_id};
use crate::exit::SessionError;
use crate::limits::{LOST_STREAM_DRAIN, RULES_RETRY_INTERVAL};
use futures::future::{BoxFuture, OptionFuture};
use tokio::time::sleep;
use tracing::warn;
use untorn_api::leader::{StreamOpened, StreamState};
use untorn_api::tablet::schema::SchemaFollower;
use untorn_core::coordinator::Report;
use untorn_core::record::SourceBatch;

/// The transactions of a run.
#[derive(Default)]
pub(super) struct RunXids {
    committed: Vec<u32>,
    /// Those whose branches open in the run. Some of them have committed too.
    opened: Vec<u32>,
}

impl RunXids {
    pub(super) fn add(&mut self, batch: &SourceBatch) {
        self.committed.extend(&batch.committed);
        self.opened.extend(batch.xids.iter().map(|(_, xid)| *xid));
        self.opened.extend(batch.adopted.iter().map(|origin| origin.xid));
    }
}

/// The reading of the access rules for the last run that was taken.
#[derive(Default)]
pub(super) struct RulesReading<'a> {
    /// Returns whether it has reported the stream as waiting.
    pub(super) job: OptionFuture<BoxFuture<'a, Result<bool, SessionError>>>,
    is_busy: bool,
    /// The run's report, if the run is stored already.
    withheld: Option<Report>,
}

impl<'a> RulesReading<'a> {
    /// Begins the reading for a run that ends at this WAL position, and has these transactions.
    pub(super) fn begin(
        &mut self,
        puller: &'a Puller,
        opened: &'a StreamOpened,
        follower: &'a dyn SchemaFollower,
        upto: u64,
        xids: RunXids,
    ) {
        let job: BoxFuture<'a, Result<bool, SessionError>> = Box::pin(async move {
            tokio::select! {
                biased;
                result = read(puller, opened, follower, upto, &xids) => result,
                error = give_up_at_shutdown(puller) => Err(error),
            }
        });
        self.job = Some(job).into();
        self.is_busy = true;
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Returns the report if it may be sent now, and otherwise keeps it until [`Self::end`].
    pub(super) fn admit(&mut self, report: Report) -> Option<Report> {
        self.withheld = Some(report);
        if self.is_busy { None } else { self.withheld.take() }
    }

    /// Finishes the reading, and returns the report that has waited for it.
    pub(super) fn end(&mut self) -> Option<Report> {
        std::mem::take(self).withheld
    }
}

/// Repeats the reading until it succeeds. Returns whether it has failed before that.
async fn read(
    puller: &Puller,
    opened: &StreamOpened,
    follower: &dyn SchemaFollower,
    upto: u64,
    xids: &RunXids,
) -> Result<bool, SessionError> {
    let stream = &puller.context.name;
    let mut has_failed = false;
    while let Err(cause) = follower.read_rules(stream, upto, &xids.committed, &xids.opened).await {
        if !has_failed {
            warn!(parent: None, %stream, %cause, "the stream is waiting");
        }
        has_failed = true;
        puller.report_state(puller_id(opened), StreamState::Waiting { cause }).await?;
        sleep(RULES_RETRY_INTERVAL).await;
    }
    Ok(has_failed)
}

/// Keeps a shutdown from waiting for the source, which will send the run again.
async fn give_up_at_shutdown(puller: &Puller) -> SessionError {
    let mut draining = puller.draining.clone();
    drain_requested(&mut draining).await;
    sleep(LOST_STREAM_DRAIN).await;
    SessionError::Retry("the access rules could not be read before the shutdown".into())
}
