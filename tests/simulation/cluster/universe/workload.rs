//! The workload: simulated users that write to the source.

use super::cdc::{self, CdcTablet, WalEntry};
use super::draft::{self, Draft, OPENING_BALANCE, WorkloadSpec};
use super::faults::FaultKind;
use super::history::{ACCOUNTS, History, MARKERS, RowKey, Span, TxnNumber, Value};
use super::plan::Gids;
use super::properties::monotone::LogWatch;
use super::server::{Change, Op, Part, PartMarker, Server};
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use untorn_core::record::{HybridTime, Record, SourceTransactionId};

/// The source database.
#[derive(Clone)]
pub enum Database {
    /// Independent PostgreSQL servers.
    Servers(Vec<Arc<Server>>),
    /// Tablets with a common clock.
    Tablets(Vec<Arc<CdcTablet>>),
}

/// The users of one run. Clones share their state.
#[derive(Clone)]
pub struct Workload {
    /// The shared simulation state.
    pub world: World,
    /// The database that the users write to.
    pub database: Database,
    /// The history of their transactions.
    pub history: Arc<Mutex<History>>,
    /// The workload's parameters.
    pub spec: WorkloadSpec,
    /// The minimum number of transactions to commit.
    pub target_commits: u64,
    /// The longest pause between two transactions of one user, in milliseconds.
    pub pause_ms: u64,
    /// How the parts of a transaction are tied together.
    pub gids: Gids,
    /// The gids by their numbers, each with the servers on which it is in use.
    pub recent_gids: Arc<Mutex<BTreeMap<TxnNumber, BTreeSet<usize>>>>,
    /// With a common clock, the transactions that may still commit.
    pub running: Arc<Mutex<BTreeSet<SourceTransactionId>>>,
    /// The largest commit time so far.
    pub clock: Arc<Mutex<HybridTime>>,
    /// The observer of the transaction log.
    pub watch: Arc<Mutex<LogWatch>>,
    /// With a common clock, whether transactions may abort.
    pub aborts: bool,
}

/// How many of the newest gids may be used again.
const GIDS_REUSED: usize = 4;

impl Workload {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    /// Whether every slot is recorded in the log.
    fn all_slots_exist(&self) -> bool {
        self.watch.lock().unwrap().slots() >= self.spec.tablets
    }

    /// Whether some, but not all, of these servers have a slot.
    fn some_slots_missing(&self, servers: &[Arc<Server>], among: &[usize]) -> bool {
        let has_slot = |server: &usize| servers[*server].state().slot;
        among.iter().any(has_slot) && !among.iter().all(has_slot)
    }

    /// Returns the history's first transaction: the rows that each server has before replication
    /// starts.
    pub fn opening(&self) -> Draft {
        let mut draft = Draft { number: self.history().begin(), ..Draft::default() };
        for number in 0..self.spec.accounts {
            let key = (ACCOUNTS, format!("a{number}"));
            let tablet = (self.spec.home)(&key, self.spec.tablets);
            let value: Value = [OPENING_BALANCE.to_string(), format!("account {number}")];
            let op = Op::Insert(value.clone());
            draft.parts.entry(tablet).or_default().push(Change { key: key.clone(), op });
            draft.effects.insert(key, Some(value));
        }
        self.world
            .with_rng(|rng| draft::add_markers(&mut draft, &self.spec, &mut self.history(), rng));
        draft
    }

    /// Opens the accounts with a transaction, because a source with a common clock has no initial
    /// copy.
    pub async fn open_accounts(&self) {
        let draft = self.opening();
        if let Database::Tablets(tablets) = &self.database {
            self.common_clock(tablets, draft, false).await;
        }
    }

    /// Runs one user until enough transactions are committed.
    pub async fn user(self) {
        while self.history().committed < self.target_commits {
            let pause = self.world.with_rng(|rng| rng.between(1, self.pause_ms));
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let draft =
                self.world.with_rng(|rng| draft::draw(&self.spec, &mut self.history(), rng));
            let Some(draft) = draft else { continue };
            match &self.database {
                Database::Servers(servers) => self.two_phase(servers, draft).await,
                Database::Tablets(tablets) => self.common_clock(tablets, draft, true).await,
            }
        }
    }

    async fn two_phase(&self, servers: &[Arc<Server>], draft: Draft) {
        let number = draft.number;
        let part = |changes: &[Change]| Part {
            xid: 0,
            changes: changes.to_vec(),
            streamed: self.world.with_rng(|rng| rng.happens(0.1)),
            marker: None,
        };
        let one_phase = draft.parts.len() == 1 && self.world.with_rng(|rng| rng.happens(0.8));
        if let Some((server, changes)) = draft.parts.iter().next().filter(|_| one_phase) {
            let position = servers[*server].commit(part(changes));
            self.record_commit(&draft, HybridTime::MIN);
            self.add_span(number, *server, position, Some(position));
            self.history().unlock(&draft.locks);
            return;
        }
        let mut order: Vec<usize> = draft.parts.keys().copied().collect();
        let sometimes = |gids| self.gids == gids && self.world.with_rng(|rng| rng.happens(0.3));
        // The first copy could contain a part, and untorn waits only so long for the others.
        if sometimes(Gids::Markers) && self.watch.lock().unwrap().has_safe_time() {
            return self.marked(servers, draft).await;
        }

        let is_unmatched = sometimes(Gids::Unmatched);
        let reuses = self.gids != Gids::Unique && self.world.is_active(FaultKind::GidReuse);
        let name = if reuses { self.take_gid(number, &order) } else { number };
        let gid = |server: usize| match self.gids {
            _ if is_unmatched => format!("r{number}-{server}"),
            Gids::Unique => format!("__pgdog_2pc_{name}_{server}"),
            Gids::Patterned => format!("g{name}@{server}"),
            Gids::Equal | Gids::Unmatched | Gids::Markers => format!("g{name}"),
        };
        if reuses && self.world.with_rng(|rng| rng.happens(0.05)) {
            self.fail_first(&servers[order[0]], &gid(order[0])).await;
        }
        for server in &order {
            self.world.sleep_ms(1, 60).await;
            let position = servers[*server].prepare(&gid(*server), part(&draft.parts[server]));
            self.add_span(number, *server, position, None);
        }
        self.world.sleep_ms(1, 60).await;
        if self.world.is_active(FaultKind::LateBranch) && !self.all_slots_exist() {
            // Stay prepared while slots are being created.
            self.world.sleep_ms(100, 4_000).await;
        }
        if self.world.with_rng(|rng| rng.happens(0.05)) {
            for server in &order {
                self.world.sleep_ms(1, 60).await;
                servers[*server].rollback_prepared(&gid(*server));
            }
        } else {
            if self.world.with_rng(|rng| rng.happens(0.5)) {
                order.reverse();
            }
            let creating_slots = self.world.is_active(FaultKind::LateBranch)
                && !self.all_slots_exist()
                || self.world.is_active(FaultKind::StreamsComeAndGo)
                    && self.some_slots_missing(servers, &order);
            let dies = creating_slots && self.world.with_rng(|rng| rng.happens(0.3));
            if dies {
                // The manager commits on the servers that have no slot yet, and crashes before
                // committing on the others.
                order.sort_by_key(|server| servers[*server].state().slot);
            }
            for (nth, server) in order.iter().enumerate() {
                if nth > 0 && dies && servers[*server].state().slot {
                    self.world.count_fault(FaultKind::ManagerDies);
                    self.world.sleep_ms(2_000, 60_000).await;
                } else if nth > 0 && self.world.should_inject(FaultKind::ManagerDies, 0.1) {
                    self.world.sleep_ms(2_000, 30_000).await;
                }
                self.world.sleep_ms(1, 60).await;
                let position = servers[*server].commit_prepared(&gid(*server));
                self.end_span(number, *server, position);
                if nth == 0 {
                    self.record_commit(&draft, HybridTime::MIN);
                    self.record_homes(&draft);
                }
            }
        }
        self.history().unlock(&draft.locks);
        if let Some(in_use) = self.recent_gids.lock().unwrap().get_mut(&name) {
            in_use.retain(|server| !order.contains(server));
        }
    }

    /// Commits each part on its own, with a marker. Some parts are very late.
    async fn marked(&self, servers: &[Arc<Server>], draft: Draft) {
        let id = draft.number;
        let mut parts: Vec<_> = draft.parts.iter().collect();
        if self.world.with_rng(|rng| rng.happens(0.5)) {
            parts.reverse();
        }
        for (index, (server, changes)) in parts.iter().enumerate() {
            if index > 0 && self.world.should_inject(FaultKind::ManagerDies, 0.1) {
                self.world.sleep_ms(2_000, 30_000).await;
            }
            self.world.sleep_ms(1, 200).await;
            let marker = Some(PartMarker { id, part: index + 1, of: parts.len() });
            let part = Part { changes: changes.to_vec(), marker, ..Part::default() };
            let position = servers[**server].commit(part);
            self.add_span(id, **server, position, Some(position));
        }
        self.world.reached("a transaction has markers");
        self.record_commit(&draft, HybridTime::MIN);
        self.record_homes(&draft);
        self.history().unlock(&draft.locks);
    }

    /// Makes a first attempt with the same gid, which fails and is rolled back.
    async fn fail_first(&self, server: &Server, gid: &str) {
        let number = self.history().begin();
        let key = (MARKERS, format!("{number}.failed"));
        let op = Op::Insert([number.to_string(), "1".into()]);
        let part = Part { changes: vec![Change { key, op }], ..Part::default() };
        server.prepare(gid, part);
        self.world.sleep_ms(1, 100).await;
        server.rollback_prepared(gid);
        self.world.sleep_ms(1, 100).await;
    }

    /// Chooses the number of a gid for these servers. It may have just been used on them, or be in
    /// use on others.
    fn take_gid(&self, number: TxnNumber, servers: &[usize]) -> TxnNumber {
        let mut gids = self.recent_gids.lock().unwrap();
        let mut free = Vec::new();
        for (gid, in_use) in gids.iter().rev().take(GIDS_REUSED) {
            if !servers.iter().any(|server| in_use.contains(server)) {
                free.push(*gid);
            }
        }
        let mut gid = number;
        if !free.is_empty() && self.world.with_rng(|rng| rng.happens(0.5)) {
            gid = self.world.with_rng(|rng| *rng.pick(&free));
            self.world.count_fault(FaultKind::GidReuse);
        }
        gids.entry(gid).or_default().extend(servers);
        gid
    }

    fn add_span(&self, number: TxnNumber, server: usize, from: u64, to: Option<u64>) {
        self.history().txns[number as usize].spans.push(Span { server, from, to });
    }

    fn end_span(&self, number: TxnNumber, server: usize, position: u64) {
        let spans = &mut self.history().txns[number as usize].spans;
        spans
            .iter_mut()
            .filter(|span| span.server == server)
            .for_each(|span| span.to = Some(position));
    }

    fn record_commit(&self, draft: &Draft, time: HybridTime) {
        self.world.event(("committed", draft.number), || {
            format!("transaction {} is committed", draft.number)
        });
        self.history().commit(draft.number, time, &draft.effects);
    }

    /// Records the server that now stores each inserted row.
    fn record_homes(&self, draft: &Draft) {
        let history = &mut *self.history();
        for (server, changes) in &draft.parts {
            for change in changes {
                if matches!(change.op, Op::Insert(_))
                    && draft.effects.get(&change.key).is_some_and(Option::is_some)
                {
                    history.home.insert(change.key.clone(), *server);
                }
            }
        }
    }

    async fn common_clock(&self, tablets: &[Arc<CdcTablet>], draft: Draft, may_fail: bool) {
        let number = draft.number;
        let id = cdc::id(number);
        let other = |record| WalEntry::Other(record);
        let carrier = {
            let parts: Vec<usize> = draft.parts.keys().copied().collect();
            self.world.with_rng(|rng| match rng.below(4) {
                0 => rng.below(self.spec.tablets),
                _ => *rng.pick(&parts),
            })
        };
        // After a split, a child sends the records in the carrier's place.
        let sender = || Arc::clone(&tablets[carrier].successors()[0]);
        self.running.lock().unwrap().insert(id.clone());
        // The records that the carrier sends for the transaction. Without a Created record, the
        // Commit record may be the first to arrive.
        let first = sender();
        let mut sent = Vec::new();
        if self.world.with_rng(|rng| rng.happens(0.7)) {
            sent.push(Record::Created { transaction: id.clone() });
            first.log(other(sent[0].clone()));
        }
        let early = self.world.with_rng(|rng| rng.happens(0.2));
        // The number of the transaction's writes in each stream.
        let mut carried = BTreeMap::<usize, usize>::new();
        for (tablet, changes) in &draft.parts {
            self.world.sleep_ms(1, 30).await;
            let mut here = BTreeMap::<usize, usize>::new();
            for change in
                changes.iter().flat_map(|change| self.as_written(&tablets[*tablet], change, &draft))
            {
                let owner = tablets[*tablet].owner_of(&change.key);
                owner.log(WalEntry::Write(id.clone(), change));
                *here.entry(owner.number).or_default() += 1;
            }
            for (stream, records) in here.iter().filter(|_| early) {
                tablets[*stream].log(other(self.applying(&id, *records)));
            }
            carried.extend(here);
        }
        if self.world.with_rng(|rng| rng.happens(0.1)) {
            sender().log(other(Record::Pending { transaction: id.clone() }));
        }
        self.world.sleep_ms(1, 50).await;
        if may_fail && self.aborts && self.world.with_rng(|rng| rng.happens(0.08)) {
            self.running.lock().unwrap().remove(&id);
            if !self.world.should_inject(FaultKind::LostAbort, 0.7) {
                sender().log(other(Record::Aborted { transaction: id, branch: None }));
            }
            self.history().unlock(&draft.locks);
            return;
        }
        let carrier = sender().number;
        let involved =
            carried.keys().chain([&carrier]).flat_map(|stream| tablets[*stream].successors());
        let time = self.commit_time(&involved.collect::<Vec<_>>());
        self.record_commit(&draft, time);
        self.history().unlock(&draft.locks);
        let counted = self.world.with_rng(|rng| rng.happens(0.7));
        let involved = cdc::involved(&carried, counted);
        let commit = Record::Commit { transaction: id.clone(), branch: None, time, involved };
        // The records that remain to be written, in any order.
        let mut pending: Vec<(usize, Record)> = vec![(carrier, commit)];
        if !early {
            pending.extend(
                carried.iter().map(|(stream, records)| (*stream, self.applying(&id, *records))),
            );
        }
        while !pending.is_empty() {
            let next = self.world.with_rng(|rng| rng.below(pending.len()));
            let (stream, record) = pending.swap_remove(next);
            self.world.sleep_ms(1, 40).await;
            let successors = tablets[stream].successors();
            match (&successors[..], &record) {
                // If the tablet was split in the meantime, both children must send an Applying
                // record.
                ([_, _], Record::Applying { .. }) => {
                    successors
                        .iter()
                        .for_each(|successor| successor.log(other(self.applying(&id, 0))));
                }
                _ => successors[0].log(other(record.clone())),
            }
            if stream == carrier {
                sent.push(record.clone());
            }
            if self.world.should_inject(FaultKind::Repeated, 0.3) {
                self.world.sleep_ms(1, 3_000).await;
                // A child does not repeat its parent's records.
                tablets[stream]
                    .successors()
                    .iter()
                    .filter(|successor| successor.number == stream)
                    .for_each(|heir| {
                        heir.log(other(record.clone()));
                    });
            }
            let has_pending = |successor: &Arc<CdcTablet>| {
                pending.iter().any(|(other, _)| {
                    tablets[*other]
                        .successors()
                        .iter()
                        .any(|other| other.number == successor.number)
                })
            };
            for successor in tablets[stream].successors().iter().filter(|heir| !has_pending(heir)) {
                successor.state().pending_commits.remove(&time);
            }
        }
        for tablet in tablets {
            tablet.state().pending_commits.remove(&time);
        }
        self.running.lock().unwrap().remove(&id);
        if self.world.should_inject(FaultKind::Repeated, 0.1) {
            // Repeat all records, possibly after the transaction was garbage-collected.
            self.world.sleep_ms(1, 60_000).await;
            if sender().number == first.number {
                sent.into_iter().for_each(|record| first.log(other(record)));
            }
        }
    }

    /// Returns a change as a tablet writes it. A split tablet does not know which rows are its own,
    /// so it writes a truncation as deletes.
    fn as_written(&self, tablet: &Arc<CdcTablet>, change: &Change, draft: &Draft) -> Vec<Change> {
        if !matches!(change.op, Op::Truncate) || tablet.successors().len() == 1 {
            return vec![change.clone()];
        }
        let is_here = |key: &&RowKey| {
            key.0 == change.key.0 && (self.spec.home)(key, self.spec.tablets) == tablet.number
        };
        let deleted = draft
            .effects
            .iter()
            .filter(|(_, value)| value.is_none())
            .map(|(key, _)| key)
            .filter(is_here);
        deleted.map(|key| Change { key: key.clone(), op: Op::Delete }).collect()
    }

    fn applying(&self, id: &SourceTransactionId, records: usize) -> Record {
        let records = self.world.with_rng(|rng| rng.happens(0.8)).then_some(records as u64);
        Record::Applying { transaction: id.clone(), records, prepared_at: None, label: None }
    }

    /// Returns a commit time that is above the safe time of every involved tablet and above all
    /// earlier commit times. Registers it as pending on those tablets.
    fn commit_time(&self, involved: &[Arc<CdcTablet>]) -> HybridTime {
        let ahead = self.world.with_rng(|rng| rng.skewed(1, 200_000));
        let now = HybridTime::from_micros(self.world.now().micros() + ahead);
        let mut last = self.clock.lock().unwrap();
        let promised = involved.iter().map(|tablet| tablet.state().promised).max().unwrap_or(now);
        let time = now.max(promised.next()).max(last.next());
        *last = time;
        for tablet in involved {
            tablet.state().pending_commits.insert(time);
        }
        time
    }

    /// Periodically advances the safe time of the tablets of a source with a common clock.
    pub async fn advance_safe_times(self) {
        let Database::Tablets(tablets) = &self.database else { return };
        loop {
            for tablet in tablets {
                tablet.advance_safe_time(self.world.now());
            }
            self.world.sleep_ms(50, 1_000).await;
        }
    }
}
