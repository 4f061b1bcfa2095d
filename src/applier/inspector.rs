//! The interface for querying a running applier, which the admin API and the metrics use.
//!
//! The operator's commands are methods of [`Inspector`] too, in modules of their own: `backup_cut`,
//! `positions`, `promotion`, `recopy` and `refusals`.
//!
//! If another process is the transaction leader, an inspector knows only this process's own
//! streams. Methods that need the leader then return an error or an empty result.

use super::host::Clock;
use super::leader::{LeaderCommand, LeaderHandle};
use super::local::LocalTables;
use super::pull::{SharedBudget, StreamProgress, Streams};
use super::read_state::{FinishedCounts, PullerStates};
use super::reader::{NotReady, Reader};
use super::table_check::TableChecks;
use super::tablets::ApplyQueue;
use ::metrics::gauge;
use futures::stream::{FuturesOrdered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use untorn_api::leader::{LeaderError, StreamState};
use untorn_api::metrics::{
    BUDGET, BUDGET_FREE, BUDGET_USED, PROVISIONAL_BYTES, PROVISIONAL_OLDEST, PROVISIONAL_RECORDS,
    STREAM, STREAM_IN_WORK, TABLET, WITHDRAWN,
};
use untorn_api::source::Source;
use untorn_api::tablet::TabletStats;
use untorn_api::tablet::schema::ReplicaSchema;
use untorn_api::tablet::schema::{RowFindings, TableProblems};
use untorn_core::coordinator::{Coordinator, ReadPoint};
use untorn_core::local::{LocalError, Reason};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId};

/// How long a request for a tablet's statistics may take.
const STATS_DEADLINE: Duration = Duration::from_millis(500);
/// How long the status waits for them. A scrape waits for both, which must stay below a second.
const CONFLICTS_DEADLINE: Duration = Duration::from_millis(200);

/// Each tablet's [`TabletStats::differing_keys`] as of its last response, by its name.
type DifferingKeys = BTreeMap<String, Vec<(String, String)>>;

/// The error for a request that only the transaction leader's process can serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("another process is the leader; send the request there")]
pub struct NotLeader;

impl From<NotLeader> for Problem {
    fn from(error: NotLeader) -> Self {
        error.to_string().into()
    }
}

/// A handle for querying a running applier. Clones are cheap.
#[derive(Clone)]
pub struct Inspector {
    /// `None` if another process leads.
    pub(super) local_leader: Option<LeaderView>,
    pub(super) streams: Streams,
    pub(super) budget: Arc<SharedBudget>,
    pub(super) clock: Clock,
    pub(super) table_checks: watch::Receiver<TableChecks>,
}

/// The state that exists only in the process that is the transaction leader.
#[derive(Clone)]
pub(super) struct LeaderView {
    pub(super) leader: LeaderHandle,
    pub(super) reader: Reader,
    pub(super) local: LocalTables,
    pub(super) pullers: watch::Receiver<PullerStates>,
    /// The epoch under which this process owns the transaction log.
    pub(super) epoch: Epoch,
    /// The queue of decisions for each replica tablet.
    pub(super) queues: Vec<Arc<ApplyQueue>>,
    pub(super) finished: Arc<FinishedCounts>,
    pub(super) log_stall: Arc<super::leader_task::LogStall>,
    /// Locked while a backup cut is being taken.
    pub(super) cut_lock: Arc<tokio::sync::Mutex<()>>,
    /// Locked for reading by whoever needs the streams to continue beyond the staging limit.
    pub(super) staging_waiver: Arc<tokio::sync::RwLock<()>>,
    pub(super) differing_keys: Arc<parking_lot::Mutex<DifferingKeys>>,
}

impl Inspector {
    /// Returns the leader's state, if this process is the leader.
    pub(super) fn leader_view(&self) -> Result<&LeaderView, NotLeader> {
        self.local_leader.as_ref().ok_or(NotLeader)
    }

    /// Returns the replica tablets' queues, or none if another process leads.
    pub(super) fn apply_queues(&self) -> &[Arc<ApplyQueue>] {
        self.local_leader.as_ref().map_or(&[], |view| &view.queues)
    }

    pub(super) fn leader_handle(&self) -> Result<&LeaderHandle, LeaderError> {
        let remote = "it runs in another process; send the request there";
        let view = self.leader_view().map_err(|_| LeaderError::Unavailable(remote.into()))?;
        Ok(&view.leader)
    }

    /// Has the sources' tables checked now instead of at the next poll. Returns at once.
    ///
    /// The sources' WAL is then also flushed, so that `TableChecks::visible_as_of` covers
    /// asynchronous commits.
    pub fn request_check(&self) {
        if let Some(view) = &self.local_leader {
            view.leader.pace.activity.record();
        }
        for context in self.streams.iter() {
            context.request_check();
        }
    }

    /// Sleeps for `short`. While the leader is idle, it sleeps until that ends instead, but at most
    /// for `long`.
    pub async fn pause(&self, short: Duration, long: Duration) {
        match &self.local_leader {
            Some(view) => view.leader.pace.activity.pause(short, long).await,
            None => tokio::time::sleep(short).await,
        }
    }

    /// Returns a reader of the replica, or `None` if another process leads.
    #[must_use]
    pub fn reader(&self) -> Option<Reader> {
        self.local_leader.as_ref().map(|local_leader| local_leader.reader.clone())
    }

    /// Returns the interface for transactions over replicated and local tables.
    ///
    /// # Errors
    /// Another process leads, or the replica is a PostgreSQL server.
    pub fn local_tables(&self) -> Result<LocalTables, LocalError> {
        let view =
            self.leader_view().map_err(|error| Reason::Unavailable.error(error.to_string()))?;

        // Local tables need row versions, which only the built-in store keeps.
        match view.reader.tablets.named().iter().find(|tablet| !tablet.leader.keeps_versions()) {
            None => Ok(view.local.clone()),
            Some(server) => Err(Reason::PostgresReplica.error(format!(
                "the replica is the PostgreSQL server {}, which has its own tables; connect to it \
                 to query or create them",
                server.name
            ))),
        }
    }

    /// See [`LeaderHandle::readable_point`].
    pub async fn readable_point(
        &self,
        table: &str,
        at: ReadPoint,
        may_wait: bool,
    ) -> Result<ReadPoint, NotReady> {
        let view = self.local_leader.as_ref().ok_or(NotReady::Start)?;
        view.leader.readable_point(&view.reader, table, at, may_wait).await
    }

    /// Returns the epoch under which this process owns the transaction log, or `None` if another
    /// process leads.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        self.local_leader.as_ref().map(|local_leader| local_leader.epoch)
    }

    /// Returns how long the transaction log has accepted no writes, and why, if that is long enough
    /// to report.
    #[must_use]
    pub fn log_stall(&self) -> Option<(Duration, String)> {
        self.local_leader.as_ref()?.log_stall.current()
    }

    /// Runs a query on the coordinator, and passes it the current time.
    ///
    /// The query runs in the leader's task and so must be quick. It may see entries that are not
    /// durable yet.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator, HybridTime) -> T + Send + 'static,
    ) -> Result<T, LeaderError> {
        self.leader_handle()?.query(query).await
    }

    /// Waits until everything that earlier queries saw is durable in the transaction log.
    ///
    /// # Errors
    /// Another process leads, or the leader has exited.
    pub async fn flush_log(&self) -> Result<(), LeaderError> {
        let (reply, flushed) = tokio::sync::oneshot::channel();
        self.leader_handle()?.send(LeaderCommand::Flush { reply }).await;
        flushed.await.map_err(|_| LeaderError::Unavailable("it has exited".into()))
    }

    /// Returns the results of the last table check.
    #[must_use]
    pub fn table_checks(&self) -> TableChecks {
        self.table_checks.borrow().clone()
    }

    /// Returns the problems if a migration is missing at the replica, or if roles' privileges there
    /// differ from those at the sources.
    #[must_use]
    pub fn schema_problems(&self) -> Vec<Problem> {
        let leader = self.local_leader.as_ref();
        let follower = leader.and_then(|leader| leader.reader.replica_schema()?.follower());
        let Some(follower) = follower else { return Vec::new() };
        follower.access_problem().into_iter().chain(follower.migration_problem()).collect()
    }

    /// Returns how long a stream's server has had flushed changes that this process has not read.
    #[must_use]
    pub fn source_lag(&self, name: &str) -> Duration {
        match self.streams.named(name) {
            // The end of the backlog is set only once this process has opened the stream.
            Some(context) if context.progress().backlog_end > OpId::ZERO => context.source.lag(),
            _ => Duration::ZERO,
        }
    }

    /// Whether this stream's tables are checked, which is the case for a PostgreSQL source.
    #[must_use]
    pub fn checks_tables(&self, name: &str) -> bool {
        self.streams.named(name).is_some_and(|context| context.source.tables().is_some())
    }

    /// See [`untorn_api::source::tables::SourceTables::altered_ago`].
    #[must_use]
    pub fn altered_ago(&self, name: &str) -> Option<Duration> {
        self.streams.named(name)?.source.tables()?.altered_ago()
    }

    /// Whether the transaction log up to this position is visible on every replica tablet.
    #[must_use]
    pub fn is_visible(&self, position: LogPosition) -> bool {
        self.reader().is_some_and(|reader| reader.is_visible(position))
    }

    /// Whether the replica is a PostgreSQL server.
    #[must_use]
    pub fn is_read_directly(&self) -> bool {
        self.replica_schema().is_some()
    }

    /// Returns the tables in which several sources have different rows with one key
    /// (rule "no choice"). For a tablet that responds late, its last response counts.
    pub async fn conflicts(&self) -> TableProblems {
        if let Some(replica) = self.replica_schema() {
            return replica.conflicts();
        }
        let mut conflicts = TableProblems::new();
        let Some(view) = &self.local_leader else { return conflicts };
        tokio::time::timeout(CONFLICTS_DEADLINE, self.tablet_stats()).await.ok();
        let differing_keys = view.differing_keys.lock().clone();
        for (table, key) in differing_keys.into_values().flatten() {
            let message = format!(
                "several sources have different rows with key {key} in table {table}, so reads of \
                 that table fail"
            );
            let remedy = "at the sources, delete all but one or give them other keys; or name \
                          the server whose rows count in [[source.shared]], restart, and copy the \
                          table again";
            let problem = Problem::new(Kind::KeyOverlap, message).with_remedy(remedy);
            conflicts.insert(table.clone(), problem.with_table(table));
        }
        conflicts
    }

    /// See [`ReplicaSchema::row_findings`].
    #[must_use]
    pub fn row_findings(&self) -> Arc<RowFindings> {
        self.replica_schema().map(ReplicaSchema::row_findings).unwrap_or_default()
    }

    /// Describes the progress of a long transaction that makes copies visible.
    pub fn install_progress(&self) -> Option<String> {
        self.replica_schema()?.install_progress()
    }

    /// Whether a switchover has promoted the replica, and is about to reverse the direction.
    pub fn is_reversing(&self) -> bool {
        self.streams.iter().any(|context| context.is_retired())
    }

    fn replica_schema(&self) -> Option<&dyn ReplicaSchema> {
        self.local_leader.as_ref()?.reader.replica_schema()
    }

    /// Returns the sources' warnings for the operator.
    #[must_use]
    pub fn source_warnings(&self) -> Vec<String> {
        let active = self.streams.iter().filter(|context| !context.is_retired());
        let mut warnings: Vec<String> =
            active.flat_map(|context| context.source.warnings()).collect();
        // The streams share some warnings.
        let mut seen = BTreeSet::new();
        warnings.retain(|warning| seen.insert(warning.clone()));
        warnings
    }

    /// Sets the gauges that only the applier knows: the memory budget, and the replica tablets'
    /// provisional records.
    pub async fn set_gauges(&self) {
        let (used, total) = self.budget();
        gauge!(BUDGET).set(total as f64);
        gauge!(BUDGET_USED).set(used as f64);
        gauge!(BUDGET_FREE).set(self.budget.free() as f64);
        for (index, context) in self.streams.indexed() {
            gauge!(STREAM_IN_WORK, STREAM => context.name.clone())
                .set(self.budget.used_by(index) as f64);
        }

        let Some(LeaderView { local, .. }) = &self.local_leader else { return };
        local.set_gauges();
        for (name, stats) in self.tablet_stats().await {
            // The gauges of an unresponsive tablet are withdrawn, so that they show no stale value.
            let stats = stats.as_ref();
            let records = stats.map_or(WITHDRAWN, |stats| stats.provisional_records as f64);
            let bytes = stats.map_or(WITHDRAWN, |stats| stats.provisional_bytes as f64);
            gauge!(PROVISIONAL_RECORDS, TABLET => name.clone()).set(records);
            gauge!(PROVISIONAL_BYTES, TABLET => name).set(bytes);
        }

        let oldest = |coordinator: &Coordinator, now: HybridTime| {
            let since = coordinator.oldest_undecided();
            since.map_or(0.0, |since| since.seconds_behind(now))
        };
        gauge!(PROVISIONAL_OLDEST).set(self.query(oldest).await.unwrap_or(WITHDRAWN));
    }

    /// Returns each replica tablet's name, with its statistics if it responds in time. Empty if
    /// another process leads.
    pub async fn tablet_stats(&self) -> Vec<(String, Option<TabletStats>)> {
        let Some(view) = &self.local_leader else { return Vec::new() };
        let mut requests = FuturesOrdered::new();
        for tablet in view.reader.tablets.named() {
            requests.push_back(async move {
                let stats = tokio::time::timeout(STATS_DEADLINE, tablet.leader.stats()).await;
                let stats = stats.ok().and_then(Result::ok);
                if let Some(stats) = &stats {
                    let keys = stats.differing_keys.clone();
                    view.differing_keys.lock().insert(tablet.name.clone(), keys);
                }
                (tablet.name.clone(), stats)
            });
        }
        requests.collect().await
    }

    /// Returns the reasons why replica tablets are currently unusable. It queries tablet servers,
    /// and may take as long as [`Self::tablet_stats`].
    pub async fn tablet_problems(&self) -> Vec<String> {
        let failures = self.apply_failures();
        let mut problems: Vec<_> =
            failures.iter().map(|failure| failure.cause.to_string()).collect();

        // An executor notices a dead tablet server only at its next call, so ask the servers too.
        let are_remote = self.reader().is_some_and(|reader| !reader.tablets.are_in_process());
        if !are_remote {
            return problems;
        }
        for (name, stats) in self.tablet_stats().await {
            let is_listed = failures.iter().any(|failure| failure.tablet == name);
            if stats.is_none() && !is_listed {
                problems.push(format!(
                    "replica tablet {name} is not responding; start its tablet server"
                ));
            }
        }
        problems
    }

    /// Returns the sources of this process, in configuration order.
    #[must_use]
    pub fn sources(&self) -> Vec<Arc<dyn Source>> {
        self.streams.iter().map(|context| Arc::clone(&context.source)).collect()
    }

    /// Returns the name and progress of each stream of this process, in configuration order.
    pub fn all_progress(&self) -> impl Iterator<Item = (String, StreamProgress)> {
        self.streams.iter().map(|context| (context.name.clone(), context.progress()))
    }

    /// Returns a stream's progress, or `None` if this process does not have that stream.
    #[must_use]
    pub fn progress(&self, name: &str) -> Option<StreamProgress> {
        self.streams.named(name).map(|context| context.progress())
    }

    /// Returns the state that a stream's puller last reported, whichever process it runs in. A
    /// puller without a recent heartbeat counts as absent. If another process leads, returns the
    /// state of this process's own puller.
    #[must_use]
    pub fn stream_state(&self, stream: SourceTabletId, name: &str) -> StreamState {
        let own_state = || self.progress(name).map(|progress| progress.state).unwrap_or_default();
        let Some(view) = &self.local_leader else { return own_state() };

        let pullers = view.pullers.borrow();
        if pullers.is_alive(stream, self.clock.now())
            && let Some(state) = pullers.states.get(&stream)
        {
            return state.clone();
        }

        // A puller that was refused the stream sends no heartbeats.
        match own_state() {
            stopped @ StreamState::Stopped { .. } => stopped,
            _ => StreamState::default(),
        }
    }

    /// Whether a puller of the stream has sent a heartbeat recently. `false` if another process
    /// leads.
    #[must_use]
    pub fn has_puller(&self, stream: SourceTabletId) -> bool {
        self.local_leader
            .as_ref()
            .is_some_and(|leader| leader.pullers.borrow().is_alive(stream, self.clock.now()))
    }

    /// Returns when a stream's source last responded according to its puller, or the time of the
    /// first attempt if it never has. `None` if another process leads.
    #[must_use]
    pub fn source_responded_at(&self, stream: SourceTabletId) -> Option<HybridTime> {
        self.local_leader.as_ref().and_then(|local_leader| {
            local_leader.pullers.borrow().responded_at.get(&stream).copied()
        })
    }

    /// Returns the numbers of transactions committed and aborted since this process started; zeros
    /// if another process leads.
    #[must_use]
    pub fn finished(&self) -> [u64; 2] {
        let Some(LeaderView { finished, .. }) = &self.local_leader else { return [0, 0] };
        [finished.committed.load(Ordering::Relaxed), finished.aborted.load(Ordering::Relaxed)]
    }

    /// Returns the bytes of records in flight, and their limit.
    #[must_use]
    pub fn budget(&self) -> (usize, usize) {
        self.budget.in_use()
    }
}
