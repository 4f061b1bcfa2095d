//! The SQLite engine: one file that several processes on one machine may open; the newest fences
//! the others.
//!
//! It uses WAL mode with `synchronous=FULL`: a commit returns once its frames are synced, and
//! readers see only synced data. Every writing call first acquires the write lock
//! (`BEGIN IMMEDIATE`) and reads the epoch under it. All values carry a version byte and a checksum
//! ([`codec`]), because SQLite's pages have none.

mod error;

use super::handle::Handle;
use super::head::{Head, Page};
use super::owner::create_durably;
use super::witness::WitnessFile;
use crate::limits::{SQLITE_ROW_BYTES, SQLITE_WAL_BYTES};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use error::{Failure, sqlite_error};
use rusqlite::{Connection, OptionalExtension, Transaction, TransactionBehavior, params};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use untorn_api::limits::OWNER_WAIT_MS;
use untorn_api::txn_log::{LogError, LogRecord, Opened, Snapshot, TransactionLog};
use untorn_core::record::{Epoch, LogPosition, codec};

/// ASCII `unto`: the application ID in SQLite's header that identifies a transaction log.
const APPLICATION_ID: i32 = 0x756e_746f;
/// The version byte of every value, and SQLite's `user_version`.
const FORMAT_VERSION: u8 = 1;

/// The log's tables. `head` has a single row, and `state` has the parts of the newest snapshot.
const SCHEMA: &str = "
    CREATE TABLE head (id INTEGER PRIMARY KEY CHECK (id = 1), value BLOB NOT NULL) STRICT;
    CREATE TABLE entry (position INTEGER PRIMARY KEY, value BLOB NOT NULL) STRICT;
    CREATE TABLE state (part INTEGER PRIMARY KEY, value BLOB NOT NULL) STRICT;
";

/// The stored head. The last position is omitted, because the last row determines it.
#[derive(Serialize, Deserialize)]
struct HeadRecord {
    log_id: String,
    epoch: Epoch,
    trimmed: LogPosition,
    snapshot: Option<LogPosition>,
}

#[derive(Serialize, Deserialize)]
struct EntryRecord {
    epoch: Epoch,
    bytes: Bytes,
}

/// One part of a snapshot, with the total number of parts.
#[derive(Serialize, Deserialize)]
struct StateRecord {
    parts: u32,
    bytes: Bytes,
}

/// A log in a SQLite database.
pub struct SqliteLog {
    file: PathBuf,
    handle: Handle<SqliteStore>,
}

impl SqliteLog {
    /// Creates a handle for a log in this file. Nothing is accessed before `open`.
    #[must_use]
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into(), handle: Handle::Closed }
    }

    /// Runs a call on the store, after opening and verifying the file if necessary.
    fn with_recovered<T>(
        &mut self,
        call: impl FnOnce(&mut SqliteStore) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        self.handle.open_with(|| SqliteStore::open(&self.file), SqliteStore::recover, call)
    }
}

/// What a SQLite file contains.
#[derive(PartialEq)]
enum FileKind {
    Empty,
    Log {
        version: i32,
    },
    /// Another application's database.
    Foreign,
}

impl FileKind {
    fn of(connection: &Connection) -> rusqlite::Result<Self> {
        let pragma =
            |name: &str| connection.pragma_query_value(None, name, |row| row.get::<_, i32>(name));
        let application = pragma("application_id")?;
        let version = pragma("user_version")?;
        let objects: i64 =
            connection.query_row("SELECT count(*) AS objects FROM sqlite_schema", [], |row| {
                row.get("objects")
            })?;
        Ok(match application {
            APPLICATION_ID => Self::Log { version },
            0 if version == 0 && objects == 0 => Self::Empty,
            _ => Self::Foreign,
        })
    }
}

/// An open database. The head is not cached, because another process may change it at any time.
struct SqliteStore {
    file: PathBuf,
    /// Records how far the log has advanced, to detect entries that SQLite drops silently.
    witness: WitnessFile,
    connection: Connection,
}

impl SqliteStore {
    fn open(file: &Path) -> Result<Self, LogError> {
        if let Some(dir) = file.parent() {
            create_durably(dir)
                .map_err(|e| LogError::Poisoned(format!("{}: {e}", dir.display())))?;
        }
        let open = || -> rusqlite::Result<Connection> {
            let connection = Connection::open(file)?;
            connection.busy_timeout(Duration::from_millis(OWNER_WAIT_MS))?;
            Ok(connection)
        };
        let witness = WitnessFile::open(file.with_added_extension("witness"))?;
        Ok(Self {
            file: file.into(),
            witness,
            connection: open().map_err(|e| sqlite_error(file, &e))?,
        })
    }

    fn recover(&mut self) -> Result<(), LogError> {
        self.prepare()?;
        self.check()
    }

    /// Initializes an empty file as a log, or verifies that the file is one before changing
    /// anything in it.
    fn prepare(&mut self) -> Result<(), LogError> {
        let file = self.file.clone();
        let failed = |e: rusqlite::Error| sqlite_error(&file, &e);
        let connection = &mut self.connection;
        if FileKind::of(connection).map_err(failed)? == FileKind::Empty {
            // This setting takes effect only before any table exists.
            connection.pragma_update(None, "auto_vacuum", "FULL").map_err(failed)?;
        }

        // Another process may be initializing the file too, so it is examined again under the lock.
        let transaction =
            connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(failed)?;
        match FileKind::of(&transaction).map_err(failed)? {
            FileKind::Empty => {
                transaction.execute_batch(SCHEMA).map_err(failed)?;
                transaction
                    .pragma_update(None, "application_id", APPLICATION_ID)
                    .map_err(failed)?;
                transaction.pragma_update(None, "user_version", FORMAT_VERSION).map_err(failed)?;
                put_head(&transaction, &Head::create()).map_err(|e| e.at(&file))?;
            }
            FileKind::Log { version } if version == i32::from(FORMAT_VERSION) => {}
            FileKind::Log { version } => {
                return Err(LogError::Damaged(format!(
                    "{}: expected format version {FORMAT_VERSION}, found format version {version}; \
                     run the version of untorn that created the file",
                    file.display()
                )));
            }
            FileKind::Foreign => {
                return Err(LogError::Damaged(format!(
                    "{} is a SQLite database, but not a transaction log; specify another file",
                    file.display()
                )));
            }
        }
        transaction.commit().map_err(failed)?;

        // The journal mode is stored in the file, so it is set only once the file is known to be a
        // log. It also cannot be changed inside a transaction.
        connection.pragma_update(None, "journal_mode", "WAL").map_err(failed)?;
        connection.pragma_update(None, "synchronous", "FULL").map_err(failed)?;
        connection.pragma_update(None, "journal_size_limit", SQLITE_WAL_BYTES).map_err(failed)
    }

    /// Runs one call under the write lock. If it succeeds, commits its changes and records the
    /// resulting head in the witness file.
    fn write<T>(
        &mut self,
        call: impl FnOnce(&Transaction<'_>, &mut Head) -> Result<T, Failure>,
    ) -> Result<T, LogError> {
        let connection = &mut self.connection;
        let run = || -> Result<(T, Head), Failure> {
            let transaction =
                connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let mut head = get_head(&transaction)?;
            let result = call(&transaction, &mut head)?;
            transaction.commit()?;
            Ok((result, head))
        };
        let (result, head) = run().map_err(|e| e.at(&self.file))?;

        // The witness is written after the commit, because it must never be ahead of the log.
        self.witness.record(&head)?;
        Ok(result)
    }

    /// Runs one call in a read transaction, on a consistent view of the log.
    fn read<T>(
        &mut self,
        call: impl FnOnce(&Transaction<'_>, Head) -> Result<T, Failure>,
    ) -> Result<T, LogError> {
        let file = self.file.clone();
        let run = || -> Result<T, Failure> {
            let transaction = self.connection.transaction()?;
            let head = get_head(&transaction)?;
            call(&transaction, head)
        };
        run().map_err(|e| e.at(&file))
    }

    /// Verifies every position and checksum, and that nothing is missing. Runs once each time the
    /// log is opened.
    fn check(&mut self) -> Result<(), LogError> {
        let head = self.read(|transaction, head| {
            let mut next = head.trimmed.next();
            let mut entries =
                transaction.prepare("SELECT position, value FROM entry ORDER BY position")?;
            let mut rows = entries.query([])?;
            while let Some(row) = rows.next()? {
                let position = position_of(row.get("position")?)?;
                if position != next {
                    return Err(Failure::Damaged(format!(
                        "entry {next} is missing, but entry {position} exists"
                    )));
                }
                decode::<EntryRecord>(row.get_ref("value")?.as_blob()?, &|| {
                    format!("entry {position}")
                })?;
                next = position.next();
            }

            if head.snapshot.is_some_and(|snapshot_at| snapshot_at > head.last) {
                return Err(Failure::Damaged(format!(
                    "its last entry {} is before its snapshot",
                    head.last
                )));
            }
            // Reading the snapshot verifies that all its parts are intact.
            get_state(transaction, &head)?;
            Ok(head)
        })?;
        self.witness.check(&head)
    }

    fn append(
        &mut self,
        expected: LogPosition,
        epoch: Epoch,
        bytes: Bytes,
    ) -> Result<LogPosition, LogError> {
        self.write(|transaction, head| {
            head.check_append(expected, epoch)?;
            let value = encode(&EntryRecord { epoch, bytes })?;
            transaction
                .prepare_cached("INSERT INTO entry (position, value) VALUES (?1, ?2)")?
                .execute(params![row_id(expected)?, value])?;

            // This is only for the witness file. The stored head does not contain the last
            // position.
            head.last = expected;
            Ok(expected)
        })
    }

    fn read_page(
        &mut self,
        from: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, LogError> {
        self.read(|transaction, head| {
            let from = head.check_read(from)?;
            let mut page = Page::new(max_bytes);
            let mut entries = transaction.prepare_cached(
                "SELECT position, value FROM entry WHERE position >= ?1 ORDER BY position",
            )?;
            let mut rows = entries.query([row_id(from)?])?;
            while let Some(row) = rows.next()? {
                let position = position_of(row.get("position")?)?;
                let stored: EntryRecord =
                    decode(row.get_ref("value")?.as_blob()?, &|| format!("entry {position}"))?;
                if !page.push(LogRecord { position, epoch: stored.epoch, entry: stored.bytes }) {
                    break;
                }
            }
            Ok(page.into_records())
        })
    }

    fn write_snapshot(&mut self, epoch: Epoch, snapshot: &Snapshot) -> Result<(), LogError> {
        self.write(|transaction, head| {
            head.check_snapshot(epoch, snapshot.position)?;
            put_state(transaction, &snapshot.state)?;
            head.snapshot = Some(snapshot.position);
            put_head(transaction, head)
        })?;
        self.checkpoint()
    }

    fn trim(&mut self, epoch: Epoch, up_to: LogPosition) -> Result<(), LogError> {
        let trimmed = self.write(|transaction, head| {
            let trims = head.check_trim(epoch, up_to)?;
            if trims {
                head.trimmed = up_to;
                put_head(transaction, head)?;
                transaction.execute("DELETE FROM entry WHERE position <= ?1", [row_id(up_to)?])?;
            }
            Ok(trims)
        })?;
        if trimmed { self.checkpoint() } else { Ok(()) }
    }

    /// Checkpoints the WAL into the database file, so that neither file grows beyond its contents.
    /// A concurrent reader in another process only postpones this.
    fn checkpoint(&mut self) -> Result<(), LogError> {
        let busy: i64 = self
            .connection
            .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get("busy"))
            .map_err(|e| sqlite_error(&self.file, &e))?;
        tracing::debug!(busy, "checkpoint");
        Ok(())
    }
}

fn get_head(transaction: &Transaction<'_>) -> Result<Head, Failure> {
    let value: Option<Vec<u8>> = transaction
        .prepare_cached("SELECT value FROM head")?
        .query_row([], |row| row.get("value"))
        .optional()?;
    let value = value.ok_or_else(|| Failure::Damaged("its head is missing".into()))?;
    let stored: HeadRecord = decode(&value, &|| "its head".into())?;
    let last: Option<i64> = transaction
        .prepare_cached("SELECT max(position) AS last_position FROM entry")?
        .query_row([], |row| row.get("last_position"))?;

    // If every entry has been trimmed, the log ends at the trimmed position.
    let last = last.map_or(Ok(stored.trimmed), position_of)?;
    Ok(Head {
        log_id: stored.log_id,
        epoch: stored.epoch,
        last,
        trimmed: stored.trimmed,
        snapshot: stored.snapshot,
    })
}

fn put_head(transaction: &Transaction<'_>, head: &Head) -> Result<(), Failure> {
    let record = HeadRecord {
        log_id: head.log_id.clone(),
        epoch: head.epoch,
        trimmed: head.trimmed,
        snapshot: head.snapshot,
    };
    transaction
        .execute("INSERT OR REPLACE INTO head (id, value) VALUES (1, ?1)", [encode(&record)?])?;
    Ok(())
}

/// Replaces the stored snapshot's state. The caller records its position in the head.
fn put_state(transaction: &Transaction<'_>, state: &Bytes) -> Result<(), Failure> {
    transaction.execute("DELETE FROM state", [])?;
    let mut insert =
        transaction.prepare_cached("INSERT INTO state (part, value) VALUES (?1, ?2)")?;
    // An empty state also has one part.
    let parts = u32::try_from(state.len().div_ceil(SQLITE_ROW_BYTES).max(1)).unwrap_or(u32::MAX);
    for part in 0..parts {
        let from = part as usize * SQLITE_ROW_BYTES;
        let bytes = state.slice(from..state.len().min(from + SQLITE_ROW_BYTES));
        insert.execute(params![part, encode(&StateRecord { parts, bytes })?])?;
    }
    Ok(())
}

/// Reads the snapshot that the head refers to, if any. Fails if a part is missing.
fn get_state(transaction: &Transaction<'_>, head: &Head) -> Result<Option<Snapshot>, Failure> {
    let Some(position) = head.snapshot else { return Ok(None) };
    let mut state = BytesMut::new();
    let mut parts = transaction.prepare_cached("SELECT part, value FROM state ORDER BY part")?;
    let mut rows = parts.query([])?;

    // Every part states the total number of parts, which reveals missing rows at the end. A
    // snapshot has at least one part, so an empty table fails the check too.
    let mut next = 0;
    let mut declared_parts = 1;
    while let Some(row) = rows.next()? {
        let part: u32 = row.get("part")?;
        let stored: StateRecord =
            decode(row.get_ref("value")?.as_blob()?, &|| format!("part {part} of its snapshot"))?;
        if part != next {
            break;
        }
        next = part + 1;
        declared_parts = stored.parts;
        state.extend_from_slice(&stored.bytes);
    }
    if next != declared_parts {
        return Err(Failure::Damaged(format!("part {next} of its snapshot is missing")));
    }
    Ok(Some(Snapshot { position, state: state.freeze() }))
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Failure> {
    codec::encode(FORMAT_VERSION, value).map_err(|e| Failure::Damaged(e.to_string()))
}

/// Decodes a value and verifies its checksum. `describe` names the value in an error.
fn decode<T: DeserializeOwned>(bytes: &[u8], describe: &dyn Fn() -> String) -> Result<T, Failure> {
    codec::decode(FORMAT_VERSION, bytes)
        .map_err(|e| Failure::Damaged(format!("{}: {e}", describe())))
}

/// Converts a position to a row ID. Row IDs end at 2^63, which a log never reaches.
fn row_id(position: LogPosition) -> Result<i64, Failure> {
    i64::try_from(position.0).map_err(|_| {
        Failure::Refused(LogError::Damaged(format!("entry position {position} is out of range")))
    })
}

fn position_of(row_id: i64) -> Result<LogPosition, Failure> {
    u64::try_from(row_id)
        .map(LogPosition)
        .map_err(|_| Failure::Damaged(format!("invalid entry position {row_id}")))
}

#[async_trait]
impl TransactionLog for SqliteLog {
    async fn open(&mut self, _owner: &str) -> Result<Opened, LogError> {
        self.with_recovered(|store| {
            store.write(|transaction, head| {
                head.epoch.0 += 1;
                put_head(transaction, head)?;
                Ok(head.opened())
            })
        })
    }

    async fn inspect(&mut self) -> Result<Option<Opened>, LogError> {
        // Opening would create the file, which an inspection must not do.
        if !self.file.exists() {
            return Ok(None);
        }
        self.with_recovered(|store| store.read(|_, head| Ok(head.inspected())))
    }

    async fn restore(
        &mut self,
        log_id: &str,
        epoch: Epoch,
        snapshot: Snapshot,
    ) -> Result<(), LogError> {
        self.with_recovered(|store| {
            store.write(|transaction, head| {
                *head = head.restored(log_id, epoch, snapshot.position)?;
                transaction.execute("DELETE FROM entry", [])?;
                put_state(transaction, &snapshot.state)?;
                put_head(transaction, head)
            })
        })
    }

    async fn append(
        &mut self,
        expected: LogPosition,
        epoch: Epoch,
        entry: Bytes,
    ) -> Result<LogPosition, LogError> {
        self.handle.call(|store| store.append(expected, epoch, entry))
    }

    async fn read(
        &mut self,
        from: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRecord>, LogError> {
        self.handle.call(|store| store.read_page(from, max_bytes))
    }

    async fn write_snapshot(&mut self, epoch: Epoch, snapshot: Snapshot) -> Result<(), LogError> {
        self.handle.call(|store| store.write_snapshot(epoch, &snapshot))
    }

    async fn read_snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        self.handle.call(|store| store.read(|transaction, head| get_state(transaction, &head)))
    }

    async fn trim(&mut self, epoch: Epoch, up_to: LogPosition) -> Result<(), LogError> {
        self.handle.call(|store| store.trim(epoch, up_to))
    }
}

#[cfg(test)]
mod tests;
