//! The part of an applier that owns the transaction records: it takes the log over, and starts the leader's task, the log's
//! thread, and an executor for each replica tablet.

use super::fold::{LogFold, RecoveryError};
use super::log_stall::LogStall;
use super::log_thread::{self, LogCommand, LogEvent};
use super::probes::Probes;
use super::recovery::{self, Succession};
use super::snapshots::SnapshotSchedule;
use super::task::LeaderTask;
use super::wait_meter::WaitMeter;
use crate::applier::exit::ExitReason;
use crate::applier::host::Host;
use crate::applier::inspector::LeaderView;
use crate::applier::leader::{LeaderCommand, LeaderHandle};
use crate::applier::local::{LocalBook, LocalTables};
use crate::applier::positions;
use crate::applier::pull::StreamContext;
use crate::applier::read_state::{FinishedCounts, PullerStates, ReadState};
use crate::applier::reader::Reader;
use crate::applier::tablets::{ApplyQueue, Executor, Tablets};
use crate::coordinator::{CommitOrder, Coordinator, Settings};
use crate::limits::LEADER_INPUTS;
use crate::record::HybridTime;
use crate::router::Router;
use crate::tablet::TabletLeader;
use crate::txn_log::{Opened, TransactionLog};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::warn;

/// Why an applier could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log could not be taken over.
    #[error("the transaction log: {0}")]
    Recovery(#[from] RecoveryError),
    /// The log was made with another configuration: the text says what differs and how to mend it.
    #[error("{0}")]
    Configuration(String),
    /// The log and the replica's tablets do not belong together.
    #[error("{what}; {remedy}")]
    OtherLog { what: String, remedy: &'static str },
    /// A shared log takes no heartbeats.
    #[error("heartbeats beside the transaction log: {0}")]
    Heartbeat(String),
    /// A daemon on a shared log must not take it yet, and why.
    #[error("{0}")]
    NotYet(String),
    /// The sources of a new term could not be set up.
    #[error("{0}")]
    Sources(String),
    /// The log's thread could not be started.
    #[error("the log's thread: {0}")]
    Thread(#[from] std::io::Error),
}

pub(crate) struct LocalLeader {
    pub(crate) view: LeaderView,
    pub(crate) queues: Vec<Arc<ApplyQueue>>,
    pub(crate) executors: JoinSet<Result<(), ExitReason>>,
    pub(crate) task: JoinSet<ExitReason>,
    /// What tablets do ahead, and the log, where it is a task: they end with the applier.
    #[expect(dead_code, reason = "held, so that dropping the applier ends them")]
    beside: JoinSet<()>,
}

impl LocalLeader {
    /// Takes the log over, and starts what a leader needs.
    pub(crate) async fn start(
        host: &Host,
        log: Box<dyn TransactionLog>,
        settings: Settings,
        succession: Option<Box<Succession>>,
        tablets: &Tablets,
        streams: &[Arc<StreamContext>],
        owner: &str,
    ) -> Result<Self, StartError> {
        let mut beside = JoinSet::new();
        let entry_overhead = log.entry_overhead();
        let local_settings = settings.local.clone();
        let OwnedLog { recovered, commands, events, stall } =
            take_over(host, log, settings, succession, owner, &mut beside).await?;
        let snapshots = SnapshotSchedule::new(host.snapshot_after_bytes, entry_overhead, &recovered);
        let LogFold { mut coordinator, opened: Opened { epoch, log_id, .. }, .. } = recovered;
        let now = host.clock.now();
        coordinator.handle_opened(now, epoch, owner, &tablets.cut()).map_err(StartError::Configuration)?;
        release_removed_streams(&mut coordinator, streams, now);
        let (sender, inputs) = mpsc::channel(LEADER_INPUTS);
        let leader = LeaderHandle::new(sender);
        let mut executors = JoinSet::new();
        let mut queues = BTreeMap::new();
        let mapped = tablets.of(coordinator.map()).map_err(|problem| StartError::Configuration(problem.to_string()))?;
        let book = LocalBook::open(local_settings, coordinator.state(), &log_id, &host.clock);
        let book = Arc::new(
            book.map_err(|error| StartError::Configuration(format!("{error}; run the newer untorn that made it")))?,
        );
        let router = Router::new(coordinator.map().clone());
        for (index, tablet) in mapped.iter().cloned().enumerate() {
            prepare_tablet(&tablet.leader, &coordinator, &leader, &mut beside);
            if coordinator.is_read_directly() {
                beside.spawn(positions::publish(Arc::clone(&tablet.leader), leader.clone(), streams.to_vec()));
            }
            let queue = Arc::new(ApplyQueue::default());
            queues.insert(tablet.id, (Arc::clone(&queue), Vec::new()));
            let executor = Executor::new(tablet, queue, leader.clone(), &coordinator, (&log_id, epoch), host);
            executors.spawn(executor.run(host.seed(index)));
        }
        let all_queues: Vec<_> = queues.values().map(|(queue, _)| Arc::clone(queue)).collect();
        let (shown, read_state) = watch::channel(ReadState::default());
        let (pullers, pullers_view) = watch::channel(pullers_at_start(&coordinator, now));
        let finished = Arc::new(FinishedCounts::default());
        let driver = LeaderTask {
            inputs,
            log: commands,
            log_events: events,
            queues,
            probes: Probes::new(streams.to_vec(), leader.clone()),
            shown,
            pullers,
            clock: host.clock.clone(),
            owner: epoch,
            log_id,
            // As the log says: without a source the configuration does not.
            commit_order: coordinator.state().commit_order,
            is_a_source: !coordinator.is_read_directly(),
            coordinator,
            local: Arc::clone(&book),
            joins: streams.is_empty(),
            waiting: BTreeMap::new(),
            in_flight: None,
            snapshots,
            wait_meter: WaitMeter::new(),
            marker_faults: Default::default(),
            settling: Vec::new(),
            to_check: BTreeMap::new(),
            finished: Arc::clone(&finished),
        };
        let mut task = JoinSet::new();
        task.spawn(driver.run());
        let reader = Reader { shown: read_state, tablets: tablets.clone(), queues: all_queues[..].into() };
        let view = LeaderView {
            local: LocalTables::new(book, leader.clone(), reader.clone(), router, mapped),
            leader,
            reader,
            pullers: pullers_view,
            epoch,
            queues: all_queues.clone(),
            finished,
            log_stall: stall,
            cutting: Arc::default(),
        };
        Ok(Self { view, queues: all_queues, executors, task, beside })
    }
}

/// A log that was taken over, and the way to the thread that owns it.
struct OwnedLog {
    recovered: LogFold,
    commands: mpsc::Sender<LogCommand>,
    events: mpsc::Receiver<LogEvent>,
    stall: Arc<LogStall>,
}

/// Recovers the log on the thread that owns it from then on; where its engine does not block, that is a task in `beside`.
async fn take_over(
    host: &Host,
    mut log: Box<dyn TransactionLog>,
    settings: Settings,
    succession: Option<Box<Succession>>,
    owner: &str,
    beside: &mut JoinSet<()>,
) -> Result<OwnedLog, StartError> {
    let (commands, next_commands) = mpsc::channel(4);
    let (events_out, events) = mpsc::channel(4);
    let (answer, recovered) = oneshot::channel();
    let owner = owner.to_owned();
    let listener = events_out.clone();
    let stall = Arc::new(LogStall::default());
    let noted = Arc::clone(&stall);
    let owning = async move {
        let result = recovery::recover(log.as_mut(), &owner, settings, succession).await;
        let epoch = result.as_ref().map(|recovered| recovered.opened.epoch).ok();
        if answer.send(result).is_ok()
            && let Some(epoch) = epoch
        {
            log_thread::run(log, epoch, next_commands, events_out, &noted).await;
        }
    };
    // A log that does not answer would be tried for ever, in a process that outlives its applier.
    let work = async move {
        tokio::select! {
            biased;
            () = Box::pin(owning) => {}
            () = listener.closed() => {}
        }
    };
    if host.log_blocks {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("log".into()).spawn(move || runtime.block_on(work))?;
    } else {
        beside.spawn(work);
    }
    let recovered = recovered.await.map_err(|_| std::io::Error::other("it ended before it had opened the log"))?;
    Ok(OwnedLog { recovered: recovered?, commands, events, stall })
}

/// Has the log forget streams that the configuration does not name any more. Without any, pullers elsewhere name the
/// streams, or there are none.
fn release_removed_streams(coordinator: &mut Coordinator, streams: &[Arc<StreamContext>], now: HybridTime) {
    let names: Vec<&str> = streams.iter().map(|context| context.name.as_str()).collect();
    if names.is_empty() {
        return;
    }
    let rows = if coordinator.is_read_directly() {
        "stay as they are until their tables are copied again"
    } else {
        "are not seen from here on"
    };
    for gone in coordinator.handle_configured(now, &names) {
        warn!(
            stream = gone,
            "the configuration does not name this source tablet any more: its rows {rows}, and what it had prepared is \
             discarded. Its slot stays on its server and keeps WAL there until somebody drops it (pg_drop_replication_slot)"
        );
    }
}

/// Gives a replica tablet its way to the log, and starts what it does beside taking decisions.
fn prepare_tablet(
    tablet: &Arc<dyn TabletLeader>,
    coordinator: &Coordinator,
    leader: &LeaderHandle,
    beside: &mut JoinSet<()>,
) {
    tablet.release_through(Arc::new(leader.clone()));
    let state = coordinator.state();
    if state.commit_order == CommitOrder::Ordered {
        let taking_part = state.streams.iter().filter(|stream| !stream.left);
        let names: Vec<_> = taking_part.map(|record| (record.stream, record.name.clone())).collect();
        tablet.name_streams(&names);
    }
    let ahead = Arc::clone(tablet);
    beside.spawn(async move { ahead.work_ahead().await });
    beside.spawn(copy_emptied(Arc::clone(tablet), leader.clone()));
}

/// Whoever pulls a stream elsewhere may be gone: it lags from here on, until its source answers. Nor may one that lost a
/// stream take it again before whoever has it has said so.
fn pullers_at_start(coordinator: &Coordinator, now: HybridTime) -> PullerStates {
    let live = coordinator.state().streams.iter().filter(|stream| !stream.left);
    let answered: BTreeMap<_, _> = live.map(|stream| (stream.stream, now)).collect();
    PullerStates { heard: answered.clone(), answered, ..PullerStates::default() }
}

/// Has tables copied again that a crash of the replica's server emptied, for as long as it is polled.
async fn copy_emptied(leader: Arc<dyn TabletLeader>, leader_handle: LeaderHandle) {
    let mut known = Vec::new();
    loop {
        let emptied = leader.other_emptied(&known).await;
        for table in emptied.iter().filter(|table| !known.contains(table)) {
            let asked = leader_handle
                .ask(|reply| LeaderCommand::Recopy { stream: None, table: Some(table.clone()), reply })
                .await;
            match asked {
                Ok(Ok(_)) => warn!(
                    table,
                    "a crash of the replica's server emptied this table, which is UNLOGGED there: it is copied again"
                ),
                Ok(Err(why)) => warn!(
                    table,
                    why, "a crash of the replica's server emptied this table, and it cannot be copied again"
                ),
                Err(_) => return,
            }
        }
        known = emptied;
    }
}
