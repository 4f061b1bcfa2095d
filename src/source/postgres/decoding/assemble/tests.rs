//! Feeds pgoutput messages to an assembler, and compares its events with lines of text.
//!
//! A record's line starts with its position: `200.1` is the first record of the transaction that
//! ends at the WAL position 200. A transaction is named after its gid if it was prepared, and
//! otherwise after its server and XID, as in `a:7`.
//!
//! | text | meaning |
//! |---|---|
//! | `put v1 t1(2)` | a row in schema version 1 of table 1, with the key 2 |
//! | `applying 2` | the branch is complete, and has two writes |
//! | `as pay@a` | the full gid, if it differs from the transaction's name |
//! | `commit s3@210.1` | the commit of the branch that opened at 210.1 in stream 3 |
//! | `chunk 7/8 of 2` | two writes of subtransaction 8, emitted before XID 7 ends |
//! | `drop 7`, `drop 7/8` | the chunks of a transaction or subtransaction are discarded |
//! | `adopts 3 of 7 without [8]` | a branch takes three writes from chunks; 8 was rolled back |
//! | `head 120` | a keepalive has shown that the stream is at 120 |

use super::*;
use crate::limits::CHUNK_BYTES;
use crate::postgres::decoding::tuple::ReplicaIdentity;
use pg_walstream::protocol::{ColumnData, TupleData};
use proptest::prelude::*;
use untorn_api::source::OpenBranch;
use untorn_core::record::{Column, Key, StagedChunk, TableId, TableSchema, Write, WriteOp};

/// A table whose key is `id`.
const ACCOUNTS: u32 = 1;
/// A table without a key.
const EVENTS: u32 = 2;

/// The number with which the harness's assembler tags its chunks.
const CONNECTION: u64 = 9;

/// Returns the layout of either table. Both have the text columns `id` and `body`.
fn layout(table: u32, version: u32) -> Arc<TableLayout> {
    let columns = ["id", "body"].map(|name| Column {
        name: name.into(),
        type_name: "text".into(),
        key: table == ACCOUNTS && name == "id",
    });
    let name = if table == ACCOUNTS { "public.accounts" } else { "public.events" }.to_owned();
    let schema = TableSchema { table: TableId(table), name, version, columns: columns.into() };
    Arc::new(TableLayout {
        schema,
        identity: ReplicaIdentity::Key,
        unreadable: None,
        refusal: None,
        versions_deletes: false,
    })
}

/// An assembler, and a record of what it emitted.
struct Harness {
    assembler: TransactionAssembler,
    chunks: Vec<StagedChunk>,
    /// The position up to which `output` has returned batches.
    upto: OpId,
}

impl Harness {
    /// Starts stream 3 after the WAL position 100, so anything up to there is late or resent.
    fn new() -> Self {
        Self::resume(&Resume {
            stream: SourceTabletId(3),
            after: OpId::end_of_term(100),
            ..Resume::default()
        })
    }

    fn resume(resume: &Resume) -> Self {
        // The gids `pay@a` and `pay@b` are branches of one transaction, `pay`.
        let gids = GidPattern::parse("^(?<txn>[^@]+)@.*$").unwrap();
        let mut assembler = TransactionAssembler::new("a", gids, CONNECTION, resume);
        assembler.relation(ACCOUNTS, layout(ACCOUNTS, 1));
        assembler.relation(EVENTS, layout(EVENTS, 1));
        Self { assembler, chunks: Vec::new(), upto: resume.after }
    }

    fn send(&mut self, messages: impl IntoIterator<Item = Message>) -> &mut Self {
        for message in messages {
            self.assembler.message(Change::default(), HybridTime::MIN, &message).unwrap();
        }
        self
    }

    /// Sends a message that must be rejected, and returns the error's text.
    fn fails(&mut self, message: Message) -> String {
        self.assembler
            .message(Change::default(), HybridTime::MIN, &message)
            .unwrap_err()
            .to_string()
    }

    /// Drains the emitted events in the notation above, and checks that their positions increase.
    /// Schema records are omitted.
    fn output(&mut self) -> Vec<String> {
        let mut output = Vec::new();
        let flush = true;
        while let Some(event) = self.assembler.poll(flush) {
            let batch = match event {
                StreamEvent::Notice(notice) => panic!("{notice:?}"),
                StreamEvent::Batch(batch) => batch,
                StreamEvent::Dropped(dropped) => {
                    assert_eq!(dropped.connection, CONNECTION);
                    let sub_xid =
                        dropped.sub_xid.map(|sub_xid| format!("/{sub_xid}")).unwrap_or_default();
                    output.push(format!("drop {}{sub_xid}", dropped.xid));
                    continue;
                }
                StreamEvent::Chunk(chunk) => {
                    output.push(format!(
                        "chunk {}/{} of {}",
                        chunk.xid,
                        chunk.sub_xid,
                        chunk.writes.len()
                    ));
                    self.chunks.push(chunk);
                    continue;
                }
            };

            assert!(batch.upto >= self.upto, "{} follows {}", batch.upto, self.upto);
            let mut last = self.upto;
            for origin in &batch.adopted {
                let connection = origin.connection;
                let xid = origin.xid;
                let records = origin.records;
                assert_eq!(connection, CONNECTION);
                output.push(format!(
                    "{} adopts {records} of {xid} without {:?}",
                    origin.opened, origin.rolled_back
                ));
            }

            let is_schema = |record: &Record| matches!(record, Record::Schema(_));
            for (at, record) in
                single_records(batch.records).filter(|(_, record)| !is_schema(record))
            {
                assert!(at > last && at <= batch.upto, "{at} follows {last}");
                last = at;
                output.push(format!("{at} {}", describe(&record)));
            }

            if batch.head > OpId::ZERO {
                assert!(batch.head >= batch.upto);
                output.push(format!("head {}", batch.head.term));
            }
            self.upto = batch.upto;
        }
        output
    }
}

fn single_records(records: Vec<(OpId, Record)>) -> impl Iterator<Item = (OpId, Record)> {
    records.into_iter().flat_map(|(at, record)| match record {
        Record::Ordinary(ordinary) => ordinary.into_records(SourceTabletId(3)),
        record => vec![(at, record)],
    })
}

fn describe(record: &Record) -> String {
    match record {
        Record::Write { transaction, write } => {
            let op = match &write.op {
                WriteOp::Put { row, .. } => format!("put v{}", row.schema_version()),
                WriteOp::Delete => "delete".into(),
                WriteOp::Truncate => "truncate".into(),
                WriteOp::Remove(row) => format!("remove v{}", row.schema_version()),
            };
            format!("{transaction} {op} {:?}{:?}", write.table, write.key)
        }
        Record::Applying { transaction, records, label, prepared_at } => {
            let label = label.as_ref().map(|label| format!(" as {label}")).unwrap_or_default();
            let prepared = if prepared_at.is_some() { " prepared" } else { "" };
            format!("{transaction}{prepared} applying {}{label}", records.unwrap())
        }
        Record::Commit {
            transaction, branch: Some(branch), involved: Involved::Guessed, ..
        } => {
            format!("{transaction} commit {branch}")
        }
        Record::Commit {
            transaction,
            branch: Some(branch),
            involved: Involved::OnlyThisStream,
            ..
        } => {
            assert_eq!(
                branch.opened.index, 1,
                "it ends its own branch, which opened at its first record"
            );
            format!("{transaction} commit")
        }
        Record::Aborted { transaction, branch: Some(branch) } => {
            format!("{transaction} aborted {branch}")
        }
        other => panic!("{other:?}"),
    }
}

fn tuple(id: &str) -> TupleData {
    TupleData::new(vec![ColumnData::text(id.as_bytes().to_vec()), ColumnData::null()])
}

fn insert(id: &str) -> Message {
    Message::Insert { relation_id: ACCOUNTS, tuple: tuple(id) }
}

fn begin(xid: u32, final_lsn: u64) -> Message {
    Message::Begin { final_lsn, timestamp: 0, xid }
}

fn commit(end_lsn: u64) -> Message {
    Message::Commit { flags: 0, commit_lsn: end_lsn - 8, end_lsn, timestamp: 0 }
}

fn begin_prepare(end_lsn: u64, gid: &str) -> Message {
    Message::BeginPrepare {
        prepare_lsn: end_lsn - 8,
        end_lsn,
        timestamp: 0,
        xid: 1,
        gid: gid.into(),
    }
}

fn prepare(end_lsn: u64, gid: &str) -> Message {
    Message::Prepare {
        flags: 0,
        prepare_lsn: end_lsn - 8,
        end_lsn,
        timestamp: 0,
        xid: 1,
        gid: gid.into(),
    }
}

fn commit_prepared(end_lsn: u64, gid: &str) -> Message {
    Message::CommitPrepared {
        flags: 0,
        commit_lsn: end_lsn - 8,
        end_lsn,
        timestamp: 0,
        xid: 1,
        gid: gid.into(),
    }
}

fn rollback_prepared(rollback_end_lsn: u64, gid: &str) -> Message {
    Message::RollbackPrepared {
        flags: 0,
        prepare_end_lsn: 0,
        rollback_end_lsn,
        prepare_timestamp: 0,
        rollback_timestamp: 0,
        xid: 1,
        gid: gid.into(),
    }
}

/// A PREPARE with one row.
fn prepared(end: u64, gid: &str, id: &str) -> [Message; 3] {
    [begin_prepare(end, gid), insert(id), prepare(end, gid)]
}

/// Sends one block of a streamed transaction. Each change is an insert, given as the XID of its
/// subtransaction and the row's key.
fn block(harness: &mut Harness, xid: u32, changes: &[(u32, &str)]) {
    harness.send([Message::StreamStart { xid, first_segment: true }]);
    for (sub_xid, id) in changes {
        let change = Change { sub_xid: *sub_xid, ..Change::default() };
        harness.assembler.message(change, HybridTime::MIN, &insert(id)).unwrap();
    }
    harness.send([Message::StreamStop]);
}

fn stream_commit(xid: u32, end_lsn: u64) -> Message {
    Message::StreamCommit { xid, flags: 0, commit_lsn: end_lsn - 8, end_lsn, timestamp: 0 }
}

/// Rolls back a subtransaction, or the whole transaction if both XIDs are equal.
fn stream_abort(xid: u32, subtransaction_xid: u32) -> Message {
    Message::StreamAbort { xid, subtransaction_xid, abort_lsn: None, abort_timestamp: None }
}

#[test]
fn an_ordinary_transaction_takes_the_end_position_of_its_commit() {
    let mut harness = Harness::new();
    harness.send([begin(7, 190), insert("1"), insert("2"), commit(200)]);

    let expected = [
        "200.1 a:7 put v1 t1(1)",
        "200.2 a:7 put v1 t1(2)",
        "200.3 a:7 applying 2",
        "200.4 a:7 commit",
    ];
    assert_eq!(harness.output(), expected);
    assert_eq!(harness.upto, OpId::end_of_term(200));
}

#[test]
fn an_empty_transaction_only_advances_the_position() {
    let mut harness = Harness::new();
    assert_eq!(harness.send([begin(7, 190), commit(200)]).output(), [""; 0]);
    assert_eq!(harness.upto, OpId::end_of_term(200));
}

#[test]
fn branches_open_and_end_one_by_one() {
    let mut harness = Harness::new();
    harness.send(prepared(200, "x", "1")).send(prepared(210, "y", "2"));
    harness.send([commit_prepared(220, "y"), rollback_prepared(230, "x")]);

    let expected = [
        "200.1 x put v1 t1(1)",
        "200.2 x prepared applying 1",
        "210.1 y put v1 t1(2)",
        "210.2 y prepared applying 1",
        "220.1 y commit s3@210.1",
        "230.1 x aborted s3@200.1",
    ];
    assert_eq!(harness.output(), expected);
}

#[test]
fn a_gid_used_again_opens_another_branch() {
    let mut harness = Harness::new();
    harness.send(prepared(200, "g", "1")).send([rollback_prepared(210, "g")]);
    harness.send(prepared(220, "g", "1")).send([commit_prepared(230, "g")]);

    let output = harness.output();
    assert_eq!(output[2], "210.1 g aborted s3@200.1");
    assert_eq!(output[5], "230.1 g commit s3@220.1");
}

#[test]
fn a_branch_is_found_by_its_full_gid_also_after_a_restart() {
    let mut harness = Harness::new();
    harness.send(prepared(200, "pay@a", "1")).send(prepared(210, "pay@b", "2"));
    let output = harness.output();
    assert_eq!(output[1], "200.2 pay prepared applying 1 as pay@a");

    // After a restart, only their labels tell the two branches of `pay` apart.
    let transaction = SourceTransactionId::first(b"pay");
    let open = |label: &str, term| OpenBranch {
        transaction: transaction.clone(),
        label: Some(label.into()),
        opened: OpId::new(term, 1),
        records: 1,
        applying: true,
    };
    let open_branches = vec![open("pay@a", 200), open("pay@b", 210)];
    let after = OpId::end_of_term(210);
    let mut harness = Harness::resume(&Resume {
        stream: SourceTabletId(3),
        after,
        open_branches,
        ..Resume::default()
    });
    harness.send([commit_prepared(220, "pay@b"), rollback_prepared(230, "pay@a")]);
    assert_eq!(harness.output(), ["220.1 pay commit s3@210.1", "230.1 pay aborted s3@200.1"]);
}

#[test]
fn a_late_prepare_takes_the_position_of_its_commit() {
    let mut harness = Harness::new();

    // A transaction that was prepared while the slot was being created arrives after later commits,
    // with its old position.
    harness.send([begin(7, 190), insert("1"), commit(200)]).send(prepared(90, "late", "2"));
    assert_eq!(harness.output().len(), 3, "the PREPARE is kept");

    harness.send([commit_prepared(210, "late")]);
    let expected =
        ["210.1 late put v1 t1(2)", "210.2 late prepared applying 1", "210.3 late commit s3@210.1"];
    assert_eq!(harness.output(), expected);
}

#[test]
fn resent_transactions_are_dropped() {
    let open = OpenBranch {
        transaction: SourceTransactionId::first(b"open"),
        label: None,
        opened: OpId::new(90, 1),
        records: 1,
        applying: true,
    };
    let after = OpId::end_of_term(100);
    let resume =
        Resume { stream: SourceTabletId(3), after, open_branches: vec![open], ..Resume::default() };
    let mut harness = Harness::resume(&resume);

    // All of these end before the checkpoint at 100.
    harness.send([begin(7, 70), insert("1"), commit(80)]);
    harness
        .send(prepared(85, "ended", "2"))
        .send(prepared(90, "open", "3"))
        .send([commit_prepared(95, "ended")]);
    assert_eq!(harness.output(), [""; 0]);

    // The resent PREPARE has not opened a second branch.
    harness.send([commit_prepared(110, "open")]);
    assert_eq!(harness.output(), ["110.1 open commit s3@90.1"]);
}

#[test]
fn an_end_without_a_matching_branch_is_ignored() {
    let mut harness = Harness::new();

    // The server sends no PREPARE for a transaction that only locked rows, or that was prepared
    // before the slot existed and then rolled back.
    harness.send([commit_prepared(200, "locks"), rollback_prepared(210, "early")]);
    assert_eq!(harness.output(), [""; 0]);
    assert_eq!(harness.upto, OpId::end_of_term(210));
}

#[test]
fn a_streamed_transaction_is_staged_and_adopted_at_its_end() {
    let mut harness = Harness::new();

    // Transaction 9 commits between two blocks of transaction 7. Subtransaction 8 is rolled back,
    // which leaves three of the five streamed writes.
    block(&mut harness, 7, &[(7, "1"), (8, "2"), (7, "3")]);
    harness.send([begin(9, 190), insert("4"), commit(200)]);
    block(&mut harness, 7, &[(10, "5"), (8, "6")]);
    harness.send([stream_abort(7, 8), stream_commit(7, 210)]);

    let expected = [
        "chunk 7/7 of 1",
        "chunk 7/8 of 1",
        "chunk 7/7 of 1",
        "200.1 a:9 put v1 t1(4)",
        "200.2 a:9 applying 1",
        "200.3 a:9 commit",
        "chunk 7/10 of 1",
        "chunk 7/8 of 1",
        "drop 7/8",
        "210.1 adopts 3 of 7 without [8]",
        "210.6 a:7 applying 3",
        "210.7 a:7 commit",
    ];
    assert_eq!(harness.output(), expected);

    let order: Vec<u64> =
        harness.chunks.iter().flat_map(|chunk| &chunk.writes).map(|write| write.at.index).collect();
    assert_eq!(
        order,
        [1, 2, 3, 4, 5],
        "a later write of a key wins, whichever subtransaction made it"
    );
}

/// An update that changes the key and leaves the body as it was.
fn moved(from: &str, to: &str) -> Message {
    let column = |id: &str, body: ColumnData| {
        TupleData::new(vec![ColumnData::text(id.as_bytes().to_vec()), body])
    };
    Message::Update {
        relation_id: ACCOUNTS,
        old_tuple: Some(column(from, ColumnData::null())),
        new_tuple: column(to, ColumnData::unchanged()),
        key_type: Some('K'),
    }
}

#[test]
fn a_row_that_is_filled_from_another_key_starts_a_chunk() {
    let mut harness = Harness::new();
    harness.send([begin(6, 140), insert("0"), commit(150)]);

    // Each move becomes two writes. Its body comes from the old key, so all earlier writes must
    // have been emitted before it.
    harness.send([
        begin(7, 190),
        insert("1"),
        moved("1", "2"),
        insert("3"),
        moved("2", "4"),
        commit(200),
    ]);

    let expected = [
        "150.1 a:6 put v1 t1(0)",
        "150.2 a:6 applying 1",
        "150.3 a:6 commit",
        "chunk 7/7 of 1",
        "chunk 7/7 of 3",
        "chunk 7/7 of 2",
        "200.1 adopts 6 of 7 without []",
        "200.7 a:7 applying 6",
        "200.8 a:7 commit",
    ];
    assert_eq!(harness.output(), expected);

    let heads: Vec<bool> = harness.chunks.iter().map(StagedChunk::begins_with_fill).collect();
    assert_eq!(heads, [false, true, true]);
}

/// Chunks may be applied one at a time, and a replica may treat both keys as equal, or have another
/// unique column.
#[test]
fn a_row_s_old_key_and_its_new_one_stay_in_one_chunk() {
    let mut harness = Harness::new();
    let mut long = moved("1", "3");
    if let Message::Update { new_tuple, .. } = &mut long {
        new_tuple.columns[1] = ColumnData::text(vec![b'x'; CHUNK_BYTES]);
    }

    // The long row fills the first chunk, which must still take both writes of the move.
    harness.send([begin(7, 190), insert("1"), long, insert("2"), commit(200)]);
    assert_eq!(harness.output()[..2], ["chunk 7/7 of 3", "chunk 7/7 of 1"]);
}

#[test]
fn a_row_is_not_filled_from_what_was_rolled_back_before_it() {
    let mut harness = Harness::new();
    block(&mut harness, 7, &[(7, "1"), (8, "2")]);
    harness.send([stream_abort(7, 8), Message::StreamStart { xid: 7, first_segment: false }]);
    let change = Change { sub_xid: 9, ..Change::default() };
    harness.assembler.message(change, HybridTime::MIN, &moved("1", "2")).unwrap();
    harness.send([Message::StreamStop]);

    assert_eq!(
        harness.output(),
        ["chunk 7/7 of 1", "chunk 7/8 of 1", "drop 7/8", "chunk 7/9 of 2"]
    );
    assert_eq!(harness.chunks[2].rolled_back, [8]);
}

fn stream_prepare(xid: u32, end_lsn: u64, gid: &str) -> Message {
    Message::StreamPrepare {
        flags: 0,
        prepare_lsn: end_lsn - 8,
        end_lsn,
        timestamp: 0,
        xid,
        gid: gid.into(),
    }
}

#[test]
fn a_streamed_transaction_that_is_prepared_becomes_a_branch() {
    let mut harness = Harness::new();
    block(&mut harness, 7, &[(7, "1")]);
    harness.send([stream_prepare(7, 200, "large"), commit_prepared(210, "large")]);
    let output = harness.output();
    assert_eq!(
        output[1..],
        [
            "200.1 adopts 1 of 7 without []",
            "200.2 large prepared applying 1",
            "210.1 large commit s3@200.1"
        ]
    );
}

#[test]
fn a_batch_adopts_nothing_after_another_branch_of_the_same_transaction() {
    let mut harness = Harness::new();
    block(&mut harness, 7, &[(7, "1")]);
    assert_eq!(harness.output(), ["chunk 7/7 of 1"]);
    harness.send(prepared(200, "pay@a", "2")).send([stream_prepare(7, 210, "pay@b")]);

    let expected = [
        "200.1 pay put v1 t1(2)",
        "200.2 pay prepared applying 1 as pay@a",
        "210.1 adopts 1 of 7 without []",
        "210.2 pay prepared applying 1 as pay@b",
    ];
    assert_eq!(harness.output(), expected);
}

#[test]
fn a_streamed_transaction_that_is_rolled_back_leaves_nothing() {
    let mut harness = Harness::new();
    block(&mut harness, 7, &[(7, "1"), (8, "2")]);

    // Transaction 70 has sent nothing, so there is nothing to drop for it.
    harness.send([stream_abort(7, 8), stream_abort(7, 7), stream_abort(70, 71)]);
    assert_eq!(harness.output(), ["chunk 7/7 of 1", "chunk 7/8 of 1", "drop 7/8", "drop 7"]);
    assert!(harness.fails(stream_commit(7, 210)).contains("never began"));
}

#[test]
fn chunks_of_a_resent_transaction_are_dropped_at_its_end() {
    let mut harness = Harness::new();
    block(&mut harness, 7, &[(7, "1")]);

    // Only the commit's position shows that the transaction precedes the checkpoint.
    harness.send([stream_commit(7, 90)]);
    assert_eq!(harness.output(), ["chunk 7/7 of 1", "drop 7"]);
}

#[test]
fn a_large_non_streamed_transaction_is_staged_too() {
    let mut harness = Harness::new();
    // Two of these rows fill a chunk.
    let long = |id: &str| {
        let body = ColumnData::text(vec![b'x'; CHUNK_BYTES / 2]);
        let tuple = TupleData::new(vec![ColumnData::text(id.as_bytes().to_vec()), body]);
        Message::Insert { relation_id: ACCOUNTS, tuple }
    };
    harness.send([
        begin(7, 190),
        insert("1"),
        long("3"),
        long("4"),
        long("5"),
        long("6"),
        insert("2"),
        commit(200),
    ]);

    let output = harness.output();
    assert_eq!(output[..2], ["chunk 7/7 of 3", "chunk 7/7 of 2"]);
    assert_eq!(
        output[2..],
        [
            "chunk 7/7 of 1",
            "200.1 adopts 6 of 7 without []",
            "200.7 a:7 applying 6",
            "200.8 a:7 commit"
        ]
    );
}

#[test]
fn columns_that_a_transaction_changes_are_its_own_until_it_commits() {
    let mut harness = Harness::new();

    // Transaction 7 changes the columns. Transaction 9 commits before it, and 10 after it.
    harness.send([Message::StreamStart { xid: 7, first_segment: true }]);
    harness.assembler.relation(ACCOUNTS, layout(ACCOUNTS, 2));
    harness.send([
        insert("1"),
        Message::StreamStop,
        begin(9, 190),
        insert("2"),
        commit(200),
        stream_commit(7, 210),
    ]);
    harness.send([begin(10, 215), insert("3"), commit(220)]);

    let output = harness.output();
    assert!(output.contains(&"200.1 a:9 put v1 t1(2)".into()), "{output:?}");
    assert!(output.contains(&"220.1 a:10 put v2 t1(3)".into()), "{output:?}");
}

#[test]
fn a_newer_layout_survives_the_commit_of_an_older_transaction() {
    let mut harness = Harness::new();
    harness.send([Message::StreamStart { xid: 7, first_segment: true }]);
    harness.assembler.relation(ACCOUNTS, layout(ACCOUNTS, 2));
    harness.send([insert("1"), Message::StreamStop]);

    // Version 3 arrives while transaction 7, which uses version 2, is still open.
    harness.assembler.relation(ACCOUNTS, layout(ACCOUNTS, 3));
    harness.send([begin(9, 190), insert("2"), commit(200), stream_commit(7, 210)]);
    harness.send([begin(10, 215), insert("3"), commit(220)]);

    let output = harness.output();
    assert!(output.contains(&"220.1 a:10 put v3 t1(3)".into()), "{output:?}");
}

#[test]
fn keepalive_positions_are_ordered_and_never_decrease() {
    let mut harness = Harness::new();
    harness.assembler.keepalive(50, HybridTime::MIN);
    assert_eq!(harness.output(), [""; 0], "the stream is already past it");

    // The highest position counts, although lower ones follow it.
    harness.assembler.keepalive(120, HybridTime::MIN);
    harness.assembler.keepalive(0, HybridTime::MIN);
    harness.assembler.keepalive(110, HybridTime::MIN);
    assert_eq!(harness.output(), ["head 120"]);
    assert_eq!(harness.upto, OpId::end_of_term(100), "the checkpoint does not move");

    harness.send([begin(7, 190), insert("1")]);
    harness.assembler.keepalive(180, HybridTime::MIN);
    harness.send([commit(200)]);
    assert!(!harness.output().contains(&"head 180".into()), "the later commit supersedes it");
}

#[test]
fn a_keepalive_moves_the_checkpoint_from_time_to_time_and_never_within_a_transaction() {
    let mut harness = Harness::new();
    let second = |seconds: u64| HybridTime::from_micros(seconds * 1_000_000);

    // The checkpoint moves only after ten seconds.
    harness.assembler.keepalive(120, second(100));
    harness.assembler.keepalive(130, second(109));
    harness.output();
    assert_eq!(harness.upto, OpId::end_of_term(100));
    harness.assembler.keepalive(140, second(110));
    harness.output();
    assert_eq!(harness.upto, OpId::end_of_term(140));

    // The next move is due at second 120, but a transaction is open by then.
    harness.assembler.keepalive(150, second(119));
    harness.send([begin(7, 190), insert("1")]);
    harness.assembler.keepalive(180, second(130));
    harness.output();
    assert_eq!(harness.upto, OpId::end_of_term(140));

    // After the commit, the overdue move happens.
    harness.send([commit(200)]);
    harness.assembler.keepalive(210, second(131));
    harness.output();
    assert_eq!(harness.upto, OpId::end_of_term(210));
}

#[test]
fn truncate_is_one_write_per_table() {
    let mut harness = Harness::new();
    let truncate = Message::Truncate { relation_ids: vec![ACCOUNTS, EVENTS], flags: 1 };
    harness.send([begin(7, 190), truncate, commit(200)]);
    assert_eq!(harness.output()[..2], ["200.1 a:7 truncate t1()", "200.2 a:7 truncate t2()"]);
}

#[test]
fn a_row_without_a_key_has_the_same_one_whenever_it_is_sent() {
    // Returns the keys of three equal rows. The first two share a WAL record.
    let keys = |connection: u64, streamed: bool| {
        let mut assembler =
            TransactionAssembler::new("a", GidPattern::default(), connection, &Resume::default());
        assembler.relation(EVENTS, layout(EVENTS, 1));
        let mut send = |wal_at, message| {
            assembler.message(Change { wal_at, sub_xid: 7 }, HybridTime::MIN, &message).unwrap();
        };
        let row = || Message::Insert { relation_id: EVENTS, tuple: tuple("same") };

        send(
            0,
            if streamed {
                Message::StreamStart { xid: 7, first_segment: true }
            } else {
                begin(7, 190)
            },
        );
        for wal_at in [10, 10, 20] {
            send(wal_at, row());
        }
        send(0, if streamed { Message::StreamStop } else { commit(200) });

        let mut keys = Vec::new();
        let flush = true;
        while let Some(event) = assembler.poll(flush) {
            let writes: Vec<Write> = match event {
                StreamEvent::Notice(notice) => panic!("{notice:?}"),
                StreamEvent::Chunk(chunk) => chunk.writes,
                StreamEvent::Dropped(dropped) => panic!("{dropped:?}"),
                StreamEvent::Batch(batch) => {
                    let write = |(_, record)| {
                        if let Record::Write { write, .. } = record { Some(write) } else { None }
                    };
                    single_records(batch.records).filter_map(write).collect()
                }
            };
            keys.extend(writes.into_iter().map(|write| write.key));
        }
        keys
    };

    // A key consists of the row's content, its WAL position, and its number at that position.
    let sent = keys(1, false);
    let content = Key(Key::routing_part(&sent[0].0).to_vec().into());
    assert_eq!(sent, [(10, 0), (10, 1), (20, 0)].map(|(lsn, nth)| content.with_origin(lsn, nth)));

    // Another connection gives the rows the same keys, even if it streams the transaction.
    assert_eq!(sent, keys(2, true));
}

#[test]
fn protocol_violations_are_reported() {
    assert!(Harness::new().fails(commit(200)).contains("COMMIT without a transaction"));
    assert!(Harness::new().fails(insert("1")).contains("outside a transaction"));
    assert!(Harness::new().send([begin(7, 190)]).fails(begin(8, 191)).contains("inside another"));

    let block = Message::StreamStart { xid: 8, first_segment: true };
    assert!(Harness::new().send([begin(7, 190)]).fails(block.clone()).contains("inside another"));
    assert!(Harness::new().send([block.clone()]).fails(block).contains("inside another"));

    let unknown = Message::Insert { relation_id: 77, tuple: tuple("1") };
    assert!(Harness::new().send([begin(7, 190)]).fails(unknown).contains("relation 77"));
}

#[test]
fn unreplicable_changes_are_reported_at_the_end_of_their_transaction() {
    // Two rows lack the table's columns. The table is reported only once.
    let narrow = || Message::Insert { relation_id: ACCOUNTS, tuple: TupleData::new(vec![]) };
    let mut harness = Harness::new();
    harness.send([begin(7, 190), insert("1"), narrow(), narrow()]);
    let left_out = harness.assembler.left_out(&commit(200));
    let [(UnreplicableChange { table, cause, is_row_specific: false }, Some(end))] = &left_out[..]
    else {
        panic!("{left_out:?}")
    };
    assert_eq!((table.as_str(), *end), ("public.accounts", OpId::end_of_term(200)));
    assert!(cause.message.contains("public.accounts: expected 2 columns, found 0"), "{cause}");

    // Nothing is reported for a transaction that was already processed or was rolled back.
    assert_eq!(harness.assembler.left_out(&commit(100)), []);

    let mut harness = Harness::new();
    harness.send([Message::StreamStart { xid: 7, first_segment: true }]);
    let change = Change { wal_at: 0, sub_xid: 8 };
    harness.assembler.message(change, HybridTime::MIN, &narrow()).unwrap();
    harness.send([Message::StreamStop]);
    assert_eq!(harness.assembler.left_out(&stream_commit(7, 200)).len(), 1);
    harness.send([stream_abort(7, 8)]);
    assert_eq!(harness.assembler.left_out(&stream_commit(7, 200)), []);
}

/// A step of a server's history, in the order in which it is sent.
#[derive(Clone, Debug)]
enum Step {
    Ordinary,
    Prepare,
    /// Ends the open branch with this index, modulo the number of open branches.
    /// The flag is true for a commit, and false for a rollback.
    End(usize, bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        Just(Step::Ordinary),
        Just(Step::Prepare),
        (any::<usize>(), any::<bool>()).prop_map(|(which, commits)| Step::End(which, commits)),
    ];
    proptest::collection::vec(step, 1..40)
}

/// The messages of a history, with the end position of each transaction's last one.
fn history(steps: &[Step]) -> Vec<(u64, Vec<Message>)> {
    let mut open: Vec<String> = Vec::new();
    let mut sent = Vec::new();
    let mut end = 100;
    for step in steps {
        end += 10;
        match step {
            Step::Ordinary => sent.push((
                end,
                vec![begin(end as u32, end - 8), insert(&end.to_string()), commit(end)],
            )),
            Step::Prepare => {
                // A gid that has ended may be used again at once.
                let gid = (0..)
                    .map(|number| format!("g{number}"))
                    .find(|gid| !open.contains(gid))
                    .unwrap();
                sent.push((end, prepared(end, &gid, &end.to_string()).into()));
                open.push(gid);
            }
            Step::End(which, commits) if !open.is_empty() => {
                let gid = open.remove(which % open.len());
                let message = if *commits {
                    commit_prepared(end, &gid)
                } else {
                    rollback_prepared(end, &gid)
                };
                sent.push((end, vec![message]));
            }
            Step::End(..) => {}
        }
    }
    sent
}

proptest! {
    /// Wherever a connection is interrupted, and from whichever position at or before the
    /// checkpoint the server resends, the records equal those of an uninterrupted connection.
    #[test]
    fn an_interrupted_connection_changes_nothing(
        steps in steps(),
        cut: usize,
        resent_from: usize,
    ) {
        let history = history(&steps);
        prop_assume!(!history.is_empty());
        let cut = cut % (history.len() + 1);
        let resent_from = resent_from % (cut + 1);
        let messages = |from: usize, to: usize| {
            history[from..to].iter().flat_map(|(_, messages)| messages.clone())
        };
        let uninterrupted = Harness::new().send(messages(0, history.len())).output();

        // The first connection ends after `cut` steps.
        let mut first = Harness::new();
        let mut output = first.send(messages(0, cut)).output();

        // The second one inherits the open branches, and receives everything from `resent_from` on.
        let open = first.assembler.branches.iter().map(|(gid, open)| OpenBranch {
            transaction: open.transaction.clone(),
            label: Some(gid.clone()),
            opened: open.opened,
            records: 1,
            applying: true,
        });
        let open_branches = open.collect();
        let resume = Resume {
            stream: SourceTabletId(3),
            after: first.upto,
            open_branches,
            ..Resume::default()
        };
        let mut second = Harness::resume(&resume);
        output.extend(second.send(messages(resent_from, history.len())).output());
        prop_assert_eq!(output, uninterrupted);
    }
}
