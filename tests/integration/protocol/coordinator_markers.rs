//! Runs random histories of marked transactions through the coordinator and checks the definition:
//! a transaction is decided exactly when all that it depends on has arrived, whether through its
//! rows or its markers, directly or transitively.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use untorn_core::coordinator::{
    ApplyingFact, CommitOrder, Coordinator, Fact, Fence, Involvement, Outcome, Report, Settings,
    invariants,
};
use untorn_core::record::{
    BranchId, Epoch, HybridTime, Marker, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId,
};

const NAMES: [&str; 3] = ["a", "b", "c"];
const NOW: HybridTime = HybridTime::from_micros(1);

/// A transaction on one source server. Its index in the history determines its ID and its position.
#[derive(Default)]
struct Local {
    stream: usize,
    /// The earlier transactions that wrote the same rows. `None` means all earlier ones of its
    /// stream.
    after: Option<Vec<usize>>,
    markers: Vec<Marker>,
    needs: BTreeSet<usize>,
}

struct Leader(Coordinator);

fn position(local: usize) -> OpId {
    OpId::new(local as u64 + 1, 0)
}

fn source(local: usize) -> SourceTransactionId {
    SourceTransactionId::first(local.to_string().as_bytes())
}

impl Leader {
    fn open(before: Option<&mut Self>) -> Self {
        let snapshot = before.map(|before| before.0.snapshot().unwrap());
        let settings = Settings { commit_order: CommitOrder::Atomic, ..Settings::default() };
        let mut machine =
            Coordinator::restore(settings, snapshot.as_ref().map(|(at, bytes)| (*at, &bytes[..])))
                .unwrap();
        machine.handle_opened(NOW, Epoch(1), "leader", &[("r0".into(), None)]).unwrap();
        if snapshot.is_none() {
            machine.handle_configured(NOW, &NAMES);
            let positions = Vec::from_iter(NAMES.map(|name| {
                let opened = machine.handle_open_stream(NOW, name).unwrap().value;
                machine
                    .handle_slot(NOW, opened.stream, opened.puller, OpId::ZERO, name, &[])
                    .unwrap();
                (opened.stream, OpId::ZERO)
            }));
            machine.handle_fence(
                NOW,
                Some(Fence { before: positions.clone(), prepared: Vec::new(), positions }),
            );
        }
        Self(machine)
    }

    fn report(&mut self, index: usize, local: &Local) {
        let stream = SourceTabletId(local.stream as u32);
        let at = position(index);
        let after = match &local.after {
            Some(after) => after
                .iter()
                .map(|earlier| BranchId { stream, opened: position(*earlier) })
                .collect(),
            None => vec![BranchId::every_earlier(stream)],
        };
        let tablets = vec![ReplicaTabletId(0)];
        let applying = Some(ApplyingFact { at, ..ApplyingFact::default() });
        let mut facts = vec![Fact::Branch {
            transaction: source(index),
            opened: at,
            records: 1,
            tablets,
            after,
            applying,
        }];
        facts.extend(local.markers.iter().cloned().map(|marker| Fact::Marked {
            transaction: source(index),
            at,
            marker,
        }));
        let involved = Involvement::OnlyThisStream;
        facts.push(Fact::Commit {
            transaction: source(index),
            branch: Some(at),
            at,
            time: NOW,
            involved,
        });
        let follows = self.0.state().commits.streams[local.stream].checkpoint;
        self.0
            .handle_report(
                NOW,
                Report { stream, puller: Epoch(1), follows, upto: at, facts, ..Report::default() },
            )
            .unwrap();
    }

    fn committed_at(&self, local: usize) -> Option<HybridTime> {
        let all = &self.0.state().commits.transactions;
        let Outcome::Commit(time) = all.get(all.find(&source(local))?)?.decision?.outcome else {
            panic!("aborted")
        };
        Some(time)
    }
}

fn history(random: &mut SmallRng) -> Vec<Local> {
    let rows = random.random_range(1..12);
    let mut last_writer = BTreeMap::new();
    let mut all: Vec<Local> = Vec::new();
    for index in 0..40 {
        let stream = random.random_range(0..NAMES.len());
        let written =
            (0..random.random_range(0..3)).map(|_| (stream, random.random_range(0..rows)));
        let after = written
            .filter_map(|row| last_writer.insert(row, index))
            .filter(|earlier| *earlier != index);
        let after = Vec::from_iter(after);
        let after = random.random_bool(0.95).then_some(after);
        let needs = after.clone().unwrap_or_else(|| {
            (0..index).filter(|earlier| all[*earlier].stream == stream).collect()
        });
        all.push(Local { stream, after, markers: Vec::new(), needs: needs.into_iter().collect() });
    }
    for id in 0..random.random_range(1..16) {
        let first = random.random_range(0..32);
        let of = random.random_range(1..4);
        let parts = Vec::from_iter((0..of).map(|_| first + random.random_range(0..8)));
        for (number, &part) in (1..).zip(&parts) {
            let local: &mut Local = &mut all[part];
            local.markers.push(Marker::Part { id: id.to_string(), number, of });
            local.needs.extend(&parts);
        }
    }
    all
}

/// Returns a transaction and all that it transitively depends on.
fn closure(history: &[Local], from: usize) -> BTreeSet<usize> {
    let mut found = BTreeSet::from([from]);
    let mut next = vec![from];
    while let Some(local) = next.pop() {
        next.extend(history[local].needs.iter().filter(|need| found.insert(**need)));
    }
    found
}

#[test]
fn a_transaction_waits_for_what_it_needs_and_for_nothing_else() {
    for seed in 0..300 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let history = history(random);
        let closures = Vec::from_iter((0..history.len()).map(|local| closure(&history, local)));
        let mut leader = Leader::open(None);
        let mut arrived = BTreeSet::new();
        while arrived.len() < history.len() {
            let stream = random.random_range(0..NAMES.len());
            let Some(next) =
                (0..history.len()).find(|n| history[*n].stream == stream && arrived.insert(*n))
            else {
                continue;
            };
            leader.report(next, &history[next]);
            if random.random_bool(0.05) {
                leader = Leader::open(Some(&mut leader));
            }
            for &local in &arrived {
                assert_eq!(
                    leader.committed_at(local).is_some(),
                    closures[local].is_subset(&arrived),
                    "seed {seed}: {local}"
                );
            }
        }
        for (local, &need) in closures
            .iter()
            .enumerate()
            .flat_map(|(local, all)| all.iter().map(move |need| (local, need)))
        {
            let order = leader.committed_at(need).cmp(&leader.committed_at(local));
            assert!(
                if closures[need].contains(&local) { order.is_eq() } else { order.is_lt() },
                "seed {seed}: {local}, {need}"
            );
        }
        assert_eq!(invariants::all_broken(&leader.0), [""; 0], "seed {seed}");
    }
}

/// Traversing the whole chain for each transaction would take minutes.
#[test]
fn a_long_chain_waiting_for_one_part_is_decided_when_it_arrives() {
    const CHAIN: usize = 30_000;
    let mut leader = Leader::open(None);
    let part = |id: usize, stream: usize, after: Vec<usize>| {
        let markers = vec![Marker::Part { id: id.to_string(), number: stream as u32 + 1, of: 2 }];
        Local { stream, after: Some(after), markers, ..Local::default() }
    };
    leader.report(0, &part(0, 0, Vec::new()));
    for id in 1..CHAIN {
        leader.report(2 * id - 1, &part(id, 1, Vec::new()));
        leader.report(2 * id, &part(id, 0, vec![2 * id - 2]));
    }
    assert_eq!(leader.0.state().commits.undecided.len(), 2 * CHAIN - 1);
    leader.report(2 * CHAIN, &part(0, 1, Vec::new()));
    assert_eq!(leader.0.state().commits.undecided.len(), 0);
}
