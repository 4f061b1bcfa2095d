//! The views behind `untorn explain`, which report what a transaction is waiting for
//! (rule "say why").
//!
//! The answer comes from the same check as the decisions do (`state/gate.rs`). This module follows
//! it to the stream that causes the wait, and puts it into words.

use super::naming::{Found, find_by_name};
use super::stalls::describe_overlap;
use super::state::{CommitState, CutEvent, Missing, Transaction, TransactionStatus};
use crate::coordinator::Coordinator;
use crate::coordinator::log::{CommitOrder, Outcome};
use crate::record::{HybridTime, OpId, ReplicaTabletId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// What a transaction waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// Its gate is not open yet.
    Gate(Missing),
    /// A stream that it needs has stopped with an explicit error.
    StoppedStream(SourceTabletId),
    /// Its decision is being appended to the transaction log.
    Log,
    /// The initial copy of this stream has not finished.
    Copy(SourceTabletId),
    /// A replica tablet has not applied it.
    Apply(ReplicaTabletId),
}

impl Wait {
    /// Returns the cause as it is reported to operators and scripts.
    #[must_use]
    pub fn cause(self) -> Cause {
        match self {
            Self::StoppedStream(_) => Cause::StoppedStream,
            Self::Copy(_) => Cause::Copy,
            Self::Log => Cause::Log,
            Self::Apply(_) => Cause::Apply,
            Self::Gate(Missing::Commit(_) | Missing::Outcome(_)) => Cause::Commit,
            Self::Gate(Missing::Applying(_)) => Cause::Applying,
            Self::Gate(Missing::StartFence(_)) => Cause::StartFence,
            Self::Gate(Missing::Discovery(_)) => Cause::Discovery,
            Self::Gate(Missing::GidInUse(_)) => Cause::GidInUse,
            Self::Gate(Missing::Cut(..)) => Cause::Cut,
            Self::Gate(Missing::EarlierWrite(_)) => Cause::EarlierWrite,
            Self::Gate(Missing::Part | Missing::OtherPart(_) | Missing::Overlap) => Cause::Part,
        }
    }

    /// Returns the stream being waited for, if known.
    #[must_use]
    pub fn stream(self) -> Option<SourceTabletId> {
        match self {
            Self::StoppedStream(stream) | Self::Copy(stream) => Some(stream),
            Self::Gate(missing) => missing.stream(),
            Self::Log | Self::Apply(_) => None,
        }
    }
}

/// The cause of a wait, as named by `explain` and the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// An involved source tablet's Applying record.
    Applying,
    /// The transaction's Commit record.
    Commit,
    /// Proof that every branch has been seen: a server's stream must pass a position.
    Discovery,
    /// A stream has not passed its start fence.
    StartFence,
    /// The consistent cut: an earlier transaction is not decided.
    Cut,
    /// An earlier transaction of the same stream wrote one of its keys (`release = "atomic"`).
    EarlierWrite,
    /// Its gid is still in use by an earlier transaction.
    GidInUse,
    /// A stream's initial copy.
    Copy,
    /// Replica tablets have not applied it.
    Apply,
    /// A stream that it needs has stopped.
    StoppedStream,
    /// A stream that it needs has no puller.
    NotPolled,
    /// A replica tablet is not accepting a stream's writes.
    BackPressure,
    /// The transaction log is not accepting appends.
    Log,
    /// Another part of a marked transaction, or a transaction that may be another part.
    Part,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An involved source tablet as `explain` shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvolvedView {
    pub stream: SourceTabletId,
    /// Whether its Applying record has arrived.
    pub applying: bool,
    /// The number of Write records received so far.
    pub records: u64,
    /// The number of Write records according to the Commit record, if it has counts.
    pub expected: Option<u64>,
    /// The position of the stream's last record of the transaction; zero if there is none.
    pub position: OpId,
}

/// A transaction as `explain` shows it.
#[derive(Clone, PartialEq, Debug)]
pub struct TransactionView {
    pub id: TransactionId,
    pub source_id: String,
    /// Its status, considering only durable log entries.
    pub status: TransactionStatus,
    /// When the transaction first appeared in the log.
    pub since: HybridTime,
    /// Its commit hybrid time once it is decided; until then, the time in its Commit record.
    pub commit_time: Option<HybridTime>,
    /// Whether its Commit record is known.
    pub commit_known: bool,
    /// The source tablets known to be involved.
    pub involved: Vec<InvolvedView>,
    /// What it waits for, if anything.
    pub waits_for: Option<Wait>,
    /// A human-readable explanation, in one sentence.
    pub text: String,
    /// How many transactions it blocks.
    pub blocked_count: u64,
}

/// The maximum number of links followed in a chain of waits. Waits form no cycles, but a chain may
/// be long.
const CHAIN_MAX: usize = 64;

impl Coordinator {
    /// Returns every transaction that matches the name: untorn's ID, the source's ID, `stream:xid`,
    /// or a marker's ID.
    #[must_use]
    pub fn explain(&self, name: &str) -> Vec<TransactionView> {
        find_by_name(self.commits(), name).into_iter().map(|t| self.explain_one(t)).collect()
    }

    /// Returns the transaction that has waited longest to commit.
    #[must_use]
    pub fn oldest_waiting(&self) -> Option<TransactionView> {
        self.longest_waiting(1).pop()
    }

    /// Returns the transactions that have waited longest to commit, oldest first.
    #[must_use]
    pub fn longest_waiting(&self, limit: usize) -> Vec<TransactionView> {
        let waiting = self
            .commits()
            .transactions
            .iter()
            .filter(|t| t.status() == TransactionStatus::WaitingToCommit);
        let mut waiting: Vec<_> = waiting.map(|t| (t.since, t.id)).collect();

        // The backlog may be huge, so select the oldest transactions before sorting.
        if waiting.len() > limit {
            waiting.select_nth_unstable(limit);
            waiting.truncate(limit);
        }
        waiting.sort_unstable();
        waiting
            .into_iter()
            .filter_map(|(_, id)| self.commits().transactions.get(id))
            .flat_map(Found::all_of)
            .take(limit)
            .map(|found| self.explain_one(found))
            .collect()
    }

    fn explain_one(&self, Found { record, single }: Found<'_>) -> TransactionView {
        let state = self.commits();
        let transaction = &*single;
        let waits_for = self.wait(record);
        let mut status = transaction.status();
        // The state runs ahead of the log, and a decision counts only once it is durable.
        if waits_for == Some(Wait::Log) {
            status = TransactionStatus::WaitingToCommit;
        }

        let commit = transaction.commit.as_ref();
        let text = match waits_for {
            Some(wait) => self.describe(record, wait),
            None => "it is not waiting for anything".to_owned(),
        };
        let decided = transaction.decision.and_then(|d| match d.outcome {
            Outcome::Commit(time) => Some(time),
            Outcome::Abort => None,
        });
        TransactionView {
            id: transaction.id,
            source_id: transaction.source.to_string(),
            status,
            since: transaction.since,
            commit_time: decided.or(commit.map(|c| c.time)),
            commit_known: commit.is_some(),
            involved: involved_views(transaction),
            text,
            waits_for,
            blocked_count: count_blocked(state, record)
                .saturating_sub(transaction.id.0 - record.id.0),
        }
    }

    /// Returns what a transaction waits for, or `None` if it is ready or finished.
    fn wait(&self, transaction: &Transaction) -> Option<Wait> {
        let state = self.commits();
        // A decided transaction waits first for the log, and then for the replica tablets.
        if let Some(decision) = transaction.decision {
            if decision.position > self.durable() {
                return Some(Wait::Log);
            }
            if transaction.applied {
                return None;
            }
            let behind = |tablet: &ReplicaTabletId| {
                state.work.applied(*tablet).is_some_and(|at| at < decision.position)
            };
            return transaction.tablets().into_iter().find(behind).map(Wait::Apply);
        }

        let missing = match state.commit_laggard(transaction) {
            Some(stream) => Missing::Commit(Some(stream)),
            None => self.root_cause(transaction, self.missing(transaction)?, CHAIN_MAX),
        };

        // If the awaited stream cannot advance at all, that is the more useful answer.
        if let Some(stream) = missing.stream() {
            if self.pullers.why_stopped(stream).is_some() {
                return Some(Wait::StoppedStream(stream));
            }
            let lacks_slot = state.stream(stream).is_some_and(|record| record.slot.is_none());
            if lacks_slot && matches!(missing, Missing::StartFence(_)) {
                return Some(Wait::Copy(stream));
            }
        }
        Some(Wait::Gate(missing))
    }

    /// Follows a chain of waits for the cut to the stream that blocks it, which is the root cause.
    fn root_cause(&self, transaction: &Transaction, missing: Missing, hops: usize) -> Missing {
        let state = self.commits();
        let Missing::Cut(stream, Some(first)) = missing else { return missing };
        let Some(blocker) = state.transactions.get(first).filter(|t| t.id != transaction.id) else {
            return missing;
        };
        if hops == 0 {
            return missing;
        }

        // Keep naming the transaction that is directly ahead, but with the stream at the end of the
        // chain.
        match self.missing(blocker).map(|missing| self.root_cause(blocker, missing, hops - 1)) {
            Some(
                Missing::Discovery(Some(blocking))
                | Missing::Cut(blocking, _)
                | Missing::Applying(blocking)
                | Missing::Outcome(blocking),
            ) => Missing::Cut(blocking, Some(first)),
            _ => Missing::Cut(stream, Some(first)),
        }
    }

    /// Explains a wait in one sentence, whose subject "it" is the transaction.
    fn describe(&self, transaction: &Transaction, wait: Wait) -> String {
        let state = self.commits();
        let name = |stream: SourceTabletId| state.stream_name(stream);
        match wait {
            Wait::Log => "the transaction log is storing its decision".into(),
            Wait::Apply(tablet) => {
                let name = self.map().name(tablet);
                let is_decided_before =
                    |at| transaction.decision.is_some_and(|decision| decision.position < at);
                match self.delivery.refusal(tablet) {
                    None => {
                        format!("it is committed, and replica tablet {name} is still applying it")
                    }
                    Some((at, cause)) if is_decided_before(at) => format!(
                        "it is committed, and counts as applied once replica tablet {name} \
                         continues; the tablet rejects a later transaction: {cause}"
                    ),
                    Some((_, cause)) => format!(
                        "it is committed, but replica tablet {name} cannot continue: {cause}"
                    ),
                }
            }
            Wait::Copy(stream) => {
                format!(
                    "the initial copy of {} is still running, and nothing is visible until it is \
                     complete",
                    name(stream)
                )
            }
            Wait::StoppedStream(stream) => {
                let cause =
                    self.pullers.why_stopped(stream).map(ToString::to_string).unwrap_or_default();
                format!("the stream of {} has stopped: {cause}", name(stream))
            }
            Wait::Gate(missing) => self.describe_gate(transaction, missing),
        }
    }

    /// Describes the missing part of a marked transaction for which this one ultimately waits.
    /// Returns nothing, not even the prefix, if there is none.
    fn describe_missing_part(&self, transaction: &Transaction, prefix: &str) -> String {
        let state = self.commits();
        let root = self.groups.root(state, transaction.id);
        let Some(marked) = state.markers.open_of(root) else { return String::new() };
        let mut text = format!("{prefix}{}", marked.describe_missing());
        if self.queries.has_unresponsive_server() {
            text.push_str("; a server is not responding");
        }
        text
    }

    /// Explains why a transaction's gate is closed.
    fn describe_gate(&self, transaction: &Transaction, missing: Missing) -> String {
        let state = self.commits();
        let name = |stream: SourceTabletId| state.stream_name(stream);
        let other = |id: TransactionId| match state.transactions.get(id) {
            Some(other) => other.source.to_string(),
            None => id.to_string(),
        };
        let lacking = |prefix| self.describe_missing_part(transaction, prefix);
        match missing {
            Missing::Commit(None) => "its Commit record has not arrived".into(),
            Missing::Commit(Some(stream)) if state.commit_laggard(transaction).is_some() => {
                format!(
                    "its Commit record has not arrived; of the streams that may carry it, {} \
                         is farthest behind",
                    name(stream)
                )
            }
            Missing::Commit(Some(stream))
                if transaction.branches.iter().all(|b| b.applying || b.bystander) =>
            {
                format!(
                    "all of its writes have arrived, but the source has not committed it ({} \
                         will carry its Commit record)",
                    name(stream)
                )
            }
            Missing::Commit(Some(stream)) => {
                format!(
                    "the source has not committed it, and {} is still sending its writes",
                    name(stream)
                )
            }
            Missing::Applying(stream) => {
                let is_overdue =
                    state.overdue().is_some_and(|(overdue, _)| overdue.id == transaction.id);
                match self.overdue() {
                    Some((_, cause)) if is_overdue => cause.to_string(),
                    _ => {
                        format!(
                            "{} has not sent all of its writes: the Applying record is missing",
                            name(stream)
                        )
                    }
                }
            }
            Missing::StartFence(None) => {
                "a server has no slot yet, and nothing is visible until every server has one".into()
            }
            Missing::StartFence(Some(stream)) => format!(
                "transactions that were prepared while the slots were created must end \
                     first: {} has not passed this start fence",
                name(stream)
            ),
            Missing::Discovery(None) => {
                "untorn is asking the other servers whether they hold a part of it".into()
            }
            Missing::Discovery(Some(stream)) => {
                format!(
                    "{} may hold a part of it, and its stream has not advanced far enough to \
                         tell",
                    name(stream)
                )
            }
            Missing::GidInUse(stream) => {
                format!(
                    "an earlier transaction with the same gid has not ended on {}",
                    name(stream)
                )
            }
            Missing::Cut(stream, Some(first)) => {
                format!(
                    "it must not overtake transaction {}, which {} holds back",
                    other(first),
                    name(stream)
                )
            }
            Missing::Cut(stream, None) => {
                format!(
                    "the stream of {} has not advanced far enough for a consistent cut",
                    name(stream)
                )
            }
            Missing::EarlierWrite(earlier) => {
                format!(
                    "transaction {} wrote one of its rows earlier, and is not decided{}",
                    other(earlier),
                    lacking(": ")
                )
            }
            Missing::Outcome(stream) => format!(
                "its gid is still prepared on {}, where it may belong to another transaction",
                name(stream)
            ),
            Missing::Overlap => {
                let (cause, declaration) = describe_overlap(state, transaction);
                format!("{cause}; {declaration}")
            }
            Missing::Part => lacking(""),
            Missing::OtherPart(part) => {
                format!(
                    "it becomes visible together with transaction {}, which is waiting{}",
                    other(part),
                    lacking(": ")
                )
            }
        }
    }

    /// Returns the stream that holds back safe time while a transaction is committed at the source
    /// but not yet visible.
    #[must_use]
    pub fn safe_time_blocker(&self) -> Option<SourceTabletId> {
        let state = self.commits();
        if let Some((_, id)) = state.undecided.first() {
            let transaction = state.transactions.get(*id)?;
            return self.root_cause(transaction, self.missing(transaction)?, CHAIN_MAX).stream();
        }
        if state.commit_order != CommitOrder::CommonClock {
            return None;
        }

        // Nothing is undecided, so the slowest stream holds back safe time. A stream without any
        // SafeTime record sorts first.
        let live = state.live_streams();
        live.min_by_key(|s| (s.has_safe_time, s.safe_time)).map(|s| s.stream)
    }
}

/// Describes each stream that the Commit record lists, or that has carried a branch.
fn involved_views(transaction: &Transaction) -> Vec<InvolvedView> {
    let commit = transaction.commit.as_ref();
    let listed = commit.and_then(|commit| commit.listed.as_deref()).unwrap_or_default();
    let branches = || transaction.branches.iter().filter(|branch| !branch.bystander);
    let mut streams: BTreeSet<_> = listed.iter().map(|involved| involved.stream).collect();
    streams.extend(branches().map(|branch| branch.stream));

    let mut views = Vec::new();
    for stream in streams {
        let own: Vec<_> = branches().filter(|branch| branch.stream == stream).collect();
        let involved = listed.iter().find(|involved| involved.stream == stream);
        views.push(InvolvedView {
            stream,
            applying: !own.is_empty() && own.iter().all(|branch| branch.applying),
            records: own.iter().map(|branch| branch.records).sum(),
            expected: involved.and_then(|involved| involved.records),
            position: own.iter().map(|branch| branch.last_position).max().unwrap_or(OpId::ZERO),
        });
    }
    views
}

/// Returns how many transactions this one blocks. With a common clock, these are the later commits,
/// which safe time cannot reach before it; without one, the commits that follow it in its streams.
fn count_blocked(state: &CommitState, transaction: &Transaction) -> u64 {
    if transaction.decision.is_some() {
        return 0;
    }
    if state.commit_order == CommitOrder::CommonClock {
        let Some(commit) = &transaction.commit else { return 0 };
        let first_later = (commit.time, TransactionId(transaction.id.0 + 1));
        return state.undecided.range(first_later..).count() as u64;
    }

    // A set counts a transaction once, even if it is queued in several streams.
    let mut blocked = BTreeSet::new();
    for branch in &transaction.branches {
        let events = state.stream(branch.stream).into_iter().flat_map(|s| &s.cut_queue);
        let after = events.skip_while(|event| match event {
            CutEvent::Prepare { transaction: id, .. } | CutEvent::Commit { transaction: id } => {
                *id != transaction.id
            }
        });
        blocked.extend(after.filter_map(|event| match event {
            CutEvent::Commit { transaction: id } if *id != transaction.id => Some(*id),
            _ => None,
        }));
    }
    let count = |id| state.transactions.get(id).map_or(1, Transaction::count);
    (blocked.into_iter().map(count).sum::<usize>() + transaction.count() - 1) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_and_status_keeps_its_name() {
        use Cause::{
            Apply, Applying, BackPressure, Commit, Copy, Cut, Discovery, EarlierWrite, GidInUse,
            Log, NotPolled, StartFence, StoppedStream,
        };
        let causes = [
            Applying,
            Commit,
            Discovery,
            StartFence,
            Cut,
            EarlierWrite,
            GidInUse,
            Copy,
            Apply,
            StoppedStream,
            NotPolled,
            BackPressure,
            Log,
        ];
        assert_eq!(
            causes.map(|cause| cause.to_string()).join(" "),
            "applying commit discovery start-fence cut earlier-write gid-in-use copy apply \
             stopped-stream not-polled back-pressure log"
        );
        use TransactionStatus::{Aborted, Applied, Committed, Created, Pending, WaitingToCommit};
        assert_eq!(
            [Created, Pending, WaitingToCommit, Committed, Applied, Aborted]
                .map(|status| status.to_string())
                .join(" "),
            "CREATED PENDING WAITING_TO_COMMIT COMMITTED APPLIED ABORTED"
        );
    }
}
