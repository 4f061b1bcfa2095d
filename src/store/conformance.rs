//! The test suite that every tablet must pass, regardless of its engine and transport.
//!
//! An engine's tests invoke `tablet_conformance!(open)`, where `open` creates a [`Rig`]. Each rule
//! becomes a separate test.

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
const OWNER: Epoch = Epoch(1);
const PULLER: Epoch = Epoch(1);
const TABLE: TableId = TableId(1);

fn key(name: &str) -> Key {
    Key::from_columns([name.as_bytes()])
}

fn text(value: &str) -> Cell {
    Cell::Text(value.as_bytes().to_vec().into())
}

fn row(name: &str, value: &str) -> Row {
    Row { schema_version: 1, cells: vec![text(name), text(value)] }
}

fn at(index: u64) -> OpId {
    OpId::new(1, index)
}

fn write(index: u64, name: &str, op: WriteOp) -> Write {
    Write { at: at(index), table: TABLE, key: key(name), op }
}

fn put(index: u64, name: &str, value: &str) -> Write {
    write(index, name, WriteOp::Put { row: row(name, value), fill_from: None, is_insert: false })
}

fn delete(index: u64, name: &str) -> Write {
    write(index, name, WriteOp::Delete)
}

fn truncate(index: u64) -> Write {
    Write { at: at(index), table: TABLE, key: Key::default(), op: WriteOp::Truncate }
}

/// A write that leaves the value unchanged.
fn unchanged(index: u64, name: &str, fill_from: Option<&str>) -> Write {
    let row = Row { schema_version: 1, cells: vec![text(name), Cell::Unchanged] };
    write(index, name, WriteOp::Put { row, fill_from: fill_from.map(key), is_insert: false })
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
fn batch(
    stream: SourceTabletId,
    follows: u64,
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

fn commit(position: u64, time: u64, branches: Vec<BranchId>) -> Decided {
    let transaction = TransactionId(position);
    let work = Work::Commit {
        transaction,
        time: HybridTime::from_u64(time),
        branches,
        tablets: vec![ReplicaTabletId(1)],
    };
    Decided { position: LogPosition(position), work }
}

fn decisions(follows: u64, through: u64, work: Vec<Decided>) -> ApplyBatch {
    ApplyBatch {
        owner: OWNER,
        follows: LogPosition(follows),
        through: LogPosition(through),
        safe: None,
        one_writer: false,
        awaited: Vec::new(),
        work,
    }
}

fn request(position: u64, time: u64) -> ReadRequest {
    ReadRequest {
        table: TABLE,
        at: ReadPoint { position: LogPosition(position), time: HybridTime::from_u64(time) },
        key: None,
        after: None,
        history: false,
        max_bytes: PAGE_BYTES,
    }
}

const LATEST: u64 = u64::MAX;

impl Rig {
    async fn announced(self) -> Self {
        self.tablet().announce("log", ReplicaTabletId(1), OWNER).await.unwrap();
        self
    }

    async fn store(&self, batch: ProvisionalBatch) -> Stored {
        self.tablet().write_provisional(batch).await.unwrap()
    }

    async fn decide(&self, follows: u64, work: Vec<Decided>) {
        let through = work.last().map_or(follows + 1, |decided| decided.position.0);
        self.tablet().apply(decisions(follows, through, work)).await.unwrap();
    }

    /// Commits the branches at a position, with ten times the position as the commit time and one
    /// writer per key.
    async fn commit(&self, position: u64, branches: Vec<BranchId>) {
        let decided = vec![commit(position, position * 10, branches)];
        let decided = ApplyBatch { one_writer: true, ..decisions(position - 1, position, decided) };
        self.tablet().apply(decided).await.unwrap();
    }

    /// Stores and commits one transaction of one stream.
    async fn transaction(
        &self,
        stream: SourceTabletId,
        position: u64,
        time: u64,
        follows: u64,
        writes: Vec<Write>,
    ) {
        let opened = writes[0].at.index;
        self.store(batch(stream, follows, vec![(opened, writes)])).await;
        self.decide(position - 1, vec![commit(position, time, vec![branch(stream, opened)])]).await;
    }

    /// Returns the key and value of every visible row.
    async fn rows(&self, position: u64, time: u64) -> Vec<(String, String)> {
        let page = self.tablet().read(request(position, time)).await.unwrap();
        assert_eq!(page.more_after, None);
        page.rows.iter().map(|row| key_and_value(row.row.as_ref().unwrap())).collect()
    }

    async fn history(&self, position: u64) -> Vec<(u64, String)> {
        let request = ReadRequest { history: true, ..request(position, LATEST) };
        let page = self.tablet().read(request).await.unwrap();
        let value = |row: Option<&Row>| row.map_or("gone".into(), |row| key_and_value(row).1);
        page.rows.iter().map(|row| (row.time.to_u64(), value(row.row.as_ref()))).collect()
    }

    async fn chunk(
        &self,
        connection: u64,
        sub_xid: u32,
        number: u64,
        writes: Vec<Write>,
    ) -> Result<(), TabletError> {
        let chunk = ChunkBatch {
            stream: S1,
            owner: OWNER,
            puller: PULLER,
            connection,
            xid: 7,
            sub_xid,
            number,
            follows: None,
            schemas: vec![schema()],
            writes,
        };
        self.tablet().stage_chunk(chunk).await
    }

    fn drop_request(&self, sub_xid: Option<u32>) -> DropChunks {
        let dropped = DroppedChunks { connection: 1, xid: 7, sub_xid };
        DropChunks { stream: S1, owner: OWNER, puller: PULLER, dropped }
    }

    async fn drop_chunks(&self, sub_xid: Option<u32>) {
        self.tablet().drop_chunks(self.drop_request(sub_xid)).await.unwrap();
    }

    /// Returns the value that is filled into a row whose old key was `from`, on connection 1, after
    /// position `upto`.
    async fn filled(
        &self,
        from: &str,
        upto: u64,
        rolled_back: &[u32],
    ) -> Result<String, TabletError> {
        self.fill(7, from, upto, rolled_back).await
    }

    /// Like `filled`, in the transaction with this XID.
    async fn filled_by(&self, xid: u32, from: &str, upto: u64) -> Result<String, TabletError> {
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
            connection: 1,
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

    async fn copy(&self, stream: SourceTabletId, base: u64, last: bool, rows: &[(&str, &str)]) {
        self.copy_after(None, stream, (base, last), rows).await.unwrap();
    }

    /// Like `copy`, for a batch that follows the given number of rows.
    async fn copy_after(
        &self,
        follows: Option<u64>,
        stream: SourceTabletId,
        (base, last): (u64, bool),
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
    async fn switch(&self, stream: SourceTabletId, position: u64, switch: TableSwitch) {
        let work = Work::TableSwitch { stream, table: schema().table, switch };
        self.decide(position - 1, vec![Decided { position: LogPosition(position), work }]).await;
    }

    /// Starts a copy at `position`, sends all its rows, and makes it visible at the next position.
    async fn copied(
        &self,
        stream: SourceTabletId,
        position: u64,
        base: u64,
        rows: &[(&str, &str)],
    ) {
        let base_time = HybridTime::from_u64(base);
        let time = HybridTime::from_u64(base + 1);
        self.switch(stream, position, TableSwitch::Started { base: base_time }).await;
        self.copy(stream, base, true, rows).await;
        self.switch(stream, position + 1, TableSwitch::Visible { base: base_time, time }).await;
    }
}

fn key_and_value(row: &Row) -> (String, String) {
    let cell = |cell: &Cell| match cell {
        Cell::Text(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
        other => format!("{other:?}"),
    };
    (cell(&row.cells[0]), cell(&row.cells[1]))
}

fn pairs(rows: &[(&str, &str)]) -> Vec<(String, String)> {
    rows.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn adoption_batch(
    follows: u64,
    upto: u64,
    connection: u64,
    rolled_back: Vec<u32>,
    last_chunk: u64,
) -> ProvisionalBatch {
    let mut batch = batch(S1, follows, vec![(upto, vec![])]);
    batch.upto = at(upto);
    batch.branches[0].adopt = Some(Adopt { connection, xid: 7, rolled_back, last_chunk });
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
            detects_lost_copied_rows, fills_cells_from_a_copy_in_progress,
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
            rows_deleted_during_copies_do_not_reappear, a_copy_keeps_rows_that_moved_here_before_it,
            a_copy_keeps_rows_that_moved_here_in_a_transaction_that_it_has,
            a_reinserted_row_survives_the_next_copy, a_copy_may_complete_before_its_table_is_hidden,
            the_next_copy_may_complete_before_its_start_is_received,
            hidden_writes_do_not_conflict_with_other_streams,
            readers_during_a_copy_see_no_later_write, the_last_write_wins_during_a_copy,
            a_resent_switch_discards_nothing);
    };
    ($open:expr; $($rule:ident),*) => {
        $(#[tokio::test]
        async fn $rule() {
            $crate::conformance::$rule($open()).await;
        })*
    };
}
pub(crate) use tablet_conformance;
