//! Reads and replays a transaction log, regardless of who owns it.
//!
//! Replaying rebuilds the coordinator from the newest snapshot and the entries after it. It writes
//! nothing, so standbys and `untorn log` use it as well as a leader that takes over.

use super::moved_entry::MovedEntry;
use untorn_api::txn_log::{LogError, LogRecord, Opened, TransactionLog};
use untorn_core::coordinator::{Coordinator, Entry, Settings};
use untorn_core::limits::ENTRY_BYTES;
use untorn_core::record::LogPosition;
use untorn_core::record::codec::CodecError;

/// Why a transaction log could not be read or taken over.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("{0}")]
    Log(#[from] LogError),
    /// An entry or snapshot cannot be decoded.
    #[error("could not decode {at}: {error}")]
    Codec { at: LogPosition, error: CodecError },
    /// An entry is missing.
    #[error("the log is damaged: it ends at {last}, but entry {at} is missing")]
    Missing {
        /// The requested position.
        at: LogPosition,
        /// The last position that the log reported when it was opened.
        last: LogPosition,
    },
    /// The log has moved to another location.
    #[error(
        "it has moved to {0}: specify that location in [log]. If `untorn log copy` was \
         interrupted, run it again first"
    )]
    Moved(String),
}

/// The state of a transaction log, as far as it has been replayed.
pub struct ReplayedLog {
    pub coordinator: Coordinator,
    /// The log's ID, highest epoch and last position when it was last queried.
    pub opened: Opened,
    /// The position of the snapshot that the replay started from; 0 if there was none.
    pub base: LogPosition,
    /// The size of that snapshot in bytes.
    pub(crate) snapshot_bytes: usize,
    /// The size of the entries after the snapshot. Both sizes determine when the next snapshot is
    /// due.
    pub(crate) bytes: usize,
    /// The entry that ended the log, if it has moved. Later entries are ignored.
    pub moved: Option<MovedEntry>,
    /// The last replayed record, which `is_prefix_of` compares with the log.
    last: Option<LogRecord>,
}

impl ReplayedLog {
    /// Replays the log to its end. An earlier replay of the same log avoids reading that part
    /// again.
    pub async fn replay(
        log: &mut dyn TransactionLog,
        opened: Opened,
        settings: &Settings,
        earlier: Option<Self>,
    ) -> Result<Self, RecoveryError> {
        let mut replayed = match earlier {
            Some(earlier) if earlier.is_prefix_of(log, &opened).await? => {
                Self { opened, ..earlier }
            }
            stale => {
                // The stale state is freed first, so that two are never in memory together.
                drop(stale);
                Self::from_snapshot(log, opened, settings).await?
            }
        };
        replayed.replay_remaining(log, |_, _, _| Ok::<_, RecoveryError>(())).await?;
        Ok(replayed)
    }

    /// Restores the log's newest snapshot, without the entries after it.
    pub async fn from_snapshot(
        log: &mut dyn TransactionLog,
        opened: Opened,
        settings: &Settings,
    ) -> Result<Self, RecoveryError> {
        let snapshot = log.read_snapshot().await?;
        let state = snapshot.as_ref().map(|snapshot| (snapshot.position, &snapshot.state[..]));
        let base = snapshot.as_ref().map_or(LogPosition(0), |snapshot| snapshot.position);
        let snapshot_bytes = snapshot.as_ref().map_or(0, |snapshot| snapshot.state.len());
        let coordinator = Coordinator::restore(settings.clone(), state)
            .map_err(|error| RecoveryError::Codec { at: base, error })?;
        Ok(Self { coordinator, opened, base, snapshot_bytes, bytes: 0, moved: None, last: None })
    }

    /// The last position that has been replayed.
    pub fn position(&self) -> LogPosition {
        self.coordinator.state().commits.position
    }

    /// Whether the log has had a replica. Tablets are bound to a log before any slot is created.
    pub fn has_replica(&self) -> bool {
        self.coordinator.state().commits.streams.iter().any(|stream| stream.slot.is_some())
    }

    /// Replays up to the log's end or the entry that says it has moved, and passes each entry to
    /// `each` with the resulting state.
    pub async fn replay_remaining<E: From<RecoveryError>>(
        &mut self,
        log: &mut dyn TransactionLog,
        mut each: impl FnMut(&LogRecord, &Entry, &Coordinator) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut page = Vec::new().into_iter();
        while self.moved.is_none() && self.position() < self.opened.last {
            let at = self.position().next();
            if page.as_slice().is_empty() {
                page = log.read(at, ENTRY_BYTES).await.map_err(RecoveryError::from)?.into_iter();
            }

            // Positions are consecutive, so a gap or an early end means that the log is damaged.
            let record = page.next().filter(|record| record.position == at);
            let record = record.ok_or(RecoveryError::Missing { at, last: self.opened.last })?;
            let codec = |error| RecoveryError::Codec { at, error };
            self.moved = MovedEntry::decode(&record.entry).map_err(codec)?;
            if self.moved.is_none() {
                let entry = Entry::decode(&record.entry).map_err(codec)?;
                self.coordinator.handle_replayed(&entry).map_err(codec)?;
                each(&record, &entry, &self.coordinator)?;
            }
            self.bytes += record.entry.len();
            self.last = Some(record);
        }
        Ok(())
    }

    /// Returns `self`, or an error if the log has moved.
    pub fn check_not_moved(self) -> Result<Self, RecoveryError> {
        match self.moved {
            Some(moved) => Err(RecoveryError::Moved(moved.to)),
            None => Ok(self),
        }
    }

    /// Whether this replay can be continued, because the log still contains every replayed entry.
    ///
    /// That is not so if the log has been restored from a backup. Nor is the replay trusted once
    /// its entries have been trimmed: a fenced owner can write to a trimmed position, so what was
    /// read there may never have been part of the log.
    async fn is_prefix_of(
        &self,
        log: &mut dyn TransactionLog,
        opened: &Opened,
    ) -> Result<bool, LogError> {
        if opened.log_id != self.opened.log_id || opened.last < self.position() {
            return Ok(false);
        }
        let is_same = async {
            // This read fails with a conflict if the first replayed entry has been trimmed.
            log.read(self.base.next(), 1).await?;
            let Some(last) = &self.last else { return Ok(true) };
            Ok(log.read(last.position, 1).await?.first() == Some(last))
        };
        match is_same.await {
            Err(LogError::Conflict { .. }) => Ok(false),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_api::txn_log::Snapshot;
    use untorn_core::coordinator::Item;
    use untorn_core::record::{Epoch, HybridTime, SourceTabletId};
    use untorn_txn_log::MemoryLog;

    /// Appends an entry in which a stream joins.
    async fn join(log: &mut MemoryLog, name: &str) {
        let Opened { epoch, last, .. } = log.open("owner").await.unwrap();
        let item = Item::StreamJoined {
            stream: SourceTabletId(last.0 as u32),
            name: name.into(),
            at: HybridTime::MIN,
        };
        let entry = Entry { epoch, position: last.next(), items: vec![item], ..Entry::default() };
        log.append(entry.position, epoch, entry.encode().unwrap().into()).await.unwrap();
    }

    async fn replay(log: &mut MemoryLog, earlier: Option<ReplayedLog>) -> ReplayedLog {
        let opened = Opened { log_id: "one".into(), ..log.inspect().await.unwrap().unwrap() };
        ReplayedLog::replay(log, opened, &Settings::default(), earlier).await.unwrap()
    }

    fn names(replayed: &ReplayedLog) -> String {
        replayed
            .coordinator
            .state()
            .commits
            .streams
            .iter()
            .map(|stream| stream.name.as_str())
            .collect()
    }

    #[tokio::test]
    async fn a_replay_continues_until_its_entries_are_trimmed() {
        let mut log = MemoryLog::default();
        join(&mut log, "a").await;
        let mut first = Box::pin(replay(&mut log, None)).await;
        let (position, state) = first.coordinator.snapshot().unwrap();
        join(&mut log, "b").await;
        log.write_snapshot(Epoch(2), Snapshot { position, state: state.into() }).await.unwrap();
        let second = Box::pin(replay(&mut log, Some(first))).await;
        assert_eq!((names(&second), second.base), ("ab".into(), LogPosition(0)));
        log.trim(Epoch(2), position).await.unwrap();
        let third = Box::pin(replay(&mut log, Some(second))).await;
        assert_eq!((names(&third), third.base), ("ab".into(), position));
    }

    #[tokio::test]
    async fn a_replay_of_lost_entries_is_discarded() {
        let mut log = MemoryLog::default();
        let mut restored = MemoryLog::default();
        join(&mut log, "a").await;
        join(&mut restored, "x").await;
        join(&mut restored, "y").await;
        let earlier = Box::pin(replay(&mut log, None)).await;
        let longer = Box::pin(replay(&mut restored, Some(earlier))).await;
        assert_eq!(names(&longer), "xy");
        assert_eq!(names(&Box::pin(replay(&mut log, Some(longer))).await), "a");
    }
}
