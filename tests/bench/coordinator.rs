//! Measures the coordinator's cost per record with 0, 100,000 and 1,000,000 transactions waiting to
//! commit, and the memory and snapshot size of those transactions. Run with
//! `cargo bench --bench coordinator`.

#![allow(clippy::unwrap_used, reason = "a benchmark fails if its setup fails")]

use untorn_core::coordinator::{
    Applied, ApplyingFact, CommitOrder, Coordinator, Fact, Fence, InvolvedStream, Involvement,
    Output, Report, Settings,
};
use untorn_core::record::{
    Epoch, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId,
};

const TABLETS: [ReplicaTabletId; 2] = [ReplicaTabletId(0), ReplicaTabletId(1)];
/// Transactions per report, about what a puller collects at full speed.
const BATCH: u64 = 64;

/// A coordinator, a stand-in puller for each of its streams, and tablets that apply decisions
/// immediately.
struct Bench {
    machine: Coordinator,
    checkpoints: [OpId; 2],
    now: u64,
    round: Option<LogPosition>,
}

impl Bench {
    fn new(commit_order: CommitOrder) -> Self {
        let settings = Settings { commit_order, ..Settings::default() };
        let mut machine = Coordinator::restore(settings, None).unwrap();
        let tablets: Vec<_> = TABLETS.iter().map(|tablet| (tablet.to_string(), None)).collect();
        machine.handle_opened(HybridTime::from_micros(1), Epoch(1), "bench", &tablets).unwrap();
        for name in ["a", "b"] {
            machine.handle_stream_joined(HybridTime::from_micros(1), name);
            machine.handle_open_stream(HybridTime::from_micros(1), name).unwrap();
        }
        let mut bench = Self { machine, checkpoints: [OpId::ZERO; 2], now: 1, round: None };
        if commit_order != CommitOrder::CommonClock {
            for stream in [SourceTabletId(0), SourceTabletId(1)] {
                bench
                    .machine
                    .handle_slot(bench.time(), stream, Epoch(1), OpId::ZERO, "", &[])
                    .unwrap();
            }
            let positions = vec![(SourceTabletId(0), OpId::ZERO), (SourceTabletId(1), OpId::ZERO)];
            let fence = Fence { before: positions.clone(), prepared: vec![], positions };
            bench.machine.handle_fence(bench.time(), Some(fence));
        }
        bench.run();
        bench
    }

    fn time(&self) -> HybridTime {
        HybridTime::from_micros(self.now)
    }

    fn report(&mut self, stream: usize, upto: u64, facts: Vec<Fact>) {
        let follows = self.checkpoints[stream];
        let upto = OpId::new(upto, 0);
        self.checkpoints[stream] = upto;
        let stored = TABLETS.iter().map(|tablet| (*tablet, upto)).collect();
        let report = Report {
            stream: SourceTabletId(stream as u32),
            puller: Epoch(1),
            follows,
            upto,
            head: OpId::ZERO,
            acknowledged: follows,
            stored,
            facts,
        };
        self.now += 1;
        self.machine.handle_report(self.time(), report).unwrap();
    }

    /// Drains entries and outputs, as the runtime does after every input.
    fn run(&mut self) {
        let mut last = self.machine.durable();
        while let Some(entry) = self.machine.poll_entry() {
            last = entry.position;
        }
        self.machine.handle_durable(last);
        while let Some(output) = self.machine.poll_output() {
            if let Output::TakeRound { begun_after, .. } = output {
                self.round = Some(begun_after);
            }
        }
        for tablet in TABLETS {
            self.machine.handle_applied(tablet, Applied { received: last, applied: last });
        }
    }

    fn take_round(&mut self) {
        if let Some(begun_after) = self.round.take() {
            let positions = vec![
                (SourceTabletId(0), self.checkpoints[0]),
                (SourceTabletId(1), self.checkpoints[1]),
            ];
            self.machine.handle_round(self.time(), begun_after, Some(positions));
        }
        self.run();
    }
}

fn source(number: u64) -> SourceTransactionId {
    let mut id = [0; 16];
    id[8..].copy_from_slice(&number.to_be_bytes());
    SourceTransactionId::first(&id)
}

fn branch(number: u64, opened: u64, at: u64, prepared_at: HybridTime) -> Fact {
    Fact::Branch {
        transaction: source(number),
        opened: OpId::new(opened, 0),
        records: 2,
        tablets: TABLETS.to_vec(),
        after: Vec::new(),
        applying: Some(ApplyingFact {
            at: OpId::new(at, 0),
            records: None,
            prepared_at,
            label: None,
        }),
    }
}

fn commit_listed(number: u64, at: u64) -> Fact {
    let involved = |stream| InvolvedStream { stream: SourceTabletId(stream), records: Some(2) };
    Fact::Commit {
        transaction: source(number),
        branch: None,
        at: OpId::new(at, 0),
        time: HybridTime::from_micros(1_000_000 + number),
        involved: Involvement::Listed(vec![involved(0), involved(1)]),
    }
}

/// Created, writes, Applying and Commit on one stream; writes and Applying on the other: 8 stream
/// records.
const COMMON_CLOCK_RECORDS: u64 = 8;

fn common_clock_home(number: u64, upto: &mut u64, facts: &mut Vec<Fact>) {
    let at = *upto + 1;
    facts.push(Fact::Created { transaction: source(number), at: OpId::new(at, 0) });
    facts.push(branch(number, at + 1, at + 3, HybridTime::MIN));
    facts.push(commit_listed(number, at + 4));
    *upto = at + 4;
}

fn common_clock(bench: &mut Bench, first: u64, count: u64) {
    let mut number = first;
    while number < first + count {
        let last = (number + BATCH).min(first + count);
        let mut a = bench.checkpoints[0].term;
        let mut b = bench.checkpoints[1].term;
        let mut facts = Vec::new();
        (number..last).for_each(|number| common_clock_home(number, &mut a, &mut facts));
        let safe = Fact::SafeTime { time: HybridTime::from_micros(999_999 + last) };
        facts.push(safe.clone());
        bench.report(0, a, facts);
        let mut facts = Vec::new();
        for number in number..last {
            facts.push(branch(number, b + 1, b + 3, HybridTime::MIN));
            b += 3;
        }
        facts.push(safe);
        bench.report(1, b, facts);
        bench.run();
        number = last;
    }
}

/// A PREPARE of two writes and a COMMIT PREPARED on either stream: 8 stream records.
const ORDERED_RECORDS: u64 = 8;

fn prepare(number: u64, upto: &mut u64) -> Fact {
    *upto += 1;
    branch(number, *upto, *upto, HybridTime::from_micros(1_000_000 + number))
}

fn commit_prepared(number: u64, opened: u64, upto: &mut u64) -> Fact {
    *upto += 1;
    Fact::Commit {
        transaction: source(number),
        branch: Some(OpId::new(opened, 0)),
        at: OpId::new(*upto, 0),
        time: HybridTime::from_micros(1_000_000 + number),
        involved: Involvement::Discovered,
    }
}

fn ordered(bench: &mut Bench, first: u64, count: u64) {
    let mut number = first;
    while number < first + count {
        let last = (number + BATCH).min(first + count);
        for stream in [0, 1] {
            let mut upto = bench.checkpoints[stream].term;
            let start = upto;
            let mut facts: Vec<Fact> =
                (number..last).map(|number| prepare(number, &mut upto)).collect();
            for (offset, number) in (number..last).enumerate() {
                facts.push(commit_prepared(number, start + 1 + offset as u64, &mut upto));
            }
            bench.report(stream, upto, facts);
        }
        bench.run();
        bench.take_round();
        number = last;
    }
}

/// Adds transactions that stay undecided: with a common clock they lack one Applying record,
/// otherwise their Commit record.
fn add_waiting(bench: &mut Bench, commit_order: CommitOrder, count: u64) {
    let first = 1 << 40;
    let mut number = first;
    while number < first + count {
        let mut upto = bench.checkpoints[0].term;
        let mut facts = Vec::new();
        for number in number..(number + BATCH).min(first + count) {
            match commit_order {
                CommitOrder::CommonClock => common_clock_home(number, &mut upto, &mut facts),
                _ => facts.push(prepare(number, &mut upto)),
            }
        }
        bench.report(0, upto, facts);
        bench.run();
        number += BATCH;
    }
}

/// CPU time of this thread, in seconds, so that other load on the machine is not measured.
fn cpu_seconds() -> f64 {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    schedstat.split(' ').next().and_then(|nanos| nanos.parse::<f64>().ok()).unwrap_or_default()
        / 1e9
}

/// Resident memory in MiB.
fn resident_mib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: f64 = line
        .and_then(|line| line.trim().trim_end_matches(" kB").trim().parse().ok())
        .unwrap_or_default();
    kib / 1024.0
}

fn measure(commit_order: CommitOrder, waiting_count: u64) {
    let before = resident_mib();
    let mut bench = Bench::new(commit_order);
    add_waiting(&mut bench, commit_order, waiting_count);
    let memory = resident_mib() - before;
    let count = 200_000;
    let (run, records): (fn(&mut Bench, u64, u64), u64) = match commit_order {
        CommitOrder::CommonClock => (common_clock, COMMON_CLOCK_RECORDS),
        _ => (ordered, ORDERED_RECORDS),
    };
    run(&mut bench, 0, 20_000);
    let started_at = cpu_seconds();
    for part in 1..=10 {
        run(&mut bench, part * 20_000, count / 10);
        let now = bench.time();
        bench.machine.handle_tick(now);
        bench.run();
    }
    let nanos_per_record = (cpu_seconds() - started_at) * 1e9 / (count * records) as f64;
    println!(
        "{commit_order:?}, {waiting_count} waiting: {nanos_per_record:.0} ns per record; waiting \
         transactions use {memory:.0} MiB"
    );
    if waiting_count >= 1_000_000 {
        let started_at = cpu_seconds();
        let (position, bytes) = bench.machine.snapshot().unwrap();
        let encoded = cpu_seconds() - started_at;
        let settings = Settings { commit_order, ..Settings::default() };
        drop(bench);
        let started_at = cpu_seconds();
        let restored = Coordinator::restore(settings, Some((position, &bytes))).unwrap();
        println!(
            "  snapshot: {:.0} MiB, encoded in {encoded:.2} s, {} transactions restored in {:.2} s",
            bytes.len() as f64 / 1048576.0,
            restored.state().commits.transactions.len(),
            cpu_seconds() - started_at
        );
    }
}

/// Measures a backlog of transactions that share one gid, where one stream delivers all of them
/// before the other starts.
fn one_gid(count: u64) {
    let mut bench = Bench::new(CommitOrder::Ordered);
    let started_at = cpu_seconds();
    for stream in [0, 1] {
        let mut upto = 0;
        for _ in 0..count {
            let facts = vec![prepare(0, &mut upto), commit_prepared(0, upto, &mut upto)];
            bench.report(stream, upto, facts);
            bench.run();
        }
    }
    while !bench.machine.state().commits.undecided.is_empty() {
        bench.now += 1_000_000;
        bench.machine.handle_tick(bench.time());
        bench.take_round();
    }
    let nanos_per_record = (cpu_seconds() - started_at) * 1e9 / (count * ORDERED_RECORDS) as f64;
    println!("one gid, used {count} times: {nanos_per_record:.0} ns per record");
}

fn main() {
    // Cargo passes `--bench`. Any other argument selects the cases to run, ideally one per process.
    let chosen: Vec<String> =
        std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    if chosen.is_empty() || chosen.iter().any(|chosen| chosen == "one-gid") {
        [10_000, 100_000].into_iter().for_each(one_gid);
    }
    for commit_order in [CommitOrder::CommonClock, CommitOrder::Ordered, CommitOrder::Atomic] {
        for waiting_count in [0, 100_000, 1_000_000] {
            let name = format!("{commit_order:?}-{waiting_count}");
            if chosen.is_empty() || chosen.iter().any(|chosen| name.contains(chosen.as_str())) {
                measure(commit_order, waiting_count);
            }
        }
    }
}
