//! A running applier as others look at it.

use super::host::Clock;
use super::leader::{LeaderCommand, LeaderHandle};
use super::leader::{LeaderError, StreamState};
use super::local::LocalTables;
use super::pull::{SharedBudget, StreamContext, StreamProgress, Streams};
use super::read_state::{FinishedCounts, PullerStates};
use super::reader::{NotReady, Reader};
use super::table_check::TableChecks;
use super::tablets::ApplyQueue;
use crate::coordinator::{Coordinator, ReadPoint};
use crate::local::{LocalError, Reason};
use crate::metrics::{
    BUDGET, BUDGET_FREE, BUDGET_USED, PROVISIONAL_BYTES, PROVISIONAL_OLDEST, PROVISIONAL_RECORDS, STREAM,
    STREAM_IN_WORK, TABLET, WITHDRAWN,
};
use crate::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId};
use crate::source::{Source, SourceError};
use crate::tablet::TabletStats;
use crate::tablet::schema::{ReplicaSchema, TableProblems};
use ::metrics::gauge;
use futures::stream::{FuturesOrdered, FuturesUnordered, StreamExt};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;

/// How long a scrape waits for a tablet.
const STATS_DEADLINE: Duration = Duration::from_millis(500);

/// What a running applier can be asked. Clones are cheap.
#[derive(Clone)]
pub struct Inspector {
    pub(super) local_leader: Option<LeaderView>,
    pub(super) streams: Streams,
    pub(super) budget: Arc<SharedBudget>,
    pub(super) clock: Clock,
    pub(super) table_checks: watch::Receiver<TableChecks>,
}

/// The part that only a process has that owns the transaction records.
#[derive(Clone)]
pub(super) struct LeaderView {
    pub(super) leader: LeaderHandle,
    pub(super) reader: Reader,
    pub(super) local: LocalTables,
    pub(super) pullers: watch::Receiver<PullerStates>,
    pub(super) epoch: Epoch,
    pub(super) queues: Vec<Arc<ApplyQueue>>,
    pub(super) finished: Arc<FinishedCounts>,
    pub(super) log_stall: Arc<super::leader_task::LogStall>,
    /// Held while a cut for backups is taken.
    pub(super) cutting: Arc<tokio::sync::Mutex<()>>,
}

impl Inspector {
    /// Reads of the replica; `None` where another process leads.
    #[must_use]
    pub fn reader(&self) -> Option<Reader> {
        self.local_leader.as_ref().map(|local_leader| local_leader.reader.clone())
    }

    /// Transactions over the replica's tables and those of one's own.
    ///
    /// # Errors
    /// Another process leads, or the replica is a PostgreSQL server.
    pub fn local_tables(&self) -> Result<LocalTables, LocalError> {
        let view = self
            .local_leader
            .as_ref()
            .ok_or_else(|| Reason::Unavailable.error("another process leads; ask that one"))?;
        match view.reader.tablets.named().iter().find(|tablet| !tablet.leader.keeps_versions()) {
            None => Ok(view.local.clone()),
            Some(server) => Err(Reason::PostgresReplica.error(format!(
                "the replica is the PostgreSQL server {}, and has tables of its own already: connect to it, and query or create \
                 them there",
                server.name
            ))),
        }
    }

    /// See [`LeaderHandle::readable_point`].
    ///
    /// # Errors
    /// See [`NotReady`].
    pub async fn readable_point(&self, table: &str, at: ReadPoint, may_wait: bool) -> Result<ReadPoint, NotReady> {
        let view = self.local_leader.as_ref().ok_or(NotReady::Start)?;
        view.leader.readable_point(&view.reader, table, at, may_wait).await
    }

    /// The epoch of this process' ownership of the log; `None` where another process leads.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        self.local_leader.as_ref().map(|local_leader| local_leader.epoch)
    }

    /// For how long the log has taken no writes, and why, if that is worth a word.
    #[must_use]
    pub fn log_stall(&self) -> Option<(Duration, String)> {
        self.local_leader.as_ref()?.log_stall.now()
    }

    /// Looks at the transaction leader's machine, between two inputs. What is asked must be quick.
    ///
    /// # Errors
    /// Another process leads, or the leader has ended.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator, HybridTime) -> T + Send + 'static,
    ) -> Result<T, LeaderError> {
        match &self.local_leader {
            Some(local_leader) => local_leader.leader.query(query).await,
            None => Err(LeaderError::Unavailable("it lives in another process; ask that one".into())),
        }
    }

    /// A warning, if markers have come that had no effect.
    #[must_use]
    pub fn ignored_markers(&self) -> Option<String> {
        self.local_leader.as_ref()?.pullers.borrow().ignored_markers.clone()
    }

    /// What the last check of the tables has found.
    #[must_use]
    pub fn table_checks(&self) -> TableChecks {
        self.table_checks.borrow().clone()
    }

    /// For how long a stream's server has had flushed changes that this process has not read.
    #[must_use]
    pub fn source_lag(&self, name: &str) -> Duration {
        let pulled = self.streams.named(name).filter(|context| context.progress().backlog_end > OpId::ZERO);
        pulled.map_or(Duration::ZERO, |context| context.source.lag())
    }

    /// Whether the tables of this stream are checked: those of a PostgreSQL source.
    #[must_use]
    pub fn checks_tables(&self, name: &str) -> bool {
        self.streams.named(name).is_some_and(|context| context.source.tables().is_some())
    }

    /// See [`crate::source::tables::SourceTables::altered_ago`].
    #[must_use]
    pub fn altered_ago(&self, name: &str) -> Option<Duration> {
        self.streams.named(name)?.source.tables()?.altered_ago()
    }

    /// Whether readers of every replica tablet see the log up to here.
    #[must_use]
    pub fn shows(&self, position: LogPosition) -> bool {
        self.reader().is_some_and(|reader| reader.shows(position))
    }

    /// For each server of a PostgreSQL replica, the SQL after which a new data directory can copy to it.
    #[must_use]
    pub fn reset_sql(&self) -> Vec<(String, String)> {
        self.replica_schema().map(ReplicaSchema::reset_sql).unwrap_or_default()
    }

    /// The tables of a PostgreSQL replica in which two source servers had the same key.
    #[must_use]
    pub fn overlaps(&self) -> Arc<TableProblems> {
        self.replica_schema().map(ReplicaSchema::overlaps).unwrap_or_default()
    }

    fn replica_schema(&self) -> Option<&dyn ReplicaSchema> {
        self.local_leader.as_ref()?.reader.replica_schema()
    }

    /// What the sources say that somebody should look at.
    #[must_use]
    pub fn remarks(&self) -> Vec<String> {
        let mut remarks: Vec<String> = self.streams.iter().filter_map(|context| context.source.remark()).collect();
        remarks.dedup();
        remarks
    }

    /// Asks for copies of tables: of a stream, of a table, or of one's part of the other. Answers them by stream and name,
    /// or why there are none.
    ///
    /// # Errors
    /// Another process leads, or the leader has ended.
    pub async fn recopy(
        &self,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<Result<Vec<(String, String)>, String>, LeaderError> {
        let (stream, table) = (stream.map(str::to_owned), table.map(str::to_owned));
        // Once a CDC service's streams have left there is no way on without a copy. One tablet that answers speaks for all.
        let mut checks: FuturesUnordered<_> =
            self.streams.iter().map(|context| async move { context.source.check_copies().await }).collect();
        while let Some(Err(error)) = checks.next().await {
            if checks.is_empty() || matches!(error, SourceError::Stop(_)) {
                return Ok(Err(error.to_string()));
            }
        }
        if let Some(context) = stream.as_ref().filter(|_| table.is_none()).and_then(|name| self.streams.named(name)) {
            // Whether it needs a new slot is known once it has tried to connect.
            let connected = async {
                while context.source.tables().is_some() && context.progress().state == StreamState::NotPolled {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            tokio::time::timeout(crate::limits::CONNECT_TIMEOUT, connected).await.ok();
        }
        let asked = match &self.local_leader {
            Some(local_leader) => local_leader.leader.ask(|reply| LeaderCommand::Recopy { stream, table, reply }).await,
            None => Err(LeaderError::Unavailable("it lives in another process; ask that one".into())),
        };
        if let Ok(Ok(copied)) = &asked {
            // A stream that stopped at what the copy brings goes on now.
            let is_copied = |context: &Arc<StreamContext>| copied.iter().any(|(name, _)| *name == context.name);
            for context in self.streams.iter().filter(is_copied) {
                context.request_retry();
            }
        }
        asked
    }

    /// Sets the gauges that only the runtime knows: the budget, and what the replica tablets hold.
    pub async fn set_gauges(&self) {
        let (used, total) = self.budget();
        gauge!(BUDGET).set(total as f64);
        gauge!(BUDGET_USED).set(used as f64);
        gauge!(BUDGET_FREE).set(self.budget.free() as f64);
        for (index, context) in self.streams.placed() {
            gauge!(STREAM_IN_WORK, STREAM => context.name.clone()).set(self.budget.held_by(index) as f64);
        }
        let Some(LeaderView { local, .. }) = &self.local_leader else { return };
        local.set_gauges();
        for (name, stats) in self.tablet_stats().await {
            let [records, bytes] = stats
                .map_or([WITHDRAWN; 2], |stats| [stats.provisional_records as f64, stats.provisional_bytes as f64]);
            gauge!(PROVISIONAL_RECORDS, TABLET => name.clone()).set(records);
            gauge!(PROVISIONAL_BYTES, TABLET => name).set(bytes);
        }
        let oldest = |coordinator: &Coordinator, now: HybridTime| {
            let since = coordinator.oldest_undecided();
            since.map_or(0.0, |since| since.seconds_behind(now))
        };
        gauge!(PROVISIONAL_OLDEST).set(self.query(oldest).await.unwrap_or(WITHDRAWN));
    }

    /// The replica tablets by name, with what each holds if it says so soon; none where another process leads.
    pub async fn tablet_stats(&self) -> Vec<(String, Option<TabletStats>)> {
        let Some(reader) = self.reader() else { return Vec::new() };
        let mut asked = FuturesOrdered::new();
        for tablet in reader.tablets.named() {
            let stats = tokio::time::timeout(STATS_DEADLINE, tablet.leader.stats());
            asked.push_back(async { (tablet.name.clone(), stats.await.ok().and_then(Result::ok)) });
        }
        asked.collect().await
    }

    /// Why replica tablets are of no use now. It asks tablet servers, and may take as long as [`Self::tablet_stats`].
    pub async fn tablet_troubles(&self) -> Vec<String> {
        let holds = self.holds();
        let are_remote = self.reader().is_some_and(|reader| !reader.tablets.are_here());
        let stats = if are_remote { self.tablet_stats().await } else { Vec::new() };
        let silent =
            stats.iter().filter(|(name, stats)| stats.is_none() && holds.iter().all(|hold| hold.tablet != *name));
        let silent = silent.map(|(name, _)| format!("replica tablet {name} does not answer; start its tablet server"));
        holds.iter().map(|hold| hold.cause.to_string()).chain(silent).collect()
    }

    /// The sources of this process' configuration, in its order.
    #[must_use]
    pub fn sources(&self) -> Vec<Arc<dyn Source>> {
        self.streams.iter().map(|context| Arc::clone(&context.source)).collect()
    }

    /// The streams of this process' configuration, in its order, and how far it has pulled each.
    pub fn all_progress(&self) -> impl Iterator<Item = (String, StreamProgress)> {
        self.streams.iter().map(|context| (context.name.clone(), context.progress()))
    }

    /// How far this process has pulled a stream; `None` for one that it does not have.
    #[must_use]
    pub fn progress(&self, name: &str) -> Option<StreamProgress> {
        self.streams.named(name).map(|context| context.progress())
    }

    /// What a stream's puller says that it does, wherever it lives; one that was not heard for long is gone. Where another
    /// process leads, this process' own.
    #[must_use]
    pub fn stream_state(&self, stream: SourceTabletId, name: &str) -> StreamState {
        match &self.local_leader {
            Some(local_leader) => {
                let pullers = local_leader.pullers.borrow();
                let alive = pullers.is_alive(stream, self.clock.now());
                pullers.states.get(&stream).filter(|_| alive).cloned()
            }
            None => self.progress(name).map(|progress| progress.state),
        }
        .unwrap_or_default()
    }

    /// Whether a puller of the stream has been heard of lately; `false` where another process leads.
    #[must_use]
    pub fn has_puller(&self, stream: SourceTabletId) -> bool {
        self.local_leader.as_ref().is_some_and(|leader| leader.pullers.borrow().is_alive(stream, self.clock.now()))
    }

    /// When a stream's source answered last, as far as its puller's word goes, wherever that lives; when it was asked first, where
    /// it never did. `None` where another process leads.
    #[must_use]
    pub fn answered(&self, stream: SourceTabletId) -> Option<HybridTime> {
        self.local_leader.as_ref().and_then(|local_leader| local_leader.pullers.borrow().answered.get(&stream).copied())
    }

    /// Transactions committed and aborted since this process started; none where another process leads.
    #[must_use]
    pub fn finished(&self) -> [u64; 2] {
        let Some(LeaderView { finished, .. }) = &self.local_leader else { return [0, 0] };
        [&finished.committed, &finished.aborted].map(|count| count.load(Ordering::Relaxed))
    }

    /// Bytes of records on their way, and how many there may be.
    #[must_use]
    pub fn budget(&self) -> (usize, usize) {
        self.budget.in_use()
    }
}
