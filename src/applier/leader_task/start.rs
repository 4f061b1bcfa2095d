//! Starts the transaction leader of an applier: takes over the transaction log, and starts the
//! leader's task, the log thread, and an executor for each replica tablet.

use super::log_stall::LogStall;
use super::log_thread::{self, LogCommand, LogEvent};
use super::probes::Probes;
use super::recovery::{self, Succession};
use super::replay::{RecoveryError, ReplayedLog};
use super::snapshots::SnapshotSchedule;
use super::task::{LeaderTask, Outbox};
use super::wait_meter::WaitMeter;
use crate::exit::ExitReason;
use crate::host::Host;
use crate::inspector::LeaderView;
use crate::leader::{LeaderCommand, LeaderHandle};
use crate::limits::{DOUBTFUL_LISTED, LEADER_INPUTS};
use crate::local::{LocalShared, LocalTables};
use crate::pace::SharedPace;
use crate::positions;
use crate::pull::StreamContext;
use crate::read_state::{FinishedCounts, PullerStates, ReadState};
use crate::reader::Reader;
use crate::tablets::{ApplyQueue, Executor, Tablet, Tablets};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{Instrument, warn};
use untorn_api::direct_copy::LostCopies;
use untorn_api::tablet::TabletLeader;
use untorn_api::txn_log::{Opened, TransactionLog};
use untorn_core::coordinator::{Coordinator, LocalSettings, Settings};
use untorn_core::problem::Problem;
use untorn_core::record::HybridTime;
use untorn_core::router::Router;

/// Why an applier could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log could not be taken over.
    #[error("the transaction log: {0}")]
    Recovery(#[from] RecoveryError),
    /// The log was created with a different configuration. The message says what differs and how to
    /// fix it.
    #[error("{0}")]
    Configuration(String),
    /// The configuration lacks a source server that nobody has asked to remove.
    #[error("{0}")]
    MissingSource(Problem),
    /// The log and the replica's tablets do not belong together.
    #[error("{what}; {remedy}")]
    OtherLog { what: String, remedy: &'static str },
    /// Heartbeats cannot be written to a shared log.
    #[error("could not write heartbeats to the transaction log: {0}")]
    Heartbeat(String),
    /// This daemon must not take over the shared log yet. The message says why.
    #[error("{0}")]
    NotYet(String),
    /// The sources of a new term could not be set up.
    #[error("{0}")]
    Sources(String),
    /// The log thread could not be started.
    #[error("could not start the transaction log thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// The tasks of a transaction leader that runs in this process. Dropping it aborts them.
pub(crate) struct LocalLeader {
    pub(crate) view: LeaderView,
    pub(crate) executors: JoinSet<Result<(), ExitReason>>,
    /// The leader's task. It is the only member of the set, which aborts it on drop.
    pub(crate) task: JoinSet<ExitReason>,
    /// The tablets' background work, and the log if it runs as a task. They stop with the applier.
    #[expect(dead_code, reason = "dropping the applier aborts these tasks")]
    background: JoinSet<()>,
}

impl LocalLeader {
    /// Takes over the transaction log and starts the leader's tasks.
    pub(crate) async fn start(
        host: &Host,
        log: Box<dyn TransactionLog>,
        settings: Settings,
        succession: Option<Box<Succession>>,
        tablets: &Tablets,
        streams: &[Arc<StreamContext>],
        owner: &str,
    ) -> Result<Self, StartError> {
        let mut background = JoinSet::new();
        let entry_overhead = log.entry_overhead();
        let local_settings = settings.local.clone();
        let pace = Arc::new(SharedPace::new(settings.batch_interval));
        let OwnedLog { recovered, commands, events, stall } =
            take_over(host, log, settings, succession, owner, &mut background).await?;
        let snapshots =
            SnapshotSchedule::new(host.snapshot_after_bytes, entry_overhead, &recovered);

        // Record the new owner, and reconcile the log with the configuration. The resulting entries
        // are appended once the leader's task runs.
        let ReplayedLog { mut coordinator, opened: Opened { epoch, log_id, .. }, .. } = recovered;
        let now = host.clock.now();
        coordinator
            .handle_opened(now, epoch, owner, &tablets.partitioning())
            .map_err(|mismatch| StartError::Configuration(mismatch.to_string()))?;
        remove_unconfigured_streams(&mut coordinator, streams, now)?;

        let (sender, inputs) = mpsc::channel(LEADER_INPUTS);
        let leader = LeaderHandle::new(sender, Arc::clone(&pace));
        let mut executors = JoinSet::new();
        let mut outboxes = BTreeMap::new();
        let mapped = tablets
            .resolve(coordinator.map())
            .map_err(|problem| StartError::Configuration(problem.to_string()))?;
        let local_shared = open_local_tables(local_settings, &coordinator, &log_id, host)?;
        let router = Router::new(coordinator.map().clone());

        // Start each replica tablet's tasks. Their commands wait in the channel until the leader's
        // task starts.
        for (index, tablet) in mapped.iter().cloned().enumerate() {
            let span = tablet.span();
            prepare_tablet(&tablet, &leader, &mut background);
            // Clients of a PostgreSQL replica wait for their writes there, not at the daemon.
            if coordinator.is_read_directly() {
                let publish = positions::publish(
                    Arc::clone(&tablet.leader),
                    leader.clone(),
                    streams.to_vec(),
                );
                background.spawn(publish.instrument(span.clone()));
            }

            let queue = Arc::new(ApplyQueue::new(tablet.leader.concurrency()));
            outboxes.insert(tablet.id, Outbox { queue: Arc::clone(&queue), decisions: Vec::new() });
            let executor =
                Executor::new(tablet, queue, leader.clone(), &coordinator, &log_id, epoch, host);
            executors.spawn(executor.run(host.seed(index)).instrument(span));
        }

        // Start the leader's task, and keep the receiving ends of the state that it publishes.
        let all_queues: Vec<_> =
            outboxes.values().map(|outbox| Arc::clone(&outbox.queue)).collect();
        let (read_state_sender, read_state) = watch::channel(ReadState::default());
        let (pullers, pullers_view) = watch::channel(pullers_at_start(&coordinator, now));
        let finished = Arc::new(FinishedCounts::default());
        let leader_task = LeaderTask {
            inputs,
            log: commands,
            log_events: events,
            outboxes,
            probes: Probes::new(streams.to_vec(), leader.clone()),
            read_state: read_state_sender,
            pullers,
            clock: host.clock.clone(),
            owner: epoch,
            log_id,
            // The commit order is taken from the log, because a configuration without sources does
            // not determine it.
            commit_order: coordinator.state().commits.commit_order,
            is_a_source: !coordinator.is_read_directly(),
            coordinator,
            local: Arc::clone(&local_shared),
            accepts_new_streams: streams.is_empty(),
            waiting: BTreeMap::new(),
            appending_bytes: None,
            pace,
            append_at: None,
            snapshots,
            wait_meter: WaitMeter::new(),
            marker_errors: Default::default(),
            flush_waiters: Vec::new(),
            to_check: BTreeMap::new(),
            finished: Arc::clone(&finished),
        };

        let mut task = JoinSet::new();
        task.spawn(leader_task.run());

        let reader = Reader {
            read_state,
            tablets: tablets.clone(),
            queues: all_queues[..].into(),
            catalog_changed_at: watch::Sender::new(host.clock.now()),
        };
        let view = LeaderView {
            local: LocalTables::new(local_shared, leader.clone(), reader.clone(), router, mapped),
            leader,
            reader,
            pullers: pullers_view,
            epoch,
            queues: all_queues,
            finished,
            log_stall: stall,
            cut_lock: Arc::default(),
            staging_waiver: Arc::default(),
            differing_keys: Arc::default(),
        };
        Ok(Self { view, executors, task, background })
    }
}

/// Builds the state of the local tables, which fails if one has a type that is unknown here.
fn open_local_tables(
    settings: LocalSettings,
    coordinator: &Coordinator,
    log_id: &str,
    host: &Host,
) -> Result<Arc<LocalShared>, StartError> {
    match LocalShared::open(settings, coordinator.state(), log_id, &host.clock) {
        Ok(shared) => Ok(Arc::new(shared)),
        Err(error) => Err(StartError::Configuration(format!(
            "{error}; run the newer version of untorn that created it"
        ))),
    }
}

/// A transaction log that was taken over, and the channels to the thread that owns it.
struct OwnedLog {
    recovered: ReplayedLog,
    commands: mpsc::Sender<LogCommand>,
    events: mpsc::Receiver<LogEvent>,
    stall: Arc<LogStall>,
}

/// Recovers the log on the thread that owns it from then on. Unless `host.log_blocks` is set, a
/// task in `background` takes the place of that thread.
async fn take_over(
    host: &Host,
    mut log: Box<dyn TransactionLog>,
    settings: Settings,
    succession: Option<Box<Succession>>,
    owner: &str,
    background: &mut JoinSet<()>,
) -> Result<OwnedLog, StartError> {
    let (commands, next_commands) = mpsc::channel(4);
    let (events_out, events) = mpsc::channel(4);
    let (reply, recovered) = oneshot::channel();
    let owner = owner.to_owned();

    // This sender only serves to notice that the receiver of the events has been dropped.
    let listener = events_out.clone();
    let stall = Arc::new(LogStall::default());
    let thread_stall = Arc::clone(&stall);

    let own_log = async move {
        let result = recovery::recover(log.as_mut(), &owner, settings, succession).await;
        let epoch = result.as_ref().map(|recovered| recovered.opened.epoch).ok();
        let is_awaited = reply.send(result).is_ok();
        if is_awaited && let Some(epoch) = epoch {
            log_thread::run(log, epoch, next_commands, events_out, &thread_stall).await;
        }
    };

    // Stop when the applier is gone. Otherwise a process that outlives its applier would retry an
    // unresponsive log forever.
    let work = async move {
        tokio::select! {
            biased;
            () = Box::pin(own_log) => {}
            () = listener.closed() => {}
        }
    };
    if host.log_blocks {
        // The log's methods are async but may block, so the thread gets a runtime of its own.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("log".into()).spawn(move || runtime.block_on(work))?;
    } else {
        background.spawn(work);
    }

    let recovered =
        recovered.await.map_err(|_| std::io::Error::other("it exited before opening the log"))?;
    Ok(OwnedLog { recovered: recovered?, commands, events, stall })
}

/// Removes streams that are no longer in the configuration from the transaction log. If the
/// configuration has no streams, nothing is removed: either pullers in other processes name them,
/// or there are none.
fn remove_unconfigured_streams(
    coordinator: &mut Coordinator,
    streams: &[Arc<StreamContext>],
    now: HybridTime,
) -> Result<(), StartError> {
    let names: Vec<&str> = streams.iter().map(|context| context.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    if let Some(problem) = coordinator.missing_source(&names) {
        return Err(StartError::MissingSource(problem));
    }
    let rows =
        if coordinator.is_read_directly() { "remain unchanged" } else { "are no longer visible" };

    // A removed server will never send its remaining branches. Name the transactions that may be
    // affected while its stream is still in the state.
    for (stream, name) in coordinator.unconfigured(&names) {
        for transaction in coordinator.state().may_lack_branch(stream).take(DOUBTFUL_LISTED) {
            warn!(
                stream = name,
                transaction = %transaction.source,
                "a transaction is applied without any part that the removed server has not sent"
            );
        }
    }

    for removed in coordinator.handle_configured(now, &names) {
        warn!(
            stream = removed,
            "this source tablet is no longer in the configuration: its rows {rows}. Its slot \
             retains WAL on its server until you drop it (pg_drop_replication_slot)"
        );
    }
    Ok(())
}

/// Connects a replica tablet to the transaction log and starts its background tasks.
fn prepare_tablet(tablet: &Tablet, leader: &LeaderHandle, background: &mut JoinSet<()>) {
    tablet.leader.set_joint_commit_log(Arc::new(leader.clone()));

    let worker = Arc::clone(&tablet.leader);
    background.spawn(async move { worker.run_background_work().await }.instrument(tablet.span()));
    let recopy = copy_emptied(Arc::clone(&tablet.leader), leader.clone());
    background.spawn(recopy.instrument(tablet.span()));
}

/// Returns the initial puller states, as if every stream had just sent a heartbeat.
///
/// That gives a stream's owner time to reach the new leader before a displaced puller may take the
/// stream back. It also makes a stream's lag count from now if its puller is gone.
fn pullers_at_start(coordinator: &Coordinator, now: HybridTime) -> PullerStates {
    let live = coordinator.state().commits.streams.iter().filter(|stream| !stream.left);
    let responded_at: BTreeMap<_, _> = live.map(|stream| (stream.stream, now)).collect();
    PullerStates { heartbeat_at: responded_at.clone(), responded_at, ..PullerStates::default() }
}

/// Requests new copies of tables that a crash of the replica server emptied. Runs for as long as it
/// is polled.
async fn copy_emptied(tablet: Arc<dyn TabletLeader>, leader: LeaderHandle) {
    tokio::join!(recopy_unlogged_tables(&*tablet, &leader), repeat_lost_copies(&*tablet, &leader));
}

/// Requests one copy of each UNLOGGED table that the replica reports as emptied.
async fn recopy_unlogged_tables(tablet: &dyn TabletLeader, leader: &LeaderHandle) {
    let mut known = Vec::new();
    loop {
        let emptied = tablet.wait_for_emptied_change(&known).await;

        // A table can stay in the list over several changes, and must be requested only once.
        for table in emptied.iter().filter(|table| !known.contains(table)) {
            recopy(leader, table).await;
        }
        known = emptied;
    }
}

/// Tells the leader once about each table that the replica needs again. The replica logs the cause.
async fn repeat_lost_copies(tablet: &dyn TabletLeader, leader: &LeaderHandle) {
    let Some(mut updates) = tablet.direct_copies().map(|direct| direct.lost()) else { return };
    let mut known = LostCopies::new();
    while let Ok(lost) = updates.wait_for(|lost| *lost != known).await.map(|lost| lost.clone()) {
        for (table, position) in lost.difference(&known).cloned() {
            leader
                .update(move |coordinator, now| coordinator.handle_lost_copy(now, &table, position))
                .await
                .ok();
        }
        known = lost;
    }
}

/// Requests a copy of an emptied table from all servers, and logs the result.
async fn recopy(leader: &LeaderHandle, table: &str) {
    let reason = Some("a crash of the replica server emptied it");
    let request = |reply| LeaderCommand::Recopy {
        stream: None,
        table: Some(table.to_owned()),
        reason,
        reply,
    };
    match leader.request(request).await {
        Ok(Ok(_)) => warn!(
            table,
            "a crash of the replica server emptied this UNLOGGED table; copying it again"
        ),
        Ok(Err(why)) => {
            warn!(
                table,
                why,
                "a crash of the replica server emptied this table, and it cannot be copied again"
            )
        }
        // The leader has stopped, and the next one finds the table again.
        Err(_) => {}
    }
}
