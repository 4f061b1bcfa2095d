//! Start fences: `discovery` has the argument.

use super::{Joining, Start, State, StreamRecord};
use crate::coordinator::log::{CopyState, Fence};
use crate::planted::{Bug, planted};
use crate::record::{OpId, SourceTabletId, SourceTransactionId};
use serde::{Deserialize, Serialize};

/// One branch that was prepared when the fence was taken and has not ended in its stream.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
struct Outstanding {
    stream: SourceTabletId,
    /// Its transaction, as the stream names it.
    transaction: SourceTransactionId,
    /// Set when it is gone from the server: resolved once the stream has passed this position.
    gone_at: Option<OpId>,
}

/// A fence that is not passed.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFence {
    fence: Fence,
    /// What has not ended of what was prepared.
    outstanding: Vec<Outstanding>,
}

impl OpenFence {
    pub(super) fn new(fence: &Fence) -> Self {
        let outstanding = fence.prepared.iter().map(|(stream, transaction)| Outstanding {
            stream: *stream,
            transaction: transaction.clone(),
            gone_at: None,
        });
        Self { outstanding: outstanding.collect(), fence: fence.clone() }
    }

    pub(super) fn fence(&self) -> &Fence {
        &self.fence
    }

    /// These are gone from the stream's server.
    pub(super) fn resolve_passed(&mut self, stream: SourceTabletId, gone: &[SourceTransactionId], position: OpId) {
        let gone = |one: &&mut Outstanding| one.stream == stream && gone.contains(&one.transaction);
        self.outstanding.iter_mut().filter(gone).for_each(|one| one.gone_at = Some(position));
    }

    /// A branch has ended in its stream.
    pub(super) fn resolve(&mut self, stream: SourceTabletId, source: &SourceTransactionId, at: OpId) {
        // What ended at or below `before` had ended before the list was read: another use of the id.
        if at > self.fence.before_of(stream)
            && let Some(place) = self.outstanding.iter().position(|o| o.stream == stream && o.transaction == *source)
        {
            self.outstanding.remove(place);
        }
    }

    /// The stream ends nothing any more.
    pub(super) fn leave(&mut self, stream: SourceTabletId) {
        self.outstanding.retain(|o| o.stream != stream);
    }

    /// Whether every stream has come as far as the fence, and what was prepared has ended, unless the bug is planted.
    pub(super) fn is_passed(&mut self, head: impl Fn(SourceTabletId) -> OpId, without_prepared: Bug) -> bool {
        self.outstanding.retain(|o| o.gone_at.is_none_or(|gone| head(o.stream) < gone));
        (self.outstanding.is_empty() || planted(without_prepared))
            && self.fence.positions.iter().all(|(stream, at)| head(*stream) >= *at)
    }

    fn is_ahead_of(&self, stream: SourceTabletId, head: OpId) -> bool {
        self.fence.positions.iter().any(|(of, at)| *of == stream && head < *at)
    }

    /// Whether it is not passed because of this stream, as far as is known.
    pub(crate) fn needs(&self, stream: SourceTabletId, head: OpId) -> bool {
        self.is_ahead_of(stream, head) || self.outstanding.iter().any(|o| o.stream == stream)
    }

    /// Whether it may be passed once this stream is known to have come further than here.
    pub(crate) fn waits_for_head(&self, stream: SourceTabletId, head: OpId) -> bool {
        self.is_ahead_of(stream, head) || self.outstanding.iter().any(|o| o.stream == stream && o.gone_at.is_some())
    }

    fn first_behind(&self, state: &State) -> Option<SourceTabletId> {
        let is_behind = |(stream, at): &&(SourceTabletId, OpId)| state.head(*stream).is_some_and(|head| head < *at);
        self.fence.positions.iter().find(is_behind).map(|(stream, _)| *stream)
    }

    /// A stream that has not passed it, or that has not ended what was prepared.
    pub(super) fn laggard(&self, state: &State) -> Option<SourceTabletId> {
        self.first_behind(state).or(self.outstanding.first().map(|o| o.stream))
    }

    /// A stream that has to come further.
    fn lagging_stream(&self, state: &State) -> Option<SourceTabletId> {
        let gone = self.outstanding.iter().find(|o| o.gone_at.is_some());
        self.first_behind(state).or(gone.map(|o| o.stream))
    }
}

impl State {
    /// The fences that are not passed: that of the start, and those of streams on their way in.
    fn open_fences(&self) -> impl Iterator<Item = &OpenFence> {
        let start = if let Start::Fenced(fence) = &self.start { Some(fence) } else { None };
        start.into_iter().chain(self.streams.iter().filter_map(StreamRecord::open_fence))
    }

    pub(super) fn open_fences_mut(&mut self) -> impl Iterator<Item = &mut OpenFence> {
        let start = if let Start::Fenced(fence) = &mut self.start { Some(fence) } else { None };
        start.into_iter().chain(self.streams.iter_mut().filter_map(|record| match &mut record.joining {
            Some(Joining::Fenced(fence)) => Some(fence),
            _ => None,
        }))
    }

    /// The highest position of a stream's server that something here relies on: its head, a copy's snapshot, an open fence. A server
    /// that has not come as far gives these positions to other commits. Rounds do not count: they can be withdrawn.
    #[must_use]
    pub fn relied_on(&self, record: &StreamRecord) -> OpId {
        let copies = record.copies.iter().filter_map(|copy| match copy.state {
            CopyState::Running { snapshot, .. } | CopyState::Done { snapshot, .. } => Some(snapshot),
            CopyState::Pending => None,
        });
        let fences = self.open_fences().map(|open| open.fence.before_of(record.stream));
        copies.chain(fences).fold(record.head, OpId::max)
    }

    /// What a fence of one stream waits for, as far as it is not known to be gone.
    pub(crate) fn still_prepared(&self) -> Option<(SourceTabletId, Vec<SourceTransactionId>)> {
        let left = || self.open_fences().flat_map(|fence| &fence.outstanding).filter(|o| o.gone_at.is_none());
        let stream = left().next()?.stream;
        Some((stream, left().filter(|o| o.stream == stream).map(|o| o.transaction.clone()).collect()))
    }

    /// The stream that has to come further before anything moves: the fence's or the oldest round's, or a copy's.
    pub(crate) fn lagging_stream(&self) -> Option<SourceTabletId> {
        if let Start::Fenced(fence) = &self.start {
            return fence.lagging_stream(self);
        }
        let joining = self.streams.iter().find_map(|record| record.open_fence()?.lagging_stream(self));
        let waits = |record: &&StreamRecord| {
            !record.left && record.copies.iter().filter_map(|copy| copy.waits_for()).any(|at| record.head < at)
        };
        let copied = || self.streams.iter().find(waits).map(|record| record.stream);
        self.discovery.laggard(|stream| self.head(stream)).or(joining).or_else(copied)
    }
}
