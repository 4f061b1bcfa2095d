//! Feeds batches directly to a PostgreSQL replica's tablet, to test orders of events that a daemon
//! hits only by chance.

use std::collections::BTreeMap;
use std::time::Duration;
use untorn_api::tablet::{
    ApplyBatch, BranchWrites, CopyBatch, ProvisionalBatch, TabletError, TabletLeader,
};
use untorn_core::coordinator::{Decided, ReadPoint, TableSwitch, Work};
use untorn_core::record::{
    BranchId, Cell, Column, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row,
    SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp, XidSnapshot,
};
use untorn_pg_client::Target;
use untorn_replica::servers::{Placement, ServerTables, Servers};
use untorn_replica::{MissingPolicy, PostgresReplica, ReplicaOptions};
use untorn_store::engine::TabletOptions;
use untorn_store::keys::KeyKind;
use untorn_store::memory::{self, MemoryStore};
use untorn_store::store::{Read, Space, Store, StoreBatch};
use untorn_support::postgres::Postgres;

const A: SourceTabletId = SourceTabletId(0);
const B: SourceTabletId = SourceTabletId(1);
const OWNER: Epoch = Epoch(1);
const TABLE: TableId = TableId(1);

/// A tablet on a real server, and the positions of what has been sent to it.
struct TabletRig {
    tablet: PostgresReplica,
    store: MemoryStore,
    server: Postgres,
    /// The position in the transaction log up to which the tablet has received decisions.
    received: u64,
    write_counts: BTreeMap<SourceTabletId, u64>,
    schema: TableSchema,
}

fn open(store: &MemoryStore, server: &Postgres, missing: MissingPolicy) -> PostgresReplica {
    let (staging, workers) = memory::open(store.clone(), TabletOptions::default()).unwrap();
    workers.into_iter().for_each(|worker| drop(std::thread::spawn(|| worker.run())));
    let target = Target::parse("reports", &server.url("postgres"), None).unwrap();
    let placement = Placement {
        distribution: None,
        shared: Vec::new(),
        key: String::new(),
        servers: vec![("reports".to_owned(), ServerTables::Rest)],
        sharded: Vec::new(),
    };
    PostgresReplica::new(
        std::sync::Arc::new(staging),
        Servers::new(vec![target], placement),
        ReplicaOptions { missing, ..ReplicaOptions::default() },
    )
}

fn text(value: &str) -> Cell {
    Cell::Text(value.as_bytes().to_vec().into())
}

fn key(name: &str) -> Key {
    Key::from_columns([name.as_bytes()])
}

fn time(time: u64) -> HybridTime {
    HybridTime::from_u64(time)
}

fn schema(version: u32, columns: &[&str]) -> TableSchema {
    let column = |name: &&str| Column {
        name: (*name).to_owned(),
        type_name: "text".into(),
        key: *name == "k",
    };
    TableSchema {
        table: TABLE,
        name: "public.t".into(),
        version,
        columns: columns.iter().map(column).collect(),
    }
}

impl TabletRig {
    async fn start(settings: &[&str]) -> Self {
        Self::start_as(MissingPolicy::default(), settings).await
    }

    async fn start_as(missing: MissingPolicy, settings: &[&str]) -> Self {
        let server = Postgres::start_with(settings).await;
        server.execute("CREATE TABLE t (k text PRIMARY KEY, v text CHECK (v <> 'refused'))").await;
        let store = MemoryStore::default();
        let tablet = open(&store, &server, missing);
        let schema = schema(1, &["k", "v"]);
        let rig =
            Self { tablet, store, server, received: 0, write_counts: BTreeMap::new(), schema };
        rig.announce().await;
        rig
    }

    /// Starts a tablet that already serves readers. A's table was added later, and is copied but
    /// not yet visible.
    async fn with_hidden_copy() -> Self {
        let mut rig = Self::start(&[]).await;
        rig.apply(vec![switch(A, TableSwitch::Hidden { time: time(5) })], Some(5)).await.unwrap();
        rig.apply(vec![switch(A, TableSwitch::Started { base: time(10) })], None).await.unwrap();
        rig.copy(A, 10, &[("a", "1")]).await;
        rig
    }

    async fn announce(&self) {
        self.tablet.announce("log", ReplicaTabletId(1), OWNER).await.unwrap();
    }

    /// Simulates a restart of the process.
    async fn restart(&mut self) {
        self.tablet = open(&self.store, &self.server, MissingPolicy::default());
        self.received =
            self.tablet.announce("log", ReplicaTabletId(1), OWNER).await.unwrap().received.0;
    }

    fn row(&self, name: &str, value: &str) -> Row {
        let cells =
            self.schema.columns.iter().map(|column| text(if column.key { name } else { value }));
        Row { schema_version: self.schema.version, cells: cells.collect() }
    }

    async fn copy(&self, stream: SourceTabletId, base: u64, rows: &[(&str, &str)]) {
        let rows = rows.iter().map(|(name, value)| (key(name), self.row(name, value))).collect();
        let schema = self.schema.clone();
        let copy = CopyBatch {
            owner: OWNER,
            stream,
            base: time(base),
            schema,
            rows,
            at_source_time: false,
            last: true,
            follows: None,
            seen: XidSnapshot::default(),
        };
        self.tablet.copy_rows(copy).await.unwrap();
    }

    /// Stores a transaction with one write. If `value` is `None`, the write is a delete.
    async fn store(&mut self, stream: SourceTabletId, name: &str, value: Option<&str>) -> BranchId {
        let op = match value {
            Some(value) => WriteOp::Put {
                row: self.row(name, value).into(),
                fill_from: None,
                is_insert: false,
            },
            None => WriteOp::Delete,
        };
        self.store_ops(stream, vec![(name, op)]).await
    }

    async fn store_ops(&mut self, stream: SourceTabletId, ops: Vec<(&str, WriteOp)>) -> BranchId {
        let write_count = self.write_counts.entry(stream).or_default();
        let follows = *write_count;
        let write = |(name, op)| {
            *write_count += 1;
            Write { at: OpId::new(1, *write_count), table: TABLE, key: key(name), op }
        };
        let writes: Vec<_> = ops.into_iter().map(write).collect();
        let branch = BranchId { stream, opened: writes[0].at };
        let at = OpId::new(1, *write_count);
        let batch = ProvisionalBatch {
            stream,
            owner: OWNER,
            puller: Epoch(1),
            follows: if follows == 0 { OpId::ZERO } else { OpId::new(1, follows) },
            upto: at,
            schemas: vec![self.schema.clone()],
            branches: vec![BranchWrites { branch, xid: 0, writes, adopt: None }],
            rolled_back: Vec::new(),
            report_conflicts: false,
        };
        self.tablet.write_provisional(batch).await.unwrap();
        branch
    }

    /// Applies the work of one transaction log entry. With a safe time, it may become visible to
    /// readers.
    async fn apply(&mut self, work: Vec<Work>, safe: Option<u64>) -> Result<(), TabletError> {
        self.apply_awaiting(work, safe, Vec::new()).await
    }

    /// Like [`TabletRig::apply`], while the table parts in `awaited` are waiting for copies.
    async fn apply_awaiting(
        &mut self,
        work: Vec<Work>,
        safe: Option<u64>,
        awaited: Vec<(TableId, SourceTabletId)>,
    ) -> Result<(), TabletError> {
        let position = LogPosition(self.received + 1);
        let batch = ApplyBatch {
            owner: OWNER,
            follows: LogPosition(self.received),
            through: position,
            safe: safe.map(|safe| ReadPoint { position, time: time(safe) }),
            one_writer: true,
            is_held: false,
            awaited,
            work: work.into_iter().map(|work| Decided { position, work }).collect(),
        };
        self.tablet.apply(batch).await?;
        self.received = position.0;
        Ok(())
    }

    /// Like [`TabletRig::apply`], but expects the `refused` transactions to be rejected one after
    /// the other, and skips them.
    async fn apply_skipping(&mut self, work: Vec<Work>, refused: [u64; 2]) {
        for refused in refused.map(TransactionId) {
            let error = self.apply(work.clone(), None).await.unwrap_err();
            assert!(
                matches!(&error, TabletError::RefusedWrite(write) if write.transaction == refused),
                "{error}"
            );
            self.tablet.skip(refused).await.unwrap();
        }
        self.apply(work, None).await.unwrap();
    }

    /// Copies `rows` for a stream, starting at time `base`, and makes the copy visible.
    async fn copy_and_make_visible(
        &mut self,
        stream: SourceTabletId,
        base: u64,
        rows: &[(&str, &str)],
    ) {
        self.apply(vec![switch(stream, TableSwitch::Started { base: time(base) })], None)
            .await
            .unwrap();
        self.copy(stream, base, rows).await;
        self.apply(vec![make_visible(stream, base)], None).await.unwrap();
    }

    /// Returns an independent snapshot of the store.
    fn copy_of_store(&self) -> MemoryStore {
        let copy = MemoryStore::default();
        for space in [Space::Undecided, Space::Versions, Space::Wal] {
            let entries: Vec<_> =
                self.store.scan(space, &[], &[u8::MAX]).map(Result::unwrap).collect();
            let entries: Vec<_> =
                entries.iter().map(|(key, value)| (&key[..], &value[..])).collect();
            copy.write(StoreBatch::of(space, &entries)).unwrap();
        }
        copy
    }

    /// Runs the tablet's background work until the number of staged rows satisfies `is_enough`.
    async fn work_ahead_until(&self, is_enough: impl Fn(usize) -> bool) {
        let staged = async {
            let (first, below) = KeyKind::Version.bounds();
            while !is_enough(self.store.scan(Space::Versions, &first, &below).count()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = self.tablet.run_background_work() => panic!("the background work should never finish"),
            done = tokio::time::timeout(Duration::from_secs(60), staged) => done.expect("copied rows should stay staged"),
        }
    }

    async fn rows(&self) -> Vec<String> {
        self.server.execute("SELECT k || '=' || coalesce(v, '') FROM t ORDER BY k").await
    }
}

fn switch(stream: SourceTabletId, switch: TableSwitch) -> Work {
    Work::TableSwitch { stream, table: TABLE, switch }
}

/// Returns the work that makes the copy with this base visible, at time `base + 1`.
fn make_visible(stream: SourceTabletId, base: u64) -> Work {
    switch(stream, TableSwitch::Visible { base: time(base), time: time(base + 1) })
}

fn commit(number: u64, at: u64, branch: BranchId) -> Work {
    let transaction = TransactionId(number);
    let tablets = vec![ReplicaTabletId(1)];
    Work::Commit { transaction, time: time(at), branches: vec![branch], tablets }
}

/// Decisions do not wait in memory for the first cut: they are applied and reported as applied.
/// Neither a rejected cut nor a restart loses any of them.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_decided_before_the_first_cut_is_applied_and_made_visible_by_it() {
    let mut rig = TabletRig::start(&[]).await;
    rig.copy_and_make_visible(A, 10, &[("copied", "1"), ("gone", "1"), ("newer", "1")]).await;
    for (number, (name, value)) in
        [("newer", Some("2")), ("gone", None), ("newer", Some("3"))].into_iter().enumerate()
    {
        let branch = rig.store(A, name, value).await;
        rig.apply(vec![commit(number as u64, 20 + number as u64, branch)], None).await.unwrap();
    }
    assert_eq!(
        rig.tablet.sync().await.unwrap().applied,
        LogPosition(rig.received),
        "the decision should be reported as applied"
    );
    assert_eq!(rig.tablet.stats().await.unwrap().provisional_branches, 0);
    assert!(rig.rows().await.is_empty(), "no part of the transaction may be visible");

    rig.server.execute("INSERT INTO t VALUES ('in the way', '')").await;
    let branch = rig.store(A, "last", Some("1")).await;
    let refused = rig.apply(vec![commit(9, 30, branch)], Some(30)).await.unwrap_err();
    assert!(refused.to_string().contains("already contains rows"), "{refused}");
    rig.server.execute("TRUNCATE t").await;
    rig.restart().await;
    rig.apply(Vec::new(), Some(30)).await.unwrap();
    assert_eq!(rig.rows().await, ["copied=1", "last=1", "newer=3"]);

    // From now on decisions go to the server, and the rows that were transferred there are removed
    // from staging.
    let branch = rig.store(A, "copied", Some("2")).await;
    rig.apply(vec![commit(10, 40, branch)], Some(40)).await.unwrap();
    assert_eq!(rig.rows().await, ["copied=2", "last=1", "newer=3"]);
    rig.tablet.sync().await.unwrap();
    rig.work_ahead_until(|staged| staged == 0).await;
}

/// Otherwise a server that is restored to a point before the copy became visible would be mistaken
/// for one that never had it, and would receive nothing.
#[tokio::test(flavor = "multi_thread")]
async fn copied_rows_stay_until_it_is_noted_that_the_server_has_them() {
    let mut rig = TabletRig::start(&[]).await;
    rig.copy_and_make_visible(A, 10, &[("a", "1"), ("b", "1")]).await;
    rig.apply(Vec::new(), Some(20)).await.unwrap();
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);
    let early = rig.work_ahead_until(|staged| staged < 2);
    assert!(
        tokio::time::timeout(Duration::from_millis(300), early).await.is_err(),
        "nothing should be recorded yet"
    );
    rig.tablet.sync().await.unwrap();
    rig.work_ahead_until(|staged| staged == 0).await;
}

/// The staging store need not be durable when a copy becomes visible at the server, so a crash may
/// lose that fact.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_continues_when_a_crash_lost_that_it_is_visible() {
    let mut rig = TabletRig::with_hidden_copy().await;
    rig.tablet.sync().await.unwrap();
    let durable = rig.copy_of_store();
    let received = rig.received;
    rig.apply(vec![make_visible(A, 10)], None).await.unwrap();
    rig.store = durable;
    rig.restart().await;
    assert_eq!(rig.received, received, "the decisions should be sent again");
    rig.apply(vec![make_visible(A, 10)], None).await.unwrap();
    let branch = rig.store(A, "a", Some("2")).await;
    rig.apply(vec![commit(1, 20, branch)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2"]);
}

/// A table is added on two source servers at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_table_that_become_visible_at_one_position_both_stay() {
    let mut rig = TabletRig::start(&[]).await;
    let hidden = |stream| switch(stream, TableSwitch::Hidden { time: time(5) });
    rig.apply(vec![hidden(A), hidden(B)], Some(5)).await.unwrap();
    let start_copy = |stream| switch(stream, TableSwitch::Started { base: time(10) });
    rig.apply(vec![start_copy(A), start_copy(B)], None).await.unwrap();
    rig.copy(A, 10, &[("a", "1")]).await;
    rig.copy(B, 10, &[("b", "1")]).await;
    rig.apply(vec![make_visible(A, 10), make_visible(B, 10)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);

    // When both parts are copied again, they replace all existing rows.
    rig.server.execute("INSERT INTO t VALUES ('nobody wrote this', '')").await;
    let start_copy = |stream| switch(stream, TableSwitch::Started { base: time(20) });
    rig.apply(vec![start_copy(A), start_copy(B)], None).await.unwrap();
    rig.copy(A, 20, &[("a", "2")]).await;
    rig.copy(B, 20, &[("c", "1")]).await;
    rig.apply(vec![make_visible(A, 20), make_visible(B, 20)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2", "c=1"]);
}

/// A row moves from one server to another by two ordinary transactions while both parts are copied;
/// the delete is decided last.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_of_one_stream_hides_no_copied_row_of_another() {
    let mut rig = TabletRig::start(&[]).await;
    let hidden = |stream| switch(stream, TableSwitch::Hidden { time: time(5) });
    rig.apply(vec![hidden(A), hidden(B)], Some(5)).await.unwrap();
    rig.apply(
        vec![
            switch(A, TableSwitch::Started { base: time(10) }),
            switch(B, TableSwitch::Started { base: time(11) }),
        ],
        None,
    )
    .await
    .unwrap();
    rig.copy(A, 10, &[("a", "1"), ("moved", "old")]).await;
    rig.copy(B, 11, &[("moved", "new")]).await;
    let branch = rig.store(A, "moved", None).await;
    rig.apply(vec![commit(1, 20, branch)], None).await.unwrap();
    rig.apply(vec![switch(A, TableSwitch::Visible { base: time(10), time: time(21) })], None)
        .await
        .unwrap();
    rig.apply(vec![switch(B, TableSwitch::Visible { base: time(11), time: time(22) })], None)
        .await
        .unwrap();
    assert_eq!(rig.rows().await, ["a=1", "moved=new"]);
}

/// The server committed the transaction that makes a copy visible, but the response was lost. Later
/// writes must go to the table.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_continues_when_the_commit_that_made_it_visible_loses_its_response() {
    let mut rig = TabletRig::with_hidden_copy().await;
    // Otherwise the announcement would ask for the earlier decisions again, which the rig does not keep.
    rig.tablet.sync().await.unwrap();
    // The commit waits for a synchronous standby that does not exist. It is durable, but its
    // session is terminated before the client gets a response.
    let settings =
        ["ALTER SYSTEM SET synchronous_standby_names = 'nobody'", "SELECT pg_reload_conf()"];
    for setting in settings {
        rig.server.execute(setting).await;
    }
    let terminate = async {
        let waiting =
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        while rig.server.execute(waiting).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let position = LogPosition(rig.received + 1);
    let batch = ApplyBatch {
        owner: OWNER,
        follows: LogPosition(rig.received),
        through: position,
        safe: None,
        one_writer: true,
        is_held: false,
        awaited: Vec::new(),
        work: vec![Decided { position, work: make_visible(A, 10) }],
    };
    let (lost, ()) = tokio::join!(rig.tablet.apply(batch), terminate);
    assert!(matches!(lost, Err(TabletError::Indeterminate(_))), "{lost:?}");
    for setting in ["ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()"] {
        rig.server.execute(setting).await;
    }
    rig.announce().await;
    rig.apply(vec![make_visible(A, 10)], None).await.unwrap();
    let branch = rig.store(A, "a", Some("2")).await;
    rig.apply(vec![commit(1, 20, branch)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2"]);
}

/// One entry decides several transactions that the server refuses.
#[tokio::test(flavor = "multi_thread")]
async fn all_refused_transactions_of_one_position_can_be_skipped() {
    let mut rig = TabletRig::start(&[]).await;
    rig.apply(vec![switch(A, TableSwitch::Hidden { time: time(1) })], Some(1)).await.unwrap();
    rig.apply(vec![switch(A, TableSwitch::Started { base: time(2) })], None).await.unwrap();
    rig.copy(A, 2, &[]).await;
    rig.apply(vec![make_visible(A, 2)], None).await.unwrap();
    let mut work = Vec::new();
    for (number, value) in [(1, "refused"), (2, "fine"), (3, "refused")] {
        let branch = rig.store(A, &number.to_string(), Some(value)).await;
        work.push(commit(number, 10 + number, branch));
    }
    rig.apply_skipping(work, [1, 3]).await;
    assert_eq!(rig.rows().await, ["2=fine"]);
    assert_eq!(
        rig.server.execute("SELECT transaction FROM untorn.skipped ORDER BY 1").await.len(),
        2
    );
}

/// Within one entry, a row is deleted, inserted again (which the server rejects), and partially
/// updated. Once the insert is skipped, the update has no row to change: it is passed over only if
/// a copy of the table is awaited.
#[tokio::test(flavor = "multi_thread")]
async fn what_needs_a_skipped_row_waits_for_a_copy() {
    let mut rig = TabletRig::start(&[]).await;
    rig.copy_and_make_visible(A, 2, &[("a", "1"), ("b", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    let mut work = Vec::new();
    for (number, value) in [(1, None), (2, Some(text("refused"))), (3, Some(Cell::Unchanged))] {
        let op = value.map_or(WriteOp::Delete, |value| WriteOp::Put {
            row: Row { schema_version: 1, cells: vec![text("a"), value] }.into(),
            fill_from: None,
            is_insert: false,
        });
        let branch = rig.store_ops(A, vec![("a", op)]).await;
        work.push(commit(number, 10 + number, branch));
    }
    let refused = rig.apply(work.clone(), None).await.unwrap_err();
    assert!(
        matches!(&refused, TabletError::RefusedWrite(write) if write.transaction == TransactionId(2)),
        "{refused}"
    );
    rig.tablet.skip(TransactionId(2)).await.unwrap();
    let missing_row = rig.apply(work.clone(), None).await.unwrap_err();
    assert!(matches!(missing_row, TabletError::MissingRow { .. }), "{missing_row}");
    rig.apply_awaiting(work, None, vec![(TABLE, A)]).await.unwrap();
    assert_eq!(rig.rows().await, ["b=1"]);
}

/// Within one entry, two rows change their keys and retain values that are not sent: one before a
/// column is dropped, and one after.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_move_while_a_table_is_altered_keep_their_own_values() {
    let mut rig = TabletRig::start(&[]).await;
    rig.server.execute("ALTER TABLE t ADD passing text").await;
    rig.schema = schema(1, &["k", "passing", "v"]);
    rig.copy_and_make_visible(A, 2, &[("a", "1"), ("b", "2")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    let mut work = Vec::new();
    for (number, (from, to), columns) in
        [(1, ("a", "c"), &["k", "passing", "v"][..]), (2, ("b", "d"), &["k", "v"])]
    {
        rig.schema = schema(number as u32, columns);
        let cells = columns.iter().map(|column| match *column {
            "k" => text(to),
            "v" => Cell::Unchanged,
            _ => text("new"),
        });
        let row = Row { schema_version: number as u32, cells: cells.collect() };
        let moved = vec![
            (to, WriteOp::Put { row: row.into(), fill_from: Some(key(from)), is_insert: false }),
            (from, WriteOp::Delete),
        ];
        let branch = rig.store_ops(A, moved).await;
        work.push(commit(number, 10 + number, branch));
    }
    rig.apply(work, None).await.unwrap();
    assert_eq!(rig.rows().await, ["c=1", "d=2"]);
}

/// A replicated table is dropped at the replica. Its rows are lost, so later rows must not be
/// mistaken for the complete table.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_is_not_silently_recreated() {
    let mut rig = TabletRig::start(&[]).await;
    rig.copy_and_make_visible(A, 2, &[("a", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    rig.server.execute("DROP TABLE t").await;
    let branch = rig.store(A, "b", Some("1")).await;
    let work = vec![commit(1, 10, branch)];
    let error = rig.apply(work.clone(), None).await.unwrap_err().to_string();
    assert!(
        error.contains("CREATE TABLE") && error.contains("untorn recopy --table public.t"),
        "{error}"
    );
    rig.server.execute("CREATE TABLE t (k text PRIMARY KEY, v text)").await;
    rig.apply(work, None).await.unwrap();
    rig.copy_and_make_visible(A, 20, &[("a", "1"), ("b", "1")]).await;
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);

    // A copy delivers all rows, so no recopy is suggested.
    rig.server.execute("DROP TABLE t").await;
    rig.apply(vec![switch(A, TableSwitch::Started { base: time(30) })], None).await.unwrap();
    rig.copy(A, 30, &[("a", "2")]).await;
    let error = rig.apply(vec![make_visible(A, 30)], None).await.unwrap_err().to_string();
    assert!(error.contains("CREATE TABLE") && !error.contains("recopy"), "{error}");
    rig.server.execute("CREATE TABLE t (k text PRIMARY KEY, v text)").await;
    rig.apply(vec![make_visible(A, 30)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2"]);
}

/// A replicated column is dropped at the replica. Its values are lost, and must not be silently
/// replaced by NULLs.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_column_is_not_silently_recreated() {
    let mut rig =
        TabletRig::start_as(MissingPolicy { add_columns: true, ..MissingPolicy::default() }, &[])
            .await;
    rig.copy_and_make_visible(A, 2, &[("a", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    rig.server.execute("ALTER TABLE t DROP v").await;
    let branch = rig.store(A, "b", Some("1")).await;
    let work = vec![commit(1, 10, branch)];
    let error = rig.apply(work.clone(), None).await.unwrap_err();
    let sql = error.problem("replica").sql.clone().unwrap();
    let error = error.to_string();
    assert!(
        error.contains("ADD COLUMN") && error.contains("untorn recopy --table public.t"),
        "{error}"
    );
    rig.server.execute(&sql.repeat(2)).await;
    rig.apply(work, None).await.unwrap();

    // A copy delivers all values, so the column is added again. So is a column that the source
    // adds.
    rig.server.execute("ALTER TABLE t DROP v").await;
    rig.copy_and_make_visible(A, 20, &[("a", "1"), ("b", "1")]).await;
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);
    rig.schema = schema(2, &["k", "v", "w"]);
    let branch = rig.store(A, "c", Some("1")).await;
    rig.apply(vec![commit(2, 30, branch)], None).await.unwrap();
    assert_eq!(rig.server.execute("SELECT k FROM t WHERE w = '1'").await, ["c"]);
}

/// Starting a worker takes several times as long as a commit.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_starts_no_parallel_worker() {
    const STARTED: &str = "parallel worker for PID";
    let mut rig = TabletRig::start(&["log_min_messages=debug1"]).await;
    rig.copy_and_make_visible(A, 2, &[("a", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    let branch = rig.store(A, "b", Some("1")).await;
    rig.apply(vec![commit(1, 10, branch)], None).await.unwrap();
    assert!(!rig.server.log().contains(STARTED));

    // The log would have shown it.
    let parallel = "SET parallel_setup_cost = 0; SET min_parallel_table_scan_size = 0;
        SELECT max(prosrc) FROM pg_proc";
    rig.server.execute(parallel).await;
    assert!(rig.server.log().contains(STARTED));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_refused_transaction_is_found_without_trying_each() {
    let mut rig = TabletRig::start(&["log_statement=all"]).await;
    rig.copy_and_make_visible(A, 2, &[("a", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    let mut work = Vec::new();
    for number in 1..=1000 {
        let value = if [700, 900].contains(&number) { "refused" } else { "1" };
        let branch = rig.store(A, &format!("row {number}"), Some(value)).await;
        work.push(commit(number, 10 + number, branch));
    }
    let error = rig.apply(work, None).await.unwrap_err();
    assert!(
        matches!(&error, TabletError::RefusedWrite(write) if write.key.contains("row 700")),
        "{error}"
    );
    let attempts = rig.server.log().matches("SAVEPOINT whole").count();
    assert!((1..50).contains(&attempts), "{attempts} attempts");
}

/// A column that exists only at the replica retains its values when other rows are rejected. The
/// rejected row is identified among many.
#[tokio::test(flavor = "multi_thread")]
async fn a_column_of_the_server_s_own_outlives_a_refusal() {
    let mut rig = TabletRig::start(&[]).await;
    rig.copy_and_make_visible(A, 2, &[("a", "1"), ("b", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    rig.server.execute("ALTER TABLE t ADD remark text; UPDATE t SET remark = 'mine'").await;
    let first = rig.store(A, "a", Some("2")).await;
    let names: Vec<String> = (0..1000).map(|number| format!("row {number}")).collect();
    let row = |name: &str| Row {
        schema_version: 1,
        cells: vec![text(name), text(if name == "row 700" { "refused" } else { "1" })],
    };
    let ops = names.iter().map(|name| {
        (name.as_str(), WriteOp::Put { row: row(name).into(), fill_from: None, is_insert: false })
    });
    let second = rig.store_ops(A, ops.collect()).await;
    rig.apply(vec![commit(1, 10, first)], None).await.unwrap();
    let work = vec![commit(2, 20, second)];
    let error = rig.apply(work, None).await.unwrap_err();
    assert!(
        matches!(&error, TabletError::RefusedWrite(write) if write.key.contains("row 700")),
        "{error}"
    );
    assert_eq!(
        rig.server.execute("SELECT k || v || remark FROM t ORDER BY k").await,
        ["a2mine", "b1mine"]
    );
}

/// The source table temporarily had an extra column, and the first write after a restart is a
/// delete.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_needs_no_column_that_came_and_went() {
    let mut rig = TabletRig::start(&[]).await;
    rig.copy_and_make_visible(A, 2, &[("a", "1"), ("b", "1")]).await;
    rig.apply(Vec::new(), Some(3)).await.unwrap();
    let first = std::mem::replace(&mut rig.schema, schema(2, &["k", "v", "passing"]));
    let other = rig.store(A, "rolled back", Some("1")).await;
    rig.apply(vec![Work::Discard { branches: vec![other] }], None).await.unwrap();
    rig.schema = first;
    rig.tablet.sync().await.unwrap();
    rig.restart().await;
    let branch = rig.store(A, "a", None).await;
    rig.apply(vec![commit(1, 10, branch)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["b=1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_puller_that_precedes_the_owner_is_no_cause_for_a_warning() {
    let server = Postgres::start_replica().await;
    let tablet = open(&MemoryStore::default(), &server, ReplicaOptions::default().missing);
    let error = tablet.announce_puller(A, OWNER, Epoch(1)).await.unwrap_err();
    assert!(error.problem("replica").kind.is_handled(), "{error}");
}
