//! A synthetic CDC source of any size. It stores nothing: each tablet's change records are
//! generated when they are read.
//!
//! Transaction `n` writes to up to four consecutive tablets, starting at `n` modulo the tablet
//! count. The waiting transactions come first: each has all of its records except the Commit
//! record. The records after them become readable once the source is opened.
//!
//! A *branch* is the part of a transaction on one tablet.

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::watch;
use tokio::time::timeout;
use untorn_api::proto::cdc::cdc_record::Record;
use untorn_api::proto::cdc::write::Operation;
use untorn_api::proto::cdc::{
    Applying, CdcRecord, Column, Commit, Created, InvolvedTablet, OpId as WireOpId, Row, SafeTime,
    Schema, SourceTransactionId as WireTransactionId, Write,
};
use untorn_api::tablet::change_log::{
    ChangeLog, ChangeLogError, ChangePage, NotRunning, ReadChanges,
};
use untorn_core::record::{HybridTime, OpId, SourceTransactionId};

/// The table that every transaction writes to.
pub const TABLE: &str = "public.items";
/// Tablets that one transaction writes to, if there are that many.
pub const TABLETS_PER_TRANSACTION: u64 = 4;
/// Bytes of a row's value.
pub const VALUE_BYTES: usize = 128;
/// Transactions between two SafeTime records of a tablet.
const SAFE_TIME_EVERY: u64 = 64;
/// The WALs never change leaders, so every position has this term.
const TERM: u64 = 1;

/// The parameters of the generated workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BacklogSpec {
    pub tablets: u64,
    /// Transactions that never commit. They precede the first one that does.
    pub waiting: u64,
    pub transactions: u64,
    /// Rows written by each transaction.
    pub rows: u64,
}

impl BacklogSpec {
    /// How many tablets one transaction writes to.
    fn branches(&self) -> u64 {
        TABLETS_PER_TRANSACTION.min(self.tablets).min(self.rows)
    }

    /// The commit time of transaction `n`. Waiting transactions precede transaction 0.
    fn time(n: u64) -> HybridTime {
        HybridTime::from_micros(1_000 + n)
    }

    /// The safe time just before the first commit.
    #[must_use]
    pub fn begin() -> HybridTime {
        Self::time(0).previous()
    }

    /// A time after the last commit.
    #[must_use]
    pub fn end(&self) -> HybridTime {
        Self::time(self.transactions)
    }

    /// The keys of transaction `n`: no two transactions write the same row.
    pub fn keys(&self, n: u64) -> impl Iterator<Item = String> {
        self.keys_at(n, 0, 1).map(|key| format!("{key:016x}"))
    }

    /// The keys, as numbers, that transaction `n` writes in one of its branches.
    fn keys_at(&self, n: u64, branch: u64, branches: u64) -> impl Iterator<Item = u64> + use<> {
        let first = n * self.rows;
        let branch_keys = (first + branch..first + self.rows).step_by(branches as usize);
        // Multiplying by an odd number scatters the keys and keeps them distinct.
        branch_keys.map(|key| key.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    fn name(tablet: u64) -> String {
        format!("source-{tablet}")
    }

    /// The number of a tablet's records before the first transaction that commits: a Created, a
    /// Write and an Applying record per waiting transaction, plus one SafeTime record.
    fn records_before(&self, tablet: u64) -> u64 {
        3 * self.waiting_at(tablet) + 1
    }

    /// The number of waiting transactions at a tablet. The first tablets get the remainder.
    fn waiting_at(&self, tablet: u64) -> u64 {
        let even_share = self.waiting / self.tablets;
        if tablet < self.waiting % self.tablets { even_share + 1 } else { even_share }
    }

    /// Which branch of transaction `n` a tablet has, if any. Branch 0 is at the home tablet, which
    /// also carries the Created and Commit records.
    fn branch_at(&self, n: u64, tablet: u64) -> Option<u64> {
        let home = n % self.tablets;
        let branch = (tablet + self.tablets - home) % self.tablets;
        (branch < self.branches()).then_some(branch)
    }

    /// The records of a transaction that never commits.
    fn waiting_records(tablet: u64, index: u64, value: &Bytes) -> [Record; 3] {
        let name = format!("waiting-{tablet}-{index}");
        let id = || Some(WireTransactionId { id: name.clone().into(), incarnation: 0 });
        [
            Record::Created(Created { transaction: id() }),
            write(id(), name.clone().into(), value),
            Record::Applying(Applying { transaction: id(), records: Some(1) }),
        ]
    }

    /// The records of one branch of transaction `n`.
    fn branch_records(
        &self,
        n: u64,
        branch: u64,
        value: &Bytes,
        text: &mut StringArena,
    ) -> Vec<Record> {
        let name = text.format(format_args!("{n}"));
        let id = || Some(WireTransactionId { id: name.clone(), incarnation: 0 });
        let branches = self.branches();
        let is_home = branch == 0;
        let mut records = Vec::with_capacity(8);
        if is_home {
            records.push(Record::Created(Created { transaction: id() }));
        }

        let mut writes = 0;
        for key in self.keys_at(n, branch, branches) {
            records.push(write(id(), text.format(format_args!("{key:016x}")), value));
            writes += 1;
        }
        records.push(Record::Applying(Applying { transaction: id(), records: Some(writes) }));

        if is_home {
            let involved = |branch: u64| InvolvedTablet {
                tablet: Self::name((n + branch) % self.tablets),
                records: Some((self.rows - branch).div_ceil(branches)),
            };
            records.push(Record::Commit(Commit {
                transaction: id(),
                commit_hybrid_time: Self::time(n).to_u64(),
                involved: (0..branches).map(involved).collect(),
            }));
        }
        records
    }

    /// All records of a tablet, in order.
    fn records(self, tablet: u64) -> impl Iterator<Item = Record> {
        let value = Bytes::from(vec![b'x'; VALUE_BYTES]);
        let waiting_value = value.clone();
        let waiting = (0..self.waiting_at(tablet))
            .flat_map(move |index| Self::waiting_records(tablet, index, &waiting_value));

        let branches =
            (0..self.transactions).filter_map(move |n| Some((n, self.branch_at(n, tablet)?)));
        let mut text = StringArena::new();
        let committed = branches.enumerate().flat_map(move |(index, (n, branch))| {
            let mut records = self.branch_records(n, branch, &value, &mut text);
            if index as u64 % SAFE_TIME_EVERY == SAFE_TIME_EVERY - 1 {
                records.push(Record::SafeTime(SafeTime { hybrid_time: Self::time(n).to_u64() }));
            }
            records
        });

        let begin = Record::SafeTime(SafeTime { hybrid_time: Self::begin().to_u64() });
        let end = Record::SafeTime(SafeTime { hybrid_time: self.end().to_u64() });
        waiting.chain([begin]).chain(committed).chain([end])
    }
}

/// Allocates short strings from a shared buffer, because the source competes for CPU with the code
/// being measured.
struct StringArena(BytesMut);

impl StringArena {
    fn new() -> Self {
        Self(BytesMut::with_capacity(64 << 10))
    }

    fn format(&mut self, text: fmt::Arguments<'_>) -> Bytes {
        // Writing to memory does not fail.
        let _ = self.0.write_fmt(text);
        self.0.split().freeze()
    }
}

fn write(transaction: Option<WireTransactionId>, key: Bytes, value: &Bytes) -> Record {
    let row = Row { schema_version: 1, values: vec![key.clone(), value.clone()], ..Row::default() };
    Record::Write(Write {
        transaction,
        table: TABLE.into(),
        key: vec![key],
        operation: Some(Operation::Put(row)),
    })
}

fn schema() -> Schema {
    let column = |name: &str, key| Column { name: name.into(), type_name: "text".into(), key };
    Schema {
        table: TABLE.into(),
        version: 1,
        columns: vec![column("id", true), column("body", false)],
    }
}

/// A reader's position in one tablet's records.
struct ReaderPosition {
    /// How many records have been served.
    index: u64,
    records: Box<dyn Iterator<Item = Record> + Send>,
    /// A record that did not fit into the previous page.
    next: Option<Record>,
}

/// The synthetic source, in the form that a CDC service serves.
pub struct Backlog {
    spec: BacklogSpec,
    names: Vec<String>,
    /// For each tablet, where its last page ended. `None` before the first read.
    cursors: Vec<Mutex<Option<ReaderPosition>>>,
    open: watch::Sender<bool>,
    /// Whether a poll waits when no records are available.
    long_polls: AtomicBool,
}

impl Backlog {
    /// Creates a source that serves only the waiting transactions until it is opened.
    #[must_use]
    pub fn new(spec: BacklogSpec) -> Arc<Self> {
        let names = (0..spec.tablets).map(BacklogSpec::name).collect();
        let cursors = (0..spec.tablets).map(|_| Mutex::default()).collect();
        Arc::new(Self {
            spec,
            names,
            cursors,
            open: watch::Sender::new(false),
            long_polls: true.into(),
        })
    }

    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Makes the transactions that commit readable.
    pub fn open(&self) {
        self.open.send_replace(true);
    }

    /// Makes polls return immediately, even with no records.
    pub fn disable_long_polls(&self) {
        self.long_polls.store(false, Relaxed);
    }

    fn tablet(&self, name: &str) -> Result<u64, ChangeLogError> {
        let found = self.names.iter().position(|candidate| candidate == name);
        found.map(|tablet| tablet as u64).ok_or_else(|| ChangeLogError::NotFound(name.into()))
    }

    /// Returns a tablet's next readable records after the index `after`.
    fn page(&self, tablet: u64, after: u64, max_bytes: usize) -> Vec<CdcRecord> {
        let limit = if *self.open.borrow() { u64::MAX } else { self.spec.records_before(tablet) };
        let Some(cursor) = self.cursors.get(tablet as usize) else { return Vec::new() };
        let mut cached = cursor.lock();
        let new_cursor = || {
            let mut records = self.spec.records(tablet);
            if after > 0 {
                records.nth(after as usize - 1);
            }
            ReaderPosition { index: after, records: Box::new(records), next: None }
        };
        // A reader normally continues where its last page ended. For any other position, the
        // records are generated again from the beginning.
        let mut cursor =
            cached.take().filter(|cursor| cursor.index == after).unwrap_or_else(new_cursor);
        let mut page = Vec::new();
        let mut bytes = 0;
        while bytes < max_bytes && cursor.index < limit {
            let Some(record) = cursor.next.take().or_else(|| cursor.records.next()) else { break };

            // The sizes are rough estimates. A page's first record may exceed the limit, so that
            // the reader always advances.
            let size = if matches!(record, Record::Write(_)) { VALUE_BYTES + 80 } else { 48 };
            if bytes + size > max_bytes && !page.is_empty() {
                cursor.next = Some(record);
                break;
            }
            bytes += size;
            cursor.index += 1;
            page.push(CdcRecord {
                at: Some(WireOpId { term: TERM, index: cursor.index }),
                record: Some(record),
            });
        }
        *cached = Some(cursor);
        page
    }
}

#[async_trait]
impl ChangeLog for Backlog {
    async fn tablets(&self) -> Result<Vec<String>, ChangeLogError> {
        Ok(self.names.clone())
    }

    async fn read(&self, request: ReadChanges) -> Result<ChangePage, ChangeLogError> {
        let tablet = self.tablet(&request.tablet)?;

        // Subscribe before reading, so that an `open` in between is not missed.
        let mut opened = self.open.subscribe();
        let mut records = self.page(tablet, request.after.index, request.max_bytes);
        // After the last record nothing more arrives, so the wait just times out.
        if records.is_empty() && self.long_polls.load(Relaxed) {
            let was_opened = timeout(request.wait, opened.changed()).await.is_ok();
            if was_opened {
                records = self.page(tablet, request.after.index, request.max_bytes);
            }
        }
        let upto = OpId::new(TERM, request.after.index + records.len() as u64);
        let schemas = if request.need_schemas { vec![schema()] } else { Vec::new() };
        Ok(ChangePage { records, upto, schemas })
    }

    async fn check_transactions(
        &self,
        _: &str,
        _: Vec<SourceTransactionId>,
    ) -> Result<NotRunning, ChangeLogError> {
        // The waiting transactions are still running, and the others end with their Commit records.
        Ok(NotRunning { transactions: Vec::new(), as_of: OpId::new(TERM, 0) })
    }
}
