//! Applies decisions to the server: a group of complete source transactions becomes one server
//! transaction.
//!
//! A *part switch* shows or hides one stream's rows of a table, as when a copy is complete. A group
//! never extends past one.
//!
//! A group is sent in runs of bounded size. While the server executes one run, the next is read and
//! prepared on the storage thread. In outline, a group of the log positions 11 to 20 becomes:
//!
//! ```text
//! BEGIN
//!   move the progress row from 10 to 20, if it still has this owner and position
//!   DELETE, INSERT and UPDATE for each table of the first run
//!   the same for each further run
//!   swap in the copies that become visible at 20
//! COMMIT
//! ```

use super::cleanup::Cleaner;
use super::large_transactions::EarlyWriter;
use super::source_progress::source_progress;
use crate::copies::swap_in::CopyInstaller;
use crate::error::{ReplicaError, is_refusal, sql_state};
use crate::follow::{Follower, Precaution};
use crate::limits::OVERLAP_ATTEMPTS_MAX;
use crate::options::ReplicaOptions;
use crate::prefetch::Prefetcher;
use crate::rows::coalesce::KeyWriters;
use crate::runs::{Preparation, PreparedRun, RunReader};
use crate::servers::Servers;
use crate::sessions::advance::Advance;
use crate::sessions::all_servers::Sessions;
use crate::sessions::take_over::{Owner, ProgressRow, to_bigint};
use crate::shared::Shared;
use crate::state::group_size::GroupSize;
use crate::state::incomplete::IncompleteTables;
use crate::state::large_transactions::{EarlyWrites, LargeTransactions, WrittenPrefix};
use crate::state::sources::KnownSources;
use crate::state::table_parts::PartSwitch;
use crate::state::tables::ReplicaTables;
use crate::state::{ServerState, Skip};
use crate::statements::change::PutMode;
use crate::statements::run::Method;
use crate::tables::cache::Change;
use crate::tables::policy::LookupPolicy;
use futures::future::OptionFuture;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::Decided;
use untorn_core::record::LogPosition;
use untorn_pg_client::Failure;
use untorn_store::staging::{Cursor, Staging};

/// The `cause` of the rows in `untorn.skipped`.
const SKIP_CAUSE: &str = "refused by the server, and skipped by an operator";

/// Divides decisions into groups, and commits each group as one server transaction.
pub(crate) struct GroupWriter {
    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    pub(super) options: ReplicaOptions,
    pub(super) sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    pub(super) incomplete: Arc<IncompleteTables>,
    pub(super) large_transactions: Arc<LargeTransactions>,
    tables: Arc<ReplicaTables>,
    pub(super) prefetcher: Arc<Prefetcher>,
    pub(super) cleaner: Arc<Cleaner>,
    pub(super) runs: Arc<RunReader>,
    installer: Arc<CopyInstaller>,
    early: Arc<EarlyWriter>,
}

impl GroupWriter {
    pub(crate) fn new(
        shared: &Shared,
        cleaner: &Arc<Cleaner>,
        runs: &Arc<RunReader>,
        installer: &Arc<CopyInstaller>,
        early: &Arc<EarlyWriter>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            servers: Arc::clone(&shared.servers),
            prefetcher: Arc::clone(&shared.prefetcher),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            large_transactions: Arc::clone(&shared.large_transactions),
            tables: Arc::clone(&shared.tables),
            cleaner: Arc::clone(cleaner),
            runs: Arc::clone(runs),
            installer: Arc::clone(installer),
            early: Arc::clone(early),
        }
    }

    pub(super) async fn open_assistant(&self) -> Result<Sessions, Failure> {
        let durable = self.options.synchronous_commit;
        Sessions::open_assistant(&self.servers, self.tables.versioned(), durable).await
    }

    /// Applies a group as one server transaction, which advances the server to `commit.to`.
    ///
    /// `prepared` is the group's first run, if it has been read already. If the session has written
    /// rows ahead, it has the others.
    pub(super) async fn commit_group(
        &self,
        session: &mut Sessions,
        group: Group<'_>,
        prepared: Option<PreparedRun>,
        commit: GroupCommit,
        put_mode: PutMode,
    ) -> Result<AppliedGroup, ReplicaError> {
        let Group { work, at, end, written, .. } = group;
        if written.is_none() {
            session.watch_triggers().await?;
        }
        let mut prepared = prepared.filter(|run| run.version == self.tables.version());
        loop {
            let run = match prepared.take() {
                Some(run) => run,
                None => {
                    session.first().give_way().await?;
                    let writers = KeyWriters::default();
                    self.runs.prepare_run(session, work, at, end, writers, None).await?
                }
            };
            let has_one_run = run.next.decision >= end;
            let result = self.write_group(session, group, run, &commit, put_mode).await;

            // If the server rejects a pipeline, the group is written statement by statement.
            let is_refused =
                matches!(&result, Err(ReplicaError::Server(error)) if is_refusal(&error.failure));
            if !std::mem::take(&mut session.first().has_pipelined) || !is_refused {
                return result;
            }
            if has_one_run {
                session.first().roll_back().await?;
            } else {
                // Preparing the later runs may have changed tables.
                session.roll_back().await?;
            }
        }
    }

    /// Makes one attempt to apply a group.
    async fn write_group(
        &self,
        session: &mut Sessions,
        group: Group<'_>,
        run: PreparedRun,
        commit: &GroupCommit,
        put_mode: PutMode,
    ) -> Result<AppliedGroup, ReplicaError> {
        let Group { work, end, next_end, written, .. } = group;
        let GroupCommit { ref owner, from: progress, to, ref parts, ref skipped } = *commit;
        let source_progress = source_progress(&self.sources.current(), group.decisions());
        let advance = Advance::new(owner, progress, to, source_progress);
        // The transaction that ends a hold restricts access after its last group.
        let follower = if session.first().is_nested() { None } else { self.follower.as_deref() };
        let precaution = follower.map_or(Precaution::None, Follower::precaution);
        let table_count = self.tables.cache().len();
        session.iter_mut().for_each(|session| session.reserve_statements(table_count));

        let has_only_rows = parts.is_empty() && skipped.is_empty() && put_mode == PutMode::Merge;
        let method = if has_only_rows && session.count() == 1 && session.first().may_pipeline() {
            Method::Pipelines
        } else {
            Method::Statements(put_mode)
        };

        // A small group of ordinary rows takes a single round trip.
        if method == Method::Pipelines
            && precaution != Precaution::EnforceRules
            && run.next.decision >= end
            && self.prefetcher.is_one_slice(&run.changes)
            && session.first().is_plain(&run.changes).await?
        {
            let rows = run.changes.weight();
            let tables = run.changes.table_count();
            let stopwatch = self.prefetcher.prefetch(&run.changes);
            let backends = session.backends();
            let logins = match precaution {
                Precaution::CheckLogins(logins) => Some(logins),
                Precaution::None | Precaution::EnforceRules => None,
            };
            let advance = advance.expecting_logins(logins);
            let commit = session.first().commit_pipelined(&advance, run.changes.tables);
            let (committed, next_run) = tokio::join!(
                Box::pin(stopwatch.time(backends, commit)),
                self.runs.prepare_ahead(work, end, next_end)
            );
            committed?;
            return Ok(AppliedGroup { rows, tables, next_run });
        }

        // The progress row is updated first. If the owner has been replaced, or the group has
        // already been applied, no row is written (rule "fencing").
        if !session.begin(&advance).await? {
            session.roll_back().await?;
            return Err(ReplicaError::ProgressMoved);
        }
        if let Some(written) = written {
            self.early.note_written_tables(session, written).await?;
        }

        let read_rules = OptionFuture::from(follower.map(|it| Box::pin(it.read_rules())));
        let (applied, rules) =
            tokio::join!(self.write_runs(session, group, run, method), read_rules);
        let applied = applied?;
        rules.transpose()?;
        // The early rows were written ahead of other streams' transactions. Check that those
        // streams do not write to the same tables.
        if let Some(written) = written
            && (written.follows_other_streams || self.sources.current().has_column)
        {
            written.refuse_shared(session).await?;
        }

        self.installer.swap_in_copies(session, parts.clone(), put_mode).await?;
        if let Some(follower) = follower {
            Box::pin(follower.enforce_rules(session, &*self.staging)).await?;
            if parts.iter().any(|part| part.is_visible) {
                Box::pin(follower.guard_copies(session)).await?;
            }
        }
        record_skips(session, skipped).await?;
        // Within the transaction that ends a hold, a later group may still settle a conflict.
        if !session.first().is_nested() && !session.are_findings_known() {
            self.incomplete.refuse_conflicts(session, &self.sources.current()).await?;
        }
        session.commit(owner, to).await?;
        if std::mem::take(&mut session.first().records.has_shared_new_keys) {
            // An early transaction may have written such a key as if no other server had it.
            self.large_transactions.clear();
        }
        Ok(applied)
    }

    /// Writes the runs of a group in the open transaction, beginning with `run`.
    async fn write_runs(
        &self,
        session: &mut Sessions,
        group: Group<'_>,
        mut run: PreparedRun,
        method: Method,
    ) -> Result<AppliedGroup, ReplicaError> {
        let Group { work, end, next_end, .. } = group;
        let mut rows = 0;
        let tables = run.changes.table_count();
        loop {
            let PreparedRun { changes, next, writers, .. } = run;
            rows += changes.weight();
            let is_last_run = next.decision >= end;

            // While the server executes a run, the next one is prepared. After the last run, that
            // is the first run of the next group.
            if is_last_run {
                let (changed, next_run) = tokio::join!(
                    session.write_run(&self.prefetcher, changes, method),
                    self.runs.prepare_ahead(work, end, next_end)
                );
                changed?;
                return Ok(AppliedGroup { rows, tables, next_run });
            }

            let retry_writers = writers.clone();
            let (changed, built) = tokio::join!(
                session.write_run(&self.prefetcher, changes, method),
                self.runs.build_run(work, next, end, writers, None)
            );
            changed?;
            run = match built? {
                Preparation::Ready(run) => *run,
                // Looking tables up needs the session, which was busy until now.
                Preparation::UnknownTables(tables) => {
                    let policy = LookupPolicy::for_changes(self.options.missing);
                    self.tables.look_up(session, &tables, policy).await?;
                    self.runs.prepare_run(session, work, next, end, retry_writers, None).await?
                }
            };
        }
    }

    /// Retries a group that failed with a uniqueness conflict, this time deleting its keys first.
    ///
    /// `result` is the outcome of the first attempt. Any other outcome is returned unchanged.
    pub(super) async fn retry_with_replace(
        &self,
        session: &mut Sessions,
        group: Group<'_>,
        commit: GroupCommit,
        result: Result<AppliedGroup, ReplicaError>,
    ) -> Result<AppliedGroup, ReplicaError> {
        let failure = match &result {
            Err(ReplicaError::Server(refusal)) => Some(&refusal.failure),
            Err(ReplicaError::Copy(copy)) => Some(&copy.failure),
            _ => None,
        };
        if !failure.is_some_and(is_unique_violation) {
            return result;
        }
        session.roll_back().await?;
        // Boxed, so that this rare path does not enlarge every caller's future.
        Box::pin(self.commit_group(session, group, None, commit, PutMode::Replace)).await
    }

    /// Applies decisions in groups. The groups before a failure stay applied.
    pub(super) async fn apply_groups(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        mut batch: DecisionBatch<'_>,
    ) -> Result<(), ReplicaError> {
        let mut from = 0;
        let mut planned: Option<PlannedGroup> = None;
        let mut overlap_attempts = 0;
        loop {
            // Apply as many groups as possible in several sessions at once. The first group that
            // cannot overlap is applied on its own below.
            if overlap_attempts < OVERLAP_ATTEMPTS_MAX
                && self.may_overlap(server, session, &batch, from)
            {
                planned = None;
                let reached =
                    Box::pin(self.apply_overlapping(server, session, batch, from)).await?;
                if reached == batch.work.len() {
                    return Ok(());
                }
                if reached > from {
                    // The window may only have met a table that the next one looks up.
                    overlap_attempts = 0;
                    from = reached;
                    continue;
                }
                overlap_attempts += 1;
            }
            let plan = planned.take().unwrap_or_else(|| PlannedGroup {
                end: batch.group_end(from, batch.parts, server.group_size),
                first_run: None,
            });
            // A transaction that is written early may shorten the group, and the prepared run
            // may extend beyond the new end.
            let end = self.large_transactions.group_end(batch.work, from, plan.end);
            let first_run = if end == plan.end { plan.first_run } else { None };

            let next = batch.next_group(from, end, server.group_size);
            let applied = self.apply_group(server, session, &next, first_run).await;
            // If the group fails alone too, the assistants were not the cause. They will be needed
            // for the backlog.
            let applied = applied.inspect_err(|_| server.assistants.resume())?;
            server.group_size.learn(end - from, applied.rows);
            server.assistants.note_group(applied.rows, applied.tables);
            self.note_group(server, session, &next).await?;
            planned =
                next.group.next_end.map(|end| PlannedGroup { end, first_run: applied.next_run });
            from = end;
            batch.parts = next.later;
            if from >= batch.work.len() && batch.parts.is_empty() {
                return Ok(());
            }
        }
    }

    /// Applies a group: all of it, or the remainder if an early session has already written its
    /// beginning.
    async fn apply_group(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        next: &NextGroup<'_>,
        prepared: Option<PreparedRun>,
    ) -> Result<AppliedGroup, ReplicaError> {
        let NextGroup { group, to, switches, .. } = *next;
        let is_without_copies = switches.is_empty() && !server.is_copying;
        let done = match self.early.take_early_writes(is_without_copies, group.decisions()).await {
            None => {
                let commit = GroupCommit::new(server, to, switches)?;
                self.commit_group(session, group, prepared, commit, PutMode::Merge).await
            }
            Some(early) => self.finish_early_group(server, session, next, early).await,
        };
        self.retry_with_replace(session, group, GroupCommit::new(server, to, switches)?, done).await
    }

    /// Writes the rest of a group in the early session that has its beginning, and commits there.
    async fn finish_early_group(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        next: &NextGroup<'_>,
        EarlyWrites { session: mut early, written }: EarlyWrites,
    ) -> Result<AppliedGroup, ReplicaError> {
        let NextGroup { group, to, switches, .. } = *next;
        let rest = Group {
            at: group.at.skipping(written.branch, written.last_chunk),
            written: Some(&written),
            ..group
        };
        let commit = GroupCommit::new(server, to, switches)?;
        match self.commit_group(&mut early, rest, None, commit, PutMode::Merge).await {
            // Retry as if nothing had been written. The progress row shows whether the early
            // transaction really did not commit.
            Err(ReplicaError::Server(_)) if early.roll_back().await.is_ok() => {
                // The lookups for the rest of the group may have altered tables.
                session.note_change(&Change::Anything);
                let commit = GroupCommit::new(server, to, switches)?;
                self.commit_group(session, group, None, commit, PutMode::Merge).await
            }
            // The early session may hold locks for a while. Reopening the owner's session
            // terminates it.
            Err(ReplicaError::Server(_)) => Err(ReplicaError::ProgressMoved),
            done => {
                // The early session may have changed untorn's tables, which the owner's session
                // caches.
                session.first().clear_caches();
                done
            }
        }
    }

    /// Records that the server has applied a group.
    async fn note_group(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        &NextGroup { group, to, switches, .. }: &NextGroup<'_>,
    ) -> Result<(), ReplicaError> {
        server.progress = ProgressRow { started: true, position: to };
        server.needs_sync = !self.options.synchronous_commit;

        // The set of visible table parts has changed. Early writes relied on the old set.
        if !switches.is_empty() {
            self.tables.refresh_hidden_parts(server);
            self.large_transactions.clear();
            self.incomplete.note_visible_copies(switches);
            if !self.incomplete.emptied().is_empty() {
                self.incomplete.refresh_emptied(&*self.staging, session).await??;
            }
            // The staged rows of these copies are no longer needed.
            server.copies_applied_at = Some(to);
        }

        server.remove_recorded_skips(to);
        self.cleaner.note_applied(server, group.decisions());
        // If this fails, the next session reads the key overlaps.
        self.incomplete.refresh_findings(session, &self.sources.current()).await?;
        Ok(())
    }
}

/// The result of committing a group.
pub(crate) struct AppliedGroup {
    /// The number of changed rows, in which wide ones count as several.
    rows: u64,
    /// The number of tables that its first run has changed.
    tables: usize,
    /// The next group's first run, prepared while the server executed this group's last run.
    next_run: Option<PreparedRun>,
}

/// What was planned and prepared for a group while the server executed the previous one.
struct PlannedGroup {
    /// The index of the first decision after the group.
    end: usize,
    /// The group's first run. It is valid only if the group ends at `end`.
    first_run: Option<PreparedRun>,
}

/// Decisions that are to be applied.
#[derive(Clone, Copy)]
pub(crate) struct DecisionBatch<'a> {
    pub(crate) work: &'a Arc<[Decided]>,
    /// The part switches among these decisions that have not been applied yet.
    pub(crate) parts: &'a [PartSwitch],
    /// The position that the batch advances the server to.
    pub(crate) through: LogPosition,
}

impl<'a> DecisionBatch<'a> {
    /// Returns the group of the decisions `from..end`, with the part switches that take effect with
    /// it.
    fn next_group(&self, from: usize, end: usize, size: GroupSize) -> NextGroup<'a> {
        let &Self { work, parts, through } = self;
        // A part switch takes effect with the last group before it.
        let switch_position = parts
            .first()
            .map(|part| part.position)
            .filter(|position| work.get(end).is_none_or(|next| next.position > *position));
        let switch_count = match switch_position {
            Some(position) => parts.partition_point(|part| part.position <= position),
            None => 0,
        };
        let (switches, later) = parts.split_at(switch_count);

        // The last group also covers the log entries that follow the batch's last decision.
        let is_last_group = end == work.len() && later.is_empty();
        let to = if is_last_group {
            through
        } else if let Some(position) = switch_position {
            position
        } else {
            work.get(end.saturating_sub(1)).map_or(through, |decided| decided.position)
        };

        // Which parts are hidden after a switch is not known in advance, so no run is prepared
        // ahead.
        let next_end =
            (end < work.len() && switches.is_empty()).then(|| self.group_end(end, later, size));
        NextGroup {
            group: Group { work, at: Cursor::at(from), end, next_end, written: None },
            to,
            switches,
            later,
        }
    }

    /// Returns the decisions that may have caused a failure. Those after a pending part switch are
    /// examined only once it is applied.
    pub(crate) fn attempted(&self, applied: LogPosition) -> Arc<[Decided]> {
        let next = self.parts.iter().find(|part| part.position > applied);
        let end = next.map_or(self.work.len(), |part| self.count_through(part.position));
        if end < self.work.len() { self.work[..end].into() } else { Arc::clone(self.work) }
    }

    /// Returns the end of the group that starts at `from`. It never extends past the next part
    /// switch.
    fn group_end(&self, from: usize, parts: &[PartSwitch], size: GroupSize) -> usize {
        let end = size.end(self.work, from);
        match parts.first() {
            Some(part) => end.min(self.count_through(part.position)),
            None => end,
        }
    }

    /// Counts the decisions up to and including a position.
    fn count_through(&self, position: LogPosition) -> usize {
        self.work.partition_point(|decided| decided.position <= position)
    }
}

/// Decisions that become one server transaction.
#[derive(Clone, Copy)]
pub(crate) struct Group<'a> {
    /// All decisions of the batch. `at` and `end` delimit the group within them.
    pub(crate) work: &'a Arc<[Decided]>,
    /// The first write that remains to be sent.
    pub(crate) at: Cursor,
    /// The index of the first decision after the group.
    pub(crate) end: usize,
    /// The end of the following group, if there is one.
    pub(crate) next_end: Option<usize>,
    /// The beginning of the group that the session's open transaction has already written.
    pub(crate) written: Option<&'a WrittenPrefix>,
}

impl Group<'_> {
    fn decisions(&self) -> &[Decided] {
        self.work.get(self.at.decision..self.end).unwrap_or_default()
    }
}

/// A group with its target position and its part switches.
#[derive(Clone, Copy)]
struct NextGroup<'a> {
    group: Group<'a>,
    /// The position that the group advances the server to.
    to: LogPosition,
    /// The part switches that take effect with the group.
    switches: &'a [PartSwitch],
    /// The part switches that remain for later groups.
    later: &'a [PartSwitch],
}

/// What a group's transaction commits in addition to its rows.
pub(crate) struct GroupCommit {
    pub(crate) owner: Owner,
    /// The server's current progress.
    pub(crate) from: ProgressRow,
    /// The position that the group advances the server to.
    pub(crate) to: LogPosition,
    /// The part switches that take effect with the group.
    pub(crate) parts: Vec<PartSwitch>,
    /// The skips to record.
    pub(crate) skipped: Vec<Skip>,
}

impl GroupCommit {
    /// Describes a commit that advances the server to `to`. It omits the switches of tables whose
    /// copies the open transaction has already written.
    pub(crate) fn new(
        server: &ServerState,
        to: LogPosition,
        parts: &[PartSwitch],
    ) -> Result<Self, TabletError> {
        let skipped = server.skipped.iter().filter(|skip| skip.position <= to).copied().collect();
        Ok(Self {
            owner: server.owner()?,
            from: server.progress,
            to,
            parts: parts
                .iter()
                .filter(|part| !server.copied_ahead.contains(&part.table))
                .copied()
                .collect(),
            skipped,
        })
    }
}

/// Records skipped transactions in `untorn.skipped`, in the open transaction.
async fn record_skips(session: &mut Sessions, skipped: &[Skip]) -> Result<(), Failure> {
    let insert = "INSERT INTO untorn.skipped (position, transaction, cause) VALUES ($1, $2, $3)";
    for Skip { position, transaction } in skipped {
        let position = to_bigint(position.0);
        let transaction = transaction.to_string();
        session.first().execute(insert, &[&position, &transaction, &SKIP_CAUSE]).await?;
    }
    Ok(())
}

/// Whether a unique or exclusion constraint was violated, perhaps only because the conflicting row
/// has not been updated yet.
fn is_unique_violation(failure: &Failure) -> bool {
    matches!(sql_state(failure), SqlState::UNIQUE_VIOLATION | SqlState::EXCLUSION_VIOLATION)
}
