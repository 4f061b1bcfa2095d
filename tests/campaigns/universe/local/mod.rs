//! A universe without a source: clients write tables of one's own while leaders and tablets die, the network loses and repeats, and
//! the clock goes back. What they saw is judged afterwards, against the commits that the log holds.

mod client;
mod judge;

use super::faults::Kind;
use super::network::Network;
use super::process::Life;
use super::properties::monotone::LogWatch;
use super::tablets::{TabletClient, TabletProcess};
use super::txn_log::SimLog;
use super::world::World;
use super::{Ask, simulate};
use client::Attempt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use untorn::applier::local::LocalTables;
use untorn::applier::{Applier, Clock, Components, CopyOptions, Host, Leadership, NamedTablet, Tablets};
use untorn::coordinator::{LocalSettings, Settings};
use untorn::local::{LocalError, Reason};
use untorn::record::{HybridTime, LocalColumn, TableId};
use untorn::tablet::engine::TabletOptions;
use untorn::tablet::keys::{self, KeyKind};
use untorn::tablet::store::{Read, Space};
use untorn::txn_log::MemoryLog;

/// Those that a seed draws from.
const FAULTS: [Kind; 17] = {
    use Kind::*;
    [
        Drop,
        Delay,
        Duplicate,
        Replay,
        LostAnswer,
        LateAnswer,
        LostAppend,
        LateAppend,
        LogUnavailable,
        CrashLeader,
        CrashTablet,
        KilledInWrite,
        TornTail,
        FailedBarrier,
        ClockSkew,
        SlowTablet,
        LeaderChange,
    ]
};
const TABLES: [&str; 2] = ["lists", "accounts"];
const FAULTY_FOR: Duration = Duration::from_secs(40);

pub struct Verdict {
    pub broken: Vec<String>,
    pub reached: BTreeMap<&'static str, u64>,
    pub lines: Vec<String>,
}

pub fn run(seed: u64, tracing: bool) -> Verdict {
    let mut chance = super::chance::Chance::of(seed);
    let odds = *chance.pick(&[0.0, 0.15, 0.4]);
    let faults: Vec<_> =
        FAULTS.into_iter().filter(|kind| chance.happens(odds) || seed % 17 == *kind as u64 % 17).collect();
    let (world, panics) = simulate(seed, async {
        let world = World::new(&Ask { only: Some(faults.leak()), tracing, ..Ask::seed(seed) });
        let cluster = Cluster::new(&world);
        tokio::select! {
            lived = timeout(Duration::from_secs(3_600), cluster.live()) => lived.unwrap_or_else(|_| world.broken("it never comes to rest".into())),
            () = world.is_broken() => {}
        }
        world
    });
    Verdict { broken: [world.all_broken(), panics].concat(), reached: world.all_reached(), lines: world.lines() }
}

/// A call runs in the leader's process. When that dies, the client's connection breaks.
async fn served<T>(life: &Life, call: impl Future<Output = Result<T, LocalError>>) -> Result<T, LocalError> {
    tokio::select! {
        biased;
        () = life.died() => Err(Reason::Unavailable.error("the leader has died")),
        answer = call => answer,
    }
}

struct Cluster {
    world: World,
    settings: LocalSettings,
    network: Option<Network>,
    tablets: Vec<Arc<TabletProcess>>,
    log: MemoryLog,
    watch: Arc<Mutex<LogWatch>>,
    /// Whoever leads, or has led last.
    leader: watch::Sender<Option<(LocalTables, Arc<Life>)>>,
    clock_behind_micros: Arc<AtomicU64>,
    keys: usize,
    history: Mutex<Vec<Attempt>>,
    is_over: AtomicBool,
}

impl Cluster {
    fn new(world: &World) -> Arc<Self> {
        let (settings, tablets, keys, is_apart) = world.chance(|chance| {
            let settings = LocalSettings {
                max_transaction_duration: Duration::from_secs(*chance.pick(&[2, 4, 15])),
                max_versions: *chance.pick(&[1, 3]),
                recent_bytes: *chance.pick(&[0, 8 << 10, 1 << 20]),
                record_bytes: *chance.pick(&[1, 40, 1 << 16]),
                ..LocalSettings::default()
            };
            (settings, chance.between(1, 3) as u32, *chance.pick(&[4, 12, 40]), chance.happens(0.7))
        });
        Arc::new(Self {
            world: world.clone(),
            settings,
            network: is_apart.then(|| Network::new(world)),
            tablets: (0..tablets).map(|number| TabletProcess::new(world, number, TabletOptions::default())).collect(),
            log: MemoryLog::default(),
            watch: Arc::default(),
            leader: watch::Sender::new(None),
            clock_behind_micros: Arc::default(),
            keys,
            history: Mutex::default(),
            is_over: AtomicBool::new(false),
        })
    }

    async fn live(self: &Arc<Self>) {
        let mut machines = JoinSet::new();
        self.tablets.iter().for_each(|tablet| drop(machines.spawn(Arc::clone(tablet).supervise())));
        machines.spawn(Arc::clone(self).lead());
        for table in TABLES {
            let column = |name: &str, of: &str| LocalColumn {
                name: name.into(),
                type_name: of.into(),
                key: name == "id",
                ..Default::default()
            };
            loop {
                let ((tables, life), columns) =
                    (self.leader().await, vec![column("id", "int"), column("value", "text")]);
                match served(&life, tables.create_table(table, columns)).await {
                    Err(error) if error.reason != Reason::TableExists => sleep(Duration::from_millis(100)).await,
                    _ => break,
                }
            }
        }
        let mut clients = JoinSet::new();
        (0..4).for_each(|number| drop(clients.spawn(client::work(Arc::clone(self), number))));
        timeout(FAULTY_FOR, self.do_harm()).await.ok();
        self.world.heal();
        self.is_over.store(true, Relaxed);
        clients.join_all().await;
        // What was sent again a long time later has come by then, and the last version has aged.
        sleep(Duration::from_secs(260)).await;
        let last = client::read_everything(self).await;
        self.history.lock().unwrap().push(last);
        let commits = judge::commits(self.log.clone()).await;
        if let Err(broken) = judge::judge(&self.history.lock().unwrap(), &commits, &self.settings) {
            self.world.broken(broken);
        }
        self.check_nothing_is_left().await;
    }

    async fn leader(&self) -> (LocalTables, Arc<Life>) {
        self.leader.subscribe().wait_for(Option::is_some).await.unwrap().clone().unwrap()
    }

    async fn do_harm(&self) {
        loop {
            self.world.sleep_ms(20, 2_000).await;
            let life = self.leader.borrow().as_ref().map(|(_, life)| Arc::clone(life));
            if let Some(life) = life.filter(|_| self.world.strikes(Kind::CrashLeader, 0.1)) {
                life.die_at_output(self.world.chance(|chance| chance.skewed(1, 40)));
            }
            if self.network.is_some() && self.world.strikes(Kind::CrashTablet, 0.4) {
                self.world.chance(|chance| Arc::clone(chance.pick(&self.tablets))).crash();
            }
            if self.world.strikes(Kind::ClockSkew, 0.05) {
                self.clock_behind_micros
                    .fetch_add(self.world.chance(|chance| chance.skewed(1_000, 8_000_000)), Relaxed);
            }
        }
    }

    /// One leader after another. Now and then the next one comes while the last still lives.
    async fn lead(self: Arc<Self>) {
        let mut leaders = JoinSet::new();
        for number in 0.. {
            let life = Life::new(&self.world, number, &self.watch);
            leaders.spawn(Arc::clone(&self).lead_once(Arc::clone(&life)));
            let replaced = async {
                while self.network.is_none() || !self.world.strikes(Kind::LeaderChange, 0.1) {
                    sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                () = life.died() => self.world.sleep_ms(10, 1_000).await,
                () = replaced => {}
            }
        }
    }

    async fn lead_once(self: Arc<Self>, life: Arc<Life>) {
        let leads = async {
            let Ok(mut applier) = Applier::start_on(self.host(), self.components(&life)).await else { return };
            // One that was replaced while it started may be ready after its successor.
            if self.leader.borrow().as_ref().is_none_or(|(_, known)| known.number() < life.number()) {
                self.leader.send_replace(Some((applier.inspector().local_tables().unwrap(), Arc::clone(&life))));
            }
            applier.wait().await;
        };
        tokio::select! {
            () = leads => life.die(),
            () = life.died() => {}
        }
        self.world.reached("a leader has ended");
        if self.network.is_none() {
            self.tablets.iter().for_each(|tablet| tablet.crash());
        }
    }

    fn host(&self) -> Host {
        let (world, behind) = (self.world.clone(), Arc::clone(&self.clock_behind_micros));
        let clock = Clock::new(move || HybridTime::from_micros(world.now().micros() - behind.load(Relaxed)));
        // The judge reads the whole log.
        Host { clock, seed: 1, log_blocks: false, snapshot_after_bytes: usize::MAX, apply_batch: 8 }
    }

    fn components(&self, life: &Arc<Life>) -> Components {
        let (world, watch) = (self.world.clone(), Arc::clone(&self.watch));
        let log = SimLog { world, engine: self.log.clone(), watch, life: Arc::clone(life), delay_ms: 20 };
        let tablet = |(number, process): (usize, &Arc<TabletProcess>)| {
            let client =
                TabletClient { process: Arc::clone(process), life: Arc::clone(life), network: self.network.clone() };
            NamedTablet { name: format!("r{number}"), from_key: None, leader: Arc::new(client) }
        };
        Components {
            leadership: Leadership::Here {
                log: Box::new(log),
                settings: Settings { is_without_source: true, local: self.settings.clone(), ..Settings::default() },
            },
            tablets: Tablets::new(self.tablets.iter().enumerate().map(tablet), self.network.is_none()),
            sources: Vec::new(),
            pull: None,
            copy: CopyOptions { rate: None, parallel: 1 },
            memory_budget: 1 << 20,
            owner: format!("node {}", life.number()),
        }
    }

    /// Each row has one version, and nothing else is on disk or in the leader's memory.
    async fn check_nothing_is_left(&self) {
        sleep(Duration::from_secs(5)).await;
        let held = self.leader().await.0.held();
        if held != [0; 3] {
            self.world.broken(format!("idle: the leader holds {held:?}"));
        }
        let (from, below) = (keys::table_versions(TableId::FIRST_LOCAL).0, KeyKind::Version.all().1);
        let versions = self.tablets.iter().map(|tablet| tablet.disk().scan(Space::Versions, &from, &below).count());
        let (versions, rows) =
            (versions.sum::<usize>(), self.history.lock().unwrap().last().map_or(0, Attempt::rows_seen));
        if versions != rows {
            self.world.broken(format!("idle: {versions} versions of {rows} rows are left"));
        }
        self.tablets.iter().filter_map(|tablet| tablet.left_over()).for_each(|left| self.world.broken(left));
    }
}
