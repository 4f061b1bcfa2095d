//! Cuts the power while tablets store and apply. Nothing that they acknowledged may be missing
//! afterwards.
//!
//! Only acknowledgments from *before* the file system's shutdown request must hold. A shutdown is
//! not quite a power cut: it leaves processes running, and an `fdatasync` that races with it may
//! still return success although the blocks that it allocated never reached the disk. (A plain file
//! behaves the same: 26 of 600 cuts lost the last record for which `fdatasync` had returned, but
//! never one from before the shutdown; with previously written blocks, none of 300 did.) This does
//! not cover what a disk would lose in addition if its cache ignored flushes.

use crate::loop_disk::{Cut, LoopDisk};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use untorn_api::tablet::{
    ApplyBatch, BranchWrites, Decided, ProvisionalBatch, ReadPoint, ReadRequest, TabletError,
    TabletLeader, Work,
};
use untorn_core::record::{
    BranchId, Cell, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row,
    SourceTabletId, TableId, TransactionId, Write, WriteOp,
};
use untorn_store::embedded;
use untorn_store::engine::TabletOptions;

const TABLETS: [&str; 3] = ["r1", "r2", "r3"];
const STREAMS: u64 = 2;
const OWNER: Epoch = Epoch(1);
const TABLE: TableId = TableId(1);

/// What one tablet acknowledged.
#[derive(Default)]
struct Acknowledged {
    /// The last batch of each stream that is durable.
    stored: [AtomicU64; STREAMS as usize],
    /// The log position up to which decisions are applied durably.
    applied: AtomicU64,
}

/// The values of an `Acknowledged` at one moment.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Counts {
    stored: [u64; STREAMS as usize],
    applied: u64,
}

impl Acknowledged {
    fn now(&self) -> Counts {
        let stored = [0, 1].map(|stream: usize| self.stored[stream].load(Ordering::SeqCst));
        Counts { stored, applied: self.applied.load(Ordering::SeqCst) }
    }
}

fn stream(number: u64) -> SourceTabletId {
    SourceTabletId(number as u32 + 1)
}

fn branch(stream_index: u64, number: u64) -> BranchId {
    BranchId { stream: stream(stream_index), opened: OpId::new(number, 0) }
}

/// Returns the rows of one batch. Sizes vary, so that some rows span several pages of the journal.
fn rows(stream_index: u64, number: u64) -> Vec<(Key, Row)> {
    let row = |n: u64| {
        let key = Key::from_columns([format!("{stream_index}.{number:08}.{n}").as_bytes()]);
        let value = vec![b'a' + (number % 26) as u8; (number * 7_919 % 9_000) as usize];
        (key, Row { schema_version: 1, cells: vec![Cell::Text(value.into())] })
    };
    (0..number % 4 + 1).map(row).collect()
}

fn batch(stream_index: u64, number: u64) -> ProvisionalBatch {
    let write = |(n, (key, row)): (usize, (Key, Row))| Write {
        at: OpId::new(number, n as u64),
        table: TABLE,
        key,
        op: WriteOp::Put { row: row.into(), fill_from: None, is_insert: false },
    };
    let writes = rows(stream_index, number).into_iter().enumerate().map(write).collect();
    ProvisionalBatch {
        stream: stream(stream_index),
        owner: OWNER,
        puller: Epoch(1),
        follows: if number == 1 { OpId::ZERO } else { OpId::end_of_term(number - 1) },
        upto: OpId::end_of_term(number),
        schemas: vec![],
        branches: vec![BranchWrites {
            branch: branch(stream_index, number),
            xid: 0,
            writes,
            adopt: None,
        }],
        rolled_back: Vec::new(),
        report_conflicts: false,
    }
}

/// Position `p` decides batch `(p + 1) / 2` of stream `(p + 1) % 2`.
fn decided(position: u64) -> (u64, u64) {
    ((position + 1) % STREAMS, position.div_ceil(STREAMS))
}

/// Returns the commits at the log positions after `follows`, up to and including `through`.
fn decisions(follows: u64, through: u64) -> ApplyBatch {
    let commit = |position| {
        let (stream_index, number) = decided(position);
        let transaction = TransactionId(position);
        let time = HybridTime::from_u64(position);
        let work = Work::Commit {
            transaction,
            time,
            branches: vec![branch(stream_index, number)],
            tablets: vec![],
        };
        Decided { position: LogPosition(position), work }
    };
    ApplyBatch {
        owner: OWNER,
        follows: LogPosition(follows),
        through: LogPosition(through),
        safe: Some(ReadPoint {
            position: LogPosition(follows),
            time: HybridTime::from_u64(follows),
        }),
        one_writer: false,
        awaited: Vec::new(),
        work: (follows + 1..=through).map(commit).collect(),
    }
}

/// Stores batches of one stream until the storage fails.
async fn store(tablet: Arc<dyn TabletLeader>, stream_index: u64, acknowledged: Arc<Acknowledged>) {
    let stored = &acknowledged.stored[stream_index as usize];
    loop {
        let next = stored.load(Ordering::SeqCst) + 1;
        match tablet.write_provisional(batch(stream_index, next)).await {
            Ok(_) => stored.store(next, Ordering::SeqCst),
            Err(TabletError::Poisoned(_)) => return,
            Err(other) => panic!("{other}"),
        }
    }
}

/// Applies what both streams have stored until the storage fails.
async fn apply(tablet: Arc<dyn TabletLeader>, acknowledged: Arc<Acknowledged>) {
    let mut sent = acknowledged.applied.load(Ordering::SeqCst);
    loop {
        let stored = acknowledged.now().stored;
        let through = stored[0].min(stored[1]) * STREAMS;
        let result = match tablet.apply(decisions(sent, through.max(sent))).await {
            Ok(_) => tablet.sync().await,
            Err(error) => Err(error),
        };
        match result {
            Ok(applied) => acknowledged.applied.store(applied.applied.0, Ordering::SeqCst),
            Err(TabletError::Poisoned(_)) => return,
            Err(other) => panic!("{other}"),
        }
        sent = through.max(sent);
    }
}

/// Returns a tablet's counts after the power cut, and verifies all of its rows.
async fn verify_recovered(tablet: &dyn TabletLeader, number: u32) -> Counts {
    let announced = tablet.announce("log", ReplicaTabletId(number), OWNER).await.unwrap();
    let mut stored = [0; STREAMS as usize];
    for watermark in announced.watermarks {
        stored[watermark.stream.0 as usize - 1] = watermark.stored.term;
    }
    let counts = Counts { stored, applied: announced.applied.0 };

    // Decide the remaining batches, so that every stored write becomes a row.
    let through = stored[0].min(stored[1]) * STREAMS;
    assert!(through >= counts.applied, "the writes of applied decisions are missing: {counts:?}");
    tablet.apply(decisions(counts.applied, through)).await.unwrap();

    let at = ReadPoint { position: LogPosition(through), time: HybridTime::MAX };
    let mut request =
        ReadRequest { table: TABLE, at, key: None, after: None, history: true, max_bytes: 1 << 20 };
    let mut actual = Vec::new();
    loop {
        let page = tablet.read(request.clone()).await.unwrap();
        actual.extend(page.rows.into_iter().map(|row| (row.key, row.row.unwrap())));
        request.after = page.more_after;
        if request.after.is_none() {
            break;
        }
    }

    let mut expected: Vec<_> =
        (1..=through).flat_map(|position| rows(decided(position).0, decided(position).1)).collect();
    expected.sort_by(|a, b| a.0.cmp(&b.0));
    assert!(
        actual == expected,
        "{} rows are present, but {} were stored",
        actual.len(),
        expected.len()
    );
    counts
}

fn open_tablets(dir: &Path) -> (Vec<Arc<dyn TabletLeader>>, Vec<std::thread::JoinHandle<()>>) {
    let (engines, workers) = embedded::open(dir, &TABLETS, TabletOptions::default()).unwrap();
    let threads = workers.into_iter().map(|worker| std::thread::spawn(|| worker.run())).collect();
    (engines.into_iter().map(|engine| Arc::new(engine) as Arc<dyn TabletLeader>).collect(), threads)
}

/// Cuts the power `cuts` times. The seed determines when.
pub async fn cut_power(seed: u64, cuts: u64) {
    let disk = LoopDisk::new(2 << 30);
    let dir = disk.mounted.join("tablets");
    let mut before = Vec::new();
    let overtaken = Mutex::new(0);
    // What each tablet had acknowledged before the last cut began, and after it had ended.
    let mut all_before: Vec<Counts> = vec![Counts { stored: [0; 2], applied: 0 }; TABLETS.len()];
    let mut all_after = all_before.clone();
    for cut in 0..=cuts {
        // Each round first checks what has survived the previous cut. The last round only checks.
        let (tablets, threads) = open_tablets(&dir);
        let mut acknowledged = Vec::new();
        for (number, tablet) in tablets.iter().enumerate() {
            let counts = verify_recovered(tablet.as_ref(), number as u32).await;
            let old = all_before[number];
            let late = all_after[number];
            for stream_index in 0..STREAMS as usize {
                assert!(
                    counts.stored[stream_index] >= old.stored[stream_index],
                    "cut {cut}: {counts:?}, acknowledged {old:?}"
                );
            }
            assert!(counts.applied >= old.applied, "cut {cut}: {counts:?}, acknowledged {old:?}");
            let lost_late = (0..2)
                .any(|stream_index| counts.stored[stream_index] < late.stored[stream_index])
                || counts.applied < late.applied;
            *overtaken.lock().unwrap() += u64::from(lost_late);

            // The workload continues from the recovered state.
            let now = Acknowledged::default();
            (0..2).for_each(|stream_index| {
                now.stored[stream_index].store(counts.stored[stream_index], Ordering::SeqCst)
            });
            let received = tablet.sync().await.unwrap().received;
            now.applied.store(received.0, Ordering::SeqCst);
            acknowledged.push(Arc::new(now));
        }
        if cut == cuts {
            break;
        }

        // Cut the power while all tablets store and apply.
        let switch =
            disk.power_switch(if cut % 2 == 0 { Cut::NothingFlushed } else { Cut::JournalFlushed });
        let mut tasks = tokio::task::JoinSet::new();
        for (tablet, acknowledged) in tablets.into_iter().zip(&acknowledged) {
            (0..STREAMS).for_each(|stream_index| {
                drop(tasks.spawn(store(
                    Arc::clone(&tablet),
                    stream_index,
                    Arc::clone(acknowledged),
                )))
            });
            tasks.spawn(apply(tablet, Arc::clone(acknowledged)));
        }
        tokio::time::sleep(Duration::from_millis((seed + cut) * 37 % 90)).await;
        before.clear();
        before.extend(acknowledged.iter().map(|acknowledged| acknowledged.now()));
        switch.cut();
        while let Some(task) = tasks.join_next().await {
            task.unwrap();
        }
        all_before.clone_from(&before);
        all_after = acknowledged.iter().map(|acknowledged| acknowledged.now()).collect();
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        disk.mount_again();
    }
    let overtaken = overtaken.into_inner().unwrap();
    println!(
        "{cuts} cuts, nothing lost of {all_before:?}; {overtaken} tablets had acknowledged more \
         during a cut"
    );
}
