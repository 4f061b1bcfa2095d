//! The views behind `explain` and `status`, which report what something is waiting for
//! (rule "say why").

use super::naming::find_by_name;
use super::replacing::{self, ReadyCopy};
use super::{Coordinator, distributed};
use crate::coordinator::log::{CommitOrder, Outcome};
use crate::coordinator::state::{
    CutEvent, Missing, State, StreamRecord, TableCopy, Transaction, TransactionStatus,
};
use crate::record::{
    HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, TransactionId,
};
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
            Self::Gate(Missing::Commit(_)) => Cause::Commit,
            Self::Gate(Missing::Applying(_)) => Cause::Applying,
            Self::Gate(Missing::StartFence(_)) => Cause::StartFence,
            Self::Gate(Missing::Discovery(_)) => Cause::Discovery,
            Self::Gate(Missing::GidInUse(_)) => Cause::GidInUse,
            Self::Gate(Missing::Cut(..)) => Cause::Cut,
            Self::Gate(Missing::EarlierWrite(_)) => Cause::EarlierWrite,
            Self::Gate(Missing::Part | Missing::OtherPart(_)) => Cause::Part,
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
    /// Another part of a marked transaction.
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

/// The log's information about a stream, for `status`. The rest comes from its puller.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamView {
    pub stream: SourceTabletId,
    pub name: String,
    /// The position that the stream is known to have reached.
    pub received: OpId,
    /// The checkpoint: everything up to here is durable at the replica and in the log.
    pub durable: OpId,
    /// The position acknowledged to the source.
    pub checkpointed: OpId,
    /// The progress of each table's copy.
    pub copies: Vec<TableCopy>,
    /// Why tables are being copied again, by table name.
    pub copy_reasons: std::collections::BTreeMap<String, String>,
    /// A human-readable description of what a finished copy needs from other streams.
    pub copy_awaited: Option<String>,
    /// Whether the stream has finished joining. Until then nothing of it is visible.
    pub has_joined: bool,
    /// Whether its slot exists and its tables are known.
    pub has_slot: bool,
    /// With a common clock: whether no SafeTime record has arrived yet.
    pub lacks_safe_time: bool,
}

/// Transaction counts by status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CountsView {
    /// `CREATED_COMMENT` or `PENDING`.
    pub pending: u64,
    /// `WAITING_TO_COMMIT`.
    pub waiting_to_commit: u64,
    /// `COMMITTED`.
    pub committed_not_applied: u64,
    /// When the oldest transaction waiting to commit first appeared in the log.
    pub oldest_waiting: Option<HybridTime>,
}

/// The maximum number of links followed in a chain of waits. Waits form no cycles, but a chain may
/// be long.
const CHAIN_MAX: usize = 64;

impl Coordinator {
    /// Returns every transaction that matches the name: untorn's ID, the source's ID, `stream:xid`,
    /// or a marker's ID.
    #[must_use]
    pub fn explain(&self, name: &str) -> Vec<TransactionView> {
        find_by_name(self.state(), name).into_iter().map(|t| self.explain_one(t)).collect()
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
            .state()
            .transactions
            .iter()
            .filter(|t| t.status() == TransactionStatus::WaitingToCommit);
        let mut waiting: Vec<_> = waiting.map(|t| (t.since, t.id)).collect();
        if waiting.len() > limit {
            waiting.select_nth_unstable(limit);
            waiting.truncate(limit);
        }
        waiting.sort_unstable();
        waiting
            .into_iter()
            .filter_map(|(_, id)| Some(self.explain_one(self.state().transactions.get(id)?)))
            .collect()
    }

    fn explain_one(&self, transaction: &Transaction) -> TransactionView {
        let state = self.state();
        let waits_for = self.wait(transaction);
        let mut status = transaction.status();
        if waits_for == Some(Wait::Log) {
            status = TransactionStatus::WaitingToCommit;
        }
        let commit = transaction.commit.as_ref();
        let listed = commit.and_then(|c| c.listed.as_deref()).unwrap_or_default();
        let mut streams: BTreeSet<SourceTabletId> = listed.iter().map(|i| i.stream).collect();
        streams.extend(transaction.branches.iter().filter(|b| !b.bystander).map(|b| b.stream));
        let involved = streams.into_iter().map(|stream| {
            let parts =
                || transaction.branches.iter().filter(move |b| b.stream == stream && !b.bystander);
            InvolvedView {
                stream,
                applying: parts().next().is_some() && parts().all(|b| b.applying),
                records: parts().map(|b| b.records).sum(),
                expected: listed.iter().find(|i| i.stream == stream).and_then(|i| i.records),
                position: parts().map(|b| b.last_position).max().unwrap_or(OpId::ZERO),
            }
        });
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
            involved: involved.collect(),
            text: waits_for.map_or_else(
                || "it is not waiting for anything".to_owned(),
                |wait| self.describe(transaction, wait),
            ),
            waits_for,
            blocked_count: count_blocked(state, transaction),
        }
    }

    fn wait(&self, transaction: &Transaction) -> Option<Wait> {
        let state = self.state();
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
        match missing.stream() {
            Some(stream) if self.pullers.why_stopped(stream).is_some() => {
                Some(Wait::StoppedStream(stream))
            }
            Some(stream)
                if matches!(missing, Missing::StartFence(_))
                    && state.stream(stream).is_some_and(|s| s.slot.is_none()) =>
            {
                Some(Wait::Copy(stream))
            }
            _ => Some(Wait::Gate(missing)),
        }
    }

    /// Follows a chain of waits for the cut to the stream that blocks it, which is the root cause.
    fn root_cause(&self, transaction: &Transaction, missing: Missing, hops: usize) -> Missing {
        let state = self.state();
        let Missing::Cut(stream, Some(first)) = missing else { return missing };
        let Some(blocker) = state.transactions.get(first).filter(|t| t.id != transaction.id) else {
            return missing;
        };
        if hops == 0 {
            return missing;
        }
        match self.missing(blocker).map(|missing| self.root_cause(blocker, missing, hops - 1)) {
            Some(
                Missing::Discovery(Some(blocking))
                | Missing::Cut(blocking, _)
                | Missing::Applying(blocking),
            ) => Missing::Cut(blocking, Some(first)),
            _ => Missing::Cut(stream, Some(first)),
        }
    }

    fn describe(&self, transaction: &Transaction, wait: Wait) -> String {
        let state = self.state();
        let name = |stream: SourceTabletId| state.stream_name(stream);
        let other = |id: TransactionId| {
            state.transactions.get(id).map_or_else(|| id.to_string(), |t| t.source.to_string())
        };
        let lacking = |prefix: &str| {
            let marked = state.markers.open_of(self.groups.root(state, transaction.id));
            let suffix = if self.queries.has_unresponsive_server() {
                "; no part is abandoned while a server is not responding"
            } else {
                ""
            };
            marked.map_or_else(String::new, |marked| {
                format!("{prefix}{}{suffix}", marked.describe_missing())
            })
        };
        match wait {
            Wait::Log => "the transaction log is storing its decision".into(),
            Wait::Apply(tablet) => {
                let name = self.map().name(tablet);
                let before = |at: LogPosition| {
                    transaction.decision.is_some_and(|decision| decision.position < at)
                };
                match self.delivery.refusal(tablet) {
                    None => {
                        format!("it is committed, and replica tablet {name} is still applying it")
                    }
                    Some((at, cause)) if before(at) => format!(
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
            Wait::Gate(missing) => match missing {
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
                    match self.overdue().filter(|_| is_overdue) {
                        Some((_, cause)) => cause.to_string(),
                        None => {
                            format!(
                                "{} has not sent all of its writes: the Applying record is missing",
                                name(stream)
                            )
                        }
                    }
                }
                Missing::StartFence(None) => {
                    "a server has no slot yet, and nothing is visible until every server has one"
                        .into()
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
                Missing::Part => lacking(""),
                Missing::OtherPart(part) => {
                    format!(
                        "it becomes visible together with transaction {}, which is waiting{}",
                        other(part),
                        lacking(": ")
                    )
                }
            },
        }
    }

    /// Returns the stream that holds back safe time while a transaction is committed at the source
    /// but not yet visible.
    #[must_use]
    pub fn safe_time_blocker(&self) -> Option<SourceTabletId> {
        let state = self.state();
        if let Some((_, id)) = state.undecided.first() {
            let transaction = state.transactions.get(*id)?;
            return self.root_cause(transaction, self.missing(transaction)?, CHAIN_MAX).stream();
        }
        if state.commit_order != CommitOrder::CommonClock {
            return None;
        }
        let live = state.live_streams();
        live.min_by_key(|s| (s.has_safe_time, s.safe_time)).map(|s| s.stream)
    }

    /// Returns the log's information about every stream that has not left.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamView> {
        let live = self.state().live_streams();
        live.map(|s| StreamView {
            stream: s.stream,
            name: s.name.clone(),
            received: s.head,
            durable: s.checkpoint,
            checkpointed: s.acknowledged,
            copies: s.copies.clone(),
            copy_reasons: self.copy_reasons().clone(),
            copy_awaited: self.copy_awaited(s),
            has_joined: s.joining.is_none(),
            has_slot: s.slot.is_some()
                && !(self.state().generation.is_joining() && s.copies.is_empty()),
            lacks_safe_time: self.state().commit_order == CommitOrder::CommonClock
                && !s.has_safe_time,
        })
        .collect()
    }

    /// Describes what a finished copy of the stream needs from other streams.
    fn copy_awaited(&self, stream: &StreamRecord) -> Option<String> {
        stream.copies.iter().find_map(|copy| {
            let (base, _) = copy.as_ready()?;
            if distributed::is_distributed(self.state(), &copy.table) {
                return distributed::why_incomplete(self.state(), &copy.table, |_, copy| {
                    copy.as_ready().is_some()
                });
            }
            let ready = ReadyCopy { stream: stream.stream, table: copy.table.clone(), base };
            let rules = self.replacement_rules();
            let ready = [ready];
            let other = rules
                .awaited(&copy.table, &ready)
                .or_else(|| rules.rejoining(&copy.table))
                .or_else(|| self.awaited_first_part(&ready[0], &ready))?;
            (other.stream != stream.stream)
                .then(|| replacing::waiting_message(&copy.table, &other.name))
        })
    }

    /// Returns when the oldest undecided transaction first appeared in the log, which bounds the
    /// age of provisional records.
    #[must_use]
    pub fn oldest_undecided(&self) -> Option<HybridTime> {
        self.state().transactions.iter().filter(|t| t.decision.is_none()).map(|t| t.since).min()
    }

    /// Counts transactions by status. Scans all of them.
    #[must_use]
    pub fn transaction_counts(&self) -> CountsView {
        let mut counts = CountsView::default();
        for transaction in self.state().transactions.iter() {
            match transaction.status() {
                TransactionStatus::Created | TransactionStatus::Pending => counts.pending += 1,
                TransactionStatus::WaitingToCommit => {
                    counts.waiting_to_commit += 1;
                    counts.oldest_waiting = Some(
                        counts
                            .oldest_waiting
                            .map_or(transaction.since, |oldest| oldest.min(transaction.since)),
                    );
                }
                TransactionStatus::Committed => counts.committed_not_applied += 1,
                TransactionStatus::Applied | TransactionStatus::Aborted => {}
            }
        }
        counts
    }

    /// Returns the time of the oldest commit that readers at safe time do not see. For a replica
    /// that is read directly, this includes commits that are not applied yet; other readers wait
    /// for those.
    #[must_use]
    pub fn oldest_invisible(&self) -> Option<HybridTime> {
        let state = self.state();
        let undecided = state.undecided.first().map(|(time, _)| *time);
        let commit = |id: TransactionId| Some(state.transactions.get(id)?.commit.as_ref()?.time);
        let unapplied =
            || state.work.all().iter().find_map(|(_, item)| item.transaction().and_then(commit));
        let unapplied = self.is_read_directly().then(unapplied).flatten();
        undecided.into_iter().chain(unapplied).min()
    }
}

/// Returns how many transactions this one blocks. With a common clock, these are the later commits,
/// which safe time cannot reach before it; without one, the commits that follow it in its streams.
fn count_blocked(state: &State, transaction: &Transaction) -> u64 {
    if transaction.decision.is_some() {
        return 0;
    }
    if state.commit_order == CommitOrder::CommonClock {
        let Some(commit) = &transaction.commit else { return 0 };
        return state.undecided.range((commit.time, TransactionId(transaction.id.0 + 1))..).count()
            as u64;
    }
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
    blocked.len() as u64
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
