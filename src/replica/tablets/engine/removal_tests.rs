//! Tests that compare tables without a key against a multiset model.
//!
//! Such a table can hold equal rows, and a delete removes only one of them. In the model, a row
//! is one small number. The copy starts at log position 1 and time 1, and the nth transaction
//! commits at position and time n + 1.

use super::crash_tests::{Recorder, S1, TABLE, batch, running, schema};
use crate::memory::MemoryStore;
use crate::store::Store;
use proptest::prelude::*;
use std::collections::BTreeMap;
use untorn_api::tablet::{
    ApplyBatch, CopyBatch, Decided, ProvisionalBatch, ReadPoint, ReadRequest, TableSwitch,
    TabletError, TabletLeader, Work,
};
use untorn_core::record::{
    BranchId, Cell, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row, TableSchema,
    TransactionId, Write, WriteOp, XidSnapshot,
};

/// The number of occurrences of each row.
type Bag = BTreeMap<u8, usize>;

/// One write of a transaction on the source.
#[derive(Clone, Copy, Debug)]
enum Step {
    Insert(u8),
    /// Skipped if there is no such row.
    Remove(u8),
    Truncate,
}

/// The source's initial rows, and the transactions that it committed afterwards.
#[derive(Clone, Debug)]
struct Scenario {
    before: Vec<u8>,
    transactions: Vec<Vec<Step>>,
    /// How many of the transactions the copy includes. The copy starts before any of them is
    /// decided.
    in_copy: usize,
    /// Whether half of the copied rows arrive before the transactions are decided, rather than
    /// after.
    early: bool,
}

/// Returns the test table's schema without its key.
pub(super) fn keyless() -> TableSchema {
    let mut schema = schema();
    for column in schema.columns.iter_mut() {
        column.key = false;
    }
    schema
}

fn cells(content: u8) -> Vec<Cell> {
    vec![Cell::Text(vec![b'a' + content].into()), Cell::Null]
}

/// Returns the key that a delete of this row names. A stored row's key adds its origin, which tells
/// equal rows apart.
pub(super) fn content(content: u8) -> Key {
    Key::of_content("a", &keyless().columns, &cells(content))
}

pub(super) fn row(value: u8) -> Row {
    Row { schema_version: 1, cells: cells(value) }
}

impl Scenario {
    /// Returns the initial bag followed by the bag after each transaction, and each transaction's
    /// writes.
    fn simulate(&self) -> (Vec<Bag>, Vec<Vec<Write>>) {
        let mut bag = Bag::new();
        for row in self.before.iter() {
            *bag.entry(*row).or_default() += 1;
        }
        let mut bags = vec![bag.clone()];
        let mut all = Vec::new();

        for (term, steps) in (1..).zip(&self.transactions) {
            let mut writes = Vec::new();
            for (index, step) in (0..).zip(steps) {
                let (key, op) = match *step {
                    Step::Insert(value) => {
                        *bag.entry(value).or_default() += 1;
                        (
                            content(value).with_origin(term, index),
                            WriteOp::Put {
                                row: row(value).into(),
                                fill_from: None,
                                is_insert: false,
                            },
                        )
                    }
                    Step::Remove(value) => match bag.get_mut(&value).filter(|count| **count > 0) {
                        Some(count) => {
                            *count -= 1;
                            (content(value), WriteOp::Delete)
                        }
                        None => continue,
                    },
                    Step::Truncate => {
                        bag.clear();
                        (Key::default(), WriteOp::Truncate)
                    }
                };
                writes.push(Write { at: OpId::new(term, index), table: TABLE, key, op });
            }
            all.push(writes);
            bag.retain(|_, count| *count > 0);
            bags.push(bag.clone());
        }
        (bags, all)
    }

    /// Returns the time at which the copy becomes visible, which is after every transaction that it
    /// includes.
    fn visible_from(&self) -> HybridTime {
        HybridTime::from_u64(self.in_copy as u64 + if self.in_copy == 0 { 1 } else { 2 })
    }

    /// Returns the log position of the last commit.
    fn end(&self) -> LogPosition {
        LogPosition(self.transactions.len() as u64 + 1)
    }

    /// Runs the scenario from wherever a crash left it: stores, decides and copies whatever is
    /// still missing.
    async fn resume(&self, tablet: &dyn TabletLeader) -> Result<(), TabletError> {
        let announced = tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await?;

        // Store the transactions that the tablet does not have yet.
        let stored = announced.watermarks.first().map_or(0, |mark| mark.stored.term);
        for (term, writes) in (1..).zip(self.simulate().1).skip(stored as usize) {
            tablet.write_provisional(provisional(term, writes)).await?;
        }

        // The log has the copy's start, and then each commit.
        let start = TableSwitch::Started { base: HybridTime::from_u64(1) };
        let mut work = vec![(1, Work::TableSwitch { stream: S1, table: TABLE, switch: start })];
        work.extend((1..=self.transactions.len() as u64).map(|term| {
            let branches = vec![BranchId { stream: S1, opened: OpId::new(term, 0) }];
            let transaction = TransactionId(term);
            let time = HybridTime::from_u64(term + 1);
            (
                term + 1,
                Work::Commit { transaction, time, branches, tablets: vec![ReplicaTabletId(1)] },
            )
        }));

        // The copy has the source's rows after `in_copy` transactions, and is sent in two halves.
        let copied_bag = &self.simulate().0[self.in_copy];
        let copied = copied_bag.iter().flat_map(|(value, count)| vec![*value; *count]);
        let rows: Vec<_> = (0..)
            .zip(copied)
            .map(|(n, value)| (content(value).with_origin(0, n), row(value)))
            .collect();
        let (first, rest) = rows.split_at(rows.len() / 2);
        let copy = |rows: &[(Key, Row)], last| {
            let stream = S1;
            let owner = Epoch(1);
            let base = HybridTime::from_u64(1);
            let follows = None;
            let rows = rows.to_vec();
            let seen = XidSnapshot { xmin: 1, xmax: self.in_copy as u32 + 1, running: vec![] };
            tablet.copy_rows(CopyBatch {
                stream,
                owner,
                base,
                at_source_time: false,
                last,
                follows,
                seen,
                schema: keyless(),
                rows,
            })
        };

        // The first half arrives before or after the commits. The second always arrives after them.
        if self.early {
            apply(tablet, announced.received, LogPosition(1), work[..1].to_vec()).await?;
            copy(first, false).await?;
        }
        let sent_through = LogPosition(if self.early { 1 } else { 0 });
        apply(tablet, announced.received.max(sent_through), self.end(), work).await?;
        if !self.early {
            copy(first, false).await?;
        }
        copy(rest, true).await?;

        let switch =
            TableSwitch::Visible { base: HybridTime::from_u64(1), time: self.visible_from() };
        let make_visible =
            vec![(self.end().0 + 1, Work::TableSwitch { stream: S1, table: TABLE, switch })];
        apply(tablet, announced.received.max(self.end()), self.end().next(), make_visible).await
    }
}

/// Returns the batch of the stream's transaction with this number.
fn provisional(term: u64, writes: Vec<Write>) -> ProvisionalBatch {
    let mut batch = batch(S1, term, writes, None);
    batch.schemas = vec![keyless()];
    batch.branches[0].xid = term as u32;
    batch
}

/// Applies those decisions, given with their log positions, that come after `follows`. Does nothing
/// if the tablet has already reached `through`.
async fn apply(
    tablet: &dyn TabletLeader,
    follows: LogPosition,
    through: LogPosition,
    work: Vec<(u64, Work)>,
) -> Result<(), TabletError> {
    if follows >= through {
        return Ok(());
    }
    let decided = |(position, work)| Decided { position: LogPosition(position), work };
    let work = work.into_iter().map(decided).filter(|decided| decided.position > follows).collect();
    let owner = Epoch(1);
    let decisions = ApplyBatch {
        owner,
        follows,
        through,
        safe: None,
        one_writer: true,
        is_held: false,
        awaited: Vec::new(),
        work,
    };
    tablet.apply(decisions).await.map(|_| ())
}

/// Reads the table at a read point, and counts its rows.
async fn bag(tablet: &dyn TabletLeader, position: LogPosition, time: u64) -> Bag {
    let at = ReadPoint { position, time: HybridTime::from_u64(time) };
    let request = ReadRequest {
        table: TABLE,
        at,
        key: None,
        after: None,
        history: false,
        max_bytes: usize::MAX,
    };
    let mut bag = Bag::new();
    for row in tablet.read(request).await.unwrap().rows {
        let Some(Cell::Text(text)) = row.row.unwrap().cells.first().cloned() else {
            panic!("a text")
        };
        *bag.entry(text[0] - b'a').or_default() += 1;
    }
    bag
}

/// Generates scenarios with only three different rows, so that duplicates are common.
fn scenarios() -> impl Strategy<Value = Scenario> {
    let step = prop_oneof![
        6 => (0..3_u8).prop_map(Step::Insert),
        6 => (0..3_u8).prop_map(Step::Remove),
        1 => Just(Step::Truncate),
    ];
    let transactions = prop::collection::vec(prop::collection::vec(step, 0..6), 1..7);
    (
        prop::collection::vec(0..3_u8, 0..8),
        transactions,
        any::<prop::sample::Index>(),
        any::<bool>(),
    )
        .prop_map(|(before, transactions, in_copy, early)| {
            let in_copy = in_copy.index(transactions.len() + 1);
            Scenario { before, transactions, in_copy, early }
        })
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

proptest! {
    #[test]
    fn a_read_at_any_time_matches_the_model(
        scenario in scenarios(),
        crash in any::<prop::sample::Index>(),
    ) {
        let (bags, _) = scenario.simulate();
        block_on(async {
            let recorder = Recorder::default();
            scenario.resume(&running(recorder.clone())).await.unwrap();
            let batches = recorder.batches.lock().clone();

            // The process dies after one of its writes, and resumes.
            let store = MemoryStore::default();
            let survivors = &batches[..crash.index(batches.len() + 1)];
            for batch in survivors.iter() { store.write(batch.clone()).unwrap(); }
            let tablet = running(store);
            scenario.resume(&tablet).await.unwrap();

            // From the time when the copy is visible, every read must match the model.
            let invisible = scenario.visible_from().to_u64() as usize - 1;
            for (time, expected) in (1..).zip(&bags).skip(invisible) {
                assert_eq!(&bag(&tablet, scenario.end().next(), time).await, expected, "at {time}");
            }
        });
    }
}

#[test]
fn removing_a_missing_row_stops_the_stream_until_a_recopy() {
    let transactions = vec![vec![Step::Remove(0)], vec![]];
    let scenario = Scenario { before: vec![0], transactions, in_copy: 0, early: false };
    block_on(async {
        let tablet = running(MemoryStore::default());
        let lacking = Scenario { before: vec![], ..scenario.clone() };

        // The stream removes a row that the copy did not contain.
        let (_, writes) = scenario.simulate();
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let store = |term, writes| tablet.write_provisional(provisional(term, writes));
        store(1, writes[0].clone()).await.unwrap();
        store(2, writes[1].clone()).await.unwrap();
        lacking.resume(&tablet).await.unwrap();

        // The stream's next batch is refused, and the error names the remedy.
        let refused = store(3, vec![]).await.unwrap_err().to_string();
        assert!(
            refused.contains("public.t") && refused.contains("untorn recopy --table public.t"),
            "{refused}"
        );

        // The start of a new copy lets the stream continue.
        let start = TableSwitch::Started { base: HybridTime::from_u64(9) };
        let from = scenario.end().next();
        let upto = scenario.end().next().next();
        let work = vec![(upto.0, Work::TableSwitch { stream: S1, table: TABLE, switch: start })];
        apply(&tablet, from, upto, work).await.unwrap();
        store(3, vec![]).await.unwrap();
    });
}
