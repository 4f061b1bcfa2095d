//! The thread that owns the transaction log. Log engines block, and allow only one caller at a
//! time.
//!
//! The leader's task sends `LogCommand`s and receives `LogEvent`s, so it keeps handling reports
//! during a write. Transient errors are retried here without a limit. The leader learns only that a
//! write is durable, or that the log is lost.

use super::log_stall::LogStall;
use crate::exit::ExitReason;
use crate::limits::LOG_RETRY_LAST_MS;
use ::metrics::{counter, histogram};
use bytes::Bytes;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tracing::warn;
use untorn_api::limits::RETRY_FIRST_MS;
use untorn_api::metrics::{
    LOG_APPEND_SECONDS, LOG_APPENDS, LOG_CONFLICTS, LOG_FENCED, LOG_INDETERMINATE,
};
use untorn_api::txn_log::{AppendOutcome, LogError, Snapshot, TransactionLog, read_back};
use untorn_core::flow::Backoff;
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{Epoch, LogPosition};

/// A command for the log thread. Commands run in order.
#[derive(Debug)]
pub(crate) enum LogCommand {
    Append {
        position: LogPosition,
        entry: Bytes,
    },
    /// Stores a snapshot, then trims the entries that it covers.
    Snapshot(Snapshot),
}

/// The result of a command.
#[derive(Debug)]
pub(crate) enum LogEvent {
    /// The entry at this position is durable.
    Durable(LogPosition),
    /// The snapshot is durable.
    SnapshotStored,
    /// See [`TransactionLog::needs_snapshot`].
    SnapshotNeeded,
    /// This owner can no longer use the log.
    Exited(ExitReason),
}

/// Runs commands until the channel closes or the log is lost.
pub(crate) async fn run(
    mut log: Box<dyn TransactionLog>,
    epoch: Epoch,
    mut commands: mpsc::Receiver<LogCommand>,
    events: mpsc::Sender<LogEvent>,
    stall: &LogStall,
) {
    let mut needs_snapshot = false;
    while let Some(command) = commands.recv().await {
        stall.begin();
        let event = match command {
            LogCommand::Append { position, entry } => {
                append(log.as_mut(), epoch, position, entry, stall)
                    .await
                    .map(|()| LogEvent::Durable(position))
            }
            LogCommand::Snapshot(snapshot) => store_snapshot(log.as_mut(), epoch, snapshot, stall)
                .await
                .map(|()| LogEvent::SnapshotStored),
        };
        stall.end();
        let is_log_lost = event.is_err();
        let sent = events.send(event.unwrap_or_else(LogEvent::Exited)).await;
        if sent.is_err() || is_log_lost {
            return;
        }

        // Request a snapshot only when the flag changes. It stays set until the snapshot is stored,
        // and the appends in between must not each request another.
        let needed_before = needs_snapshot;
        needs_snapshot = log.needs_snapshot();
        if needs_snapshot && !needed_before {
            events.send(LogEvent::SnapshotNeeded).await.ok();
        }
    }
}

/// Returns the delays between retries. The epoch only seeds their jitter.
fn log_backoff(epoch: Epoch) -> Backoff {
    let first = Duration::from_millis(RETRY_FIRST_MS);
    let last = Duration::from_millis(LOG_RETRY_LAST_MS);
    Backoff::new(first, last, epoch.0)
}

/// Appends until the outcome is known. An append without a response is repeated at the same
/// position. Whichever attempt succeeds, the entry is stored once, and no other entry may take its
/// position (rule "known outcome").
async fn append(
    log: &mut dyn TransactionLog,
    epoch: Epoch,
    position: LogPosition,
    entry: Bytes,
    stall: &LogStall,
) -> Result<(), ExitReason> {
    let mut backoff = log_backoff(epoch);
    let started_at = Instant::now();
    let record_append = || {
        counter!(LOG_APPENDS).increment(1);
        histogram!(LOG_APPEND_SECONDS).record(started_at.elapsed().as_secs_f64());
    };
    loop {
        let Err(mut error) = log.append(position, epoch, entry.clone()).await else {
            record_append();
            return Ok(());
        };
        if planted(Bug::UnknownAppendCounts) && matches!(error, LogError::Indeterminate(_)) {
            return Ok(());
        }
        stall.record_error(&error);
        count_error(&error);

        // The position may contain this same entry, from an earlier attempt that got no response.
        if matches!(error, LogError::Conflict { .. } | LogError::Indeterminate(_)) {
            match read_back(log, position, epoch, &entry).await {
                Ok(AppendOutcome::Stored) => {
                    record_append();
                    return Ok(());
                }
                Ok(AppendOutcome::NotStored) => {
                    let cause = format!("the transaction log has a different entry at {position}");
                    return Err(ExitReason::Fenced(cause));
                }
                // The position is still empty, but an earlier attempt may yet fill it.
                Ok(AppendOutcome::Pending) => {}
                // The conflict may be with this same entry, so it is not fatal until the position
                // has been read back.
                Err(read_error) => error = read_error,
            }
        }

        match ExitReason::from_log_error(&error) {
            Some(exit) => return Err(exit),
            None => warn!(%position, %error, "could not append to the transaction log; retrying"),
        }
        tokio::time::sleep(backoff.next_wait()).await;
    }
}

fn count_error(error: &LogError) {
    match error {
        LogError::Conflict { .. } => counter!(LOG_CONFLICTS).increment(1),
        LogError::Fenced { .. } => counter!(LOG_FENCED).increment(1),
        LogError::Indeterminate(_) => counter!(LOG_INDETERMINATE).increment(1),
        LogError::Unavailable(_)
        | LogError::Damaged(_)
        | LogError::Poisoned(_)
        | LogError::Unusable(_) => {}
    }
}

/// Stores a snapshot and trims the entries that it covers. Repeats both after a transient error.
async fn store_snapshot(
    log: &mut dyn TransactionLog,
    epoch: Epoch,
    snapshot: Snapshot,
    stall: &LogStall,
) -> Result<(), ExitReason> {
    let position = snapshot.position;
    let mut backoff = log_backoff(epoch);
    loop {
        let stored = match log.write_snapshot(epoch, snapshot.clone()).await {
            Ok(()) => log.trim(epoch, position).await,
            Err(error) => Err(error),
        };
        let Err(error) = stored else { return Ok(()) };
        stall.record_error(&error);
        match ExitReason::from_log_error(&error) {
            Some(exit) => return Err(exit),
            None => {
                warn!(
                    %position,
                    %error,
                    "could not store a snapshot in the transaction log; retrying"
                )
            }
        }
        tokio::time::sleep(backoff.next_wait()).await;
    }
}
