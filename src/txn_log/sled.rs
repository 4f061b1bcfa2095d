//! The sled engine: the embedded default, for one process at a time.
//!
//! **Syncing.** sled's `flush` waits for its writes with `sync_file_range`, which syncs neither the
//! file's metadata nor the disk's cache, so a power failure could lose acknowledged entries. Every
//! flush is therefore followed by an `fdatasync` of the `db` file, and every file and directory is
//! synced once at open. sled stores large pages in separate files that it never syncs, so values
//! are limited to [`SLED_VALUE_BYTES`], and longer ones are split into parts.
//!
//! **Write order.** sled recovers a prefix of the writes, in order. Parts are therefore written
//! first, and the key that commits them last: part 0 for an entry, `p` for a snapshot (the module
//! `format` lists the keys). Batches are not used, because sled deadlocks on a batch that is larger
//! than its segment size.
//!
//! **Deleting** costs as much as writing, so it is spread over the following appends and shares
//! their syncs: removing everything at once would delay decisions by half a second. Anything left
//! over at shutdown is removed at the next open.

mod format;

use super::handle::Handle;
use super::head::{Head, Page};
use super::owner::{DirLock, create_durably};
use super::witness::WitnessFile;
use crate::limits::{SLED_CACHE_BYTES, SLED_UNSYNCED_BYTES, SLED_VALUE_BYTES};
use ::sled::{Db, IVec};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use format::{
    ENTRIES, EntryRecord, FORMAT_VERSION, HEAD, HeadRecord, RESTORING, SNAPSHOT, STATES,
    SnapshotRecord, TRIMMED, key, key_number, part_count, split_into_parts,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use untorn_api::limits::OWNER_WAIT_MS;
use untorn_api::txn_log::{LogError, LogRecord, Opened, Snapshot, TransactionLog};
use untorn_core::record::codec::{self, CodecError};
use untorn_core::record::{Epoch, LogPosition};

/// A log in a sled database.
pub struct SledLog {
    dir: PathBuf,
    handle: Handle<SledStore>,
}

impl SledLog {
    /// Creates a handle for a log in this dedicated directory. Nothing is accessed before `open`.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), handle: Handle::Closed }
    }

    /// Runs a call on the store, after opening and recovering the store if necessary. `owner` is
    /// the name to write into the directory's lock file.
    fn with_recovered<T>(
        &mut self,
        owner: &str,
        call: impl FnOnce(&mut SledStore) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        let dir = &self.dir;
        self.handle.open_with(
            || catch_panic(dir, || SledStore::open(dir, owner)),
            |store| catch_panic(dir, || store.recover()),
            call,
        )
    }
}

/// An open database. No other process can write to it, so its head is kept in memory.
struct SledStore {
    dir: PathBuf,
    head: Head,
    snapshot: Option<SnapshotRecord>,
    /// Bytes written since the last sync.
    unsynced: usize,
    /// The first and last keys of obsolete ranges that are waiting to be removed.
    obsolete: VecDeque<(Vec<u8>, Vec<u8>)>,
    /// Records how far the log has advanced, to detect entries that sled drops silently.
    witness: WitnessFile,
    db: Db,
    /// sled's data file, for `fdatasync`.
    file: File,
    /// Dropped last, after sled has released the directory.
    _owner: DirLock,
}

impl SledStore {
    fn open(dir: &Path, owner: &str) -> Result<Self, LogError> {
        create_durably(dir).map_err(|e| poisoned(dir, &e))?;
        let owner = DirLock::acquire(dir, owner)?;

        // sled mistakes its own unfinished snapshot file for a complete one, and then fails to
        // open.
        for entry in fs::read_dir(dir).map_err(|e| poisoned(dir, &e))? {
            let path = entry.map_err(|e| poisoned(dir, &e))?.path();
            if path.extension().is_some_and(|extension| extension == "generating") {
                fs::remove_file(&path).map_err(|e| poisoned(dir, &e))?;
            }
        }

        let witness = WitnessFile::open(dir.join("witness"))?;
        let db = open_sled(dir)?;
        let file = File::open(dir.join("db")).map_err(|e| poisoned(dir, &e))?;
        Ok(Self {
            dir: dir.into(),
            head: Head::create(),
            snapshot: None,
            unsynced: 0,
            obsolete: VecDeque::new(),
            witness,
            db,
            file,
            _owner: owner,
        })
    }

    /// Loads the log, and makes it durable. The previous process may have died between a write and
    /// its sync.
    fn recover(&mut self) -> Result<(), LogError> {
        self.load()?;
        self.sync()?;
        sync_tree(&self.dir).map_err(|e| poisoned(&self.dir, &e))
    }

    /// Reads and validates all stored data. A torn last entry is removed; anything else that is
    /// incomplete is an error.
    fn load(&mut self) -> Result<(), LogError> {
        match self.get::<HeadRecord>(HEAD)? {
            Some(stored) => {
                self.head.log_id = stored.log_id;
                self.head.epoch = stored.epoch;
            }
            // A restore was interrupted before it wrote the head.
            None if self.get::<bool>(RESTORING)?.is_some() => self.remove_all()?,
            // The head is the first value written, so without it the database must be empty.
            None if !self.db.is_empty() => return Err(self.damaged("its head is missing")),
            None => {}
        }
        self.head.trimmed = self.get(TRIMMED)?.unwrap_or(LogPosition(0));
        self.snapshot = self.get(SNAPSHOT)?;
        self.head.snapshot = self.snapshot.as_ref().map(|stored| stored.position);

        // Everything is validated before the cleanup below, so that a damaged log is left as it
        // was.
        let torn = self.check_entries()?;
        let reached = self.head.snapshot.unwrap_or(LogPosition(0)).max(self.head.trimmed);
        if reached > self.head.last {
            return Err(self.damaged(&format!(
                "its last entry is {}, but it had reached {reached}",
                self.head.last
            )));
        }
        // Reading the snapshot verifies that all its parts are intact.
        self.read_state()?;
        self.witness.check(&self.head)?;

        // The data is valid. Finish any cleanup that the last shutdown interrupted.
        self.remove_entries(LogPosition(0), self.head.trimmed)?;
        if let Some(torn) = torn {
            self.remove_entries(torn, torn)?;
        }
        let number = self.snapshot.as_ref().map_or(0, |stored| stored.number);
        self.remove_snapshots_except(number)
    }

    /// Finds the last complete entry. Returns the position of a torn entry after it, if there is
    /// one.
    fn check_entries(&mut self) -> Result<Option<LogPosition>, LogError> {
        self.head.last = self.head.trimmed;
        let Some((last, _)) =
            self.db.scan_prefix([ENTRIES]).next_back().transpose().map_err(|e| self.failed(&e))?
        else {
            return Ok(None);
        };
        let last =
            key_number(&last).map(LogPosition).ok_or_else(|| self.damaged("invalid entry key"))?;

        // Read every entry that is not trimmed, which verifies its checksums.
        while self.head.last < last {
            let position = self.head.last.next();
            if self.get_entry(position)?.is_some() {
                self.head.last = position;
            } else if position == last {
                // The process or the machine stopped before all of its parts were written, so it
                // was never acknowledged.
                return Ok(Some(position));
            } else {
                return Err(self.damaged(&format!(
                    "entry {position} is missing, but there are entries up to {last}"
                )));
            }
        }
        Ok(None)
    }

    /// Durably increments the epoch, which makes the caller the log's owner.
    fn take_over(&mut self) -> Result<Opened, LogError> {
        let epoch = Epoch(self.head.epoch.0 + 1);
        self.put(HEAD, &HeadRecord { log_id: self.head.log_id.clone(), epoch })?;
        self.sync()?;
        self.head.epoch = epoch;
        self.witness.record(&self.head)?;
        Ok(self.head.opened())
    }

    /// Creates a log that has this ID and consists only of the snapshot.
    fn restore(&mut self, log_id: &str, epoch: Epoch, snapshot: &Snapshot) -> Result<(), LogError> {
        let head = self.head.restored(log_id, epoch, snapshot.position)?;
        // The marker is written first and the head last. After a crash in between, `load` finds the
        // marker without a head, and discards the partial restore.
        self.put(RESTORING, &true)?;
        self.put_state(snapshot)?;
        self.put(TRIMMED, &head.trimmed)?;
        self.put(HEAD, &HeadRecord { log_id: head.log_id.clone(), epoch: head.epoch })?;
        self.remove(&RESTORING.into())?;
        self.sync()?;
        self.head = head;
        self.witness.record(&self.head)
    }

    fn append(
        &mut self,
        expected: LogPosition,
        epoch: Epoch,
        entry: &Bytes,
    ) -> Result<LogPosition, LogError> {
        self.head.check_append(expected, epoch)?;
        let parts = part_count(entry);
        // Part 0 commits the entry, so it is written last.
        for (part, bytes) in split_into_parts(entry).rev() {
            self.put(&key(ENTRIES, expected.0, part), &EntryRecord { epoch, parts, bytes })?;
        }

        // Remove about two obsolete values for each value written. A trim makes obsolete the
        // entries and one snapshot, which is no larger than those entries. At this rate, both are
        // gone before the next snapshot.
        self.remove_some(2 * parts as usize + 1)?;
        self.sync()?;

        self.head.last = expected;
        self.witness.record(&self.head)?;
        Ok(expected)
    }

    fn read(&self, from: LogPosition, max_bytes: usize) -> Result<Vec<LogRecord>, LogError> {
        let mut position = self.head.check_read(from)?;
        let mut page = Page::new(max_bytes);
        while position <= self.head.last {
            let record = self.get_entry(position)?;
            let record =
                record.ok_or_else(|| self.damaged(&format!("entry {position} is missing")))?;
            if !page.push(record) {
                break;
            }
            position = position.next();
        }
        Ok(page.into_records())
    }

    fn write_snapshot(&mut self, epoch: Epoch, snapshot: &Snapshot) -> Result<(), LogError> {
        self.head.check_snapshot(epoch, snapshot.position)?;
        self.put_state(snapshot)?;
        self.head.snapshot = Some(snapshot.position);
        self.witness.record(&self.head)
    }

    /// Stores a snapshot under a new number, and queues the previous snapshot for removal.
    fn put_state(&mut self, snapshot: &Snapshot) -> Result<(), LogError> {
        let number = self.snapshot.as_ref().map_or(1, |stored| stored.number + 1);
        for (part, bytes) in split_into_parts(&snapshot.state) {
            self.put(&key(STATES, number, part), &bytes)?;
        }
        // Sync the parts before the record that commits them, and that record before removing the
        // previous snapshot, so that one complete snapshot is always durable.
        self.sync()?;
        let stored = SnapshotRecord {
            number,
            position: snapshot.position,
            parts: part_count(&snapshot.state),
        };
        self.put(SNAPSHOT, &stored)?;
        self.sync()?;
        self.snapshot = Some(stored);
        self.obsolete.push_back((key(STATES, number - 1, 0), key(STATES, number - 1, u32::MAX)));
        Ok(())
    }

    /// Records a trim durably. The entries themselves are removed during later appends.
    fn trim(&mut self, epoch: Epoch, up_to: LogPosition) -> Result<(), LogError> {
        if self.head.check_trim(epoch, up_to)? {
            self.put(TRIMMED, &up_to)?;
            self.sync()?;
            let from = std::mem::replace(&mut self.head.trimmed, up_to);
            self.obsolete
                .push_back((key(ENTRIES, from.next().0, 0), key(ENTRIES, up_to.0, u32::MAX)));
        }
        Ok(())
    }

    /// Removes at most `limit` obsolete values.
    fn remove_some(&mut self, limit: usize) -> Result<(), LogError> {
        let mut left = limit;
        while left > 0
            && let Some((from, to)) = self.obsolete.pop_front()
        {
            let found = self.db.range(&from[..]..=&to[..]).keys().take(left);
            let found: Vec<IVec> = found.collect::<Result<_, _>>().map_err(|e| self.failed(&e))?;
            for stored_key in &found {
                self.remove(stored_key)?;
            }
            // If the limit ended the scan, the range may have more keys for the next call.
            if found.len() == left
                && let Some(last) = found.last()
            {
                self.obsolete.push_front((last.to_vec(), to));
            }
            left -= found.len();
        }
        Ok(())
    }

    /// The newest snapshot's state, with its position.
    fn read_state(&self) -> Result<Option<Snapshot>, LogError> {
        let Some(stored) = &self.snapshot else { return Ok(None) };
        let mut state = BytesMut::new();
        for part in 0..stored.parts {
            let bytes: Option<Bytes> = self.get(&key(STATES, stored.number, part))?;
            let bytes = bytes
                .ok_or_else(|| self.damaged(&format!("part {part} of its snapshot is missing")))?;
            state.extend_from_slice(&bytes);
        }
        Ok(Some(Snapshot { position: stored.position, state: state.freeze() }))
    }

    /// Returns one entry, or `None` if any of its parts is missing.
    fn get_entry(&self, position: LogPosition) -> Result<Option<LogRecord>, LogError> {
        let Some(first) = self.get::<EntryRecord>(&key(ENTRIES, position.0, 0))? else {
            return Ok(None);
        };
        if first.parts == 1 {
            return Ok(Some(LogRecord { position, epoch: first.epoch, entry: first.bytes }));
        }
        let mut entry = BytesMut::from(first.bytes);
        for part in 1..first.parts {
            let Some(next) = self.get::<EntryRecord>(&key(ENTRIES, position.0, part))? else {
                return Ok(None);
            };
            if (next.epoch, next.parts) != (first.epoch, first.parts) {
                return Err(self.damaged(&format!("the parts of entry {position} do not match")));
            }
            entry.extend_from_slice(&next.bytes);
        }
        Ok(Some(LogRecord { position, epoch: first.epoch, entry: entry.freeze() }))
    }

    fn remove_all(&mut self) -> Result<(), LogError> {
        for stored_key in self.db.iter().keys() {
            let stored_key = stored_key.map_err(|e| self.failed(&e))?;
            self.remove(&stored_key)?;
        }
        Ok(())
    }

    fn remove_entries(&mut self, from: LogPosition, up_to: LogPosition) -> Result<(), LogError> {
        let range = key(ENTRIES, from.0, 0)..=key(ENTRIES, up_to.0, u32::MAX);
        for stored_key in self.db.range(range).keys() {
            let stored_key = stored_key.map_err(|e| self.failed(&e))?;
            self.remove(&stored_key)?;
        }
        Ok(())
    }

    /// Removes the parts of older snapshots, and those of a newer snapshot that was never
    /// committed.
    fn remove_snapshots_except(&mut self, current: u64) -> Result<(), LogError> {
        for stored_key in self.db.scan_prefix([STATES]).keys() {
            let stored_key = stored_key.map_err(|e| self.failed(&e))?;
            let number =
                key_number(&stored_key).ok_or_else(|| self.damaged("invalid snapshot key"))?;
            if number != current {
                self.remove(&stored_key)?;
            }
        }
        Ok(())
    }

    fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, LogError> {
        let Some(value) = self.db.get(key).map_err(|e| self.failed(&e))? else { return Ok(None) };
        match codec::decode(FORMAT_VERSION, &value) {
            Ok(value) => Ok(Some(value)),
            Err(e) => Err(self.damaged(&format!("the value of key {}: {e}", key.escape_ascii()))),
        }
    }

    fn put<T: Serialize>(&mut self, key: &[u8], value: &T) -> Result<(), LogError> {
        let value = codec::encode(FORMAT_VERSION, value)
            .map_err(|e: CodecError| self.damaged(&e.to_string()))?;
        self.count_unsynced(value.len())?;
        self.db.insert(key, value).map(drop).map_err(|e| self.failed(&e))
    }

    fn remove(&mut self, key: &IVec) -> Result<(), LogError> {
        // A removal rewrites the page, so it counts as a write.
        self.count_unsynced(SLED_VALUE_BYTES)?;
        self.db.remove(key).map(drop).map_err(|e| self.failed(&e))
    }

    /// Counts bytes that are about to be written, and syncs once too many have accumulated.
    /// `SLED_UNSYNCED_BYTES` explains the limit.
    fn count_unsynced(&mut self, bytes: usize) -> Result<(), LogError> {
        self.unsynced += bytes;
        if self.unsynced > SLED_UNSYNCED_BYTES { self.sync() } else { Ok(()) }
    }

    /// Makes everything written so far durable.
    fn sync(&mut self) -> Result<(), LogError> {
        self.db.flush().map_err(|e| self.failed(&e))?;
        self.file.sync_data().map_err(|e| poisoned(&self.dir, &e))?;
        self.unsynced = 0;
        Ok(())
    }

    fn damaged(&self, message: &str) -> LogError {
        LogError::Damaged(format!("{}: {message}", self.dir.display()))
    }

    fn failed(&self, error: &::sled::Error) -> LogError {
        sled_error(&self.dir, error)
    }
}

fn sled_error(dir: &Path, error: &::sled::Error) -> LogError {
    match error {
        ::sled::Error::Corruption { .. } | ::sled::Error::Unsupported(_) => {
            LogError::Damaged(format!("{}: {error}", dir.display()))
        }
        other => poisoned(dir, other),
    }
}

/// Returns the error for an I/O failure, after which the handle rejects every call
/// (rule "failed barrier").
fn poisoned(dir: &Path, error: &dyn std::fmt::Display) -> LogError {
    LogError::Poisoned(format!("{}: {error}", dir.display()))
}

fn open_sled(dir: &Path) -> Result<Db, LogError> {
    let deadline = Instant::now() + Duration::from_millis(OWNER_WAIT_MS);
    let config = ::sled::Config::new()
        .path(dir)
        .mode(::sled::Mode::LowSpace)
        .cache_capacity(SLED_CACHE_BYTES)
        // Disable background flushes: the engine syncs after every write itself.
        .flush_every_ms(None);
    loop {
        // sled releases its lock shortly after it is dropped, when its last thread exits.
        match config.open() {
            // sled reports a lock that is still held as `ErrorKind::Other`. Errors from the
            // operating system never have that kind.
            Err(::sled::Error::Io(e)) if e.kind() == std::io::ErrorKind::Other => {
                if Instant::now() > deadline {
                    return Err(LogError::Unavailable(format!("{}: {e}", dir.display())));
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            other => return other.map_err(|e| sled_error(dir, &e)),
        }
    }
}

/// Syncs a directory and everything in it.
fn sync_tree(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?
        } else {
            File::open(entry.path())?.sync_all()?
        }
    }
    File::open(dir)?.sync_all()
}

/// Runs a call on sled and converts a panic to an error. sled panics when it cannot parse its own
/// pages.
fn catch_panic<T>(dir: &Path, call: impl FnOnce() -> Result<T, LogError>) -> Result<T, LogError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| {
        Err(LogError::Damaged(format!("{}: sled cannot read its own data", dir.display())))
    })
}

#[async_trait]
impl TransactionLog for SledLog {
    async fn open(&mut self, owner: &str) -> Result<Opened, LogError> {
        self.with_recovered(owner, SledStore::take_over)
    }

    async fn inspect(&mut self) -> Result<Option<Opened>, LogError> {
        // Opening would create the database, which an inspection must not do.
        if !self.dir.join("db").exists() {
            return Ok(None);
        }
        self.with_recovered("a reader", |store| Ok(store.head.inspected()))
    }

    async fn restore(
        &mut self,
        log_id: &str,
        epoch: Epoch,
        snapshot: Snapshot,
    ) -> Result<(), LogError> {
        self.with_recovered("a restore", |store| store.restore(log_id, epoch, &snapshot))
    }

    async fn append(
        &mut self,
        expected: LogPosition,
        epoch: Epoch,
        entry: Bytes,
    ) -> Result<LogPosition, LogError> {
        self.handle.call(|store| store.append(expected, epoch, &entry))
    }

    async fn read(
        &mut self,
        from: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, LogError> {
        self.handle.call(|store| store.read(from, max_bytes))
    }

    async fn write_snapshot(&mut self, epoch: Epoch, snapshot: Snapshot) -> Result<(), LogError> {
        self.handle.call(|store| store.write_snapshot(epoch, &snapshot))
    }

    async fn read_snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        self.handle.call(|store| store.read_state())
    }

    async fn trim(&mut self, epoch: Epoch, up_to: LogPosition) -> Result<(), LogError> {
        self.handle.call(|store| store.trim(epoch, up_to))
    }
}

#[cfg(test)]
mod tests;
