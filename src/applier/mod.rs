//! The runtime: the async shell around the pure machines. It moves bytes, runs outputs, and starts the tasks that
//! replicate.
//!
//! [`Applier::start`] composes it: the task that owns the transaction leader's machine, the thread that owns the log, an
//! executor for each replica tablet, a puller for each stream. All of them belong to the [`Applier`] and end with it.

mod backup_cut;
mod exit;
mod host;
mod inspector;
pub mod leader;
mod leader_task;
pub mod local;
mod positions;
mod pull;
mod read_state;
mod reader;
mod refusals;
mod scan_at;
mod table_check;
mod tablets;

pub use backup_cut::{BackupCut, ServerCut};
pub use exit::ExitReason;
pub use host::{Clock, Host};
pub use inspector::Inspector;
pub use leader::LeaderHandle;
pub use leader_task::{LogFold, RecoveryError, StartError, Succession};
#[cfg(feature = "surfaces")]
pub(crate) use leader_task::{Seal, recover};
pub use pull::{CopyOptions, CopyProgress, StreamProgress};
pub use read_state::{ReadState, SchemaVersions};
pub use reader::{NotReady, Reader, TableScan};
pub use refusals::{Retried, Skipped, TransactionName};
pub use scan_at::ScanAt;
pub use table_check::{StreamCheck, TableCheck, TableChecks};
pub use tablets::{Hold, NamedTablet, Tablets};

use crate::coordinator::{Settings, StreamPhase};
use crate::limits::APPLIER_DRAIN_MS;
use crate::source::Source;
use crate::txn_log::TransactionLog;
use leader::{LeaderCommand, TransactionLeader};
use leader_task::LocalLeader;
use pull::{ApplyBacklog, Copier, Puller, SharedBudget, StreamContext, Streams, drain_requested};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};

/// Who owns the transaction records.
pub enum Leadership {
    /// This process, by this log.
    Here {
        /// The log, not open yet.
        log: Box<dyn TransactionLog>,
        /// How transactions are decided.
        settings: Settings,
    },
    /// This process, by a shared log whose last owner may still live.
    Elected {
        log: Box<dyn TransactionLog>,
        settings: Settings,
        succession: Box<Succession>,
    },
    Elsewhere(Arc<dyn TransactionLeader>),
}

/// What an applier is made of.
pub struct Components {
    /// Who owns the transaction records.
    pub leadership: Leadership,
    pub tablets: Tablets,
    /// The source's tablets. A leader asks their servers even when others pull them.
    pub sources: Vec<Arc<dyn Source>>,
    /// The streams that this process pulls, by name; `None` is all of them.
    pub pull: Option<Vec<String>>,
    /// How tables are copied.
    pub copy: CopyOptions,
    /// Bytes of records that may be on their way, over all streams.
    pub memory_budget: usize,
    /// This process, for people.
    pub owner: String,
}

/// A running applier. Dropping it ends all of its tasks at once, as a crash would; see [`Applier::drain`].
pub struct Applier {
    leader: Arc<dyn TransactionLeader>,
    local_leader: Option<LocalLeader>,
    inspector: Inspector,
    draining: watch::Sender<bool>,
    pullers: JoinSet<Result<(), ExitReason>>,
}

impl Applier {
    /// Starts an applier; answers once the log is taken over and everything runs. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(components: Components) -> Result<Self, StartError> {
        Self::start_on(Host::default(), components).await
    }

    /// As [`Applier::start`], on this machine.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_on(host: Host, components: Components) -> Result<Self, StartError> {
        let Components { leadership, tablets, sources, pull, copy, memory_budget, owner } = components;
        let streams: Vec<_> = sources.into_iter().map(|source| Arc::new(StreamContext::new(source))).collect();
        let has_rivals = matches!(leadership, Leadership::Elected { .. });
        let start = |log, settings, succession| {
            LocalLeader::start(&host, log, settings, succession, &tablets, &streams, &owner)
        };
        let here =
            |local: LocalLeader| (Arc::new(local.view.leader.clone()) as Arc<dyn TransactionLeader>, Some(local));
        let (leader, local_leader) = match leadership {
            Leadership::Elsewhere(leader) => (leader, None),
            Leadership::Here { log, settings } => here(start(log, settings, None).await?),
            Leadership::Elected { log, settings, succession } => here(start(log, settings, Some(succession)).await?),
        };
        let (draining, drain) = watch::channel(false);
        let budget = Arc::new(SharedBudget::new(memory_budget, streams.len()));
        let backlog = ApplyBacklog::of(local_leader.as_ref().map_or(&[], |local_leader| &local_leader.queues));
        let all_streams = Streams::new(&streams);
        let mut pullers = JoinSet::new();
        let pulled = |context: &StreamContext| pull.as_ref().is_none_or(|pull| pull.contains(&context.name));
        for (index, context) in streams.iter().enumerate().filter(|(_, context)| pulled(context)) {
            let puller = Puller {
                context: Arc::clone(context),
                index,
                leader: Arc::clone(&leader),
                tablets: tablets.clone(),
                budget: Arc::clone(&budget),
                backlog: Arc::clone(&backlog),
                draining: drain.clone(),
                puller: owner.clone(),
                clock: host.clock.clone(),
                has_rivals,
            };
            pullers.spawn(puller.clone().run(host.seed(index)));
            pullers.spawn(Copier::beside(&puller, copy).run(host.seed(index)));
            pullers.spawn(pull_adopted(puller, all_streams.clone(), copy, host.seed(index)));
        }
        let (checks, table_checks) = watch::channel(TableChecks::default());
        let inspector = Inspector {
            table_checks,
            local_leader: local_leader.as_ref().map(|local_leader| local_leader.view.clone()),
            streams: all_streams,
            budget,
            clock: host.clock,
        };
        if let Some(view) =
            inspector.local_leader.clone().filter(|_| streams.iter().any(|stream| stream.source.tables().is_some()))
        {
            let (checker, mut drain) =
                (table_check::TableChecker::new(view, streams, inspector.clock.clone(), checks), drain);
            pullers.spawn(async move {
                tokio::select! {
                    () = checker.run() => Ok(()),
                    () = drain_requested(&mut drain) => Ok(()),
                }
            });
        }
        Ok(Self { leader, local_leader, inspector, draining, pullers })
    }

    /// The transaction leader that this applier's pullers report to, to be served to others.
    #[must_use]
    pub fn leader(&self) -> Arc<dyn TransactionLeader> {
        Arc::clone(&self.leader)
    }

    /// What this applier can be asked.
    #[must_use]
    pub fn inspector(&self) -> Inspector {
        self.inspector.clone()
    }

    /// Reads of the replica; `None` where another process leads.
    #[must_use]
    pub fn reader(&self) -> Option<Reader> {
        self.inspector.reader()
    }
    /// Waits until the applier ends by itself, and says why.
    pub async fn wait(&mut self) -> ExitReason {
        let Some(local_leader) = &mut self.local_leader else { return first_end(&mut self.pullers).await };
        tokio::select! {
            biased;
            ended = local_leader.task.join_next() => match ended {
                Some(ended) => ended.unwrap_or_else(panicked),
                None => ExitReason::Failed("the transaction leader has ended".into()),
            },
            ended = first_end(&mut local_leader.executors) => ended,
            ended = first_end(&mut self.pullers) => ended,
        }
    }

    /// Pulls no more, and ends once everything that is on its way has arrived: stored, reported, decided as far as can
    /// be, applied, and durable. What is not drained in time is resumed at the next start.
    pub async fn drain(mut self) -> ExitReason {
        let late = |what: &str| ExitReason::NotDrained(what.to_owned());
        let deadline = tokio::time::Instant::now() + Duration::from_millis(APPLIER_DRAIN_MS);
        self.draining.send_replace(true);
        match tokio::time::timeout_at(deadline, all(&mut self.pullers)).await {
            Ok(Ok(())) => {}
            Ok(Err(ended)) => return ended,
            Err(_) => return late("a stream's last batch"),
        }
        let Some(mut local_leader) = self.local_leader.take() else { return ExitReason::Drained };
        // Everything said so far is in the log, and handed to the tablets' queues, before they are closed. Pullers elsewhere go
        // on, and the log may be away.
        if tokio::time::timeout_at(deadline, local_leader.view.leader.settle()).await.is_err() {
            return late("the log's last entries");
        }
        local_leader.queues.iter().for_each(|queue| queue.close());
        match tokio::time::timeout_at(deadline, all(&mut local_leader.executors)).await {
            Ok(Ok(())) => {}
            Ok(Err(ended)) => return ended,
            Err(_) => return late("a replica tablet's last decisions"),
        }
        local_leader.view.leader.send(LeaderCommand::Stop).await;
        match tokio::time::timeout_at(deadline, local_leader.task.join_next()).await {
            Ok(Some(ended)) => ended.unwrap_or_else(panicked),
            Ok(None) => ExitReason::Drained,
            Err(_) => late("the log's last entry"),
        }
    }
}

/// Pulls the streams that came from a stream of the configuration, each until it is finished.
async fn pull_adopted(root: Puller, streams: Streams, copy: CopyOptions, seed: u64) -> Result<(), ExitReason> {
    let (mut terms, mut draining, mut tasks) = (root.context.terms.subscribe(), root.draining.clone(), JoinSet::new());
    loop {
        let names = terms.borrow_and_update().adopted.clone();
        let new = names.iter().filter(|name| streams.named(name).is_none());
        for source in new.filter_map(|name| root.context.source.adopted(name)) {
            let (context, streams) = (Arc::new(StreamContext::new(source)), streams.clone());
            let index = streams.add(Arc::clone(&context));
            root.budget.admit(index);
            let puller = Puller { context: Arc::clone(&context), index, ..root.clone() };
            let (copier, seed) = (Copier::beside(&puller, copy), seed.wrapping_add(index as u64));
            tasks.spawn(async move {
                let ended = tokio::select! {
                    ended = Box::pin(puller.run(seed)) => ended,
                    Err(ended) = Box::pin(copier.run(seed)) => Err(ended),
                    () = context.until(|terms| terms.phase == StreamPhase::Finished) => Ok(()),
                };
                streams.remove(index);
                ended
            });
        }
        tokio::select! {
            biased;
            () = drain_requested(&mut draining) => return all(&mut tasks).await,
            ended = first_end(&mut tasks) => return Err(ended),
            _ = terms.changed() => {}
        }
    }
}

/// The first end that ends the applier. Tasks that ended because they were done do not.
async fn first_end(tasks: &mut JoinSet<Result<(), ExitReason>>) -> ExitReason {
    while let Some(ended) = tasks.join_next().await {
        match ended {
            Ok(Ok(())) => {}
            Ok(Err(ended)) => return ended,
            Err(error) => return panicked(error),
        }
    }
    std::future::pending().await
}

/// Waits until all have ended.
async fn all(tasks: &mut JoinSet<Result<(), ExitReason>>) -> Result<(), ExitReason> {
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap_or_else(|error| Err(panicked(error)))?;
    }
    Ok(())
}

fn panicked(error: JoinError) -> ExitReason {
    ExitReason::Failed(format!("a task failed: {error}"))
}
