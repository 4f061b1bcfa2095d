//! What a pull has in work at the replica tablets: a run that is stored, chunks that are staged, and the bytes that it holds meanwhile.

use super::pacing::after_ms;
use super::puller::Puller;
use crate::applier::exit::SessionError;
use crate::applier::tablets::Tablet;
use crate::flow::{RoutedChunk, RoutedRun};
use crate::limits::STALL_SHOWS_AFTER_MS;
use crate::planted::{Bug, planted};
use crate::record::ReplicaTabletId;
use crate::tablet::{DropChunks, Stored};
use futures::future::{BoxFuture, OptionFuture, try_join_all};
use tokio::time::{Instant, sleep_until};

/// The run that is being stored.
#[derive(Default)]
pub(crate) struct Storing<'a> {
    pub(crate) job: OptionFuture<BoxFuture<'a, Result<RoutedRun, SessionError>>>,
    /// When it has taken so long that people are told.
    stalls_at: Option<Instant>,
    is_stalled: bool,
}

impl<'a> Storing<'a> {
    pub(crate) fn begin(&mut self, job: BoxFuture<'a, Result<RoutedRun, SessionError>>) {
        self.job = Some(job).into();
        self.stalls_at = Some(after_ms(STALL_SHOWS_AFTER_MS));
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.stalls_at.is_some()
    }

    /// Waits until it has taken too long, once.
    pub(crate) fn stalls(&self) -> impl Future<Output = ()> + use<> {
        let at = self.stalls_at.filter(|_| !self.is_stalled);
        async move {
            match at {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        }
    }

    /// People are told that it stalls.
    pub(crate) fn is_told(&mut self) {
        self.is_stalled = true;
    }

    /// It is over; whether people were told that it stalled.
    pub(crate) fn end(&mut self) -> bool {
        self.job = None.into();
        self.stalls_at = None;
        std::mem::take(&mut self.is_stalled)
    }
}

/// What is said of a transaction that has not ended.
pub(crate) enum ToStage {
    /// About so many bytes.
    Chunk(RoutedChunk, usize),
    Dropped(Vec<(ReplicaTabletId, DropChunks)>),
}

impl ToStage {
    fn is_to_be_filled(&self) -> bool {
        matches!(self, Self::Chunk(chunk, _) if chunk.fill.is_some())
    }

    fn bytes(&self) -> usize {
        if let Self::Chunk(_, bytes) = self { *bytes } else { 0 }
    }

    fn stage(self, tablets: &[Tablet]) -> BoxFuture<'_, Result<(), SessionError>> {
        match self {
            Self::Chunk(chunk, _) => stage(tablets, chunk),
            Self::Dropped(parts) => drop_staged(tablets, parts),
        }
    }
}

/// What is being staged, and what is next.
#[derive(Default)]
pub(crate) struct Staging<'a> {
    pub(crate) job: OptionFuture<BoxFuture<'a, Result<(), SessionError>>>,
    /// The bytes of what is being staged.
    busy: Option<usize>,
    /// Nothing is pulled before it is its turn.
    pub(crate) next: Option<ToStage>,
}

impl<'a> Staging<'a> {
    pub(crate) fn is_busy(&self) -> bool {
        self.busy.is_some()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.next.is_some()
    }

    pub(crate) fn is_over(&self) -> bool {
        !self.is_busy() && !self.is_full()
    }

    /// Begins with what is next, if it may: what is to be filled needs all that was stored before.
    pub(crate) fn begin_next(&mut self, tablets: &'a [Tablet], all_stored: bool) {
        if !self.is_busy()
            && let Some(next) = self.next.take_if(|next| all_stored || !next.is_to_be_filled())
        {
            self.busy = Some(next.bytes());
            self.job = Some(next.stage(tablets)).into();
        }
    }

    /// It is staged; how many bytes that were.
    pub(crate) fn end(&mut self) -> usize {
        self.job = None.into();
        self.busy.take().unwrap_or_default()
    }
}

/// Bytes that a stream holds of the shared budget; given back with the stream, however it ends.
pub(crate) struct HeldBytes<'a> {
    puller: &'a Puller,
    bytes: usize,
}

impl<'a> HeldBytes<'a> {
    pub(crate) fn new(puller: &'a Puller) -> Self {
        puller.context.set_pulled(true);
        Self { puller, bytes: 0 }
    }

    pub(crate) fn take(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.puller.budget.take(self.puller.index, bytes);
    }

    pub(crate) fn give_back(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.puller.budget.give_back(self.puller.index, bytes);
    }
}

impl Drop for HeldBytes<'_> {
    fn drop(&mut self) {
        self.give_back(self.bytes);
        self.puller.context.set_pulled(false);
    }
}

/// Stores a run's parts at their tablets, all at once. A part that was not answered, or not in order, ends the session:
/// the next one begins with the marks that the tablets then hold, and the source sends again what is missing.
pub(crate) fn store<'a>(tablets: &'a [Tablet], mut run: RoutedRun) -> BoxFuture<'a, Result<RoutedRun, SessionError>> {
    Box::pin(async move {
        let parts = std::mem::take(&mut run.parts).into_iter().map(|(id, batch)| async move {
            let tablet = find(tablets, id)?;
            let mark = batch.upto;
            match tablet.leader.write_provisional(batch).await {
                Err(_) if planted(Bug::FailedWriteCounts) => Ok(Stored { mark, conflicts: Vec::new() }),
                stored => stored.map_err(|error| tablet.session_error(&error)),
            }
        });
        for Stored { conflicts, .. } in try_join_all(parts).await? {
            run.add_conflicts(conflicts);
        }
        Ok(run)
    })
}

/// Stages a chunk's parts, once its first row is filled if it must be.
fn stage(tablets: &[Tablet], mut chunk: RoutedChunk) -> BoxFuture<'_, Result<(), SessionError>> {
    Box::pin(async move {
        if let Some((id, request)) = chunk.fill.take() {
            let tablet = find(tablets, id)?;
            chunk.filled(tablet.leader.fill(request).await.map_err(|error| tablet.session_error(&error))?);
        }
        let parts = chunk.parts.into_iter().map(|(id, chunk)| async move {
            let tablet = find(tablets, id)?;
            tablet.leader.stage_chunk(chunk).await.map_err(|error| tablet.session_error(&error))
        });
        try_join_all(parts).await.map(|_| ())
    })
}

/// Throws staged chunks away.
fn drop_staged(
    tablets: &[Tablet],
    parts: Vec<(ReplicaTabletId, DropChunks)>,
) -> BoxFuture<'_, Result<(), SessionError>> {
    Box::pin(async move {
        let parts = parts.into_iter().map(|(id, drop)| async move {
            let tablet = find(tablets, id)?;
            tablet.leader.drop_chunks(drop).await.map_err(|error| tablet.session_error(&error))
        });
        try_join_all(parts).await.map(|_| ())
    })
}

fn find(tablets: &[Tablet], id: ReplicaTabletId) -> Result<&Tablet, SessionError> {
    let found = tablets.iter().find(|tablet| tablet.id == id);
    found.ok_or_else(|| SessionError::Retry(format!("the map does not name replica tablet {id}").into()))
}
