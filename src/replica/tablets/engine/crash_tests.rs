//! Crash tests. Whichever two storage writes the process dies between, redoing the rest must
//! produce the same rows and the same WAL records.
//!
//! A test first runs without a crash, on a `Recorder`. Each prefix of the recorded batches is a
//! state that a crash could leave, and the test starts a new tablet from each. Other tests here
//! check what abandoned copies leave in the store, and how long the WAL is retained.
//!
//! A stream position consists of a term and an index. Here, the term is a transaction's number in
//! its stream, and the index is a write's number in that transaction.

use super::{Engine, TabletOptions, TabletWals, start};
use crate::keys::KeyKind;
use crate::limits::{APPLY_BYTES, TABLET_WAL_BYTES};
use crate::memory::{MemoryStore, MemoryView};
use crate::store::{Read, Scanned, Space, Store, StoreBatch, StoreFailed};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::proto::cdc::cdc_record::Record;
use untorn_api::proto::cdc::write::Operation;
use untorn_api::proto::cdc::{self, CdcRecord};
use untorn_api::tablet::change_log::{ChangeLog, ChangeLogError, ReadChanges};
use untorn_api::tablet::{
    Adopt, ApplyBatch, BranchWrites, ChunkBatch, CopyBatch, Decided, ProvisionalBatch, ReadPoint,
    ReadRequest, TabletError, TabletLeader, VersionedRow, Work,
};
use untorn_core::coordinator::TableSwitch;
use untorn_core::record::{
    BranchId, Cell, Column, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row,
    SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp, XidSnapshot,
};

/// A store that records every batch.
#[derive(Clone, Default)]
pub(super) struct Recorder {
    store: MemoryStore,
    pub(super) batches: Arc<Mutex<Vec<StoreBatch>>>,
}

impl Read for Recorder {
    type Slice = Bytes;

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreFailed> {
        self.store.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: &[u8],
        below: &[u8],
    ) -> impl Iterator<Item = Scanned<Self>> + use<'a> {
        let entries: Vec<_> = self.store.scan(space, from, below).collect();
        Box::new(entries.into_iter())
    }
}

impl Store for Recorder {
    type View = MemoryView;

    fn view(&self) -> MemoryView {
        self.store.view()
    }

    fn write(&self, batch: StoreBatch) -> Result<(), StoreFailed> {
        self.batches.lock().push(batch.clone());
        self.store.write(batch)
    }

    fn sync(&self) -> Result<(), StoreFailed> {
        self.store.sync()
    }

    fn bytes(&self) -> u64 {
        self.store.bytes()
    }
}

/// The tablet keeps all versions and always writes a WAL, so that both can be compared.
const OPTIONS: TabletOptions = TabletOptions {
    keep_age: None,
    keep_versions: 1,
    wal: true,
    wal_bytes: TABLET_WAL_BYTES,
    history: None,
    read_cache: 1 << 20,
};
pub(super) const S1: SourceTabletId = SourceTabletId(1);
pub(super) const S2: SourceTabletId = SourceTabletId(2);
pub(super) const TABLE: TableId = TableId(1);

pub(super) fn running<S: Store>(store: S) -> Engine<S> {
    running_with(store, OPTIONS)
}

/// Starts a tablet named "r1" on the store, with a thread for each of its workers.
pub(super) fn running_with<S: Store>(store: S, options: TabletOptions) -> Engine<S> {
    let (engines, workers) = start(vec![("r1".to_owned(), store)], options).unwrap();
    for worker in workers {
        std::thread::spawn(|| worker.run());
    }
    engines.into_iter().next().unwrap()
}

pub(super) fn schema() -> TableSchema {
    let column =
        |name: &str| Column { name: name.into(), type_name: "text".into(), key: name == "k" };
    TableSchema {
        table: TABLE,
        name: "public.t".into(),
        version: 1,
        columns: vec![column("k"), column("v")],
    }
}

pub(super) fn key(name: &str) -> Key {
    Key::from_columns([name.as_bytes()])
}

/// Returns a put of the row with key `name`. Without a value, the tablet must fill the cell: from
/// the old key `fill_from` if there is one, and otherwise from the row's own key.
pub(super) fn op(name: &str, value: Option<Vec<u8>>, fill_from: Option<&str>) -> WriteOp {
    let text = |bytes: Vec<u8>| Cell::Text(bytes.into());
    let cells = vec![text(name.into()), value.map_or(Cell::Unchanged, text)];
    WriteOp::Put {
        row: Row { schema_version: 1, cells }.into(),
        fill_from: fill_from.map(key),
        is_insert: false,
    }
}

/// Turns keys and their operations into the writes of transaction number `term`.
fn writes(term: u64, ops: Vec<(&str, WriteOp)>) -> Vec<Write> {
    let write = |(index, (name, op)): (u64, (&str, WriteOp))| Write {
        at: OpId::new(term, index),
        table: TABLE,
        key: key(name),
        op,
    };
    (0..).zip(ops).map(write).collect()
}

/// Returns the batch that holds all of the stream's transaction number `term`.
pub(super) fn batch(
    stream: SourceTabletId,
    term: u64,
    writes: Vec<Write>,
    adopt: Option<Adopt>,
) -> ProvisionalBatch {
    let branch = BranchId { stream, opened: OpId::new(term, 0) };
    ProvisionalBatch {
        stream,
        owner: Epoch(1),
        puller: Epoch(1),
        follows: if term == 1 { OpId::ZERO } else { OpId::end_of_term(term - 1) },
        upto: OpId::end_of_term(term),
        schemas: vec![schema()],
        branches: vec![BranchWrites { branch, xid: 0, writes, adopt }],
        rolled_back: Vec::new(),
        report_conflicts: false,
    }
}

/// Returns a value so large that a few of them fill a step.
fn large(byte: u8) -> Option<Vec<u8>> {
    Some(vec![byte; APPLY_BYTES / 3])
}

/// Stores three transactions: a small one; a large one on two streams that moves a row between
/// them, changes a key and leaves cells unchanged; and a chunked one with a truncation in the
/// middle.
async fn store_transactions(tablet: &dyn TabletLeader) {
    let first =
        writes(1, vec![("a", op("a", large(b'a'), None)), ("b", op("b", Some(b"1".into()), None))]);
    tablet.write_provisional(batch(S1, 1, first, None)).await.unwrap();

    let moved = vec![
        ("a", op("a", large(b'A'), None)),
        ("a", WriteOp::Delete),
        ("c", op("c", None, Some("a"))),
        ("a", op("a", large(b'n'), None)),
        ("m", op("m", large(b'm'), None)),
        ("b", op("b", None, None)),
        ("z", op("z", large(b'z'), None)),
    ];
    tablet.write_provisional(batch(S1, 2, writes(2, moved), None)).await.unwrap();
    let other = writes(
        1,
        vec![("m", WriteOp::Delete), ("s2", op("s2", large(b's'), None)), ("x", WriteOp::Delete)],
    );
    tablet.write_provisional(batch(S2, 1, other, None)).await.unwrap();

    let staged = [
        vec![("d", op("d", large(b'd'), None)), ("e", op("e", large(b'e'), None))],
        vec![("", WriteOp::Truncate), ("f", op("f", large(b'f'), None))],
        vec![("g", op("g", large(b'g'), None)), ("h", op("h", large(b'h'), None))],
    ];
    for (number, ops) in (1..).zip(staged) {
        let stream = S1;
        let owner = Epoch(1);
        let puller = Epoch(1);
        let schemas = vec![schema()];
        let writes = writes(0, ops);
        let chunk = ChunkBatch {
            stream,
            owner,
            puller,
            connection: 1,
            xid: 9,
            sub_xid: 9,
            number,
            follows: None,
            schemas,
            writes,
        };
        tablet.stage_chunk(chunk).await.unwrap();
    }
    let adopt = Adopt { connection: 1, xid: 9, rolled_back: vec![], last_chunk: 3 };
    tablet.write_provisional(batch(S1, 3, vec![], Some(adopt))).await.unwrap();
}

/// Commits the three transactions of `store_transactions` at log positions 1 to 3, skipping those
/// up to `follows`.
async fn decide(tablet: &dyn TabletLeader, follows: LogPosition) -> Result<(), TabletError> {
    let commit = |position: u64, branches: &[(SourceTabletId, u64)]| {
        let branch = |&(stream, term): &_| BranchId { stream, opened: OpId::new(term, 0) };
        let transaction = TransactionId(position);
        let time = HybridTime::from_u64(position * 10);
        let branches = branches.iter().map(branch).collect();
        let work = Work::Commit { transaction, time, branches, tablets: vec![ReplicaTabletId(1)] };
        Decided { position: LogPosition(position), work }
    };

    let mut work =
        vec![commit(1, &[(S1, 1)]), commit(2, &[(S1, 2), (S2, 1)]), commit(3, &[(S1, 3)])];
    work.retain(|decided| decided.position > follows);
    let through = LogPosition(3);
    let safe = Some(ReadPoint { position: through, time: HybridTime::from_u64(30) });
    let decisions = ApplyBatch {
        owner: Epoch(1),
        follows,
        through,
        safe,
        one_writer: false,
        is_held: false,
        awaited: Vec::new(),
        work,
    };
    tablet.apply(decisions).await.map(drop)
}

/// Returns every version of every row, up to log position 3.
async fn history(tablet: &dyn TabletLeader) -> Vec<VersionedRow> {
    let at = ReadPoint { position: LogPosition(3), time: HybridTime::MAX };
    let mut request =
        ReadRequest { table: TABLE, at, key: None, after: None, history: true, max_bytes: 1 << 20 };
    let mut rows = Vec::new();
    loop {
        let page = tablet.read(request.clone()).await.unwrap();
        rows.extend(page.rows);
        request.after = page.more_after;
        if request.after.is_none() {
            return rows;
        }
    }
}

/// Returns a request for the WAL records after a position, which does not wait for new ones.
fn changes(after: OpId, acknowledged: Option<OpId>) -> ReadChanges {
    ReadChanges {
        tablet: "r1".into(),
        reader: "reader".into(),
        after,
        acknowledged,
        max_bytes: 1 << 20,
        wait: Duration::ZERO,
        need_schemas: false,
        ..ReadChanges::default()
    }
}

/// Returns the WAL's records, except Schema records, which may be repeated.
async fn wal<S: Store>(tablet: &Engine<S>) -> Vec<Record> {
    let wals = TabletWals::new(vec![tablet.clone()]);
    let mut after = OpId::ZERO;
    let mut records = Vec::new();
    let mut index = 0;
    loop {
        let page = wals.read(changes(after, None)).await.unwrap();
        if page.records.is_empty() {
            return records;
        }
        for CdcRecord { at, record } in page.records {
            index += 1;
            assert_eq!(at.unwrap().index, index, "records are at 1, 2, 3, …");
            records.extend(record.filter(|record| !matches!(record, Record::Schema(_))));
        }
        after = page.upto;
    }
}

/// Abbreviates each record to the first letter of its kind.
fn kinds(records: &[Record]) -> String {
    let kind = |record: &Record| match record {
        Record::Write(_) => 'w',
        Record::Applying(_) => 'a',
        Record::Commit(_) => 'c',
        Record::SafeTime(_) => 's',
        _ => '?',
    };
    records.iter().map(kind).collect()
}

#[tokio::test]
async fn redo_after_any_crash_gives_the_same_result() {
    let recorder = Recorder::default();
    let tablet = running(recorder.clone());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
    store_transactions(&tablet).await;
    let setup_batches = recorder.batches.lock().len();

    // The run without a crash gives the expected rows and WAL.
    decide(&tablet, LogPosition(0)).await.unwrap();
    let rows = history(&tablet).await;
    let records = wal(&tablet).await;
    let names: Vec<_> =
        rows.iter().filter(|row| row.row.is_some()).map(|row| row.key.columns().unwrap()).collect();
    assert_eq!(names.len(), 11, "{names:?}");

    // The WAL omits both writes that their own transaction truncated and the delete that another
    // stream's put overrides. The truncation spares the other stream's row, so it is written as
    // five deletes.
    assert_eq!(kinds(&records), "wwacwwwwwwwwwacwwwwwwwwacs");
    let deleted = |record: &Record| match record {
        Record::Write(cdc::Write { key, operation: Some(Operation::Delete(_)), .. }) => {
            Some(key[0].clone())
        }
        _ => None,
    };
    let deleted: Vec<_> = records.iter().rev().filter_map(deleted).take(5).collect();
    assert_eq!(deleted, ["z", "m", "c", "b", "a"]);

    let batches = recorder.batches.lock().clone();
    assert!(
        batches.len() > setup_batches + 6,
        "the transactions take several steps: {}",
        batches.len() - setup_batches
    );

    // Only the first `crash` batches survive. The remaining decisions are then sent again.
    for crash in setup_batches..=batches.len() {
        let store = MemoryStore::default();
        for batch in &batches[..crash] {
            store.write(batch.clone()).unwrap();
        }
        let tablet = running(store);
        let announced = tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        if announced.applied < LogPosition(3) {
            decide(&tablet, announced.applied).await.unwrap();
        }

        assert!(
            history(&tablet).await == rows,
            "after {crash} of {} writes the rows differ",
            batches.len()
        );
        assert!(
            wal(&tablet).await == records,
            "after {crash} of {} writes the WAL differs",
            batches.len()
        );
        assert_eq!(tablet.stats().await.unwrap().provisional_records, 0);
    }
}

/// With a common clock, an older transaction may be applied after one that truncates the table.
#[tokio::test]
async fn the_wal_applies_a_truncation_to_older_rows_that_arrive_later() {
    let tablet = running(MemoryStore::default());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();

    // `S1` writes a, truncates, and writes b. `S2` writes c.
    let row = |name| writes(1, vec![(name, op(name, Some(b"1".into()), None))]);
    tablet.write_provisional(batch(S1, 1, row("a"), None)).await.unwrap();
    tablet
        .write_provisional(batch(S1, 2, writes(2, vec![("", WriteOp::Truncate)]), None))
        .await
        .unwrap();
    let older = writes(3, vec![("b", op("b", Some(b"1".into()), None))]);
    tablet.write_provisional(batch(S1, 3, older, None)).await.unwrap();
    tablet.write_provisional(batch(S2, 1, row("c"), None)).await.unwrap();

    // Rows b and c are decided after the truncation, but have an earlier commit time.
    let commit = |(position, stream, term, time)| {
        let branches = vec![BranchId { stream, opened: OpId::new(term, 0) }];
        let transaction = TransactionId(position);
        let time = HybridTime::from_u64(time);
        let work = Work::Commit { transaction, time, branches, tablets: vec![ReplicaTabletId(1)] };
        Decided { position: LogPosition(position), work }
    };
    let first_time = 10;
    let older_time = 20;
    let truncation_time = 30;
    let commits = [
        (1, S1, 1, first_time),
        (2, S1, 2, truncation_time),
        (3, S1, 3, older_time),
        (4, S2, 1, older_time),
    ];
    let work = commits.map(commit).into();
    let owner = Epoch(1);
    let follows = LogPosition(0);
    let through = LogPosition(4);
    let safe = None;
    let decisions = ApplyBatch {
        owner,
        follows,
        through,
        safe,
        one_writer: false,
        is_held: false,
        awaited: Vec::new(),
        work,
    };
    tablet.apply(decisions).await.unwrap();

    // Each write is reduced to its key, and whether it is a put.
    let wal_writes = wal(&tablet).await.into_iter().filter_map(|record| match record {
        Record::Write(cdc::Write { key, operation, .. }) => {
            let key = key.first().map_or("", |key| std::str::from_utf8(key).unwrap()).to_owned();
            Some((key, matches!(operation, Some(Operation::Put(_)))))
        }
        _ => None,
    });

    // A WAL reader sees a single stream, so a Truncate record would remove the other stream's row
    // as well. A row that was written before the truncation but applied after it exists until the
    // truncation's time.
    let expected = [("a", true), ("a", false), ("b", true), ("b", false), ("c", true)];
    let expected = expected.map(|(key, put)| (key.to_owned(), put));
    assert_eq!(wal_writes.collect::<Vec<_>>(), expected);
}

/// A row changes its key, the old key is reused, and then another row is filled. Each of these
/// needs a lookup.
#[tokio::test]
async fn a_redone_transaction_does_not_fill_from_its_later_writes() {
    let recorder = Recorder::default();
    let small = |text: &str| Some(text.as_bytes().to_vec());
    let before =
        writes(1, vec![("a", op("a", small("old"), None)), ("x", op("x", small("x"), None))]);
    let moves = vec![
        ("c", op("c", None, Some("a"))),
        ("a", WriteOp::Delete),
        ("a", op("a", small("new"), None)),
        ("x", op("x", None, None)),
    ];

    let decide = async |tablet: &dyn TabletLeader, follows: LogPosition| {
        let commit = |position: u64| {
            let branches = vec![BranchId { stream: S1, opened: OpId::new(position, 0) }];
            let transaction = TransactionId(position);
            let time = HybridTime::from_u64(position);
            let work =
                Work::Commit { transaction, time, branches, tablets: vec![ReplicaTabletId(1)] };
            Decided { position: LogPosition(position), work }
        };
        let work = (1..=3).map(commit).filter(|decided| decided.position > follows).collect();
        let owner = Epoch(1);
        let through = LogPosition(3);
        let safe = None;
        let decisions = ApplyBatch {
            owner,
            follows,
            through,
            safe,
            one_writer: true,
            is_held: false,
            awaited: Vec::new(),
            work,
        };
        tablet.apply(decisions).await.unwrap();
    };

    // The run without a crash gives the expected rows.
    let tablet = running(recorder.clone());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
    tablet.write_provisional(batch(S1, 1, before, None)).await.unwrap();
    tablet.write_provisional(batch(S1, 2, writes(2, moves), None)).await.unwrap();
    let setup_batches = recorder.batches.lock().len();
    decide(&tablet, LogPosition(0)).await;
    let rows = history(&tablet).await;

    // A crash may leave the new row a in the store. The redo must still fill c from the old one.
    let batches = recorder.batches.lock().clone();
    for crash in setup_batches..=batches.len() {
        let store = MemoryStore::default();
        for batch in &batches[..crash] {
            store.write(batch.clone()).unwrap();
        }
        let tablet = running(store);
        let announced = tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        if announced.received < LogPosition(3) {
            decide(&tablet, announced.received).await;
        }
        assert_eq!(history(&tablet).await, rows, "after {crash} of {} writes", batches.len());
    }
}

/// A restarted copy discards what was pending for the previous attempt, even if the same step
/// recorded it.
#[tokio::test]
async fn a_restarted_copy_leaves_nothing_of_the_previous_attempt() {
    let store = MemoryStore::default();
    let tablet = running(store.clone());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
    tablet
        .write_provisional(batch(S1, 1, writes(1, vec![("a", WriteOp::Delete)]), None))
        .await
        .unwrap();

    // The delete of `S1` falls between two starts of a copy of `S2`. It records a pending reinsert,
    // because the first attempt might still deliver the row.
    let start_copy = |position, base| {
        let switch = TableSwitch::Started { base: HybridTime::from_u64(base) };
        Decided {
            position: LogPosition(position),
            work: Work::TableSwitch { stream: S2, table: TABLE, switch },
        }
    };
    let transaction = TransactionId(2);
    let time = HybridTime::from_u64(20);
    let branches = vec![BranchId { stream: S1, opened: OpId::new(1, 0) }];
    let deletes = Work::Commit { transaction, time, branches, tablets: vec![ReplicaTabletId(1)] };
    let work = vec![
        start_copy(1, 10),
        Decided { position: LogPosition(2), work: deletes },
        start_copy(3, 30),
    ];
    let owner = Epoch(1);
    let follows = LogPosition(0);
    let through = LogPosition(3);
    let safe = None;
    let decisions = ApplyBatch {
        owner,
        follows,
        through,
        safe,
        one_writer: true,
        is_held: false,
        awaited: Vec::new(),
        work,
    };
    tablet.apply(decisions).await.unwrap();

    // The second start must have removed that record.
    let (from, below) = KeyKind::PendingReinsert.bounds();
    assert_eq!(store.scan(Space::Undecided, &from, &below).count(), 0);
}

/// A row moved to the second stream's server before that stream's copy was taken. The first
/// stream's delete is applied during the copy, which may still deliver the row, so it records a
/// pending reinsert.
#[tokio::test]
async fn a_moved_row_survives_a_resent_copy_start() {
    let recorder = Recorder::default();
    let tablet = running(recorder.clone());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
    tablet
        .write_provisional(batch(S1, 1, writes(1, vec![("k", WriteOp::Delete)]), None))
        .await
        .unwrap();

    // A large transaction follows the delete, so that a crash can fall in the middle of the batch.
    let filler = ["w", "x", "y", "z"].map(|name| (name, op(name, large(b'x'), None)));
    tablet.write_provisional(batch(S1, 2, writes(2, filler.into()), None)).await.unwrap();
    let setup_batches = recorder.batches.lock().len();

    let time = HybridTime::from_u64;
    let switch = |position, switch| {
        let work = Work::TableSwitch { stream: S2, table: TABLE, switch };
        Decided { position: LogPosition(position), work }
    };
    let commit = |position, term| {
        let branches = vec![BranchId { stream: S1, opened: OpId::new(term, 0) }];
        let transaction = TransactionId(position);
        let tablets = vec![ReplicaTabletId(1)];
        let work = Work::Commit { transaction, time: time(position * 10), branches, tablets };
        Decided { position: LogPosition(position), work }
    };
    let apply = async |tablet: &dyn TabletLeader, follows: LogPosition, mut work: Vec<Decided>| {
        let owner = Epoch(1);
        let through = work.last().unwrap().position;
        let safe = None;
        work.retain(|decided| decided.position > follows);
        let decisions = ApplyBatch {
            owner,
            follows,
            through,
            safe,
            one_writer: true,
            is_held: false,
            awaited: Vec::new(),
            work,
        };
        tablet.apply(decisions).await.unwrap();
    };
    let start_work = || {
        let hidden = TableSwitch::Hidden { time: time(10) };
        let started = TableSwitch::Started { base: time(20) };
        vec![switch(1, hidden), switch(2, started), commit(3, 1), commit(4, 2)]
    };

    apply(&tablet, LogPosition(0), start_work()).await;
    let batches = recorder.batches.lock().clone();
    assert!(batches.len() > setup_batches + 4, "it takes several steps");

    // After each possible crash, the unfinished batch is sent again, including the copy's start.
    for crash in setup_batches..=batches.len() {
        let store = MemoryStore::default();
        for batch in &batches[..crash] {
            store.write(batch.clone()).unwrap();
        }
        let tablet = running(store);
        let received = tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap().received;
        if received < LogPosition(4) {
            apply(&tablet, received, start_work()).await;
        }

        // The copy delivers the moved row, and becomes visible.
        let row = Row {
            schema_version: 1,
            cells: ["k", "new"].map(|text| Cell::Text(text.into())).into(),
        };
        let owner = Epoch(1);
        let base = time(20);
        let seen = XidSnapshot::default();
        let schema = schema();
        let rows = vec![(key("k"), row)];
        let copy = CopyBatch {
            stream: S2,
            owner,
            base,
            at_source_time: false,
            last: true,
            follows: Some(0),
            seen,
            schema,
            rows,
        };
        tablet.copy_rows(copy).await.unwrap();
        apply(
            &tablet,
            LogPosition(4),
            vec![switch(5, TableSwitch::Visible { base, time: time(50) })],
        )
        .await;

        // The delete is later than the base, and would hide the row if the reinsert had been lost.
        let at = ReadPoint { position: LogPosition(5), time: HybridTime::MAX };
        let key = Some(key("k"));
        let after = None;
        let request =
            ReadRequest { table: TABLE, at, key, after, history: false, max_bytes: 1 << 20 };
        assert_eq!(
            tablet.read(request).await.unwrap().rows.len(),
            1,
            "after {crash} of {} writes",
            batches.len()
        );
    }
}

/// Copies that were interrupted before the tablet received their start leave nothing behind once a
/// later copy becomes visible.
#[tokio::test]
async fn snapshots_of_abandoned_copies_are_deleted_at_the_switch() {
    let store = MemoryStore::default();
    let tablet = running(store.clone());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();

    // Each of three attempts stores its snapshot. Only the third completes.
    for (base, last) in [(10, false), (20, false), (30, true)] {
        let base = HybridTime::from_u64(base);
        let seen = XidSnapshot::default();
        let row = Row { schema_version: 1, cells: vec![Cell::Null, Cell::Null] };
        let owner = Epoch(1);
        let schema = schema();
        let rows = vec![(key("a"), row)];
        tablet
            .copy_rows(CopyBatch {
                stream: S1,
                owner,
                base,
                at_source_time: false,
                last,
                follows: Some(0),
                seen,
                schema,
                rows,
            })
            .await
            .unwrap();
    }

    let switch = |position, switch| {
        let work = Work::TableSwitch { stream: S1, table: TABLE, switch };
        Decided { position: LogPosition(position), work }
    };
    let base = HybridTime::from_u64(30);
    let time = HybridTime::from_u64(40);
    let work = vec![
        switch(1, TableSwitch::Started { base }),
        switch(2, TableSwitch::Visible { base, time }),
    ];
    let owner = Epoch(1);
    let follows = LogPosition(0);
    let through = LogPosition(2);
    let safe = None;
    let decisions = ApplyBatch {
        owner,
        follows,
        through,
        safe,
        one_writer: true,
        is_held: false,
        awaited: Vec::new(),
        work,
    };
    tablet.apply(decisions).await.unwrap();

    // Only the visible copy's snapshot remains.
    let (from, below) = KeyKind::CopySnapshot.bounds();
    assert_eq!(store.scan(Space::Undecided, &from, &below).count(), 1);
}

/// Stores transactions of one write each, and commits them in one batch. A transaction's number is
/// also its log position and its time. `bytes` is the size of each written value.
async fn commit(tablet: &dyn TabletLeader, numbers: std::ops::RangeInclusive<u64>, bytes: usize) {
    let mut work = Vec::new();
    for n in numbers.clone() {
        let write = writes(n, vec![("a", op("a", Some(vec![b'1'; bytes]), None))]);
        tablet.write_provisional(batch(S1, n, write, None)).await.unwrap();
        let position = LogPosition(n);
        let time = HybridTime::from_u64(n);
        let branches = vec![BranchId { stream: S1, opened: OpId::new(n, 0) }];
        let tablets = vec![ReplicaTabletId(1)];
        work.push(Decided {
            position,
            work: Work::Commit { transaction: TransactionId(n), time, branches, tablets },
        });
    }

    let follows = LogPosition(numbers.start() - 1);
    let through = LogPosition(*numbers.end());
    let decided = ApplyBatch {
        owner: Epoch(1),
        follows,
        through,
        safe: None,
        one_writer: false,
        is_held: false,
        awaited: Vec::new(),
        work,
    };
    tablet.apply(decided).await.unwrap();
}

/// One registered reader never returns, so the WAL grows to its size limit.
#[tokio::test]
async fn a_full_wal_still_serves_nearly_current_readers() {
    let tablet =
        running_with(MemoryStore::default(), TabletOptions { wal_bytes: 16 << 10, ..OPTIONS });
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
    let wals = TabletWals::new(vec![tablet.clone()]);
    wals.read(ReadChanges { reader: "gone".into(), ..changes(OpId::ZERO, None) }).await.unwrap();

    // Another reader keeps up, while 20 KiB pass through a WAL of 16 KiB.
    let mut upto = OpId::ZERO;
    for n in 1..=20 {
        commit(&tablet, n..=n, 1 << 10).await;
        upto = wals.read(changes(upto, Some(upto))).await.unwrap().upto;
    }

    // That reader falls behind by 10 KiB, which is within the limit, so it can continue.
    commit(&tablet, 21..=30, 1 << 10).await;
    let next = wals.read(changes(upto, Some(upto))).await.unwrap();
    assert!(next.upto > upto, "{next:?}");

    // The oldest records are gone, although the first reader never acknowledged them.
    let late = wals.read(changes(OpId::ZERO, None)).await;
    assert!(matches!(late, Err(ChangeLogError::Trimmed { .. })), "{late:?}");
}

#[tokio::test]
async fn the_wal_is_retained_for_its_readers() {
    let tablet = running(MemoryStore::default());
    tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
    let wals = TabletWals::new(vec![tablet.clone()]);
    assert_eq!(wals.tablets().await.unwrap(), ["r1"]);
    assert!(wals.read(changes(OpId::ZERO, None)).await.unwrap().records.is_empty());

    // The only reader acknowledges what it has read, which lets the tablet trim the WAL.
    let mut upto = OpId::ZERO;
    for n in 1..=20 {
        commit(&tablet, n..=n, 1).await;
        upto = wals.read(changes(upto, Some(upto))).await.unwrap().upto;
    }

    // Reads fail before the WAL's start, beyond its end, and for an unknown tablet.
    let trimmed =
        wals.read(ReadChanges { reader: "late".into(), ..changes(OpId::ZERO, None) }).await;
    assert!(matches!(trimmed, Err(ChangeLogError::Trimmed { .. })), "{trimmed:?}");
    let ahead = wals.read(changes(OpId::new(1, 1_000), None)).await;
    assert!(matches!(ahead, Err(ChangeLogError::Trimmed { .. })), "{ahead:?}");
    let unknown = wals.read(ReadChanges { tablet: "r2".into(), ..changes(OpId::ZERO, None) }).await;
    assert_eq!(unknown, Err(ChangeLogError::NotFound("r2".into())));

    // A tablet with a WAL refuses a write to a table whose schema it does not know.
    let mut without_schema =
        batch(S1, 21, writes(21, vec![("a", op("a", Some(b"1".into()), None))]), None);
    without_schema.schemas.clear();
    without_schema.branches[0].writes[0].table = TableId(2);
    let refused = tablet.write_provisional(without_schema).await;
    assert!(matches!(refused, Err(TabletError::Refused(_))), "{refused:?}");
}
