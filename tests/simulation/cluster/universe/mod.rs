//! A single-threaded simulation. Sources, network links, disks and clocks are simulated. The
//! applier is the product's own code, from its runtime down to the tablets' storage rules, and so
//! are the transaction log's rules and the assembler of PostgreSQL's messages. Time is virtual and
//! all randomness comes from the seed, so a run can be replayed.

pub mod auditor;
pub mod cdc;
pub mod chance;
pub mod course;
pub mod draft;
pub mod faults;
pub mod history;
pub mod leader;
pub mod local;
pub mod nemesis;
pub mod network;
pub mod plan;
pub mod postgres;
pub mod process;
pub mod properties;
pub mod server;
pub mod shapes;
pub mod stall;
pub mod storage;
pub mod tablets;
pub mod txn_log;
pub mod workload;

use auditor::Auditor;
use cdc::{CdcTablet, SimCdc};
use chance::SimRng;
use draft::WorkloadSpec;
use faults::FaultKind;
use history::RowKey;
use leader::LeaderClient;
use network::Network;
use plan::{Gids, Plan, Windows};
use postgres::SimPostgres;
use process::Node;
use properties::monotone::LogWatch;
use properties::{bounded, named, refused, shown};
use server::Server;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tablets::{TabletClient, TabletProcess};
use tokio::sync::Notify;
use tokio::time::Instant;
use txn_log::SimLog;
use untorn_api::source::Source;
use untorn_api::tablet::TabletLeader;
use untorn_applier::{
    Applier, Clock, Components, CopyOptions, ExitReason, Host, Inspector, Leadership, NamedTablet,
    Reader, StartError, Tablets,
};
use untorn_core::coordinator::{CommitOrder, Settings, invariants};
use untorn_core::record::HybridTime;
use untorn_txn_log::MemoryLog;
use workload::{Database, Workload};
use world::World;

pub mod world;

/// The kind of property that a run tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Faults are transient.
    Safety,
    /// Faults last until everything is healed. The replica must then catch up with the source
    /// within a time limit.
    Liveness,
}

/// The configuration of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunConfig {
    /// The seed of all randomness.
    pub seed: u64,
    /// Whether faults are transient or permanent.
    pub mode: Mode,
    /// If set, exactly these faults are active, instead of those drawn from the seed.
    pub only_faults: Option<&'static [FaultKind]>,
    /// Faults that are active in addition to those drawn from the seed.
    pub extra_faults: &'static [FaultKind],
    /// If set, overrides the commit order drawn from the seed.
    pub commit_order: Option<CommitOrder>,
    /// If set, overrides the number of source tablets drawn from the seed.
    pub source_tablets: Option<usize>,
    /// If set, overrides the number of transactions drawn from the seed.
    pub transactions: Option<u64>,
    /// How the users tie the parts of a transaction together.
    pub gids: Gids,
    /// Whether the replica has one tablet, as a PostgreSQL replica does. Transactions that write to
    /// different tablets form no span.
    pub has_one_replica_tablet: bool,
    /// Whether to record a human-readable trace.
    pub tracing: bool,
}

impl RunConfig {
    /// Returns a configuration in which everything is drawn from the seed.
    pub fn from_seed(seed: u64) -> Self {
        Self {
            seed,
            mode: Mode::Safety,
            only_faults: None,
            extra_faults: &[],
            commit_order: None,
            source_tablets: None,
            transactions: None,
            gids: Gids::draw(seed),
            has_one_replica_tablet: false,
            tracing: false,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The run's seed.
    pub seed: u64,
    /// The run's topology and parameters.
    pub plan: Plan,
    /// The hash of the trace, and its number of events.
    pub hash: (u64, u64),
    /// The invariant violations that were found.
    pub violations: Vec<String>,
    /// How often each fault was injected.
    pub faults: BTreeMap<FaultKind, u64>,
    /// How often each notable state was reached.
    pub reached: BTreeMap<&'static str, u64>,
    /// The number of transactions that the source committed.
    pub transactions: u64,
    /// The number of reads of the entire replica.
    pub reads: u64,
    /// The run's duration in virtual seconds.
    pub seconds: f64,
    /// The end of the trace.
    pub lines: Vec<String>,
}

impl Outcome {
    /// Whether the run counts toward the simulated hours: it had at least 1,000 transactions an
    /// hour and at least one fault.
    pub fn is_significant(&self) -> bool {
        self.transactions as f64 >= 1_000.0 * self.seconds / 3_600.0
            && self.faults.values().sum::<u64>() > 0
    }
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Installs a hook that records panics instead of printing them. Each panic fails its run.
pub fn record_panics() {
    std::panic::set_hook(Box::new(|panic| {
        PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()))
    }));
}

/// Runs a seed.
pub fn run(config: RunConfig) -> Outcome {
    let (mut outcome, panics) =
        simulate(config.seed, async { Universe::new(&config).run(config.seed, config.mode).await });
    outcome.violations.extend(panics);
    outcome
}

/// Runs a future in virtual time, with task scheduling determined by the seed. Returns its output
/// and any panics.
pub fn simulate<T>(seed: u64, future: impl Future<Output = T>) -> (T, Vec<String>) {
    PANICS.with_borrow_mut(Vec::clear);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    #[cfg(not(tokio_unstable))]
    let _ = seed;
    let runtime = builder.build().unwrap();
    let outcome = runtime.block_on(future);
    drop(runtime);
    (
        outcome,
        PANICS
            .with_borrow_mut(std::mem::take)
            .into_iter()
            .map(|panic| format!("panic: {panic}"))
            .collect(),
    )
}

/// All components of a run.
pub struct Universe {
    world: World,
    plan: Plan,
    network: Network,
    tablets: Vec<Arc<TabletProcess>>,
    log: MemoryLog,
    watch: Arc<Mutex<LogWatch>>,
    database: Database,
    workload: Workload,
    /// The current leader, as pullers see it.
    current: leader::CurrentLeader,
    /// The current leader's node.
    node: Mutex<Arc<Node>>,
    /// The readers of the current and recent leaders, oldest first.
    readers: Mutex<Vec<(Reader, Inspector)>>,
    /// Signals that another process should take over the log.
    take_over: Notify,
    /// Signals that the leader should drain and exit.
    drain: Notify,
    next_node: AtomicU32,
    /// Whether streams join and leave or tables are added, so that part of the source is sometimes
    /// not visible.
    membership_changes: bool,
    /// Whether tables are recopied. Keyless tables are hidden during a recopy.
    recopies: bool,
    /// Source tablets that are currently not in the configuration.
    absent: Mutex<BTreeSet<usize>>,
    /// The clock skew of the appliers' processes, in microseconds.
    clock_skew_micros: Arc<AtomicI64>,
}

/// Tables that a server may add to its publication after the others.
const LATER_TABLES: [usize; 5] =
    [history::COUNTERS, history::LISTS, history::DOCUMENTS, history::SCRATCH, history::ENTRIES];

fn server_of(key: &RowKey, servers: usize) -> usize {
    cdc::home(key, servers)
}

impl Universe {
    fn new(config: &RunConfig) -> Arc<Self> {
        let world = World::new(config);
        let mut plan = world.with_rng(|rng| Plan::draw(rng, Windows::draw(config.seed)));
        plan.commit_order = config.commit_order.unwrap_or(plan.commit_order);
        plan.source_tablets = config.source_tablets.unwrap_or(plan.source_tablets);
        if config.has_one_replica_tablet {
            plan.replica_tablets = 1;
        }
        if let Some(transactions) = config.transactions {
            plan.transactions = transactions;
            // This is the average pace of the plans that are drawn.
            plan.seconds = transactions * 3 / 10;
        }
        world.set_clock_micros(plan.clock_micros);
        if world.is_active(FaultKind::LostAbort) {
            // Only the leader's own pullers ask the source about transactions whose abort record
            // was lost.
            plan.pullers = 0;
        }
        let common_clock = plan.commit_order == CommitOrder::CommonClock;
        // Pullers in other processes would not learn of new tablets. Drawn from a separate
        // generator, like the windows.
        plan.reshapes =
            !(common_clock && plan.pullers > 0) && SimRng::new(!config.seed).happens(0.3);
        let is_enabled = |kind| !common_clock && world.is_active(kind);
        let streams_change = is_enabled(FaultKind::StreamsComeAndGo);
        let tables_added = is_enabled(FaultKind::TableAdded);
        // A stopped stream that is recopied joins again.
        let stopped_rejoins = is_enabled(FaultKind::Recopy)
            && (is_enabled(FaultKind::WalCollected) || is_enabled(FaultKind::RefusedWrite));
        let membership_changes = streams_change
            || tables_added
            || stopped_rejoins
            || is_enabled(FaultKind::TableReplaced)
            || is_enabled(FaultKind::TableAltered);
        if streams_change {
            // Pullers in other processes have their own configuration, which would have to change
            // with the leader's.
            plan.pullers = 0;
        }
        let network = Network::new(&world);
        let tablets = (0..plan.replica_tablets as u32)
            .map(|number| TabletProcess::new(&world, number, plan.tablet_options))
            .collect();
        let watch = Arc::<Mutex<LogWatch>>::default();
        let running = Arc::<Mutex<BTreeSet<_>>>::default();
        let spec = WorkloadSpec {
            tablets: plan.source_tablets,
            accounts: 40 + plan.source_tablets * 4,
            counters: 20,
            home: server_of,
            moves: !common_clock && !membership_changes,
            rekeys: !common_clock,
            keyless: !common_clock,
            truncates: true,
        };
        let pause_ms = 2 * plan.seconds * 1000 * plan.users as u64 / plan.transactions;
        let database = if common_clock {
            let tablet =
                |number| CdcTablet::new(&world, (number, number < plan.source_tablets), &running);
            // The last two are the children of the tablet that is split.
            Database::Tablets((0..plan.source_tablets + 2).map(tablet).collect())
        } else {
            Database::Servers(Vec::new())
        };
        let mut workload = Workload {
            world: world.clone(),
            database,
            history: Arc::default(),
            spec,
            target_commits: plan.transactions,
            pause_ms,
            // A server that joins has parts in its copy, and untorn waits only so long for others.
            gids: match config.gids {
                Gids::Markers if membership_changes => Gids::Equal,
                gids => gids,
            },
            recent_gids: Arc::default(),
            running,
            clock: Arc::new(Mutex::new(HybridTime::MIN)),
            // An aborted transaction's writes may arrive after it was garbage-collected. Only the
            // leader's own pullers ask the source about such orphans.
            aborts: plan.pullers == 0,
            watch: Arc::clone(&watch),
        };
        if !common_clock {
            let opening = workload.opening();
            workload.history.lock().unwrap().commit(
                opening.number,
                HybridTime::MIN,
                &opening.effects,
            );
            // In half of the runs, the servers' clocks start up to a minute apart.
            let skew_factor = *SimRng::new(config.seed ^ 0x736b_6577).pick(&[1, 1, 10, 150]);
            let servers = (0..plan.source_tablets).map(|number| {
                let changes = opening.parts.get(&number).into_iter().flatten();
                let rows = changes.filter_map(|change| {
                    Some((change.key.clone(), opening.effects.get(&change.key).cloned().flatten()?))
                });
                let skew = world.with_rng(|rng| rng.between(0, 400_000)) / plan.clock_micros
                    * plan.clock_micros;
                let skew = (skew as i64 - 200_000) * skew_factor;
                Server::new(&world, (number, plan.uniform_wal), skew, rows.collect())
            });
            let servers: Vec<_> = servers.collect();
            if is_enabled(FaultKind::TableAltered) {
                servers.iter().for_each(|server| server.start_with_first_layout());
            }
            for server in servers.iter().filter(|_| tables_added) {
                let added =
                    LATER_TABLES.into_iter().filter(|_| world.with_rng(|rng| rng.happens(0.5)));
                server.start_unpublished(added);
            }
            workload.database = Database::Servers(servers);
        }
        let absent = (1..plan.source_tablets)
            .filter(|_| streams_change && world.with_rng(|rng| rng.happens(0.3)));
        let absent = Mutex::new(absent.collect());
        let node = Node::new(&world, 0, &watch);
        Arc::new(Self {
            network,
            tablets,
            log: MemoryLog::default(),
            watch,
            database: workload.database.clone(),
            workload,
            current: Arc::default(),
            node: Mutex::new(node),
            readers: Mutex::default(),
            take_over: Notify::new(),
            drain: Notify::new(),
            next_node: AtomicU32::new(0),
            membership_changes,
            recopies: is_enabled(FaultKind::Recopy),
            absent,
            clock_skew_micros: Arc::default(),
            plan,
            world,
        })
    }

    fn start_node(&self) -> Arc<Node> {
        Node::new(&self.world, self.next_node.fetch_add(1, Ordering::Relaxed), &self.watch)
    }

    fn host(&self) -> Host {
        let world = self.world.clone();
        let skew = Arc::clone(&self.clock_skew_micros);
        let now = move || {
            HybridTime::from_micros(
                world.now().micros().saturating_add_signed(skew.load(Ordering::Relaxed)),
            )
        };
        Host {
            clock: Clock::new(now),
            seed: self.world.with_rng(|rng| rng.between(0, u64::MAX)),
            log_blocks: false,
            snapshot_after_bytes: self.plan.snapshot_after_bytes,
            apply_batch: self.plan.windows.batch,
        }
    }

    fn sources(&self, node: &Arc<Node>) -> Vec<Arc<dyn Source>> {
        let world = &self.world;
        match &self.database {
            Database::Servers(servers) => servers
                .iter()
                .filter(|server| !self.absent.lock().unwrap().contains(&server.number))
                .map(|server| {
                    let world = world.clone();
                    let server = Arc::clone(server);
                    let node = Arc::clone(node);
                    Arc::new(SimPostgres { world, server, node }) as Arc<dyn Source>
                })
                .collect(),
            Database::Tablets(tablets) => tablets
                .iter()
                .filter(|tablet| tablet.exists())
                .map(|tablet| {
                    let world = world.clone();
                    let tablet = Arc::clone(tablet);
                    let node = Arc::clone(node);
                    Arc::new(SimCdc { world, tablet, node }) as Arc<dyn Source>
                })
                .collect(),
        }
    }

    fn tablets(&self, node: &Arc<Node>) -> Tablets {
        let named = self.tablets.iter().enumerate().map(|(number, process)| {
            let network = (!self.plan.embedded).then(|| self.network.clone());
            let client =
                TabletClient { process: Arc::clone(process), node: Arc::clone(node), network };
            let leader: Arc<dyn TabletLeader> = Arc::new(client);
            NamedTablet { name: format!("replica-{number}"), from_key: None, leader }
        });
        Tablets::new(named, self.plan.embedded)
    }

    fn components(
        &self,
        node: &Arc<Node>,
        leadership: Leadership,
        pull: Option<Vec<String>>,
    ) -> Components {
        Components {
            leadership,
            tablets: self.tablets(node),
            sources: self.sources(node),
            pull,
            copy: CopyOptions { rate: None, parallel: 2 },
            memory_budget: self.plan.memory_budget,
            owner: format!("node-{}", node.number()),
        }
    }

    fn stream_names(&self) -> Vec<String> {
        match &self.database {
            Database::Servers(servers) => {
                servers.iter().map(|server| server.name.clone()).collect()
            }
            Database::Tablets(tablets) => tablets
                .iter()
                .filter(|tablet| tablet.exists())
                .map(|tablet| tablet.name.clone())
                .collect(),
        }
    }

    /// Keeps a leader running.
    async fn lead(self: Arc<Self>) {
        if self.world.is_active(FaultKind::LateBranch) {
            // Let the source take writes for a while before the first slot is created.
            self.world.sleep_ms(500, 20_000).await;
        }
        loop {
            let node = self.start_node();
            *self.node.lock().unwrap() = Arc::clone(&node);
            if self.world.should_inject(FaultKind::CrashInRecovery, 0.5) {
                node.die_after_io(self.world.with_rng(|rng| rng.skewed(1, 60)));
            }
            let log = SimLog {
                world: self.world.clone(),
                engine: self.log.clone(),
                watch: Arc::clone(&self.watch),
                node: Arc::clone(&node),
                delay_ms: self.plan.log_delay_ms,
            };
            let settings = Settings {
                commit_order: self.plan.commit_order,
                apply_window: self.plan.windows.apply,
                max_transactions: self.plan.windows.transactions,
                staging_limit: self.plan.windows.staged,
                batch_interval: self.plan.windows.interval,
                ..Settings::default()
            };
            let leadership = Leadership::Local { log: Box::new(log), settings };
            let pull = (self.plan.pullers > 0).then(Vec::new);
            let components = self.components(&node, leadership, pull);
            let configured: BTreeSet<String> =
                components.sources.iter().map(|source| source.name().to_owned()).collect();
            let started = tokio::select! {
                biased;
                () = node.died() => None,
                started = Applier::start_on(self.host(), components) => Some(started),
            };
            match started {
                Some(Ok(applier)) => {
                    let world = self.world.clone();
                    let inspector = applier.inspector();
                    tokio::spawn(async move {
                        named::violation(inspector, configured)
                            .await
                            .into_iter()
                            .for_each(|broken| world.report_violation(broken));
                    });
                    self.lead_until_exit(applier, &node).await
                }
                Some(Err(StartError::Configuration(reason))) => {
                    self.world.report_violation(format!("an applier failed to start: {reason}"))
                }
                Some(Err(error)) => {
                    self.world.event((), || format!("an applier failed to start: {error}"))
                }
                None => {}
            }
            if self.plan.embedded {
                self.tablets.iter().for_each(|tablet| tablet.crash());
            }
            self.world.sleep_ms(10, 3_000).await;
        }
    }

    async fn lead_until_exit(self: &Arc<Self>, mut applier: Applier, node: &Arc<Node>) {
        *self.current.lock().unwrap() = Some(leader::LeaderServer::new(applier.leader()));
        if let Some(reader) = applier.reader() {
            let world = self.world.clone();
            let watch = Arc::clone(&self.watch);
            let mut read_state = reader.read_state();
            tokio::spawn(async move {
                while read_state.changed().await.is_ok() {
                    if let Some(violation) =
                        shown::violation(&read_state.borrow_and_update(), &watch.lock().unwrap())
                    {
                        world.report_violation(violation);
                    }
                }
            });
            let mut readers = self.readers.lock().unwrap();
            readers.push((reader, applier.inspector()));
            let old = readers.len().saturating_sub(3);
            readers.drain(..old);
        }
        let exit_reason = tokio::select! {
            biased;
            () = node.died() => return,
            ended = applier.wait() => ended,
            () = self.drain.notified() => tokio::select! {
                biased;
                () = node.died() => return,
                ended = applier.drain() => ended,
            },
            () = self.take_over.notified() => {
                // The old leader keeps running for a while, unaware that it was replaced.
                let (world, node) = (self.world.clone(), Arc::clone(node));
                tokio::spawn(async move {
                    node.freeze(true);
                    world.sleep_ms(1, 30_000).await;
                    node.freeze(false);
                    let survives = tokio::time::timeout(Duration::from_secs(120), async {
                        tokio::select! {
                            biased;
                            () = node.died() => {}
                            _ = applier.wait() => world.reached("a previous owner learns that it is fenced"),
                        }
                    });
                    survives.await.ok();
                });
                return;
            }
        };
        self.world.event((), || format!("node {} exits: {exit_reason}", node.number()));
        if matches!(&exit_reason, ExitReason::Failed(reason) if reason.contains("a task failed")) {
            self.world.report_violation(format!("an applier exited: {exit_reason}"));
        }
    }

    /// Keeps a puller running, for these streams.
    async fn pull(self: Arc<Self>, streams: Vec<String>, until: Option<Instant>) {
        while until.is_none_or(|until| until > Instant::now()) {
            let node = self.start_node();
            if self.world.should_inject(FaultKind::CrashLeader, 0.5) {
                node.die_after_io(self.world.with_rng(|rng| rng.skewed(20, 2_000)));
            }
            let leader = LeaderClient {
                current: Arc::clone(&self.current),
                network: self.network.clone(),
                node: Arc::clone(&node),
            };
            let components =
                self.components(&node, Leadership::Remote(Arc::new(leader)), Some(streams.clone()));
            if let Ok(mut applier) = Applier::start_on(self.host(), components).await {
                let deadline = async {
                    match until {
                        Some(until) => tokio::time::sleep_until(until).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    biased;
                    () = node.died() => {}
                    _ = applier.wait() => {}
                    () = deadline => return,
                }
            }
            self.world.sleep_ms(10, 3_000).await;
        }
    }

    /// Returns the newest leader's reader and inspector, or occasionally its predecessor's, and
    /// whether they are the newest.
    fn reader(&self) -> Option<(Reader, Inspector, bool)> {
        let readers = self.readers.lock().unwrap();
        let newest = readers.len().checked_sub(1)?;
        let old = newest > 0 && self.world.with_rng(|rng| rng.happens(0.1));
        let (reader, inspector) = readers[if old { newest - 1 } else { newest }].clone();
        Some((reader, inspector, !old))
    }

    async fn audit(self: Arc<Self>, auditor: Arc<tokio::sync::Mutex<Auditor>>) {
        loop {
            // Right after the start is when a table part could become visible too early.
            let started = auditor.lock().await.reads > 0;
            let (first, last) = if started { (1_000, 20_000) } else { (20, 1_000) };
            tokio::select! {
                biased;
                () = self.world.wait_for_visibility_change() => self.world.sleep_ms(1, 200).await,
                () = self.world.sleep_ms(first, last) => {}
            }
            let Some((reader, inspector, newest)) = self.reader() else { continue };
            if newest {
                // The query runs between two of the leader's inputs.
                let query = inspector.query(|machine, _| invariants::all_broken(machine));
                let violation = tokio::time::timeout(Duration::from_secs(5), query).await;
                violation
                    .into_iter()
                    .flatten()
                    .flatten()
                    .for_each(|broken| self.world.report_violation(broken));
                if let Ok(Some(violation)) =
                    tokio::time::timeout(Duration::from_secs(5), refused::violation(&inspector))
                        .await
                {
                    self.world.report_violation(violation);
                }
            }
            let mut auditor = auditor.lock().await;
            if newest {
                auditor.check_monotonic(&reader);
                let older: Vec<Reader> = self
                    .readers
                    .lock()
                    .unwrap()
                    .iter()
                    .rev()
                    .skip(1)
                    .map(|r| r.0.clone())
                    .collect();
                older.iter().for_each(|older| auditor.check_successor(&reader, older));
            }
            let kind = *self.world.with_rng(|rng| {
                *rng.pick(&[
                    &auditor::ReadKind::Safe,
                    &auditor::ReadKind::Safe,
                    &auditor::ReadKind::Latest,
                    &auditor::ReadKind::Older,
                ])
            });
            // A former leader may never respond.
            tokio::time::timeout(Duration::from_secs(20), auditor.read(&reader, kind)).await.ok();
            if let Some(violation) =
                bounded::violation(inspector.budget(), self.stream_names().len(), 64 << 10)
            {
                self.world.report_violation(violation);
            }
        }
    }
}
