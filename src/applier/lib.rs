//! The applier: the async shell around the state machines of `untorn-core`. It performs their I/O,
//! executes their outputs, and starts the replication tasks.
//!
//! [`Applier::start`] starts the task that owns the coordinator, the thread that owns the
//! transaction log, an executor for each replica tablet, and a puller for each stream. The
//! [`Applier`] owns all of them, and they stop with it.
//!
//! A stream's tasks run in the tracing span `source{stream=…}`, and a replica tablet's in
//! `replica{tablet=…}`, so that events from other crates identify them too. The spans have the
//! level `ERROR`, so that they are enabled with any event. An event with its own `stream` or
//! `tablet` field is logged with `parent: None`, so that the name is not printed twice.
//!
//! **Owns** these tasks, the gRPC service for remote pullers ([`leader`]), reads of the replica at
//! a read point ([`Reader`]), and transactions on [`local`] tables.
//!
//! **Uses** `untorn-core`, `untorn-follow`, and the traits of `untorn-api`. It does not know which
//! source, replica or transaction log is behind them, so the simulator can substitute its own.

mod activity;
mod backup_cut;
mod exit;
mod first_rows;
mod host;
mod inspector;
pub mod leader;
mod leader_task;
pub mod limits;
pub mod local;
mod pace;
mod positions;
mod promotion;
mod pull;
mod read_state;
mod reader;
mod recopy;
mod refusals;
mod scan_at;
mod schema_driver;
mod staging_limit;
mod table_check;
mod tablets;

pub use backup_cut::{BackupCut, CutError, ServerCut};
pub use exit::ExitReason;
pub use host::{Clock, Host};
pub use inspector::{Inspector, NotLeader};
pub use leader::LeaderHandle;
pub use leader_task::{MovedEntry, recover};
pub use leader_task::{RecoveryError, ReplayedLog, StartError, Succession};
pub use positions::WaitError;
pub use pull::{CopyOptions, CopyProgress, RetentionGauges, StreamProgress};
pub use read_state::{ReadState, SchemaVersions};
pub use reader::{NotReady, Reader, TableScan};
pub use refusals::{Retried, SkipError, Skipped, TransactionName};
pub use scan_at::{ParseScanAtError, ScanAt};
pub use table_check::{StreamCheck, TableCheck, TableChecks};
pub use tablets::{ApplyFailure, NamedTablet, Tablets};

use crate::limits::APPLIER_DRAIN_MS;
use crate::pace::SharedPace;
use futures::FutureExt;
use futures::future::BoxFuture;
use leader::LeaderCommand;
use leader_task::LocalLeader;
use pull::{ApplyBacklog, Copier, Puller, SharedBudget, StreamContext, Streams, drain_requested};
use std::sync::Arc;
use std::time::Duration;
use table_check::TableChecker;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tracing::Instrument;
use untorn_api::leader::TransactionLeader;
use untorn_api::source::Source;
use untorn_api::txn_log::TransactionLog;
use untorn_core::coordinator::{Settings, StreamLifecycle};
use untorn_core::limits::BUILT_IN_BATCH_INTERVAL;

/// Which process is the transaction leader.
pub enum Leadership {
    /// This process leads, using this transaction log.
    Local {
        /// The transaction log, not yet opened.
        log: Box<dyn TransactionLog>,
        /// How transactions are decided.
        settings: Settings,
    },
    /// This process leads, using a shared log whose previous owner may still be running.
    Elected { log: Box<dyn TransactionLog>, settings: Settings, succession: Box<Succession> },
    /// Another process leads.
    Remote(Arc<dyn TransactionLeader>),
}

impl Leadership {
    /// Returns the leader that pullers report to. If that is this process, starts its tasks and
    /// returns them too.
    async fn start(
        self,
        host: &Host,
        tablets: &Tablets,
        streams: &[Arc<StreamContext>],
        owner: &str,
    ) -> Result<(Arc<dyn TransactionLeader>, Option<LocalLeader>), StartError> {
        let (log, settings, succession) = match self {
            Self::Remote(leader) => return Ok((leader, None)),
            Self::Local { log, settings } => (log, settings, None),
            Self::Elected { log, settings, succession } => (log, settings, Some(succession)),
        };
        let local =
            LocalLeader::start(host, log, settings, succession, tablets, streams, owner).await?;
        Ok((Arc::new(local.view.leader.clone()), Some(local)))
    }
}

/// Everything that is needed to start an applier.
pub struct Components {
    pub leadership: Leadership,
    pub tablets: Tablets,
    /// The source tablets. The leader queries their servers even if other processes pull them.
    pub sources: Vec<Arc<dyn Source>>,
    /// The names of the streams that this process pulls; `None` means all.
    pub pull: Option<Vec<String>>,
    /// How tables are copied.
    pub copy: CopyOptions,
    /// Maximum bytes of records in flight, across all streams.
    pub memory_budget: usize,
    /// A human-readable name of this process.
    pub owner: String,
}

/// A running applier. Dropping it aborts all its tasks at once, like a crash; see
/// [`Applier::drain`] for a clean shutdown.
pub struct Applier {
    /// The leader that the pullers report to, in this process or another.
    leader: Arc<dyn TransactionLeader>,
    /// The leader's tasks; `None` if another process leads.
    local_leader: Option<LocalLeader>,
    inspector: Inspector,
    /// Set to `true` to ask the tasks in `pullers` to finish.
    draining: watch::Sender<bool>,
    /// The pullers, the copiers and the table checker.
    pullers: JoinSet<Result<(), ExitReason>>,
}

impl Applier {
    /// Starts an applier, and returns once it has taken over the transaction log and all tasks are
    /// running. Must be called within a tokio runtime.
    pub async fn start(components: Components) -> Result<Self, StartError> {
        Self::start_on(Host::default(), components).await
    }

    /// Like [`Applier::start`], on the given host.
    pub fn start_on(
        host: Host,
        components: Components,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let Components { leadership, tablets, sources, pull, copy, memory_budget, owner } =
                components;
            let streams: Vec<_> =
                sources.into_iter().map(|source| Arc::new(StreamContext::new(source))).collect();
            let has_shared_log = matches!(leadership, Leadership::Elected { .. });
            let (leader, local_leader) =
                leadership.start(&host, &tablets, &streams, &owner).await?;

            let (draining, drain) = watch::channel(false);
            let budget = Arc::new(SharedBudget::new(memory_budget, streams.len()));
            let backlog = ApplyBacklog::of(
                local_leader.as_ref().map_or(&[], |local_leader| &local_leader.view.queues),
            );
            let pace = match &local_leader {
                Some(local_leader) => Arc::clone(&local_leader.view.leader.pace),
                None => Arc::new(SharedPace::new(BUILT_IN_BATCH_INTERVAL)),
            };
            let all_streams = Streams::new(&streams);

            // Checking tables needs the catalog of a PostgreSQL source, and the coordinator's state.
            let has_postgres_source = streams.iter().any(|stream| stream.source.tables().is_some());
            let checked = local_leader
                .as_ref()
                .map(|local| local.view.clone())
                .filter(|_| has_postgres_source);
            let is_pulled_here = |stream: &Arc<StreamContext>| {
                pull.as_ref().is_none_or(|names| names.contains(&stream.name))
            };
            let may_poll = {
                let pulls_all_streams = streams.iter().all(is_pulled_here);
                let view = checked.clone();
                let streams = streams.clone();
                async move {
                    if pulls_all_streams && let Some(view) = view {
                        first_rows::until_applied(&view, &streams).await;
                    }
                }
                .boxed()
                .shared()
            };

            // Each stream gets a puller, a copier, and a task that starts both for any further streams
            // that its CDC service announces.
            let mut pullers = JoinSet::new();
            for (index, context) in streams.iter().enumerate() {
                if !is_pulled_here(context) {
                    continue;
                }

                let puller = Puller {
                    context: Arc::clone(context),
                    index,
                    leader: Arc::clone(&leader),
                    tablets: tablets.clone(),
                    budget: Arc::clone(&budget),
                    backlog: Arc::clone(&backlog),
                    pace: Arc::clone(&pace),
                    may_poll: may_poll.clone(),
                    draining: drain.clone(),
                    puller: owner.clone(),
                    clock: host.clock.clone(),
                    has_shared_log,
                };

                let seed = host.seed(index);
                pullers.spawn(puller.clone().run(seed).instrument(context.span()));
                pullers
                    .spawn(Copier::for_puller(&puller, copy).run(seed).instrument(context.span()));
                pullers.spawn(pull_adopted(puller, all_streams.clone(), copy, seed));
            }

            let (checks, table_checks) = watch::channel(TableChecks::default());
            let inspector = Inspector {
                table_checks,
                local_leader: local_leader.as_ref().map(|local_leader| local_leader.view.clone()),
                streams: all_streams,
                budget,
                clock: host.clock,
            };

            if let Some(view) = inspector.local_leader.clone() {
                pullers.spawn(limit_staging(view, inspector.streams.clone(), drain.clone()));
            }

            if let Some(view) = checked {
                let checker = TableChecker::new(view, streams, inspector.clock.clone(), checks);
                pullers.spawn(run_checks(checker, inspector.clone(), may_poll, drain));
            } else if let Some(view) = inspector.local_leader.clone()
                && view.reader.replica_schema().is_some()
            {
                pullers.spawn(guard_tables(view, checks, drain));
            }
            Ok(Self { leader, local_leader, inspector, draining, pullers })
        })
    }

    /// Returns the transaction leader that this applier's pullers report to, so that it can be
    /// served to other processes.
    #[must_use]
    pub fn leader(&self) -> Arc<dyn TransactionLeader> {
        Arc::clone(&self.leader)
    }

    /// Returns a handle for querying this applier.
    #[must_use]
    pub fn inspector(&self) -> Inspector {
        self.inspector.clone()
    }

    /// Returns a reader of the replica, or `None` if another process leads.
    #[must_use]
    pub fn reader(&self) -> Option<Reader> {
        self.inspector.reader()
    }

    /// Waits until the applier exits by itself, and returns the reason.
    pub async fn wait(&mut self) -> ExitReason {
        let Some(local_leader) = &mut self.local_leader else {
            return first_failure(&mut self.pullers).await;
        };
        tokio::select! {
            biased;
            exit = local_leader.task.join_next() => match exit {
                Some(exit) => exit.unwrap_or_else(panicked),
                None => ExitReason::Failed("the transaction leader has exited".into()),
            },
            exit = first_failure(&mut local_leader.executors) => exit,
            exit = first_failure(&mut self.pullers) => exit,
        }
    }

    /// Stops pulling, and returns once everything in flight is stored, reported, decided as far as
    /// possible, applied, and durable. Work that is not drained in time is resumed at the next
    /// start.
    pub async fn drain(mut self) -> ExitReason {
        let timed_out = |what: &str| ExitReason::NotDrained(what.to_owned());
        let deadline = tokio::time::Instant::now() + Duration::from_millis(APPLIER_DRAIN_MS);
        // The tasks stop in the order in which records pass through them.
        self.draining.send_replace(true);
        match tokio::time::timeout_at(deadline, join_tasks(&mut self.pullers)).await {
            Ok(Ok(())) => {}
            Ok(Err(exit)) => return exit,
            Err(_) => return timed_out("a stream's last batch"),
        }

        let Some(mut local_leader) = self.local_leader.take() else { return ExitReason::Drained };
        // Everything reported so far must be in the transaction log and in the tablets' queues
        // before those are closed. This needs a timeout, because pullers in other processes keep
        // running and the log may be unreachable.
        if tokio::time::timeout_at(deadline, local_leader.view.leader.flush()).await.is_err() {
            return timed_out("the last transaction log entries");
        }

        for queue in &local_leader.view.queues {
            queue.close();
        }
        match tokio::time::timeout_at(deadline, join_tasks(&mut local_leader.executors)).await {
            Ok(Ok(())) => {}
            Ok(Err(exit)) => return exit,
            Err(_) => return timed_out("a replica tablet's last decisions"),
        }

        // The leader stops last, because the executors report their progress to it.
        local_leader.view.leader.send(LeaderCommand::Stop).await;
        match tokio::time::timeout_at(deadline, local_leader.task.join_next()).await {
            Ok(Some(exit)) => exit.unwrap_or_else(panicked),
            Ok(None) => ExitReason::Drained,
            Err(_) => timed_out("the last transaction log entry"),
        }
    }
}

/// Enforces the staging limit until a drain is requested.
async fn limit_staging(
    view: inspector::LeaderView,
    streams: Streams,
    mut draining: watch::Receiver<bool>,
) -> Result<(), ExitReason> {
    tokio::select! {
        biased;
        () = drain_requested(&mut draining) => Ok(()),
        // If the leader has exited, its own task reports why.
        _ = staging_limit::enforce(&view, &streams) => Ok(()),
    }
}

/// Makes a CDC source's tables at a PostgreSQL replica reject writes, until a drain is requested.
async fn guard_tables(
    view: inspector::LeaderView,
    checks: watch::Sender<TableChecks>,
    mut draining: watch::Receiver<bool>,
) -> Result<(), ExitReason> {
    tokio::select! {
        biased;
        () = drain_requested(&mut draining) => Ok(()),
        () = table_check::guard_known_tables(view, checks) => Ok(()),
    }
}

/// Checks the replica's tables and keeps it ready for a promotion, until a drain is requested.
async fn run_checks(
    checker: TableChecker,
    inspector: Inspector,
    may_poll: impl Future<Output = ()>,
    mut draining: watch::Receiver<bool>,
) -> Result<(), ExitReason> {
    tokio::select! {
        () = may_poll => {}
        () = drain_requested(&mut draining) => return Ok(()),
    }
    tokio::select! {
        () = checker.run() => Ok(()),
        () = inspector.watch_sequences() => Ok(()),
        () = inspector.keep_ready() => Ok(()),
        () = drain_requested(&mut draining) => Ok(()),
    }
}

/// Runs a puller and a copier for each stream that is adopted from `root`, until that stream is
/// finished.
///
/// An *adopted* stream is not in the configuration. A CDC service has announced it, for example
/// after splitting a tablet, and the leader lists it in the terms of a configured stream.
async fn pull_adopted(
    root: Puller,
    streams: Streams,
    copy: CopyOptions,
    seed: u64,
) -> Result<(), ExitReason> {
    let mut terms = root.context.terms.subscribe();
    let mut draining = root.draining.clone();
    let mut tasks = JoinSet::new();
    loop {
        let names = terms.borrow_and_update().adopted.clone();
        let new = names.iter().filter(|name| streams.named(name).is_none());
        for source in new.filter_map(|name| root.context.source.adopted_source(name)) {
            let context = Arc::new(StreamContext::new(source));
            let streams = streams.clone();
            let index = streams.add(Arc::clone(&context));
            root.budget.admit(index);
            let puller = Puller { context: Arc::clone(&context), index, ..root.clone() };
            let copier = Copier::for_puller(&puller, copy);
            let seed = seed.wrapping_add(index as u64);
            let span = context.span();
            let pull = async move {
                // The copier's branch matches only an error, because the stream must go on when the
                // copier has nothing more to do.
                let exit = tokio::select! {
                    exit = Box::pin(puller.run(seed)) => exit,
                    Err(exit) = Box::pin(copier.run(seed)) => Err(exit),
                    () = context.until(|terms| terms.phase == StreamLifecycle::Finished) => Ok(()),
                };
                streams.remove(index);
                exit
            };
            tasks.spawn(pull.instrument(span));
        }

        tokio::select! {
            biased;
            () = drain_requested(&mut draining) => return join_tasks(&mut tasks).await,
            exit = first_failure(&mut tasks) => return Err(exit),
            _ = terms.changed() => {}
        }
    }
}

/// Waits for the first task that fails, which ends the applier. Tasks that finish normally are
/// ignored.
async fn first_failure(tasks: &mut JoinSet<Result<(), ExitReason>>) -> ExitReason {
    while let Some(exit) = tasks.join_next().await {
        match exit {
            Ok(Ok(())) => {}
            Ok(Err(exit)) => return exit,
            Err(error) => return panicked(error),
        }
    }

    // No task has failed. Callers race this future against others, so it must not complete.
    std::future::pending().await
}

/// Waits until all tasks have finished, or one fails.
async fn join_tasks(tasks: &mut JoinSet<Result<(), ExitReason>>) -> Result<(), ExitReason> {
    while let Some(exit) = tasks.join_next().await {
        exit.unwrap_or_else(|error| Err(panicked(error)))?;
    }
    Ok(())
}

fn panicked(error: JoinError) -> ExitReason {
    ExitReason::Failed(format!("a task failed: {error}"))
}
