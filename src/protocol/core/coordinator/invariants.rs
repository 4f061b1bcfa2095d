//! The conditions that must hold after every input. Debug assertions, property tests and the
//! simulator share them.
//!
//! Each invariant is a function that returns a description of a violation, or `None` if it holds.

use super::log::{CommitOrder, Outcome};
use super::transactions::state::{Transaction, WorkItem};
use super::{Coordinator, State};
use crate::record::TransactionId;

/// Returns the number and description of the first violated invariant, if any. Checks only the
/// cheap invariants, which debug builds assert after every input; [`all_broken`] examines every
/// transaction.
#[must_use]
pub fn broken(coordinator: &Coordinator) -> Option<String> {
    cheap(coordinator).into_iter().flatten().next()
}

/// Returns all violated invariants, including the expensive ones.
#[must_use]
pub fn all_broken(coordinator: &Coordinator) -> Vec<String> {
    let state = coordinator.state();
    let costly =
        [gate(state), undecided(state), evicted(state), indexes(state), latest(coordinator)];
    cheap(coordinator).into_iter().chain(costly).flatten().collect()
}

fn cheap(coordinator: &Coordinator) -> [Option<String>; 4] {
    let state = coordinator.state();
    [positions(state), safe_time(state), work(state), windows(coordinator)]
}

/// I1: `acknowledged <= checkpoint <= head` in every stream: rule "durable first" as the log sees
/// it.
#[must_use]
pub fn positions(state: &State) -> Option<String> {
    let bad = state
        .commits
        .streams
        .iter()
        .find(|s| s.acknowledged > s.checkpoint || s.checkpoint > s.head)?;
    Some(format!(
        "I1: stream {}: acknowledged {}, checkpoint {}, head {}",
        bad.name, bad.acknowledged, bad.checkpoint, bad.head
    ))
}

/// I2: safe time stays before every undecided commit (rule "safe time").
#[must_use]
pub fn safe_time(state: &State) -> Option<String> {
    let (_, safe) = state.commits.safe?;
    let (first, id) = state.commits.undecided.first()?;

    // Without a common clock, the leader assigns the commit time when it decides, so the source's
    // time does not limit safe time.
    (state.commits.commit_order == CommitOrder::CommonClock && *first <= safe)
        .then(|| format!("I2: safe time {safe} is not below {id}, undecided at {first}"))
}

/// I3: the tablets' work is in log order, after what all of them have applied, and its transactions
/// are still in the state.
#[must_use]
pub fn work(state: &State) -> Option<String> {
    // This runs after every input, so it looks only at the two ends of the queue.
    let (first, oldest) = state.commits.work.all().front()?;
    let (last, _) = state.commits.work.all().back()?;
    if first > last || *last > state.commits.position {
        return Some(format!("I3: work from {first} to {last}, log at {}", state.commits.position));
    }
    match oldest {
        WorkItem::Decided(id)
            if state.commits.transactions.get(*id).is_none_or(|t| t.decision.is_none()) =>
        {
            Some(format!("I3: work is queued for {id}, which is missing or undecided"))
        }
        _ => None,
    }
}

/// I4: no decision to commit without the Commit record and every involved Applying record
/// (rule "gate").
#[must_use]
pub fn gate(state: &State) -> Option<String> {
    let committed =
        |t: &&Transaction| matches!(t.decision.map(|d| d.outcome), Some(Outcome::Commit(_)));
    let bad =
        state.commits.transactions.iter().filter(committed).find(|t| !has_all_records(state, t))?;
    Some(format!("I4: {} ({}) is committed although its gate is not open", bad.id, bad.source))
}

/// Whether a transaction has its Commit record and the Applying record of every involved stream.
fn has_all_records(state: &State, transaction: &Transaction) -> bool {
    let Some(commit) = &transaction.commit else { return false };
    let branches = &transaction.branches;
    let Some(listed) = &commit.listed else {
        let has_outcomes = !transaction.is_guessed()
            || branches.iter().all(|b| b.ended || state.head(b.stream).is_none());
        return commit.discovered
            && has_outcomes
            && branches.iter().all(|b| b.applying || b.bystander);
    };
    listed.iter().all(|involved| {
        // A tablet that was split may have ended without an Applying record of its own.
        let is_split = state.stream(involved.stream).is_some_and(|s| !s.children.is_empty());
        is_split || branches.iter().any(|b| b.stream == involved.stream && b.applying)
    })
}

/// I5: `undecided` contains exactly the transactions with a Commit record and no decision.
#[must_use]
pub fn undecided(state: &State) -> Option<String> {
    let waiting = state
        .commits
        .transactions
        .iter()
        .filter(|t| t.decision.is_none() && t.commit.is_some())
        .count();
    (waiting != state.commits.undecided.len()).then(|| {
        format!(
            "I5: {waiting} transactions are waiting, but {} are indexed",
            state.commits.undecided.len()
        )
    })
}

/// I6: transactions that are finished, acknowledged and at or before safe time are evicted
/// (rule "forgetting").
#[must_use]
pub fn evicted(state: &State) -> Option<String> {
    let retained = state.commits.transactions.iter().find(|t| {
        let Some(decision) = t.decision else { return false };
        let below_safe = match (state.commits.commit_order, decision.outcome) {
            (CommitOrder::CommonClock, Outcome::Commit(time)) => {
                state.commits.safe.is_some_and(|(_, safe)| time <= safe)
            }
            _ => true,
        };
        t.applied && below_safe && state.commits.is_acknowledged(t)
    })?;
    Some(format!("I6: {} ({}) is finished but was not evicted", retained.id, retained.source))
}

/// I7: secondary indexes refer only to transactions that are in the state and belong in that index.
/// Otherwise they would grow forever.
#[must_use]
pub fn indexes(state: &State) -> Option<String> {
    let lookup = |id: &TransactionId| state.commits.transactions.get(*id);
    let bad = |what: &str, id: &TransactionId| {
        Some(format!("I7: the index of {what} has a stale entry for {id}"))
    };
    let reused = state
        .commits
        .reused
        .values()
        .flat_map(|later| later.iter())
        .find(|id| lookup(id).is_none_or(|t| t.source.incarnation == 0));
    if let Some(id) = reused {
        return bad("reused IDs", &id);
    }

    if let Some(id) = state.commits.by_branch.values().find(|id| !state.commits.is_undecided(**id))
    {
        return bad("undecided branches", id);
    }
    if let Some((_, id)) = state
        .commits
        .above_safe
        .iter()
        .find(|(_, id)| lookup(id).is_none_or(|t| t.decision.is_none()))
    {
        return bad("finished transactions above safe time", id);
    }

    let mut parts = state.commits.markers.undecided().flat_map(|marked| &marked.parts);
    if state.commits.guesses.forced.is_none()
        && let Some(part) = parts.find(|part| !state.commits.is_undecided(part.transaction))
    {
        return bad("undecided marked transactions", &part.transaction);
    }
    let is_stale = |id: &&TransactionId| lookup(id).is_none_or(|t| t.commit.is_some());
    if let Some(id) = state.commits.agenda.uncommitted.iter().find(is_stale) {
        return bad("uncommitted transactions", id);
    }
    let stale = state.commits.not_running.keys().find(|id| !state.commits.is_undecided(**id));
    stale.and_then(|id| bad("possible orphans", id))
}

/// I8: the decisions in flight to a replica tablet exceed its window by at most those of one entry
/// (rule "bounded").
#[must_use]
pub fn windows(coordinator: &Coordinator) -> Option<String> {
    let (tablet, outstanding) = coordinator.overfull()?;
    Some(format!("I8: {outstanding} decisions are in flight to replica tablet {tablet}"))
}

/// I9: a reader at `latest` sees everything that is durably decided, and nothing else, unless
/// it is held.
#[must_use]
pub fn latest(coordinator: &Coordinator) -> Option<String> {
    let latest = coordinator.latest()?;
    let is_held = coordinator.is_between_generations()
        || coordinator.state().parts.holds.at(coordinator.durable()).is_some();
    if is_held || latest.position == coordinator.durable() {
        return None;
    }
    Some(format!(
        "I9: latest is {}, but the transaction log is durable up to {}",
        latest.position,
        coordinator.durable()
    ))
}

/// Describes leaked state: anything that remains although there are no transactions, everything is
/// acknowledged to the source, and the tablets have applied everything.
#[must_use]
pub fn leaked(state: &State) -> Option<String> {
    let streams = || state.live_streams();
    let counts = [
        ("work items", state.commits.work.all().len()),
        ("reused IDs", state.commits.reused.len()),
        ("undecided commits", state.commits.undecided.len() + state.commits.above_safe.len()),
        ("branches", state.commits.by_branch.len()),
        ("orphans", state.commits.not_running.len()),
        ("cut events", streams().map(|stream| stream.cut_queue.len()).sum()),
        ("unacknowledged positions", streams().map(|stream| stream.unacknowledged.len()).sum()),
        ("unproved commits", state.commits.discovery.unproved.len()),
        ("waiting writers", state.commits.agenda.awaited_count()),
    ];
    let (what, count) = counts.into_iter().find(|(_, count)| *count > 0)?;
    Some(format!("{count} {what} remain although there are no transactions"))
}
