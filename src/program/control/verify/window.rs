//! The waits that relate a snapshot of the source servers to read points of the replica.
//!
//! Before reading the servers, a verification waits for their open transactions to end. Afterward,
//! it waits until the replica shows everything that the servers returned. [`super::settle`]
//! explains why both waits are needed.

use super::error::VerifyError;
use crate::limits::VERIFY_WAIT;
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_api::leader::StreamState;
use untorn_api::source::Source;
use untorn_applier::{Inspector, Reader};
use untorn_core::coordinator::{Coordinator, ReadPoint, TableCopy};
use untorn_core::record::{HybridTime, OpId, SourceTabletId, TransactionId};

/// How often a condition is polled while waiting for it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running applier and its servers.
#[derive(Clone)]
pub(super) struct ComparedServers {
    pub(super) inspector: Inspector,
    pub(super) reader: Reader,
    pub(super) sources: Vec<Arc<dyn Source>>,
}

/// The replica's progress in catching up to a set of positions.
enum CatchUp {
    /// This stream has not reached its position yet.
    Behind(SourceTabletId, String),
    /// All streams have reached their positions. Any transaction up to there that is still
    /// undecided has at most this ID.
    Received(Option<TransactionId>),
    /// Everything up to the positions is decided. Carries the greatest hybrid time decided.
    Decided(HybridTime),
}

impl ComparedServers {
    /// Runs a query on the coordinator's state.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator) -> T + Send + 'static,
    ) -> Result<T, VerifyError> {
        let result = self.inspector.query(|coordinator, _| query(coordinator)).await;
        result.map_err(|error| VerifyError::NotReady(error.to_string()))
    }

    /// Returns the safe read point, at which a prefix of the decided transactions is visible.
    pub(super) fn safe(&self) -> Result<ReadPoint, VerifyError> {
        self.reader.safe().map_err(|error| VerifyError::NotReady(error.to_string()))
    }

    /// Returns the name of a stream whose rows of this table are not visible yet, because the
    /// stream is copying the table, is backfilling a column or is rejoining.
    pub(super) async fn copying_stream(&self, table: &str) -> Result<Option<String>, VerifyError> {
        let table = table.to_owned();
        let position = self.safe()?.position;
        let findings = self.inspector.row_findings();
        let backfilled = findings.backfills.iter().find(|it| it.name == table).map(|it| it.stream);
        self.query(move |coordinator| {
            let state = coordinator.state();
            let running = |copy: &TableCopy| copy.table == table && !copy.is_complete();
            let mut live = state.commits.streams.iter().filter(|stream| !stream.left);
            let copied = live
                .find(|stream| state.copies(stream.stream).iter().any(running))
                .map(|stream| stream.stream);
            let stream = copied.or(backfilled).or_else(|| state.unreadable(&table, position));
            stream.map(|stream| state.stream_name(stream).to_owned())
        })
        .await
    }

    /// Waits until every transaction that is now open on the servers has finished. Returns `false`
    /// if that takes longer than `timeout`.
    pub(super) async fn wait_for_open_transactions(
        &self,
        timeout: Duration,
    ) -> Result<bool, VerifyError> {
        let waits = self.sources.iter().map(|source| async move {
            // After a commit of our own, every transaction that was open has an XID below `next`.
            source.nudge().await?;
            let (_, next) = source.open_transactions().await?;
            let started_at = Instant::now();
            loop {
                let (oldest, _) = source.open_transactions().await?;
                if oldest >= next {
                    return Ok(true);
                }
                if started_at.elapsed() > timeout {
                    return Ok::<_, VerifyError>(false);
                }
                sleep(POLL_INTERVAL.max(started_at.elapsed() / 16)).await;
            }
        });
        Ok(try_join_all(waits).await?.into_iter().all(|finished| finished))
    }

    /// Waits until everything that is now visible on the servers is visible on the replica, and
    /// returns a read point that includes it.
    pub(super) async fn wait_for_catch_up(&self) -> Result<ReadPoint, VerifyError> {
        let positions = self.sources.iter().map(|source| async move {
            // After a commit of our own, the flush position also covers other sessions'
            // asynchronous commits.
            source.nudge().await?;
            let flushed = source.flushed().await?.unwrap_or(OpId::ZERO);
            Ok::<_, VerifyError>((source.name().to_owned(), flushed))
        });
        let positions = Arc::new(try_join_all(positions).await?);
        let started_at = Instant::now();
        let time = self.wait_until_decided(positions, started_at).await?;

        // Readers see those decisions only once safe time has reached them.
        loop {
            let safe = self.safe()?;
            if safe.time >= time {
                return Ok(safe);
            }
            self.check_timeout(started_at, "the newest decision is not durable")?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until everything that was committed up to these positions is decided, and returns the
    /// greatest hybrid time decided.
    async fn wait_until_decided(
        &self,
        positions: Arc<Vec<(String, OpId)>>,
        started_at: Instant,
    ) -> Result<HybridTime, VerifyError> {
        let mut upto = None;
        loop {
            let targets = Arc::clone(&positions);
            let progress = self
                .query(move |coordinator| catch_up_progress(coordinator, &targets, upto))
                .await?;
            match progress {
                CatchUp::Decided(time) => return Ok(time),
                CatchUp::Received(last) => upto = last,
                CatchUp::Behind(stream, name) => {
                    if let StreamState::Stopped { cause } =
                        self.inspector.stream_state(stream, &name)
                    {
                        return Err(VerifyError::NotReady(format!("{name} has stopped: {cause}")));
                    }
                }
            }
            self.check_timeout(started_at, "the streams have not caught up with their servers")?;
            sleep(POLL_INTERVAL).await;
        }
    }

    fn check_timeout(&self, started_at: Instant, what: &str) -> Result<(), VerifyError> {
        if started_at.elapsed() < VERIFY_WAIT {
            return Ok(());
        }
        Err(VerifyError::NotReady(format!(
            "timed out after {} s: {what}; see untorn status",
            VERIFY_WAIT.as_secs()
        )))
    }
}

/// Checks whether every stream has passed its position, and everything committed by then is
/// decided.
///
/// Once all streams have passed, the only transactions that can still be missing are the undecided
/// ones with a Commit record. `CatchUp::Received` returns the greatest ID among them, which the
/// caller passes back as `upto`. Greater IDs are then ignored, because under constant load some
/// newer transaction is always undecided.
fn catch_up_progress(
    coordinator: &Coordinator,
    positions: &[(String, OpId)],
    upto: Option<TransactionId>,
) -> CatchUp {
    let state = coordinator.state();
    let is_behind =
        |(name, at): &&(String, OpId)| coordinator.head(name).is_none_or(|head| head < *at);
    if upto.is_none()
        && let Some((name, _)) = positions.iter().find(is_behind)
    {
        let stream =
            state.stream_named(name).map_or_else(SourceTabletId::default, |record| record.stream);
        return CatchUp::Behind(stream, name.clone());
    }

    let undecided = state.commits.undecided.iter().map(|(_, id)| *id);
    match undecided.filter(|id| upto.is_none_or(|upto| *id <= upto)).max() {
        None => CatchUp::Decided(state.commits.last_time),
        last => CatchUp::Received(upto.or(last)),
    }
}
