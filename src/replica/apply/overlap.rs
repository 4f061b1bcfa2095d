//! Applies consecutive groups of a backlog in several sessions.
//!
//! PostgreSQL cannot commit two sessions atomically, so each group stays one transaction, and the
//! groups commit in order (rule "in turn"). Each session immediately writes the rows whose keys no
//! earlier open group has. When its predecessor has committed, it writes the remaining rows,
//! advances the progress row and commits. A reader thus sees the same states as with one session.
//!
//! For example, if one group writes the keys `a` and `b`, and the next one `b` and `c`:
//!
//! ```text
//! session 1:  BEGIN, write a and b, COMMIT
//! session 2:  BEGIN, write c, wait ........ write b, COMMIT
//! ```
//!
//! Only *ordinary* groups overlap: those that can be written without looking at the result of any
//! statement. The additional sessions are called *assistants*. After an error, the later groups are
//! rolled back, and the caller continues one by one.

use super::cleanup::Cleaner;
use super::group::DecisionBatch;
use super::source_progress::source_progress;
use crate::error::{ReplicaError, is_refusal};
use crate::options::ReplicaOptions;
use crate::rows::changes::Changes;
use crate::rows::independent::{Divided, WrittenKeys};
use crate::runs::RunReader;
use crate::servers::Servers;
use crate::sessions::advance::Advance;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::sessions::take_over::ProgressRow;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::group_size::GroupSize;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use futures::future::join_all;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::oneshot;
use untorn_core::record::LogPosition;
use untorn_pg_client::Failure;

/// A group whose changes are all in memory.
struct ReadGroup {
    /// The indexes of the group's decisions in the batch.
    decisions: Range<usize>,
    /// The position that the group advances the server to.
    to: LogPosition,
    changes: Changes,
}

/// What is recorded about a group once it has committed.
struct SentGroup {
    decisions: Range<usize>,
    progress: ProgressRow,
    rows: u64,
}

/// Writes a group, and commits it after its predecessor. Returns whether it has committed.
///
/// A group that fails drops `successor` without sending, so all later groups roll back too.
async fn write_in_turn(
    session: &mut ReplicaSession,
    advance: Advance,
    rows: Divided,
    predecessor: Option<oneshot::Receiver<()>>,
    successor: oneshot::Sender<()>,
) -> Result<bool, Failure> {
    let write = async {
        session.begin_with(None, rows.independent).await?;
        if let Some(committed) = predecessor
            && committed.await.is_err()
        {
            return Ok(false);
        }
        session.commit_with(&advance, &rows.dependent).await?;
        successor.send(()).ok();
        Ok(true)
    };
    let result = write.await;
    if !matches!(result, Ok(true)) {
        session.roll_back().await?;
    }
    result
}

/// Writes consecutive groups in several sessions at once.
pub(crate) struct OverlapWriter {
    servers: Arc<Servers>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    large_transactions: Arc<LargeTransactions>,

    cleaner: Arc<Cleaner>,
    runs: Arc<RunReader>,
}

impl OverlapWriter {
    pub(crate) fn new(shared: &Shared, cleaner: &Arc<Cleaner>, runs: &Arc<RunReader>) -> Self {
        Self {
            servers: Arc::clone(&shared.servers),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            large_transactions: Arc::clone(&shared.large_transactions),

            cleaner: Arc::clone(cleaner),
            runs: Arc::clone(runs),
        }
    }

    /// Whether the decisions from index `from` on form several groups, and nothing requires them to
    /// be applied in one session.
    pub(super) fn may_overlap(
        &self,
        server: &ServerState,
        session: &mut Sessions,
        batch: &DecisionBatch<'_>,
        from: usize,
    ) -> bool {
        self.options.sessions > 1
            && server.group_size.end(batch.work, from) < batch.work.len()
            && batch.parts.is_empty()
            && server.skipped.is_empty()
            && session.count() == 1
            && session.first().may_pipeline()
            && !server.assistants.are_paused()
            && server.assistants.are_worthwhile()
            && self.large_transactions.find_early(batch.work).is_none()
    }

    /// Applies groups for as long as they can overlap. Returns the index of the first decision that
    /// remains.
    pub(super) async fn apply_overlapping(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        batch: &DecisionBatch<'_>,
        mut from: usize,
    ) -> Result<usize, ReplicaError> {
        session.watch_triggers().await?;
        let mut groups = self.read_groups(batch, from, server.group_size).await;
        while let Some(end) = groups.last().map(|last| last.decisions.end) {
            // Read the next round of groups while the server writes this one.
            let next = self.read_groups(batch, end, server.group_size);
            let (reached, next) =
                tokio::join!(self.commit_groups(server, session, batch, groups), next);
            from = reached?.unwrap_or(from);

            // The groups that were read ahead are usable only if the whole round has committed.
            groups = if from == end && !server.assistants.are_paused() { next } else { Vec::new() };
        }
        Ok(from)
    }

    /// Reads one group for each session, and stops before one that is too large or has an unknown
    /// table.
    async fn read_groups(
        &self,
        batch: &DecisionBatch<'_>,
        mut from: usize,
        size: GroupSize,
    ) -> Vec<ReadGroup> {
        let work = batch.work;
        let mut groups = Vec::new();
        while from < work.len() && groups.len() < self.options.sessions {
            let end = size.end(work, from);
            let Some(run) = self.runs.prefetch(work, from, Some(end)).await else { break };
            let needs_more_runs = run.next.decision < end;
            if needs_more_runs {
                break;
            }
            let to = if end == work.len() { batch.through } else { work[end - 1].position };
            groups.push(ReadGroup { decisions: from..end, to, changes: run.changes });
            from = end;
        }
        groups
    }

    /// Writes the leading ordinary groups concurrently, each in its own session. Returns the end of
    /// the last group that has committed.
    async fn commit_groups(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        batch: &DecisionBatch<'_>,
        mut groups: Vec<ReadGroup>,
    ) -> Result<Option<usize>, ReplicaError> {
        let mut ordinary = 0;
        while ordinary < groups.len()
            && session.first().needs_no_results(&groups[ordinary].changes).await?
        {
            ordinary += 1;
        }
        groups.truncate(ordinary);
        if groups.is_empty() {
            return Ok(None);
        }

        let Some(target) = self.servers.targets().next() else {
            return Ok(None);
        };

        // The owner's session writes the first group. If too few assistants can be opened, the
        // `zip` below leaves the last groups to the caller.
        let mut assistants =
            server.assistants.take(ordinary - 1, target, self.options.synchronous_commit).await;

        // Chain the groups: each expects the progress row as its predecessor leaves it, and learns
        // of that commit through a channel.
        let owner = server.owner()?;
        let mut progress = server.progress;
        let mut keys = WrittenKeys::default();
        let mut predecessor = None;
        let mut writes = Vec::new();
        let mut sent = Vec::new();
        for (writer, group) in [session.first()].into_iter().chain(&mut assistants).zip(groups) {
            let ReadGroup { decisions, to, changes } = group;
            let advance = Advance::new(
                &owner,
                progress,
                to,
                source_progress(&self.sources.current(), &batch.work[decisions.clone()]),
            );
            progress = ProgressRow { started: true, position: to };
            sent.push(SentGroup { decisions, progress, rows: changes.weight() });
            let (successor, committed) = oneshot::channel();
            writes.push(write_in_turn(
                writer,
                advance,
                keys.divide(changes.tables),
                predecessor.replace(committed),
                successor,
            ));
        }

        // Run all groups, and record those that committed before the first failure.
        let mut reached = None;
        let results = join_all(writes).await;
        for (result, SentGroup { decisions, progress, rows }) in results.into_iter().zip(sent) {
            if !matches!(result, Ok(true)) {
                server.assistants.pause();
                return match result {
                    // The group has certainly not committed. The caller repeats it on its own.
                    Err(failure) if is_refusal(&failure) || failure.is_lock_conflict() => {
                        Ok(reached)
                    }
                    // The first group ran in the owner's session, so the usual error handling
                    // applies.
                    Err(failure) if reached.is_none() => Err(failure.into()),
                    // Only the progress row can tell whether the assistant has committed
                    // (rule "known outcome").
                    _ => Err(ReplicaError::ProgressMoved),
                };
            }
            server.progress = progress;
            server.needs_sync = !self.options.synchronous_commit;
            server.group_size.learn(decisions.len(), rows);
            reached = Some(decisions.end);
            self.cleaner.note_applied(server, &batch.work[decisions]);
        }
        server.assistants.give_back(assistants);
        Ok(reached)
    }
}
