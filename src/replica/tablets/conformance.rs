//! The test suite that every tablet must pass, regardless of its engine and transport.
//!
//! An engine's tests invoke `tablet_conformance!(open)`, where `open` creates a [`Rig`]. Each rule
//! becomes a separate test.
//!
//! # Reading the rules
//!
//! The rules play the applier's part: they store the writes of the streams `S1` and `S2`, send
//! decisions, and read. There is one table, with a key and a value. Three things are counted:
//!
//! - Positions in a stream. A write's first argument is its position, as in `put(3, "a", "1")`.
//!   A branch, which is one stream's share of a transaction, is named by the position at which it
//!   opened, as in `branch(S1, 3)`. That number is also its XID.
//! - Positions in the transaction log (`LogPosition`), which order the decisions.
//! - Hybrid times (`Time`, `Base`), which order the versions of a row.
//!
//! A reader names both a log position and a time, and sees what is at or before both.

mod copying;
mod deciding;
mod filling;
mod reading;
mod staging;
mod storing;

pub use copying::*;
pub use deciding::*;
pub use filling::*;
pub use reading::*;
pub use staging::*;
pub use storing::*;

use std::sync::Arc;
use std::thread::JoinHandle;
use untorn_api::limits::PAGE_BYTES;
use untorn_api::tablet::{
    Adopt, ApplyBatch, BranchWrites, ChunkBatch, CopyBatch, Decided, DropChunks, FillRequest,
    ProvisionalBatch, ReadPoint, ReadRequest, Stored, TableSwitch, TabletError, TabletLeader, Work,
};
use untorn_core::record::{
    BranchId, Cell, Column, DroppedChunks, Epoch, HybridTime, Key, LogPosition, OpId,
    ReplicaTabletId, Row, SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp,
    XidSnapshot,
};

/// A running tablet and the threads that serve it.
pub type Running = (Arc<dyn TabletLeader>, Vec<JoinHandle<()>>);

/// A tablet under test, which can be restarted from its storage.
pub struct Rig {
    /// This is `None` only during a restart.
    running: Option<Running>,
    open: Box<dyn Fn() -> Running>,
    /// The transactions that the snapshots of copies include.
    seen: XidSnapshot,
}

impl Rig {
    /// Creates a rig whose tablet is started by `open`, now and on each restart.
    pub fn new(open: impl Fn() -> Running + 'static) -> Self {
        Self { running: Some(open()), open: Box::new(open), seen: XidSnapshot::default() }
    }

    fn tablet(&self) -> &dyn TabletLeader {
        self.running.as_ref().unwrap().0.as_ref()
    }

    /// Stops the tablet and opens its storage again. No owner is announced.
    fn restart(&mut self) {
        let (tablet, threads) = self.running.take().unwrap();
        drop(tablet);
        for thread in threads {
            thread.join().unwrap();
        }
        self.running = Some((self.open)());
    }

    /// Restarts the tablet and announces the same owner again.
    async fn resume(&mut self) {
        self.restart();
        self.tablet().announce("log", ReplicaTabletId(1), OWNER).await.unwrap();
    }
}

const S1: SourceTabletId = SourceTabletId(1);
const S2: SourceTabletId = SourceTabletId(2);
/// The transaction leader's epoch.
const OWNER: Epoch = Epoch(1);
const PULLER: Epoch = Epoch(1);
const TABLE: TableId = TableId(1);

/// The connection to the source that delivers chunks, unless a rule names another.
const CONNECTION: u64 = 1;
/// The transaction to which all chunks belong.
const XID: u32 = 7;
/// A subtransaction of `XID`.
const SUB_XID: u32 = 8;

/// Marks the batch that completes a copy.
const LAST_BATCH: bool = true;
/// Marks any earlier batch of a copy.
const MORE_FOLLOW: bool = false;

/// The time at which a reader sees the newest versions.
const LATEST: Time = Time(u64::MAX);

/// The hybrid time of a commit or a read.
struct Time(u64);

/// The hybrid time of a copy's rows, which also identifies the copy.
struct Base(u64);

/// The position that a batch follows: in its stream for writes, in the log for decisions.
struct After(u64);

/// The last position that a batch or a request covers.
struct UpTo(u64);

/// A chunk's number within its transaction, starting at 1.
struct Chunk(u64);

fn key(name: &str) -> Key {
    Key::from_columns([name.as_bytes()])
}

fn text(value: &str) -> Cell {
    Cell::Text(value.as_bytes().to_vec().into())
}

fn row(name: &str, value: &str) -> Row {
    Row { schema_version: 1, cells: vec![text(name), text(value)] }
}

/// Returns the stream position with this index.
fn at(index: u64) -> OpId {
    OpId::new(1, index)
}

fn write(index: u64, name: &str, op: WriteOp) -> Write {
    Write { at: at(index), table: TABLE, key: key(name), op }
}

fn put(index: u64, name: &str, value: &str) -> Write {
    write(
        index,
        name,
        WriteOp::Put { row: row(name, value).into(), fill_from: None, is_insert: false },
    )
}

fn delete(index: u64, name: &str) -> Write {
    write(index, name, WriteOp::Delete)
}

fn truncate(index: u64) -> Write {
    Write { at: at(index), table: TABLE, key: Key::default(), op: WriteOp::Truncate }
}

/// Returns a write that omits the value, so that the tablet must fill it in. If the row's key has
/// changed, `fill_from` is the old key.
fn unchanged(index: u64, name: &str, fill_from: Option<&str>) -> Write {
    let row = Row { schema_version: 1, cells: vec![text(name), Cell::Unchanged] };
    write(
        index,
        name,
        WriteOp::Put { row: row.into(), fill_from: fill_from.map(key), is_insert: false },
    )
}

fn schema() -> TableSchema {
    let column = |name: &str, key| Column { name: name.into(), type_name: "text".into(), key };
    TableSchema {
        table: TABLE,
        name: "public.t".into(),
        version: 1,
        columns: vec![column("k", true), column("v", false)],
    }
}

/// Returns the source server's XID for a branch's transaction.
fn xid_of(opened: u64) -> u32 {
    opened as u32
}

fn branch(stream: SourceTabletId, opened: u64) -> BranchId {
    BranchId { stream, opened: at(opened) }
}

/// Returns a batch of one stream that starts after `follows` and ends with its last write.
/// Each branch is given as the position at which it opened, and its writes.
fn batch(
    stream: SourceTabletId,
    After(follows): After,
    branches: Vec<(u64, Vec<Write>)>,
) -> ProvisionalBatch {
    let upto = branches
        .iter()
        .flat_map(|(_, writes)| writes)
        .map(|write| write.at)
        .max()
        .unwrap_or(at(follows));
    ProvisionalBatch {
        stream,
        owner: OWNER,
        puller: PULLER,
        follows: if follows == 0 { OpId::ZERO } else { at(follows) },
        upto,
        schemas: vec![schema()],
        branches: branches
            .into_iter()
            .map(|(opened, writes)| BranchWrites {
                branch: branch(stream, opened),
                xid: xid_of(opened),
                writes,
                adopt: None,
            })
            .collect(),
        rolled_back: Vec::new(),
        report_conflicts: false,
    }
}

/// Returns the decision that commits the branches as one transaction.
fn commit(
    LogPosition(position): LogPosition,
    Time(time): Time,
    branches: Vec<BranchId>,
) -> Decided {
    let transaction = TransactionId(position);
    let work = Work::Commit {
        transaction,
        time: HybridTime::from_u64(time),
        branches,
        tablets: vec![ReplicaTabletId(1)],
    };
    Decided { position: LogPosition(position), work }
}

/// Returns a batch of decisions from sources that share a clock, without a safe read point.
fn decisions(After(follows): After, UpTo(through): UpTo, work: Vec<Decided>) -> ApplyBatch {
    ApplyBatch {
        owner: OWNER,
        follows: LogPosition(follows),
        through: LogPosition(through),
        safe: None,
        one_writer: false,
        is_held: false,
        awaited: Vec::new(),
        work,
    }
}

/// Returns a request for the first page of the table's visible rows.
fn request(position: LogPosition, Time(time): Time) -> ReadRequest {
    ReadRequest {
        table: TABLE,
        at: ReadPoint { position, time: HybridTime::from_u64(time) },
        key: None,
        after: None,
        history: false,
        max_bytes: PAGE_BYTES,
    }
}

impl Rig {
    /// Announces the owner, without which the tablet accepts no writes.
    async fn announced(self) -> Self {
        self.tablet().announce("log", ReplicaTabletId(1), OWNER).await.unwrap();
        self
    }

    /// Stores provisional records, which the tablet must accept.
    async fn store(&self, batch: ProvisionalBatch) -> Stored {
        self.tablet().write_provisional(batch).await.unwrap()
    }

    /// Applies a batch that ends with its last decision.
    async fn decide(&self, After(follows): After, work: Vec<Decided>) {
        let through = work.last().map_or(follows + 1, |decided| decided.position.0);
        self.tablet().apply(decisions(After(follows), UpTo(through), work)).await.unwrap();
    }

    /// Commits the branches at a position, with ten times the position as the commit time and one
    /// writer per key.
    async fn commit(&self, LogPosition(position): LogPosition, branches: Vec<BranchId>) {
        let decided = vec![commit(LogPosition(position), Time(position * 10), branches)];
        let decided = ApplyBatch {
            one_writer: true,
            ..decisions(After(position - 1), UpTo(position), decided)
        };
        self.tablet().apply(decided).await.unwrap();
    }

    /// Stores and commits one transaction of one stream. Its branch opens at its first write.
    async fn transaction(
        &self,
        stream: SourceTabletId,
        LogPosition(position): LogPosition,
        time: Time,
        follows: After,
        writes: Vec<Write>,
    ) {
        let opened = writes[0].at.index;
        self.store(batch(stream, follows, vec![(opened, writes)])).await;
        let work = vec![commit(LogPosition(position), time, vec![branch(stream, opened)])];
        self.decide(After(position - 1), work).await;
    }

    /// Returns the key and value of every visible row.
    async fn rows(&self, position: LogPosition, time: Time) -> Vec<(String, String)> {
        let page = self.tablet().read(request(position, time)).await.unwrap();
        assert_eq!(page.more_after, None);
        page.rows.iter().map(|row| key_and_value(row.row.as_ref().unwrap())).collect()
    }

    /// Returns the time and value of every retained version, by key and then newest first. A delete
    /// has the value "gone".
    async fn history(&self, position: LogPosition) -> Vec<(u64, String)> {
        let request = ReadRequest { history: true, ..request(position, LATEST) };
        let page = self.tablet().read(request).await.unwrap();
        let value = |row: Option<&Row>| row.map_or("gone".into(), |row| key_and_value(row).1);
        page.rows.iter().map(|row| (row.time.to_u64(), value(row.row.as_ref()))).collect()
    }

    /// Stages a chunk of transaction `XID` in `S1`. For writes outside any subtransaction,
    /// `sub_xid` is `XID` itself.
    async fn chunk(
        &self,
        connection: u64,
        sub_xid: u32,
        Chunk(number): Chunk,
        writes: Vec<Write>,
    ) -> Result<(), TabletError> {
        let chunk = ChunkBatch {
            stream: S1,
            owner: OWNER,
            puller: PULLER,
            connection,
            xid: XID,
            sub_xid,
            number,
            follows: None,
            schemas: vec![schema()],
            writes,
        };
        self.tablet().stage_chunk(chunk).await
    }

    /// Returns a request to drop one subtransaction's chunks, or with `None` all those of `XID`.
    fn drop_request(&self, sub_xid: Option<u32>) -> DropChunks {
        let dropped = DroppedChunks { connection: CONNECTION, xid: XID, sub_xid };
        DropChunks { stream: S1, owner: OWNER, puller: PULLER, dropped }
    }

    async fn drop_chunks(&self, sub_xid: Option<u32>) {
        self.tablet().drop_chunks(self.drop_request(sub_xid)).await.unwrap();
    }

    /// Returns the value that is filled into a row of transaction `XID` whose old key was `from`,
    /// or "Unchanged" if the tablet leaves the cell empty. The row comes after position `upto` of
    /// `S1`. `rolled_back` lists the subtransactions that have been rolled back by then.
    async fn filled(
        &self,
        from: &str,
        UpTo(upto): UpTo,
        rolled_back: &[u32],
    ) -> Result<String, TabletError> {
        self.fill(XID, from, upto, rolled_back).await
    }

    /// Like `filled`, in the transaction with this XID.
    async fn filled_by(
        &self,
        xid: u32,
        from: &str,
        UpTo(upto): UpTo,
    ) -> Result<String, TabletError> {
        self.fill(xid, from, upto, &[]).await
    }

    async fn fill(
        &self,
        xid: u32,
        from: &str,
        upto: u64,
        rolled_back: &[u32],
    ) -> Result<String, TabletError> {
        let request = FillRequest {
            stream: S1,
            owner: OWNER,
            puller: PULLER,
            connection: CONNECTION,
            xid,
            rolled_back: rolled_back.to_vec(),
            upto: at(upto),
            schemas: vec![schema()],
            table: TABLE,
            from: key(from),
            row: Row { schema_version: 1, cells: vec![text("new"), Cell::Unchanged] },
        };
        let (name, value) = key_and_value(&self.tablet().fill(request).await?);
        assert_eq!(name, "new");
        Ok(value)
    }

    /// Sends one batch of a copy, given as keys and values.
    async fn copy(&self, stream: SourceTabletId, base: Base, last: bool, rows: &[(&str, &str)]) {
        self.copy_after(None, stream, base, last, rows).await.unwrap();
    }

    /// Like `copy`, for a batch that follows the given number of rows.
    async fn copy_after(
        &self,
        follows: Option<u64>,
        stream: SourceTabletId,
        Base(base): Base,
        last: bool,
        rows: &[(&str, &str)],
    ) -> Result<(), TabletError> {
        let rows = rows.iter().map(|(name, value)| (key(name), row(name, value))).collect();
        let base = HybridTime::from_u64(base);
        let seen = self.seen.clone();
        let schema = schema();
        let copy = CopyBatch {
            stream,
            owner: OWNER,
            base,
            at_source_time: false,
            last,
            follows,
            seen,
            schema,
            rows,
        };
        self.tablet().copy_rows(copy).await
    }

    /// Applies a switch of the stream's table part at this position.
    async fn switch(
        &self,
        stream: SourceTabletId,
        LogPosition(position): LogPosition,
        switch: TableSwitch,
    ) {
        let work = Work::TableSwitch { stream, table: schema().table, switch };
        let work = vec![Decided { position: LogPosition(position), work }];
        self.decide(After(position - 1), work).await;
    }

    /// Starts a copy at `position`, sends all its rows, and makes it visible at the next position.
    /// The time at which it becomes visible is `base + 1`.
    async fn copied(
        &self,
        stream: SourceTabletId,
        LogPosition(position): LogPosition,
        Base(base): Base,
        rows: &[(&str, &str)],
    ) {
        let base_time = HybridTime::from_u64(base);
        let time = HybridTime::from_u64(base + 1);
        self.switch(stream, LogPosition(position), TableSwitch::Started { base: base_time }).await;
        self.copy(stream, Base(base), LAST_BATCH, rows).await;
        let switch = TableSwitch::Visible { base: base_time, time };
        self.switch(stream, LogPosition(position + 1), switch).await;
    }
}

/// Returns a row's two cells as text. A cell without text gives its variant's name.
fn key_and_value(row: &Row) -> (String, String) {
    let cell = |cell: &Cell| match cell {
        Cell::Text(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
        other => format!("{other:?}"),
    };
    (cell(&row.cells[0]), cell(&row.cells[1]))
}

/// Converts expected rows to the type that `Rig::rows` returns.
fn pairs(rows: &[(&str, &str)]) -> Vec<(String, String)> {
    rows.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Returns the batch that ends transaction `XID` in `S1`. Its only branch opens at `upto`, and
/// adopts the connection's chunks, except those of the subtransactions in `rolled_back`.
fn adoption_batch(
    follows: After,
    UpTo(upto): UpTo,
    connection: u64,
    rolled_back: Vec<u32>,
    Chunk(last_chunk): Chunk,
) -> ProvisionalBatch {
    let mut batch = batch(S1, follows, vec![(upto, vec![])]);
    batch.upto = at(upto);
    batch.branches[0].adopt = Some(Adopt { connection, xid: XID, rolled_back, last_chunk });
    batch
}

/// Generates one test per rule. `$open` is a function that returns a [`Rig`].
macro_rules! tablet_conformance {
    ($open:expr) => {
        $crate::conformance::tablet_conformance!($open;
            binds_to_one_log, writes_are_visible_from_their_decision, stores_once_and_without_gaps,
            fences_lower_epochs, applies_in_order_and_idempotently, applies_a_large_transaction,
            discards_aborted_branches, cleans_up_a_removed_stream, keeps_older_commits_as_history,
            resolves_writes_of_one_transaction, truncates_one_streams_rows,
            a_copy_is_visible_from_its_switch, hides_a_table_until_it_is_copied_again,
            detects_lost_copied_rows, refuses_to_show_a_copy_that_it_lacks,
            fills_cells_from_a_copy_in_progress,
            fills_a_row_that_moves_while_its_table_is_copied, ignores_writes_that_the_copy_includes,
            a_copy_repairs_wrongly_filled_cells, a_copy_repairs_rows_that_moved_before_it,
            a_copy_repairs_rows_that_moved_before_it_and_changed_after,
            a_copy_repairs_a_row_that_moved_twice, a_copy_fills_a_row_that_moved_twice,
            writes_during_a_copy_survive_the_next_copy,
            another_streams_truncation_hides_no_copied_row, adopts_chunks,
            drops_chunks_of_earlier_connections, drops_chunks_that_will_not_be_adopted,
            fills_unchanged_cells, fills_a_row_from_the_key_it_had, reports_conflicts,
            reads_wait_for_the_log, reads_long_chains,
            reads_the_safe_point_for_as_long_as_it_is_the_newest, refuses_malformed_batches,
            collects_old_versions, garbage_collects_truncations, lets_a_key_have_one_writer,
            the_parts_of_a_move_may_be_applied_apart_during_a_hold,
            rows_deleted_during_copies_do_not_reappear, a_copy_keeps_rows_that_moved_here_before_it,
            a_copy_keeps_rows_that_moved_here_in_a_transaction_that_it_has,
            a_reinserted_row_survives_the_next_copy, a_copy_may_complete_before_its_table_is_hidden,
            the_next_copy_may_complete_before_its_start_is_received,
            hidden_writes_do_not_conflict_with_other_streams,
            readers_during_a_copy_see_no_later_write, the_last_write_wins_during_a_copy,
            a_resent_switch_discards_nothing, a_row_may_move_twice_in_one_batch,
            a_copied_row_may_move_and_be_deleted_in_one_decision);
    };
    ($open:expr; $($rule:ident),*) => {
        $(#[tokio::test]
        async fn $rule() {
            $crate::conformance::$rule($open()).await;
        })*
    };
}
pub(crate) use tablet_conformance;
