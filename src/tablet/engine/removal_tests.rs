//! Tables without a key against a bag that counts.

use super::crash_tests::{Recorder, S1, TABLE, batch, running, schema};
use crate::record::{
    BranchId, Cell, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row, Seen, TableSchema, TransactionId,
    Write, WriteOp,
};
use crate::tablet::memory::MemoryStore;
use crate::tablet::store::Store;
use crate::tablet::{
    ApplyBatch, CopyBatch, Decided, ProvisionalBatch, ReadPoint, ReadRequest, TableSwitch, TabletError, TabletLeader,
    Work,
};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// How often each row is there.
type Bag = BTreeMap<u8, usize>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Insert(u8),
    /// Left out where no such row is there.
    Remove(u8),
    Truncate,
}

/// What the source held before, and what it committed since.
#[derive(Clone, Debug)]
struct Story {
    before: Vec<u8>,
    transactions: Vec<Vec<Step>>,
    /// How many of the transactions a copy has, which began before any of them was decided.
    seen: usize,
    /// Whether half of its rows come before they are decided, and not after.
    early: bool,
}

fn keyless() -> TableSchema {
    let mut schema = schema();
    schema.columns.iter_mut().for_each(|column| column.key = false);
    schema
}

fn cells(content: u8) -> Vec<Cell> {
    vec![Cell::Text(vec![b'a' + content].into()), Cell::Null]
}

fn content(content: u8) -> Key {
    Key::of_content("a", &keyless().columns, &cells(content))
}

fn row(of: u8) -> Row {
    Row { schema_version: 1, cells: cells(of) }
}

impl Story {
    /// The bag after each transaction, the copied rows first; and the writes of each.
    fn told(&self) -> (Vec<Bag>, Vec<Vec<Write>>) {
        let mut bag = Bag::new();
        self.before.iter().for_each(|row| *bag.entry(*row).or_default() += 1);
        let (mut bags, mut all) = (vec![bag.clone()], Vec::new());
        for (term, steps) in (1..).zip(&self.transactions) {
            let mut writes = Vec::new();
            for (index, step) in (0..).zip(steps) {
                let (key, op) = match *step {
                    Step::Insert(of) => {
                        *bag.entry(of).or_default() += 1;
                        (
                            content(of).at_place(term, index),
                            WriteOp::Put { row: row(of), fill_from: None, is_insert: false },
                        )
                    }
                    Step::Remove(of) => match bag.get_mut(&of).filter(|count| **count > 0) {
                        Some(count) => {
                            *count -= 1;
                            (content(of), WriteOp::Delete)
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

    /// The time from which on the copy is shown: above everything that it has.
    fn shown(&self) -> HybridTime {
        HybridTime::from_u64(self.seen as u64 + if self.seen == 0 { 1 } else { 2 })
    }

    fn end(&self) -> LogPosition {
        LogPosition(self.transactions.len() as u64 + 1)
    }

    /// Stores what was not stored, decides what was not decided, and copies: whatever a crash left.
    async fn go_on(&self, tablet: &dyn TabletLeader) -> Result<(), TabletError> {
        let held = tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await?;
        let stored = held.marks.first().map_or(0, |mark| mark.stored.term);
        for (term, writes) in (1..).zip(self.told().1).skip(stored as usize) {
            tablet.write_provisional(provisional(term, writes)).await?;
        }
        let begun = TableSwitch::Begun { base: HybridTime::from_u64(1) };
        let mut work = vec![(1, Work::TableSwitch { stream: S1, table: TABLE, switch: begun })];
        work.extend((1..=self.transactions.len() as u64).map(|term| {
            let branches = vec![BranchId { stream: S1, opened: OpId::new(term, 0) }];
            let (transaction, time) = (TransactionId(term), HybridTime::from_u64(term + 1));
            (term + 1, Work::Commit { transaction, time, branches, tablets: vec![ReplicaTabletId(1)] })
        }));
        let held_of_copy = &self.told().0[self.seen];
        let copied = held_of_copy.iter().flat_map(|(of, count)| vec![*of; *count]);
        let rows: Vec<_> = (0..).zip(copied).map(|(n, of)| (content(of).at_place(0, n), row(of))).collect();
        let (first, rest) = rows.split_at(rows.len() / 2);
        let copy = |rows: &[(Key, Row)], last| {
            let (stream, owner, base, follows, rows) = (S1, Epoch(1), HybridTime::from_u64(1), None, rows.to_vec());
            let seen = Seen { ended_below: 1, begun_below: self.seen as u32 + 1, running: vec![] };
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
        if self.early {
            apply(tablet, held.heard, LogPosition(1), work[..1].to_vec()).await?;
            copy(first, false).await?;
        }
        apply(tablet, held.heard.max(LogPosition(u64::from(self.early))), self.end(), work).await?;
        if !self.early {
            copy(first, false).await?;
        }
        copy(rest, true).await?;
        let switch = TableSwitch::Shown { base: HybridTime::from_u64(1), time: self.shown() };
        let shown = vec![(self.end().0 + 1, Work::TableSwitch { stream: S1, table: TABLE, switch })];
        apply(tablet, held.heard.max(self.end()), self.end().next(), shown).await
    }
}

/// The stream's transaction of this number.
fn provisional(term: u64, writes: Vec<Write>) -> ProvisionalBatch {
    let mut batch = batch(S1, term, writes, None);
    batch.schemas = vec![keyless()];
    batch.branches[0].number = term as u32;
    batch
}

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
    tablet
        .apply(ApplyBatch { owner, follows, through, safe: None, one_writer: true, awaited: Vec::new(), work })
        .await
        .map(|_| ())
}

async fn bag(tablet: &dyn TabletLeader, position: LogPosition, time: u64) -> Bag {
    let at = ReadPoint { position, time: HybridTime::from_u64(time) };
    let request = ReadRequest { table: TABLE, at, key: None, after: None, history: false, max_bytes: usize::MAX };
    let mut bag = Bag::new();
    for row in tablet.read(request).await.unwrap().rows {
        let Some(Cell::Text(text)) = row.row.unwrap().cells.first().cloned() else { panic!("a text") };
        *bag.entry(text[0] - b'a').or_default() += 1;
    }
    bag
}

fn stories() -> impl Strategy<Value = Story> {
    let step = prop_oneof![
        6 => (0..3_u8).prop_map(Step::Insert),
        6 => (0..3_u8).prop_map(Step::Remove),
        1 => Just(Step::Truncate),
    ];
    let transactions = prop::collection::vec(prop::collection::vec(step, 0..6), 1..7);
    (prop::collection::vec(0..3_u8, 0..8), transactions, any::<prop::sample::Index>(), any::<bool>()).prop_map(
        |(before, transactions, seen, early)| {
            let seen = seen.index(transactions.len() + 1);
            Story { before, transactions, seen, early }
        },
    )
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

proptest! {
    #[test]
    fn every_time_shows_the_bag_of_then(story in stories(), crash in any::<prop::sample::Index>()) {
        let (bags, _) = story.told();
        block_on(async {
            let recorder = Recorder::default();
            story.go_on(&running(recorder.clone())).await.unwrap();
            let batches = recorder.batches.lock().clone();
            // The process died after one of its writes, and goes on.
            let store = MemoryStore::default();
            batches[..crash.index(batches.len() + 1)].iter().for_each(|batch| store.write(batch.clone()).unwrap());
            let tablet = running(store);
            story.go_on(&tablet).await.unwrap();
            for (time, expected) in (1..).zip(&bags).skip(story.shown().to_u64() as usize - 1) {
                assert_eq!(&bag(&tablet, story.end().next(), time).await, expected, "at {time}");
            }
        });
    }
}

#[test]
fn a_removed_row_that_is_not_here_stops_its_stream_until_the_table_is_copied_anew() {
    let transactions = vec![vec![Step::Remove(0)], vec![]];
    let story = Story { before: vec![0], transactions, seen: 0, early: false };
    block_on(async {
        let tablet = running(MemoryStore::default());
        let lacking = Story { before: vec![], ..story.clone() };
        // The stream removes a row that the copy did not have.
        let (_, writes) = story.told();
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let store = |term, writes| tablet.write_provisional(provisional(term, writes));
        store(1, writes[0].clone()).await.unwrap();
        store(2, writes[1].clone()).await.unwrap();
        lacking.go_on(&tablet).await.unwrap();
        let refused = store(3, vec![]).await.unwrap_err().to_string();
        assert!(refused.contains("public.t") && refused.contains("untorn recopy --table public.t"), "{refused}");
        let begun = TableSwitch::Begun { base: HybridTime::from_u64(9) };
        let (from, upto) = (story.end().next(), story.end().next().next());
        let work = vec![(upto.0, Work::TableSwitch { stream: S1, table: TABLE, switch: begun })];
        apply(&tablet, from, upto, work).await.unwrap();
        store(3, vec![]).await.unwrap();
    });
}
