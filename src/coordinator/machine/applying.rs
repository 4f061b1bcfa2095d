//! Carrying decisions out: every replica tablet is told of those that concern it, in log order, until it has durably
//! applied them.
//!
//! The fold holds what is to be done, a small [`Piece`] a decision, until every tablet that it concerns has done it. A tablet
//! has a window of decisions on their way to it; one that takes none is held back, and catches up from the fold when it takes
//! them again. So a tablet that stalls costs its window, whatever the others go on to do (rule "bounded").

use super::pending_log::PendingLog;
use super::{Coordinator, Output};
use crate::coordinator::log::Item;
use crate::coordinator::state::{Applied, Decided, Piece, State, Work};
use crate::planted::{Bug, planted};
use crate::problem::Problem;
use crate::record::{HybridTime, LogPosition, ReplicaTabletId, SourceTabletId, TransactionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What was handed to the replica tablets, and what came of it.
#[derive(Clone, Debug, Hash, PartialEq)]
pub(super) struct Delivery {
    /// Every decision at or below this one was handed to every tablet that it concerns and that is not held back.
    through: LogPosition,
    tablets: BTreeMap<ReplicaTabletId, DeliveryWindow>,
    /// How many decisions are on their way to one tablet at once.
    most: usize,
}

/// One replica tablet's decisions on their way.
#[derive(Clone, Debug, Hash, PartialEq, Default)]
struct DeliveryWindow {
    /// Where those stand that were handed out and that it has not durably applied.
    outstanding: VecDeque<LogPosition>,
    /// It is held back: it was handed what stands at or below this position only.
    back: Option<LogPosition>,
    /// What the tablet said of itself last, where the log does not know it yet.
    applied: LogPosition,
    refusal: Option<Refusal>,
}

/// A tablet's no to a decision.
#[derive(Clone, Debug, Hash, PartialEq)]
struct Refusal {
    /// The entry that it does not apply.
    position: LogPosition,
    /// The streams whose branches that entry's decisions would apply there.
    streams: BTreeSet<SourceTabletId>,
    cause: Problem,
}

impl DeliveryWindow {
    /// Hands a piece of work to the tablet, if it concerns it. It may have said already that it has this durably, to a new leader:
    /// then nobody would say it again, and the window would stay taken.
    fn hand_over(
        &mut self,
        state: &State,
        tablet: ReplicaTabletId,
        (position, piece): &(LogPosition, Piece),
        outputs: &mut VecDeque<Output>,
    ) {
        if self.applied < *position
            && let Some(work) = state.asks(*position, piece, tablet)
        {
            self.outstanding.push_back(*position);
            outputs.push_back(Output::Apply { tablet, decided: Decided { position: *position, work } });
        }
    }
}

impl Delivery {
    pub(super) fn new(most: usize) -> Self {
        Self { through: LogPosition(0), tablets: BTreeMap::new(), most }
    }

    /// Why a replica tablet does not go on, and from which entry on.
    pub(super) fn refusal(&self, tablet: ReplicaTabletId) -> Option<(LogPosition, &Problem)> {
        let refusal = self.tablets.get(&tablet)?.refusal.as_ref()?;
        Some((refusal.position, &refusal.cause))
    }

    /// The first replica tablet that is held back, because it takes no decisions.
    pub(super) fn held_back(&self) -> Option<ReplicaTabletId> {
        self.tablets.iter().find(|(_, window)| window.back.is_some()).map(|(tablet, _)| *tablet)
    }

    /// Puts into the log how far the tablets are.
    pub(super) fn add_applied(&self, log: &mut PendingLog, now: HybridTime) {
        for (&tablet, &DeliveryWindow { applied: through, .. }) in &self.tablets {
            if log.state().work.applied(tablet).is_some_and(|known| known < through) {
                log.add(now, Item::Applied { tablet, through });
            }
        }
    }

    /// Hands out the next decisions, of those that are durable.
    pub(super) fn next_decided(&mut self, log: &PendingLog, outputs: &mut VecDeque<Output>) {
        let (state, upto) = (log.state(), may_be_handed(log));
        if planted(Bug::RestartAppliesNothing) && self.through == LogPosition(0) {
            self.through = log.durable();
        }
        self.catch_up(state, outputs);
        while outputs.is_empty() {
            let next = state.work.after(self.through).next().map(|(position, _)| *position);
            self.through = next.filter(|next| *next <= upto).unwrap_or(upto);
            if next.is_none_or(|next| next > upto) {
                break;
            }
            self.hand_out(state, outputs);
        }
    }

    /// Hands an entry's decisions to the tablets that they concern.
    fn hand_out(&mut self, state: &State, outputs: &mut VecDeque<Output>) {
        for work in state.work.at(self.through) {
            for tablet in state.concerned(&work.1) {
                let window = self.tablets.entry(tablet).or_default();
                if window.back.is_none() {
                    window.hand_over(state, tablet, work, outputs);
                }
            }
        }
        for window in self.tablets.values_mut() {
            if window.back.is_none() && window.outstanding.len() >= self.most {
                window.back = Some(self.through);
            }
        }
    }

    /// Hands to tablets that were held back, and have taken half of their window since, what they have missed.
    fn catch_up(&mut self, state: &State, outputs: &mut VecDeque<Output>) {
        for (&tablet, window) in &mut self.tablets {
            let Some(mut reached) = window.back.filter(|_| window.outstanding.len() <= self.most / 2) else { continue };
            for work in state.work.after(reached) {
                let is_full = window.outstanding.len() >= self.most && work.0 > reached;
                if is_full || work.0 > self.through {
                    break;
                }
                reached = work.0;
                window.hand_over(state, tablet, work, outputs);
            }
            window.back = (window.outstanding.len() >= self.most).then_some(reached);
        }
    }
}

/// Decisions up to here may leave: those that are durable.
fn may_be_handed(log: &PendingLog) -> LogPosition {
    if planted(Bug::AppliedBeforeDurable) { log.state().position } else { log.durable() }
}

impl Coordinator {
    /// How far a replica tablet is. One that has applied what it refused before takes it now.
    pub fn handle_applied(&mut self, tablet: ReplicaTabletId, applied: Applied) {
        let window = self.delivery.tablets.entry(tablet).or_default();
        window.applied = applied.applied.max(window.applied);
        let done = window.outstanding.partition_point(|position| *position <= applied.applied);
        window.outstanding.drain(..done);
        window.refusal.take_if(|refusal| refusal.position <= applied.heard);
    }

    /// A replica tablet says no to the decisions of this entry, or to the one of this transaction among them, for a reason
    /// that doing it again does not mend. The streams that carried them stop ([`Coordinator::must_stop`]) until the tablet has
    /// applied it.
    pub fn handle_refused(
        &mut self,
        tablet: ReplicaTabletId,
        position: LogPosition,
        transaction: Option<TransactionId>,
        cause: Problem,
    ) {
        let state = self.log.state();
        let mut streams = BTreeSet::new();
        for (_, piece) in state.work.at(position) {
            if transaction.is_none_or(|refused| piece.transaction() == Some(refused)) {
                streams.extend(state.asks(position, piece, tablet).iter().flat_map(Work::streams));
            }
        }
        self.delivery.tablets.entry(tablet).or_default().refusal = Some(Refusal { position, streams, cause });
    }

    /// Why a stream must not go on: a replica tablet refuses what it carried, or its server went back in time.
    #[must_use]
    pub fn must_stop(&self, stream: SourceTabletId) -> Option<Problem> {
        self.rewound(stream).or_else(|| self.refusal_of(stream).cloned())
    }

    pub(super) fn refusal_of(&self, stream: SourceTabletId) -> Option<&Problem> {
        let mut refusals = self.delivery.tablets.values().filter_map(|window| window.refusal.as_ref());
        refusals.find(|refusal| refusal.streams.contains(&stream)).map(|refusal| &refusal.cause)
    }

    /// Everything that concerns the tablet at or below this position was yielded.
    #[must_use]
    pub fn handed_through(&self, tablet: ReplicaTabletId) -> LogPosition {
        let window = self.delivery.tablets.get(&tablet);
        window.and_then(|window| window.back).unwrap_or_else(|| may_be_handed(&self.log))
    }

    /// The first replica tablet whose window was full already when it was handed an entry's decisions, and how many are on
    /// their way to it.
    pub(crate) fn overfull(&self) -> Option<(ReplicaTabletId, usize)> {
        let on_their_way = self.delivery.tablets.iter().map(|(tablet, window)| (*tablet, &window.outstanding));
        let mut overfull = on_their_way.filter(|(_, outstanding)| {
            let newest = outstanding.back().copied().unwrap_or_default();
            outstanding.partition_point(|position| *position < newest) >= self.delivery.most.max(1)
        });
        overfull.next().map(|(tablet, outstanding)| (tablet, outstanding.len()))
    }
}
