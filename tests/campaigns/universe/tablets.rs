//! Replica tablets: the product's engine over a simulated disk, behind a link or in the leader's process.

use super::faults::Kind;
use super::network::{Network, Place};
use super::process::Life;
use super::properties::aged;
use super::storage::SimStore;
use super::world::World;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use untorn::coordinator::{Decided, Work};
use untorn::record::{Epoch, HybridTime, LocalBatch, LogPosition, PackedRows, ReplicaTabletId, Row, SourceTabletId};
use untorn::tablet::engine::{Engine, TabletOptions, start};
use untorn::tablet::keys::KeyKind as Kept;
use untorn::tablet::store::Read;
use untorn::tablet::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, LocalRead, ProvisionalBatch,
    ReadPage, ReadRequest, RefusedWrite, Stored, StreamMark, TabletError, TabletLeader, TabletStats, TrimStep, Trimmed,
};

struct Running {
    engine: Engine<SimStore>,
    /// The engine's workers; they die with it.
    _workers: JoinSet<()>,
}

/// The process of one tablet. In an embedded universe it dies with the leader's.
pub struct TabletProcess {
    world: World,
    number: u32,
    options: TabletOptions,
    store: Mutex<SimStore>,
    running: Mutex<Option<Running>>,
    /// The decision that it refuses, and when the cause is mended.
    refusing: Mutex<Option<(LogPosition, Instant)>>,
    /// The first safe time that it was told in this life.
    told: Mutex<Option<HybridTime>>,
    /// Whether it answers.
    stopped: watch::Sender<bool>,
    /// How often it died.
    deaths: watch::Sender<u64>,
    /// The highest epochs that it has let in by name: of owners, and of each stream's pullers.
    admitted: Mutex<(Epoch, BTreeMap<SourceTabletId, Epoch>)>,
}

/// In whose name something is asked of a tablet.
#[derive(Clone, Copy)]
struct Name {
    owner: Epoch,
    puller: Option<(SourceTabletId, Epoch)>,
}

impl TabletProcess {
    /// A tablet with an empty disk.
    pub fn new(world: &World, number: u32, options: TabletOptions) -> Arc<Self> {
        let process = Self {
            world: world.clone(),
            number,
            options,
            store: Mutex::new(SimStore::new(world)),
            running: Mutex::default(),
            refusing: Mutex::default(),
            told: Mutex::default(),
            stopped: watch::Sender::new(false),
            deaths: watch::Sender::new(0),
            admitted: Mutex::default(),
        };
        process.start();
        Arc::new(process)
    }

    /// Starts; a barrier that fails meanwhile ends the process, and it is started again.
    fn start(&self) {
        while !self.starts() {
            self.store.lock().unwrap().crash();
        }
    }

    fn starts(&self) -> bool {
        let store = self.store.lock().unwrap().clone();
        match start(vec![(format!("r{}", self.number), store)], self.options) {
            Ok((mut engines, workers)) => {
                let mut tasks = JoinSet::new();
                workers.into_iter().for_each(|worker| drop(tasks.spawn(worker.into_task())));
                *self.running.lock().unwrap() = engines.pop().map(|engine| {
                    let tidied = engine.clone();
                    tasks.spawn(async move { tidied.work_ahead().await });
                    Running { engine, _workers: tasks }
                });
                true
            }
            Err(error) => {
                self.world.event((), || format!("tablet {} does not start: {error}", self.number));
                false
            }
        }
    }

    /// Dies and starts again: what was not synced is lost.
    pub fn crash(&self) {
        self.world.event(("tablet dies", self.number), || format!("tablet {} dies", self.number));
        (*self.running.lock().unwrap(), *self.told.lock().unwrap()) = (None, None);
        self.store.lock().unwrap().crash();
        self.start();
        self.deaths.send_modify(|deaths| *deaths += 1);
    }

    /// Its disk.
    pub fn disk(&self) -> SimStore {
        self.store.lock().unwrap().clone()
    }

    /// What is on its disk although nothing is undecided and no copy is on its way: it would stay for ever.
    pub fn left_over(&self) -> Option<String> {
        let store = self.disk();
        let kinds = [
            Kept::PartlyApplied,
            Kept::RolledBack,
            Kept::Copying,
            Kept::Unfilled,
            Kept::Owed,
            Kept::Provisional,
            Kept::Run,
            Kept::RunLeft,
            Kept::Beside,
            Kept::Arrived,
        ];
        // What the snapshots of copies see goes once their rows are gone, but for the last ones'.
        let parts = |kind: Kept| {
            let (from, below) = kind.all();
            let keys = store.scan(kind.space(), &from, &below).filter_map(Result::ok).map(|(key, _)| key);
            let mut parts: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
            keys.for_each(|key| *parts.entry(key[1..9].to_vec()).or_default() += 1);
            parts
        };
        let switches = parts(Kept::TableSwitch);
        let seen = parts(Kept::Seen);
        let too_many =
            |(part, seen): &(&Vec<u8>, &usize)| **seen > switches.get(*part).copied().unwrap_or_default() + 2;
        if let Some((_, seen)) = seen.iter().find(too_many) {
            return Some(format!("idle: tablet {} keeps what {seen} snapshots of one part see", self.number));
        }
        kinds.into_iter().find_map(|kind| {
            let (from, below) = kind.all();
            let (key, _) = store.scan(kind.space(), &from, &below).next()?.ok()?;
            Some(format!("idle: tablet {} has keys of kind {kind:?}, the first is {key:02x?}", self.number))
        })
    }

    /// Answers or does not.
    pub fn stop(&self, stopped: bool) {
        self.stopped.send_replace(stopped);
    }

    /// The write that it refuses of these decisions: the same until its cause is mended.
    fn refuses(&self, batch: &ApplyBatch) -> Option<RefusedWrite> {
        let mut refusing = self.refusing.lock().unwrap();
        *refusing = refusing.filter(|(_, mended_at)| Instant::now() < *mended_at);
        let committed = |decided: &Decided| match &decided.work {
            Work::Commit { transaction, .. } => Some((decided.position, *transaction)),
            Work::Discard { .. } | Work::TableSwitch { .. } | Work::Left { .. } | Work::Local(_) => None,
        };
        let mut committed = batch.work.iter().filter_map(committed);
        let (position, transaction) = match *refusing {
            Some((refused, _)) => committed.find(|(position, _)| *position == refused)?,
            None => committed.next().filter(|_| self.world.strikes(Kind::RefusedWrite, 0.02))?,
        };
        let millis = self.world.chance(|chance| chance.skewed(500, 30_000));
        refusing.get_or_insert((position, Instant::now() + Duration::from_millis(millis)));
        let problem = format!("replica-{} refuses transaction {transaction}", self.number).into();
        Some(RefusedWrite { transaction, position, key: String::new(), problem })
    }

    /// It was told of a safe time: what it keeps for readers of the past grows older.
    fn ages(&self, safe: HybridTime) {
        let first = *self.told.lock().unwrap().get_or_insert(safe);
        let apart = Duration::from_micros(safe.micros().saturating_sub(first.micros()));
        if self.options.keep_age.is_some_and(|kept| apart > 2 * kept)
            && let Some(broken) = aged::broken(&self.disk(), first)
        {
            self.world.broken(format!("tablet {}: {broken}", self.number));
        }
    }

    /// Whether somebody with a higher epoch has been let in by now: then this one must be refused, whenever it comes.
    fn is_over(&self, name: Name) -> bool {
        let (owner, pullers) = &*self.admitted.lock().unwrap();
        let higher = |(stream, puller)| pullers.get(&stream).is_some_and(|admitted| *admitted > puller);
        *owner > name.owner || name.puller.is_some_and(higher)
    }

    /// A call in somebody's name that nothing but its epoch may refuse.
    async fn fenced<T>(
        &self,
        name: Name,
        call: impl Future<Output = Result<T, TabletError>>,
    ) -> Result<T, TabletError> {
        let is_over = self.is_over(name);
        let answer = call.await;
        if is_over && answer.is_ok() {
            let Name { owner, puller } = name;
            self.world.broken(format!("fenced: tablet {} serves owner {owner}, puller {puller:?}", self.number));
        }
        answer
    }

    fn admits(&self, Name { owner, puller }: Name) {
        let (highest, pullers) = &mut *self.admitted.lock().unwrap();
        *highest = owner.max(*highest);
        if let Some((stream, puller)) = puller {
            let highest = pullers.entry(stream).or_default();
            *highest = puller.max(*highest);
        }
    }

    /// Its engine, if it runs.
    pub fn engine(&self) -> Option<Engine<SimStore>> {
        self.running.lock().unwrap().as_ref().map(|running| running.engine.clone())
    }

    /// Dies and starts again whenever its storage failed: what a server of its own does.
    pub async fn supervise(self: Arc<Self>) {
        loop {
            let mut deaths = self.deaths.subscribe();
            if let Some(engine) = self.engine() {
                tokio::select! {
                    biased;
                    _ = deaths.changed() => continue,
                    _ = engine.failed() => {}
                }
            }
            self.world.sleep_ms(10, 1_000).await;
            if !deaths.has_changed().unwrap_or(true) {
                self.crash();
            }
        }
    }
}

/// A tablet as an applier reaches it.
pub struct TabletClient {
    /// The process behind it.
    pub process: Arc<TabletProcess>,
    /// The caller's.
    pub life: Arc<Life>,
    /// The link; none within one process.
    pub network: Option<Network>,
}

impl TabletClient {
    async fn call<T: Send + 'static>(
        &self,
        what: &'static str,
        run: impl Fn(Engine<SimStore>) -> BoxFuture<'static, Result<T, TabletError>> + Send + Sync + 'static,
    ) -> Result<T, TabletError> {
        let process = Arc::clone(&self.process);
        self.life.output().await;
        let deliver = move || -> BoxFuture<'static, Result<T, TabletError>> {
            let Some(engine) = process.engine() else {
                return Box::pin(async { Err(TabletError::Indeterminate("nobody listens".into())) });
            };
            let (call, world, mut stopped) = (run(engine), process.world.clone(), process.stopped.subscribe());
            Box::pin(async move {
                stopped.wait_for(|stopped| !stopped).await.ok();
                if world.strikes(Kind::SlowTablet, 0.5) {
                    world.sleep_ms(10, 2_000).await;
                }
                call.await
            })
        };
        let answer = match &self.network {
            Some(network) => {
                let to = Place::Tablet(self.process.number);
                let answer = network.call(self.life.place(), to, what, deliver).await;
                answer.unwrap_or_else(|| Err(TabletError::Indeterminate("no answer came".into())))
            }
            None => deliver().await,
        };
        self.life.output().await;
        answer
    }
}

#[async_trait]
impl TabletLeader for TabletClient {
    async fn announce(&self, log_id: &str, tablet: ReplicaTabletId, owner: Epoch) -> Result<Announced, TabletError> {
        let (log_id, process) = (log_id.to_owned(), Arc::clone(&self.process));
        self.call("announce", move |engine| {
            let (log_id, process, name) = (log_id.clone(), Arc::clone(&process), Name { owner, puller: None });
            Box::pin(async move {
                let answer = process.fenced(name, engine.announce(&log_id, tablet, owner)).await;
                // Somebody starts it with another log's folder.
                if answer.is_ok() && engine.announce("another", tablet, owner).await.is_ok() {
                    process.world.broken(format!("tablet {} serves two logs", process.number));
                }
                answer.inspect(|_| process.admits(name))
            })
        })
        .await
    }

    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamMark, TabletError> {
        let process = Arc::clone(&self.process);
        self.call("announce a puller", move |engine| {
            let (process, name) = (Arc::clone(&process), Name { owner, puller: Some((stream, puller)) });
            Box::pin(async move {
                let answer = process.fenced(name, engine.announce_puller(stream, owner, puller)).await;
                answer.inspect(|_| process.admits(name))
            })
        })
        .await
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored, TabletError> {
        let process = Arc::clone(&self.process);
        self.call("provisional records", move |engine| {
            let (process, batch) = (Arc::clone(&process), batch.clone());
            let name = Name { owner: batch.owner, puller: Some((batch.stream, batch.puller)) };
            Box::pin(async move { process.fenced(name, engine.write_provisional(batch)).await })
        })
        .await
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result<(), TabletError> {
        let process = Arc::clone(&self.process);
        self.call("a chunk", move |engine| {
            let (process, chunk) = (Arc::clone(&process), chunk.clone());
            let name = Name { owner: chunk.owner, puller: Some((chunk.stream, chunk.puller)) };
            Box::pin(async move { process.fenced(name, engine.stage_chunk(chunk)).await })
        })
        .await
    }

    async fn drop_chunks(&self, drop: DropChunks) -> Result<(), TabletError> {
        self.call("chunks to drop", move |engine| Box::pin(async move { engine.drop_chunks(drop).await })).await
    }

    async fn fill(&self, request: FillRequest) -> Result<Row, TabletError> {
        self.call("a row to be filled", move |engine| {
            let request = request.clone();
            Box::pin(async move { engine.fill(request).await })
        })
        .await
    }

    async fn copy_rows(&self, batch: CopyBatch) -> Result<(), TabletError> {
        self.call("copied rows", move |engine| {
            let batch = batch.clone();
            Box::pin(async move { engine.copy_rows(batch).await })
        })
        .await
    }

    async fn apply(&self, batch: ApplyBatch) -> Result<Applied, TabletError> {
        let process = Arc::clone(&self.process);
        self.call("decisions", move |engine| {
            let (batch, process) = (batch.clone(), Arc::clone(&process));
            Box::pin(async move {
                if process.world.is_active(Kind::RefusedWrite)
                    // Another batch is not looked at.
                    && engine.heard() == batch.follows
                    && let Some(refused) = process.refuses(&batch)
                {
                    return Err(TabletError::RefusedWrite(Box::new(refused)));
                }
                let (safe, deaths) = (batch.safe, *process.deaths.borrow());
                let applied = engine.apply(batch).await;
                if let (Ok(_), Some(safe)) = (&applied, safe)
                    && *process.deaths.borrow() == deaths
                {
                    process.ages(safe.time);
                }
                applied
            })
        })
        .await
    }

    async fn read(&self, request: ReadRequest) -> Result<ReadPage, TabletError> {
        // As the console reads: through the tablet's cache of pages.
        let is_packed = !request.history && self.process.world.chance(|chance| chance.happens(0.8));
        self.call("a read", move |engine| {
            let request = request.clone();
            Box::pin(async move {
                if is_packed {
                    engine.read_packed(request).await.map(|rows| ReadPage::from(&rows))
                } else {
                    engine.read(request).await
                }
            })
        })
        .await
    }

    async fn store_local(&self, batch: LocalBatch) -> Result<(), TabletError> {
        self.call("local writes", move |engine| {
            let batch = batch.clone();
            Box::pin(async move { engine.store_local(batch).await })
        })
        .await
    }

    async fn read_local(&self, request: LocalRead) -> Result<PackedRows, TabletError> {
        self.call("a local read", move |engine| {
            let request = request.clone();
            Box::pin(async move { engine.read_local(request).await })
        })
        .await
    }

    async fn trim_local(&self, step: TrimStep) -> Result<(Trimmed, Option<Bytes>), TabletError> {
        self.call("trim", move |engine| {
            let step = step.clone();
            Box::pin(async move { engine.trim_local(step).await })
        })
        .await
    }

    async fn sync(&self) -> Result<Applied, TabletError> {
        self.call("sync", |engine| Box::pin(async move { engine.sync().await })).await
    }

    async fn stats(&self) -> Result<TabletStats, TabletError> {
        self.call("stats", |engine| Box::pin(async move { engine.stats().await })).await
    }
}
