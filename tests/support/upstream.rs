//! A source made of `untorn tablet` processes: a minimal leader commits its own transactions and
//! sends them to four tablets over `TabletService`, as an applier's executors do. The tablets' WALs
//! are what the tests replicate.

use rand::Rng;
use rand::seq::index;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use untorn_api::access::Address;
use untorn_api::tablet::{
    ApplyBatch, BranchWrites, Decided, ProvisionalBatch, ReadPoint, ReadRequest, TabletError,
    TabletLeader, Work,
};
use untorn_core::record::{
    BranchId, Cell, Column, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row,
    SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp,
};
use untorn_store::grpc::GrpcTablet;

pub const TABLE: &str = "public.accounts";
pub const ACCOUNTS: usize = 60;
pub const TABLETS: usize = 4;
const OPENING_BALANCE: i64 = 1_000;
/// The sum of all balances, at every point of the history.
pub const TOTAL: i64 = ACCOUNTS as i64 * OPENING_BALANCE;
/// The single stream through which the leader writes to its tablets, and the epoch that it uses.
const STREAM: SourceTabletId = SourceTabletId(0);
const EPOCH: Epoch = Epoch(1);
/// The number of stream positions reserved for each transaction.
const POSITIONS: u64 = 1_000;
/// The maximum number of transactions in a batch.
const BATCH: usize = 32;

/// Returns the tablet that stores an account.
pub fn home(account: usize) -> usize {
    account % TABLETS
}

/// A committed transaction. Its number, from 1, is its position in the source's log.
#[derive(Clone)]
pub struct Transaction {
    pub number: u64,
    pub time: HybridTime,
    /// The balances after it.
    pub writes: BTreeMap<usize, i64>,
}

impl Transaction {
    fn tablets(&self) -> Vec<ReplicaTabletId> {
        let homes: BTreeSet<_> = self.writes.keys().map(|account| home(*account)).collect();
        homes.into_iter().map(|tablet| ReplicaTabletId(tablet as u32)).collect()
    }

    fn branch(&self) -> BranchId {
        BranchId { stream: STREAM, opened: OpId::new(1, self.number * POSITIONS) }
    }

    /// Its writes to one tablet.
    fn writes_to(&self, tablet: usize) -> Vec<Write> {
        let here = self.writes.iter().filter(|(account, _)| home(**account) == tablet);
        let text = |value: i64| Cell::Text(value.to_string().into());
        let write = |(offset, (account, balance)): (u64, (&usize, &i64))| Write {
            at: OpId::new(1, self.number * POSITIONS + offset),
            table: TableId(1),
            key: key(*account),
            op: WriteOp::Put {
                row: Row { schema_version: 1, cells: vec![text(*account as i64), text(*balance)] }
                    .into(),
                fill_from: None,
                is_insert: false,
            },
        };
        (0..).zip(here).map(write).collect()
    }
}

fn key(account: usize) -> Key {
    Key::from_columns([account.to_string().as_bytes()])
}

fn schema() -> TableSchema {
    let column =
        |name: &str, key: bool| Column { name: name.into(), type_name: "int8".into(), key };
    TableSchema {
        table: TableId(1),
        name: TABLE.into(),
        version: 1,
        columns: vec![column("id", true), column("balance", false)],
    }
}

/// Everything that the source ever committed.
pub struct History {
    committed: Mutex<Vec<Transaction>>,
    /// Wakes the tasks that feed the tablets after each commit.
    grown: watch::Sender<usize>,
}

impl History {
    /// The transactions so far.
    pub fn committed(&self) -> Vec<Transaction> {
        self.committed.lock().unwrap().clone()
    }

    /// Returns the time of the newest commit.
    pub fn end(&self) -> HybridTime {
        self.committed.lock().unwrap().last().map_or(HybridTime::MIN, |last| last.time)
    }

    /// The balances at a time.
    pub fn at(&self, time: HybridTime) -> BTreeMap<usize, i64> {
        let committed = self.committed.lock().unwrap();
        let mut balances = BTreeMap::new();
        committed
            .iter()
            .take_while(|one| one.time <= time)
            .for_each(|one| balances.extend(one.writes.clone()));
        balances
    }

    /// Returns the accounts written by the transaction that committed at `time`.
    pub fn written_at(&self, time: HybridTime) -> Option<Vec<usize>> {
        let committed = self.committed.lock().unwrap();
        let index = committed.binary_search_by_key(&time, |one| one.time).ok()?;
        Some(committed[index].writes.keys().copied().collect())
    }

    /// Every version of every account.
    pub fn versions(&self) -> BTreeMap<(usize, HybridTime), i64> {
        let committed = self.committed.lock().unwrap();
        let versions = |one: &Transaction| {
            let time = one.time;
            one.writes
                .iter()
                .map(move |(account, balance)| ((*account, time), *balance))
                .collect::<Vec<_>>()
        };
        committed.iter().flat_map(versions).collect()
    }

    fn commit(&self, writes: BTreeMap<usize, i64>) {
        let mut committed = self.committed.lock().unwrap();
        let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64;
        let last = committed.last().map_or(HybridTime::MIN, |last| last.time);
        let time = HybridTime::from_micros(micros).max(last.next());
        let number = committed.len() as u64 + 1;
        committed.push(Transaction { number, time, writes });
        self.grown.send_replace(committed.len());
    }

    /// Returns the next batch of transactions after `position`.
    fn after(&self, position: LogPosition) -> Vec<Transaction> {
        let committed = self.committed.lock().unwrap();
        committed.iter().skip(position.0 as usize).take(BATCH).cloned().collect()
    }
}

/// The running source: its workload, and the tasks that feed its tablets.
pub struct Upstream {
    pub history: Arc<History>,
    paused: Arc<Mutex<bool>>,
    addresses: Vec<Address>,
    _tasks: JoinSet<()>,
}

impl Upstream {
    /// Starts committing transactions and sending them to the tablets. `tablet-N` is at address N.
    pub fn start(addresses: Vec<Address>) -> Self {
        let history =
            Arc::new(History { committed: Mutex::default(), grown: watch::Sender::new(0) });
        history.commit((0..ACCOUNTS).map(|account| (account, OPENING_BALANCE)).collect());
        let paused = Arc::new(Mutex::new(false));
        let mut tasks = JoinSet::new();
        tasks.spawn(run_workload(Arc::clone(&history), Arc::clone(&paused)));
        for (tablet, address) in addresses.iter().enumerate() {
            tasks.spawn(feed_tablet(Arc::clone(&history), tablet, address.clone()));
        }
        Self { history, paused, addresses, _tasks: tasks }
    }

    /// Pauses or resumes the workload. Nothing commits while it is paused.
    pub fn pause(&self, paused: bool) {
        *self.paused.lock().unwrap() = paused;
    }

    /// Returns every row version that the source tablets store, once they have received all
    /// commits.
    pub async fn stored(&self) -> BTreeMap<(usize, HybridTime), i64> {
        let mut versions = BTreeMap::new();
        let end = LogPosition(self.history.committed().len() as u64);
        for (tablet, address) in self.addresses.iter().enumerate() {
            let client = GrpcTablet::new(address.clone(), &name(tablet)).unwrap();
            let at = ReadPoint { position: end, time: HybridTime::MAX };
            for (account, time, balance) in history_of(&client, TableId(1), at).await {
                assert_eq!(
                    versions.insert((account, time), balance),
                    None,
                    "a version appears twice"
                );
            }
        }
        versions
    }
}

/// The source tablet's name at its server.
pub fn name(tablet: usize) -> String {
    format!("tablet-{tablet}")
}

/// Every version of a table's rows at one tablet: account, time, balance.
pub async fn history_of(
    tablet: &GrpcTablet,
    table: TableId,
    at: ReadPoint,
) -> Vec<(usize, HybridTime, i64)> {
    let mut versions = Vec::new();
    let mut after = None;
    loop {
        let request =
            ReadRequest { table, at, key: None, after, history: true, max_bytes: 1 << 20 };
        let page = tablet.read(request).await.unwrap();
        for row in page.rows {
            let cells = row.row.expect("nothing should be deleted").cells;
            let number = |cell: &Cell| match cell {
                Cell::Text(text) => std::str::from_utf8(text).unwrap().parse::<i64>().unwrap(),
                other => panic!("{other:?} is not a number"),
            };
            versions.push((number(&cells[0]) as usize, row.time, number(&cells[1])));
        }
        after = page.more_after;
        if after.is_none() {
            return versions;
        }
    }
}

/// Repeatedly transfers money between two to four accounts, which are on one to four tablets.
async fn run_workload(history: Arc<History>, paused: Arc<Mutex<bool>>) {
    let mut balances = history.at(HybridTime::MAX);
    loop {
        let delay = {
            let mut rng = rand::rng();
            // The lock is held during the commit, so that nothing commits after `pause` has
            // returned.
            let paused = paused.lock().unwrap();
            if !*paused {
                let count = rng.random_range(2..=4);
                let accounts = index::sample(&mut rng, ACCOUNTS, count).into_vec();
                let mut writes = BTreeMap::new();
                for pair in accounts.windows(2) {
                    let amount = rng.random_range(1..50);
                    for (account, change) in [(pair[0], -amount), (pair[1], amount)] {
                        let balance = balances.get_mut(&account).unwrap();
                        *balance += change;
                        writes.insert(account, *balance);
                    }
                }
                history.commit(writes);
            }
            Duration::from_millis(rng.random_range(4..16))
        };
        sleep(delay).await;
    }
}

/// Sends all transactions to one tablet, and retries whenever an outcome is unknown.
async fn feed_tablet(history: Arc<History>, tablet: usize, address: Address) {
    let leader = GrpcTablet::new(address, &name(tablet)).unwrap();
    loop {
        match session(&history, tablet, &leader).await {
            Ok(()) => unreachable!("a session ends only with an error"),
            Err(TabletError::Indeterminate(_)) => sleep(Duration::from_millis(50)).await,
            Err(error) => panic!("source tablet {tablet}: {error}"),
        }
    }
}

/// Asks a tablet how far it has come, and sends it all later transactions until a call fails.
async fn session(history: &History, tablet: usize, leader: &GrpcTablet) -> Result<(), TabletError> {
    let mut received =
        leader.announce("upstream", ReplicaTabletId(tablet as u32), EPOCH).await?.received;
    let mut watermark = leader.announce_puller(STREAM, EPOCH, EPOCH).await?.stored;
    let mut grown = history.grown.subscribe();
    loop {
        let run = history.after(received);
        let Some(last) = run.last() else {
            let _ = grown.changed().await;
            continue;
        };

        // First store the writes as provisional records. An earlier session may have stored some.
        let upto = OpId::new(1, last.number * POSITIONS + POSITIONS - 1);
        let here: Vec<_> = run.iter().filter(|one| !one.writes_to(tablet).is_empty()).collect();
        let branches = here.iter().filter(|one| one.branch().opened > watermark);
        let branches: Vec<_> = branches
            .map(|one| BranchWrites {
                branch: one.branch(),
                xid: 0,
                writes: one.writes_to(tablet),
                adopt: None,
            })
            .collect();
        if upto > watermark {
            let batch = ProvisionalBatch {
                stream: STREAM,
                owner: EPOCH,
                puller: EPOCH,
                follows: watermark,
                upto,
                schemas: vec![schema()],
                branches,
                rolled_back: Vec::new(),
                report_conflicts: false,
            };
            match leader.write_provisional(batch).await {
                Ok(stored) => watermark = stored.watermark,
                Err(TabletError::OutOfOrder { stored: held, .. }) => {
                    watermark = held;
                    continue;
                }
                Err(error) => return Err(error),
            }
        }

        // Then send the decisions, which make those records visible.
        let work = here.iter().map(|one| Decided {
            position: LogPosition(one.number),
            work: Work::Commit {
                transaction: TransactionId(one.number),
                time: one.time,
                branches: vec![one.branch()],
                tablets: one.tablets(),
            },
        });
        let batch = ApplyBatch {
            owner: EPOCH,
            follows: received,
            through: LogPosition(last.number),
            safe: Some(ReadPoint { position: LogPosition(last.number), time: last.time }),
            one_writer: false,
            awaited: Vec::new(),
            work: work.collect(),
        };
        match leader.apply(batch).await {
            Ok(applied) => received = applied.received,
            Err(TabletError::ApplyOutOfOrder { received: held, .. }) => received = held,
            Err(error) => return Err(error),
        }
    }
}
