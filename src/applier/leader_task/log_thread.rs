//! The thread that owns the transaction log. Log engines block, and allow only one caller at a
//! time.

use super::log_stall::LogStall;
use crate::exit::ExitReason;
use crate::limits::RETRY_LAST_MS;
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
        let is_last = event.is_err();
        if events.send(event.unwrap_or_else(LogEvent::Exited)).await.is_err() || is_last {
            return;
        }
    }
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
    let mut backoff = new_backoff(epoch);
    let started_at = Instant::now();
    let record_append = || {
        counter!(LOG_APPENDS).increment(1);
        histogram!(LOG_APPEND_SECONDS).record(started_at.elapsed().as_secs_f64());
    };
    loop {
        let error = match log.append(position, epoch, entry.clone()).await {
            Err(LogError::Indeterminate(_)) if planted(Bug::UnknownAppendCounts) => return Ok(()),
            Ok(_) => {
                record_append();
                return Ok(());
            }
            Err(error) => error,
        };
        stall.failed(&error);
        match &error {
            LogError::Conflict { .. } => counter!(LOG_CONFLICTS).increment(1),
            LogError::Fenced { .. } => counter!(LOG_FENCED).increment(1),
            LogError::Indeterminate(_) => counter!(LOG_INDETERMINATE).increment(1),
            LogError::Unavailable(_)
            | LogError::Damaged(_)
            | LogError::Poisoned(_)
            | LogError::Unusable(_) => {}
        }
        let happened = match &error {
            // The position may contain this same entry, from an earlier attempt that got no
            // response.
            LogError::Conflict { .. } | LogError::Indeterminate(_) => {
                match read_back(log, position, epoch, &entry).await {
                    Ok(AppendOutcome::Stored) => {
                        record_append();
                        return Ok(());
                    }
                    Ok(AppendOutcome::NotStored) => Some(false),
                    Ok(AppendOutcome::Pending) => None,
                    Err(error) => match ExitReason::from_log_error(&error) {
                        Some(exit) => return Err(exit),
                        // The conflict may be with this same entry, so it is not fatal until the
                        // position has been read back.
                        None => {
                            warn!(%position, %error, "the append is tried again");
                            tokio::time::sleep(backoff.next_wait()).await;
                            continue;
                        }
                    },
                }
            }
            _ => None,
        };
        if happened == Some(false) {
            return Err(ExitReason::Fenced(format!("the log holds another entry at {position}")));
        }
        match ExitReason::from_log_error(&error) {
            Some(exit) => return Err(exit),
            None => warn!(%position, %error, "the append is tried again"),
        }
        tokio::time::sleep(backoff.next_wait()).await;
    }
}

async fn store_snapshot(
    log: &mut dyn TransactionLog,
    epoch: Epoch,
    snapshot: Snapshot,
    stall: &LogStall,
) -> Result<(), ExitReason> {
    let position = snapshot.position;
    let mut backoff = new_backoff(epoch);
    loop {
        let stored = match log.write_snapshot(epoch, snapshot.clone()).await {
            Ok(()) => log.trim(epoch, position).await,
            Err(error) => Err(error),
        };
        let Err(error) = stored else { return Ok(()) };
        stall.failed(&error);
        match ExitReason::from_log_error(&error) {
            Some(exit) => return Err(exit),
            None => warn!(%position, %error, "the snapshot is tried again"),
        }
        tokio::time::sleep(backoff.next_wait()).await;
    }
}

fn new_backoff(epoch: Epoch) -> Backoff {
    Backoff::new(
        Duration::from_millis(RETRY_FIRST_MS),
        Duration::from_millis(RETRY_LAST_MS),
        epoch.0,
    )
}
