//! Long waits for the other parts of a transaction (rule "guesses").
//!
//! Such a wait has no time limit, because its end could only be guessed. This module bounds its
//! memory with a hold, and tells the operator what would end it.

use super::cuts::{fronts, round_position};
use super::state::{Branch, CommitState, Missing, StartPhase, Transaction};
use crate::coordinator::Coordinator;
use crate::coordinator::log::{CommitOrder, GuessItem, Item};
use crate::limits::{CUT_SEARCHED_PER_TICK, STALL_REPORTED_AFTER};
use crate::planted::{Bug, planted};
use crate::problem::{Kind, Problem};
use crate::record::{HybridTime, TransactionId};

/// How to end a prepared transaction. A guess could split it at the sources.
const AS_DECIDED: &str =
    "with COMMIT PREPARED or ROLLBACK PREPARED, as the coordinator has decided";

/// The state of the periodic work on waiting transactions.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub(crate) struct Stalls {
    /// The ticks since the last search for a cut.
    ticks: usize,
    /// The transaction that holds back the others, and since when.
    blocker: Option<(TransactionId, HybridTime)>,
}

/// Returns an undecided transaction that may be a part of a forced one. Returns `Err` while more
/// of them may arrive.
fn forced_blocker(state: &CommitState) -> Result<Option<&Transaction>, RoundNotPassed> {
    let Some(forced) = &state.guesses.forced else { return Ok(None) };
    let round = forced.round.as_ref().ok_or(RoundNotPassed)?;
    if round.iter().any(|(stream, at)| state.head(*stream).is_some_and(|head| head < *at)) {
        return Err(RoundNotPassed);
    }
    let is_in_round = |branch: &Branch| {
        round.iter().any(|(stream, at)| *stream == branch.stream && branch.opened <= *at)
    };
    Ok(state.all_undecided().find(|transaction| transaction.branches.iter().any(is_in_round)))
}

/// A stream has not passed the round that follows the forced transactions.
struct RoundNotPassed;

/// Returns a transaction that holds back readers, and waits for what only an application or an
/// operator can bring about.
fn find_blocker(state: &CommitState) -> Option<&Transaction> {
    let is_stalled = |transaction: &&Transaction| {
        matches!(
            state.missing(transaction),
            Some(Missing::Outcome(_) | Missing::Overlap | Missing::OtherPart(_))
        )
    };
    let committed = match state.commit_order {
        CommitOrder::CommonClock => return None,
        CommitOrder::Ordered => fronts(state).filter(is_stalled).min_by_key(|t| t.id),
        CommitOrder::Atomic => {
            let undecided = state.undecided.iter();
            let all = undecided.filter_map(|(_, id)| state.transactions.get(*id));
            all.filter(|transaction| transaction.is_guessed()).find(is_stalled)
        }
    };
    committed.or_else(|| forced_blocker(state).ok()?.filter(|found| found.commit.is_none()))
}

/// Says that a branch is still prepared.
fn still_prepared(state: &CommitState, of: &Transaction, branch: &Branch) -> String {
    format!("{:?} is still prepared on {}", of.gid_of(branch), state.stream_name(branch.stream))
}

/// Explains what an ambiguous transaction waits for, and returns the declaration that would end
/// the wait.
pub(super) fn describe_overlap(
    state: &CommitState,
    transaction: &Transaction,
) -> (String, &'static str) {
    let is_unmatched = state.is_unmatched(transaction);
    let (cause, declaration) = if is_unmatched {
        (
            "no other server has its gid, so it becomes visible together with all such \
             transactions that overlap it",
            "if each such gid is a whole transaction, set `source.independent_gids = true`, and \
             if the parts' gids share a name, set `source.gid_pattern`",
        )
    } else {
        (
            "its gid is reused, so it becomes visible together with all uses that overlap it",
            "if all uses of a gid involve the same servers, set `source.gids_reused_in_order = \
             true`",
        )
    };

    let uncommitted = state.agenda.uncommitted.iter().filter_map(|id| state.transactions.get(*id));
    for other in uncommitted {
        let Some(branch) = other.branches.first() else { continue };
        let may_be_part = if is_unmatched {
            state.is_unmatched(other) && transaction.branches[0].stream != branch.stream
        } else {
            other.source.id == transaction.source.id
        };
        if may_be_part && branch.opened <= round_position(state, transaction, branch.stream) {
            return (format!("{cause}, and {}", still_prepared(state, other, branch)), declaration);
        }
    }
    (format!("{cause}, and those have not all ended"), declaration)
}

impl Coordinator {
    /// Counts a tick, and returns whether to look at all waiting transactions now. The more there
    /// are, the less often that happens.
    pub(crate) fn is_search_due(&mut self) -> bool {
        let is_due = self.stalls.ticks >= self.commits().undecided.len() / CUT_SEARCHED_PER_TICK;
        self.stalls.ticks = if is_due { 0 } else { self.stalls.ticks + 1 };
        is_due
    }

    /// Decides the committed transactions under a hold, if they have outgrown the memory although
    /// the streams that they do not need were paused.
    pub(super) fn force_if_full(&mut self, now: HybridTime) {
        let state = self.commits();
        let limit = self.settings.max_transactions;
        let undecided = state.undecided.iter().filter_map(|(_, id)| state.transactions.get(*id));
        let is_full = undecided.map(Transaction::count).sum::<usize>() > limit + limit / 2;
        let has_started = matches!(state.start, StartPhase::FirstCut { .. } | StartPhase::Complete);

        // While a server does not respond, the streams pause instead.
        if !is_full
            || !has_started
            || state.commit_order == CommitOrder::CommonClock
            || self.queries.has_unresponsive_server()
        {
            return;
        }
        if !planted(Bug::ForcedWithoutHold) {
            self.log.hold_for_parts(now);
        }
        self.log.add(now, Item::Guess(GuessItem::Forced));
    }

    /// Logs that forced transactions are whole, once they are, and notes what holds back readers.
    pub(crate) fn watch_stalls(&mut self, now: HybridTime) {
        let state = self.log.commits();
        let blocker = find_blocker(state).map(|transaction| transaction.id);
        if blocker != self.stalls.blocker.map(|(id, _)| id) {
            self.stalls.blocker = blocker.map(|id| (id, now));
        }

        if let Some(forced) = &state.guesses.forced
            && state.markers.are_decided_upto(forced.marked)
            && matches!(forced_blocker(state), Ok(None))
        {
            self.log.add(now, Item::Guess(GuessItem::Proved));
        }
    }

    /// Returns the problems of transactions that have waited long for their other parts.
    #[must_use]
    pub fn stalled(&self, now: HybridTime) -> Vec<Problem> {
        let mut problems = self.overdue_parts();
        // A missing part is the cause of whatever else waits.
        if problems.is_empty() {
            problems.extend(self.stalled_blocker(now));
        }
        problems
    }

    fn stalled_blocker(&self, now: HybridTime) -> Option<Problem> {
        let state = self.commits();
        let (id, since) = self.stalls.blocker?;
        if since.seconds_behind(now) < STALL_REPORTED_AFTER.as_secs_f64() {
            return None;
        }
        let transaction = state.transactions.get(id).filter(|t| t.decision.is_none())?;
        let (cause, remedy) = match state.missing(transaction)? {
            Missing::Outcome(_) | Missing::Commit(_) => {
                let is_open = |b: &&Branch| !b.ended && state.head(b.stream).is_some();
                let branch = transaction.branches.iter().find(is_open)?;
                (still_prepared(state, transaction, branch), format!("end it there {AS_DECIDED}"))
            }
            Missing::Overlap => {
                let (cause, declaration) = describe_overlap(state, transaction);
                let remedy = format!(
                    "end forgotten prepared transactions {AS_DECIDED}, or pause such transactions \
                     for a moment; {declaration}; a setting needs a restart"
                );
                (cause, remedy)
            }
            Missing::OtherPart(_) => (
                "marked transactions have overlapped it without a pause".to_owned(),
                "pause them for a moment, or set up the replica with `replica.release = \
                 \"atomic\"`"
                    .to_owned(),
            ),
            _ => return None,
        };
        let message = format!("readers wait for transaction {}: {cause}", transaction.source);
        Some(Problem::new(Kind::TransactionUndecided, message).with_remedy(remedy))
    }
}
