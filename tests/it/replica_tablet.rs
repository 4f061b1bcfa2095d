//! A PostgreSQL replica's tablet, handed its batches by hand: orders of events that a daemon meets only by luck.

use super::support::postgres::Postgres;
use std::collections::BTreeMap;
use std::time::Duration;
use untorn::coordinator::{Decided, ReadPoint, TableSwitch, Work};
use untorn::postgres::Target;
use untorn::record::{
    BranchId, Cell, Column, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row, Seen, SourceTabletId,
    TableId, TableSchema, TransactionId, Write, WriteOp,
};
use untorn::tablet::engine::TabletOptions;
use untorn::tablet::keys::KeyKind;
use untorn::tablet::memory::{self, MemoryStore};
use untorn::tablet::postgres::servers::{Placement, ServerTables, Servers};
use untorn::tablet::postgres::{MissingPolicy, PostgresTablet, ReplicaOptions};
use untorn::tablet::store::{Read, Space, Store, StoreBatch};
use untorn::tablet::{ApplyBatch, BranchWrites, CopyBatch, ProvisionalBatch, TabletError, TabletLeader};

const A: SourceTabletId = SourceTabletId(0);
const B: SourceTabletId = SourceTabletId(1);
const OWNER: Epoch = Epoch(1);
const TABLE: TableId = TableId(1);

/// A tablet over a real server, and what was told to it.
struct ByHand {
    tablet: PostgresTablet<MemoryStore>,
    store: MemoryStore,
    server: Postgres,
    heard: u64,
    taken: BTreeMap<SourceTabletId, u64>,
    schema: TableSchema,
}

fn open(store: &MemoryStore, server: &Postgres, missing: MissingPolicy) -> PostgresTablet<MemoryStore> {
    let (staging, workers) = memory::open(store.clone(), TabletOptions::default()).unwrap();
    workers.into_iter().for_each(|worker| drop(std::thread::spawn(|| worker.run())));
    let target = Target::parse("reports", &server.url("postgres"), None).unwrap();
    let placement = Placement {
        key: String::new(),
        servers: vec![("reports".to_owned(), ServerTables::Rest)],
        sharded: Vec::new(),
    };
    PostgresTablet::new(
        staging,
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
    let column = |name: &&str| Column { name: (*name).to_owned(), type_name: "text".into(), key: *name == "k" };
    TableSchema { table: TABLE, name: "public.t".into(), version, columns: columns.iter().map(column).collect() }
}

impl ByHand {
    async fn start(settings: &[&str]) -> Self {
        Self::start_as(MissingPolicy::default(), settings).await
    }

    async fn start_as(missing: MissingPolicy, settings: &[&str]) -> Self {
        let server = Postgres::start_with(settings).await;
        server.execute("CREATE TABLE t (k text PRIMARY KEY, v text CHECK (v <> 'refused'))").await;
        let store = MemoryStore::default();
        let tablet = open(&store, &server, missing);
        let schema = schema(1, &["k", "v"]);
        let rig = Self { tablet, store, server, heard: 0, taken: BTreeMap::new(), schema };
        rig.announce().await;
        rig
    }

    /// Readers are served, and A's table, which was added, is copied and not shown yet.
    async fn with_a_table_to_show() -> Self {
        let mut rig = Self::start(&[]).await;
        rig.entry(vec![switch(A, TableSwitch::Hidden { time: time(5) })], Some(5)).await.unwrap();
        rig.entry(vec![switch(A, TableSwitch::Begun { base: time(10) })], None).await.unwrap();
        rig.copy(A, 10, &[("a", "1")]).await;
        rig
    }

    async fn announce(&self) {
        self.tablet.announce("log", ReplicaTabletId(1), OWNER).await.unwrap();
    }

    /// As if the process had ended and was started again.
    async fn restart(&mut self) {
        self.tablet = open(&self.store, &self.server, MissingPolicy::default());
        self.heard = self.tablet.announce("log", ReplicaTabletId(1), OWNER).await.unwrap().heard.0;
    }

    fn row(&self, name: &str, value: &str) -> Row {
        let cells = self.schema.columns.iter().map(|column| text(if column.key { name } else { value }));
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
            seen: Seen::default(),
        };
        self.tablet.copy_rows(copy).await.unwrap();
    }

    /// Stores a transaction of one write; without a value the row is deleted.
    async fn store(&mut self, stream: SourceTabletId, name: &str, value: Option<&str>) -> BranchId {
        let op = match value {
            Some(value) => WriteOp::Put { row: self.row(name, value), fill_from: None, is_insert: false },
            None => WriteOp::Delete,
        };
        self.store_ops(stream, vec![(name, op)]).await
    }

    async fn store_ops(&mut self, stream: SourceTabletId, ops: Vec<(&str, WriteOp)>) -> BranchId {
        let taken = self.taken.entry(stream).or_default();
        let follows = *taken;
        let write = |(name, op)| {
            *taken += 1;
            Write { at: OpId::new(1, *taken), table: TABLE, key: key(name), op }
        };
        let writes: Vec<_> = ops.into_iter().map(write).collect();
        let (branch, at) = (BranchId { stream, opened: writes[0].at }, OpId::new(1, *taken));
        let batch = ProvisionalBatch {
            stream,
            owner: OWNER,
            puller: Epoch(1),
            follows: if follows == 0 { OpId::ZERO } else { OpId::new(1, follows) },
            upto: at,
            schemas: vec![self.schema.clone()],
            branches: vec![BranchWrites { branch, number: 0, writes, adopt: None }],
            rolled_back: Vec::new(),
            report_conflicts: false,
        };
        self.tablet.write_provisional(batch).await.unwrap();
        branch
    }

    /// Hands over what one entry says; with a safe time readers may see it.
    async fn entry(&mut self, work: Vec<Work>, safe: Option<u64>) -> Result<(), TabletError> {
        self.entry_beside(work, safe, Vec::new()).await
    }

    /// As [`ByHand::entry`], while copies bring what these parts lack.
    async fn entry_beside(
        &mut self,
        work: Vec<Work>,
        safe: Option<u64>,
        awaited: Vec<(TableId, SourceTabletId)>,
    ) -> Result<(), TabletError> {
        let position = LogPosition(self.heard + 1);
        let batch = ApplyBatch {
            owner: OWNER,
            follows: LogPosition(self.heard),
            through: position,
            safe: safe.map(|safe| ReadPoint { position, time: time(safe) }),
            one_writer: true,
            awaited,
            work: work.into_iter().map(|work| Decided { position, work }).collect(),
        };
        self.tablet.apply(batch).await?;
        self.heard = position.0;
        Ok(())
    }

    /// As [`ByHand::entry`], where these transactions are refused, one after the other, and given up.
    async fn entry_without(&mut self, work: Vec<Work>, refused: [u64; 2]) {
        for refused in refused.map(TransactionId) {
            let error = self.entry(work.clone(), None).await.unwrap_err();
            assert!(matches!(&error, TabletError::RefusedWrite(write) if write.transaction == refused), "{error}");
            self.tablet.skip(refused).await.unwrap();
        }
        self.entry(work, None).await.unwrap();
    }

    /// Shows a stream's copy of the table, begun at its base.
    async fn show(&mut self, stream: SourceTabletId, base: u64, rows: &[(&str, &str)]) {
        self.entry(vec![switch(stream, TableSwitch::Begun { base: time(base) })], None).await.unwrap();
        self.copy(stream, base, rows).await;
        self.entry(vec![shown(stream, base)], None).await.unwrap();
    }

    /// What is stored now, apart from whatever comes.
    fn copy_of_store(&self) -> MemoryStore {
        let copy = MemoryStore::default();
        for space in [Space::Undecided, Space::Versions, Space::Wal] {
            let entries: Vec<_> = self.store.scan(space, &[], &[u8::MAX]).map(Result::unwrap).collect();
            let entries: Vec<_> = entries.iter().map(|(key, value)| (&key[..], &value[..])).collect();
            copy.write(StoreBatch::of(space, &entries)).unwrap();
        }
        copy
    }

    /// Has the tablet do what nobody waits for, until so many rows are staged.
    async fn works_ahead_until(&self, is_enough: impl Fn(usize) -> bool) {
        let staged = async {
            let (first, below) = KeyKind::Version.all();
            while !is_enough(self.store.scan(Space::Versions, &first, &below).count()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = self.tablet.work_ahead() => panic!("it works for as long as it is polled"),
            done = tokio::time::timeout(Duration::from_secs(60), staged) => done.expect("copied rows stay staged"),
        }
    }

    async fn rows(&self) -> Vec<String> {
        self.server.execute("SELECT k || '=' || coalesce(v, '') FROM t ORDER BY k").await
    }
}

fn switch(stream: SourceTabletId, switch: TableSwitch) -> Work {
    Work::TableSwitch { stream, table: TABLE, switch }
}

/// The copy with this base is shown right above it.
fn shown(stream: SourceTabletId, base: u64) -> Work {
    switch(stream, TableSwitch::Shown { base: time(base), time: time(base + 1) })
}

fn commit(number: u64, at: u64, branch: BranchId) -> Work {
    let (transaction, tablets) = (TransactionId(number), vec![ReplicaTabletId(1)]);
    Work::Commit { transaction, time: time(at), branches: vec![branch], tablets }
}

/// Nothing waits in memory for the first cut: what is decided is applied, and told so. A cut that is refused loses nothing
/// of it, nor does a restart.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_decided_before_the_first_cut_is_applied_and_shown_by_it() {
    let mut rig = ByHand::start(&[]).await;
    rig.show(A, 10, &[("copied", "1"), ("gone", "1"), ("newer", "1")]).await;
    for (number, (name, value)) in [("newer", Some("2")), ("gone", None), ("newer", Some("3"))].into_iter().enumerate()
    {
        let branch = rig.store(A, name, value).await;
        rig.entry(vec![commit(number as u64, 20 + number as u64, branch)], None).await.unwrap();
    }
    assert_eq!(rig.tablet.sync().await.unwrap().applied, LogPosition(rig.heard), "it may be forgotten");
    assert_eq!(rig.tablet.stats().await.unwrap().provisional_branches, 0);
    assert!(rig.rows().await.is_empty(), "nobody sees a part of it");

    rig.server.execute("INSERT INTO t VALUES ('in the way', '')").await;
    let branch = rig.store(A, "last", Some("1")).await;
    let refused = rig.entry(vec![commit(9, 30, branch)], Some(30)).await.unwrap_err();
    assert!(refused.to_string().contains("holds rows already"), "{refused}");
    rig.server.execute("TRUNCATE t").await;
    rig.restart().await;
    rig.entry(Vec::new(), Some(30)).await.unwrap();
    assert_eq!(rig.rows().await, ["copied=1", "last=1", "newer=3"]);

    // From here on decisions go to the server, and what was carried there goes from here.
    let branch = rig.store(A, "copied", Some("2")).await;
    rig.entry(vec![commit(10, 40, branch)], Some(40)).await.unwrap();
    assert_eq!(rig.rows().await, ["copied=2", "last=1", "newer=3"]);
    rig.tablet.sync().await.unwrap();
    rig.works_ahead_until(|staged| staged == 0).await;
}

/// Else a server that is restored to before it showed a copy would be taken for one that never had it, and get nothing.
#[tokio::test(flavor = "multi_thread")]
async fn copied_rows_stay_until_it_is_noted_that_the_server_has_them() {
    let mut rig = ByHand::start(&[]).await;
    rig.show(A, 10, &[("a", "1"), ("b", "1")]).await;
    rig.entry(Vec::new(), Some(20)).await.unwrap();
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);
    let early = rig.works_ahead_until(|staged| staged < 2);
    assert!(tokio::time::timeout(Duration::from_millis(300), early).await.is_err(), "nothing is noted yet");
    rig.tablet.sync().await.unwrap();
    rig.works_ahead_until(|staged| staged == 0).await;
}

/// The staging part need not be durable when the server shows a copy: it may have forgotten that after a crash.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_goes_on_when_a_crash_forgot_that_it_is_shown() {
    let mut rig = ByHand::with_a_table_to_show().await;
    rig.tablet.sync().await.unwrap();
    let (durable, heard) = (rig.copy_of_store(), rig.heard);
    rig.entry(vec![shown(A, 10)], None).await.unwrap();
    rig.store = durable;
    rig.restart().await;
    assert_eq!(rig.heard, heard, "it is told again");
    rig.entry(vec![shown(A, 10)], None).await.unwrap();
    let branch = rig.store(A, "a", Some("2")).await;
    rig.entry(vec![commit(1, 20, branch)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2"]);
}

/// Two source servers get a table at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_table_that_are_shown_at_one_position_both_stay() {
    let mut rig = ByHand::start(&[]).await;
    let hidden = |stream| switch(stream, TableSwitch::Hidden { time: time(5) });
    rig.entry(vec![hidden(A), hidden(B)], Some(5)).await.unwrap();
    let begun = |stream| switch(stream, TableSwitch::Begun { base: time(10) });
    rig.entry(vec![begun(A), begun(B)], None).await.unwrap();
    rig.copy(A, 10, &[("a", "1")]).await;
    rig.copy(B, 10, &[("b", "1")]).await;
    rig.entry(vec![shown(A, 10), shown(B, 10)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);

    // Copied again, they take the place of all that is there.
    rig.server.execute("INSERT INTO t VALUES ('nobody wrote this', '')").await;
    let begun = |stream| switch(stream, TableSwitch::Begun { base: time(20) });
    rig.entry(vec![begun(A), begun(B)], None).await.unwrap();
    rig.copy(A, 20, &[("a", "2")]).await;
    rig.copy(B, 20, &[("c", "1")]).await;
    rig.entry(vec![shown(A, 20), shown(B, 20)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2", "c=1"]);
}

/// A row moves from one server to another by two ordinary transactions while both parts are copied; the delete is decided last.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_of_one_stream_hides_no_copied_row_of_another() {
    let mut rig = ByHand::start(&[]).await;
    let hidden = |stream| switch(stream, TableSwitch::Hidden { time: time(5) });
    rig.entry(vec![hidden(A), hidden(B)], Some(5)).await.unwrap();
    rig.entry(
        vec![switch(A, TableSwitch::Begun { base: time(10) }), switch(B, TableSwitch::Begun { base: time(11) })],
        None,
    )
    .await
    .unwrap();
    rig.copy(A, 10, &[("a", "1"), ("moved", "old")]).await;
    rig.copy(B, 11, &[("moved", "new")]).await;
    let branch = rig.store(A, "moved", None).await;
    rig.entry(vec![commit(1, 20, branch)], None).await.unwrap();
    rig.entry(vec![switch(A, TableSwitch::Shown { base: time(10), time: time(21) })], None).await.unwrap();
    rig.entry(vec![switch(B, TableSwitch::Shown { base: time(11), time: time(22) })], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=1", "moved=new"]);
}

/// The server committed what shows a copy, and the answer was lost: what comes next belongs to the table.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_goes_on_when_the_answer_to_the_commit_that_showed_it_was_lost() {
    let mut rig = ByHand::with_a_table_to_show().await;
    // A commit waits for a standby that is not there: it is done, and its client is not told before it is sent away.
    let settings = ["ALTER SYSTEM SET synchronous_standby_names = 'nobody'", "SELECT pg_reload_conf()"];
    for setting in settings {
        rig.server.execute(setting).await;
    }
    let ended = async {
        let waiting = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        while rig.server.execute(waiting).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let position = LogPosition(rig.heard + 1);
    let batch = ApplyBatch {
        owner: OWNER,
        follows: LogPosition(rig.heard),
        through: position,
        safe: None,
        one_writer: true,
        awaited: Vec::new(),
        work: vec![Decided { position, work: shown(A, 10) }],
    };
    let (lost, ()) = tokio::join!(rig.tablet.apply(batch), ended);
    assert!(matches!(lost, Err(TabletError::Indeterminate(_))), "{lost:?}");
    for setting in ["ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()"] {
        rig.server.execute(setting).await;
    }
    rig.announce().await;
    rig.entry(vec![shown(A, 10)], None).await.unwrap();
    let branch = rig.store(A, "a", Some("2")).await;
    rig.entry(vec![commit(1, 20, branch)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2"]);
}

/// One entry decides several transactions that the server refuses.
#[tokio::test(flavor = "multi_thread")]
async fn all_refused_transactions_of_one_position_can_be_skipped() {
    let mut rig = ByHand::start(&[]).await;
    rig.entry(vec![switch(A, TableSwitch::Hidden { time: time(1) })], Some(1)).await.unwrap();
    rig.entry(vec![switch(A, TableSwitch::Begun { base: time(2) })], None).await.unwrap();
    rig.copy(A, 2, &[]).await;
    rig.entry(vec![shown(A, 2)], None).await.unwrap();
    let mut work = Vec::new();
    for (number, value) in [(1, "refused"), (2, "fine"), (3, "refused")] {
        let branch = rig.store(A, &number.to_string(), Some(value)).await;
        work.push(commit(number, 10 + number, branch));
    }
    rig.entry_without(work, [1, 3]).await;
    assert_eq!(rig.rows().await, ["2=fine"]);
    assert_eq!(rig.server.execute("SELECT transaction FROM untorn.skipped ORDER BY 1").await.len(), 2);
}

/// A row is deleted and put again, which the server refuses, and changed in part, all in one entry. What was put is given up, so
/// that nothing is left to be changed: that can be given up, too.
#[tokio::test(flavor = "multi_thread")]
async fn what_needs_a_skipped_row_waits_for_a_copy() {
    let mut rig = ByHand::start(&[]).await;
    rig.show(A, 2, &[("a", "1"), ("b", "1")]).await;
    rig.entry(Vec::new(), Some(3)).await.unwrap();
    let mut work = Vec::new();
    for (number, value) in [(1, None), (2, Some(text("refused"))), (3, Some(Cell::Unchanged))] {
        let op = value.map_or(WriteOp::Delete, |value| WriteOp::Put {
            row: Row { schema_version: 1, cells: vec![text("a"), value] },
            fill_from: None,
            is_insert: false,
        });
        let branch = rig.store_ops(A, vec![("a", op)]).await;
        work.push(commit(number, 10 + number, branch));
    }
    let refused = rig.entry(work.clone(), None).await.unwrap_err();
    assert!(matches!(&refused, TabletError::RefusedWrite(write) if write.transaction == TransactionId(2)), "{refused}");
    rig.tablet.skip(TransactionId(2)).await.unwrap();
    let lacks = rig.entry(work.clone(), None).await.unwrap_err();
    assert!(matches!(lacks, TabletError::LacksRow { .. }), "{lacks}");
    rig.entry_beside(work, None, vec![(TABLE, A)]).await.unwrap();
    assert_eq!(rig.rows().await, ["b=1"]);
}

/// Two rows take other keys and keep values that are not sent, one before a column is dropped and one after it, in one entry.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_move_beside_an_altered_table_keep_their_own_values() {
    let mut rig = ByHand::start(&[]).await;
    rig.server.execute("ALTER TABLE t ADD passing text").await;
    rig.schema = schema(1, &["k", "passing", "v"]);
    rig.show(A, 2, &[("a", "1"), ("b", "2")]).await;
    rig.entry(Vec::new(), Some(3)).await.unwrap();
    let mut work = Vec::new();
    for (number, (from, to), columns) in [(1, ("a", "c"), &["k", "passing", "v"][..]), (2, ("b", "d"), &["k", "v"])] {
        rig.schema = schema(number as u32, columns);
        let cells = columns.iter().map(|column| match *column {
            "k" => text(to),
            "v" => Cell::Unchanged,
            _ => text("new"),
        });
        let row = Row { schema_version: number as u32, cells: cells.collect() };
        let moved =
            vec![(to, WriteOp::Put { row, fill_from: Some(key(from)), is_insert: false }), (from, WriteOp::Delete)];
        let branch = rig.store_ops(A, moved).await;
        work.push(commit(number, 10 + number, branch));
    }
    rig.entry(work, None).await.unwrap();
    assert_eq!(rig.rows().await, ["c=1", "d=2"]);
}

/// Somebody drops a table that is replicated: its rows are gone, and nobody may take the next ones for all of them.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_was_dropped_is_not_made_anew_unasked() {
    let mut rig = ByHand::start(&[]).await;
    rig.show(A, 2, &[("a", "1")]).await;
    rig.entry(Vec::new(), Some(3)).await.unwrap();
    rig.server.execute("DROP TABLE t").await;
    let branch = rig.store(A, "b", Some("1")).await;
    let work = vec![commit(1, 10, branch)];
    let error = rig.entry(work.clone(), None).await.unwrap_err().to_string();
    assert!(error.contains("CREATE TABLE") && error.contains("untorn recopy --table public.t"), "{error}");
    rig.server.execute("CREATE TABLE t (k text PRIMARY KEY, v text)").await;
    rig.entry(work, None).await.unwrap();
    rig.show(A, 20, &[("a", "1"), ("b", "1")]).await;
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);

    // All of them come with a copy.
    rig.server.execute("DROP TABLE t").await;
    rig.entry(vec![switch(A, TableSwitch::Begun { base: time(30) })], None).await.unwrap();
    rig.copy(A, 30, &[("a", "2")]).await;
    let error = rig.entry(vec![shown(A, 30)], None).await.unwrap_err().to_string();
    assert!(error.contains("CREATE TABLE") && !error.contains("recopy"), "{error}");
    rig.server.execute("CREATE TABLE t (k text PRIMARY KEY, v text)").await;
    rig.entry(vec![shown(A, 30)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["a=2"]);
}

/// Somebody drops a column that is replicated: what it held is gone, and is not made up for by NULLs without a word.
#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_was_dropped_is_not_made_anew_unasked() {
    let mut rig = ByHand::start_as(MissingPolicy { add_columns: true, ..MissingPolicy::default() }, &[]).await;
    rig.show(A, 2, &[("a", "1")]).await;
    rig.entry(Vec::new(), Some(3)).await.unwrap();
    rig.server.execute("ALTER TABLE t DROP v").await;
    let branch = rig.store(A, "b", Some("1")).await;
    let work = vec![commit(1, 10, branch)];
    let error = rig.entry(work.clone(), None).await.unwrap_err().to_string();
    assert!(error.contains("ADD COLUMN") && error.contains("untorn recopy --table public.t"), "{error}");
    rig.server.execute("ALTER TABLE t ADD v text").await;
    rig.entry(work, None).await.unwrap();

    // All of them come with a copy. What the source adds is added.
    rig.server.execute("ALTER TABLE t DROP v").await;
    rig.show(A, 20, &[("a", "1"), ("b", "1")]).await;
    assert_eq!(rig.rows().await, ["a=1", "b=1"]);
    rig.schema = schema(2, &["k", "v", "w"]);
    let branch = rig.store(A, "c", Some("1")).await;
    rig.entry(vec![commit(2, 30, branch)], None).await.unwrap();
    assert_eq!(rig.server.execute("SELECT k FROM t WHERE w = '1'").await, ["c"]);
}

/// A column that only the server has keeps what it holds when rows of another table, or a refused one, are in the way. The
/// refused row is found among many.
#[tokio::test(flavor = "multi_thread")]
async fn a_column_of_the_server_s_own_outlives_a_refusal() {
    let mut rig = ByHand::start(&[]).await;
    rig.show(A, 2, &[("a", "1"), ("b", "1")]).await;
    rig.entry(Vec::new(), Some(3)).await.unwrap();
    rig.server.execute("ALTER TABLE t ADD remark text; UPDATE t SET remark = 'mine'").await;
    let first = rig.store(A, "a", Some("2")).await;
    let names: Vec<String> = (0..1000).map(|number| format!("row {number}")).collect();
    let row = |name: &str| Row {
        schema_version: 1,
        cells: vec![text(name), text(if name == "row 700" { "refused" } else { "1" })],
    };
    let ops =
        names.iter().map(|name| (name.as_str(), WriteOp::Put { row: row(name), fill_from: None, is_insert: false }));
    let second = rig.store_ops(A, ops.collect()).await;
    rig.entry(vec![commit(1, 10, first)], None).await.unwrap();
    let work = vec![commit(2, 20, second)];
    let error = rig.entry(work, None).await.unwrap_err();
    assert!(matches!(&error, TabletError::RefusedWrite(write) if write.key.contains("row 700")), "{error}");
    assert_eq!(rig.server.execute("SELECT k || v || remark FROM t ORDER BY k").await, ["a2mine", "b1mine"]);
}

/// The source's table had a column for a while; after a restart a delete is the first that comes.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_needs_no_column_that_came_and_went() {
    let mut rig = ByHand::start(&[]).await;
    rig.show(A, 2, &[("a", "1"), ("b", "1")]).await;
    rig.entry(Vec::new(), Some(3)).await.unwrap();
    let first = std::mem::replace(&mut rig.schema, schema(2, &["k", "v", "passing"]));
    let other = rig.store(A, "rolled back", Some("1")).await;
    rig.entry(vec![Work::Discard { branches: vec![other] }], None).await.unwrap();
    rig.schema = first;
    rig.tablet.sync().await.unwrap();
    rig.restart().await;
    let branch = rig.store(A, "a", None).await;
    rig.entry(vec![commit(1, 10, branch)], None).await.unwrap();
    assert_eq!(rig.rows().await, ["b=1"]);
}
