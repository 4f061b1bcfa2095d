//! What serves only a PostgreSQL replica, whose rows live at its server: provisional records are staged here by the same
//! rules, read when their transactions are decided, and forgotten once the server has them durably.

mod copies;
mod large_transactions;

pub use large_transactions::WrittenChunks;

use super::handle::Engine;
use super::parts::runs::StoredRecord;
use super::parts::shared::Shared;
use super::parts::step::Step;
use super::state::TabletState;
use super::worker::AnswerWhen;
use crate::coordinator::{Applied, Decided, ReadPoint, TableSwitch, Work};
use crate::limits::APPLY_BYTES;
use crate::mvcc::SwitchAt;
use crate::record::{BranchId, Epoch, LogPosition, SourceTabletId, TableSchema};
use crate::tablet::format::{AppliedThrough, Chunk, ProvisionalRecord, StoredWrite, decode, encode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, TabletError};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Where reading goes on within a run of decisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Cursor {
    pub decision: usize,
    branch: usize,
    record: u32,
    chunk: usize,
    written: Option<(BranchId, u64)>,
}

impl Cursor {
    /// The beginning of a decision.
    #[must_use]
    pub fn at(decision: usize) -> Self {
        Self { decision, ..Self::default() }
    }

    /// The same, but for a branch's chunks up to this number: the server has them already.
    #[must_use]
    pub fn without(self, branch: BranchId, chunks: u64) -> Self {
        Self { written: Some((branch, chunks)), ..self }
    }

    fn next(self) -> Self {
        Self { written: self.written, ..Self::at(self.decision + 1) }
    }

    fn is_written(&self, branch: BranchId, chunk: u64) -> bool {
        self.written.is_some_and(|(of, through)| of == branch && chunk <= through)
    }
}

/// Writes that were staged together, in stream order.
pub struct StagedWrites<'a> {
    /// The decision that they belong to.
    pub decision: usize,
    /// The stream that brought them.
    pub stream: SourceTabletId,
    pub writes: Vec<StoredWrite<'a>>,
}

/// A piece as it is stored.
struct StagedPiece<T> {
    decision: usize,
    stream: SourceTabletId,
    stored: StagedValue<T>,
}

enum StagedValue<T> {
    Record(StoredRecord<T>),
    Chunk(T),
}

fn gone() -> TabletError {
    TabletError::Poisoned("a staged chunk is gone".into())
}

impl<S: Store> Engine<S> {
    /// Hands the writes of the decisions from a cursor up to (not including) decision `end` to `with`, at least one piece
    /// and not many more than `max_bytes`, and says where to go on: at `end` when all were handed over. Discarded
    /// branches have none.
    ///
    /// # Errors
    /// [`crate::tablet::TabletError::Poisoned`], and what `with` answers.
    pub async fn staged<T: Send + 'static>(
        &self,
        work: Arc<[Decided]>,
        from: Cursor,
        end: usize,
        max_bytes: usize,
        with: impl FnOnce(&[StagedWrites<'_>]) -> Result<T> + Send + 'static,
    ) -> Result<(T, Cursor)> {
        let shared = Arc::clone(&self.shared);
        self.queue
            .read(move || {
                let (pieces, next) = pieces(&shared, &work, from, end, max_bytes)?;
                let mut staged = Vec::with_capacity(pieces.len());
                for piece in &pieces {
                    let writes = match &piece.stored {
                        StagedValue::Chunk(value) => decode::<Chunk<'_>>("a chunk", value.as_ref())?.writes,
                        StagedValue::Record(record) => match record.read()? {
                            ProvisionalRecord::Writes(writes) | ProvisionalRecord::Numbered(_, writes) => writes,
                            ProvisionalRecord::Adopted { .. } => continue,
                        },
                    };
                    staged.push(StagedWrites { decision: piece.decision, stream: piece.stream, writes });
                }
                Ok((with(&staged)?, next))
            })
            .await
    }

    /// The server has applied these decisions durably, and the log up to `through`; the newest decision that it has applied
    /// stands at `at_server`.
    ///
    /// # Errors
    /// [`TabletError::Fenced`] and [`crate::tablet::TabletError::Poisoned`].
    pub async fn forget_applied(
        &self,
        owner: Epoch,
        through: LogPosition,
        at_server: LogPosition,
        work: Vec<Decided>,
    ) -> Result<Applied> {
        self.call(AnswerWhen::Now, move |state| state.forget_applied(owner, through, at_server, &work)).await
    }

    /// How far the log is applied here durably.
    pub async fn applied(&self) -> Result<LogPosition> {
        self.call(AnswerWhen::Now, |state| Ok(state.applied().applied)).await
    }

    /// The newest decision that the server has applied, as far as was told here: it can never hold less.
    pub async fn applied_at_server(&self) -> Result<LogPosition> {
        let kept =
            |state: &mut TabletState<S>| match state.store.get(Space::Undecided, &KeyKind::AppliedAtServer.only())? {
                Some(value) => decode("the position applied at the server", value.as_ref()),
                None => Ok(LogPosition::default()),
            };
        self.call(AnswerWhen::Now, kept).await
    }

    /// How far the log was heard.
    #[must_use]
    pub fn heard(&self) -> LogPosition {
        *self.shared.heard.borrow()
    }

    /// Everything that is seen here is about to be carried to the server; every version here is older than this point.
    /// Readers see what they saw. The versions can go once the server has them durably ([`Engine::drop_copied`]); of
    /// copies on their way they stay.
    pub async fn carried_to_server(&self, from: ReadPoint) -> Result {
        let carried = move |state: &mut TabletState<S>| {
            let mut step = Step::default();
            let truncations = state.shared.truncations();
            let last: BTreeMap<_, _> =
                truncations.switches().map(|(table, stream, switch)| ((table, stream), switch)).collect();
            for (part, SwitchAt { base, .. }) in last {
                if let Some(base) = base
                    && state.copies.get(part).is_none()
                    && !state.copies.has_arrived(part)
                {
                    state.switch(&mut step, from.position, part, TableSwitch::Shown { base, time: from.time })?;
                }
            }
            state.finish(&mut step)
        };
        self.call(AnswerWhen::Now, carried).await
    }

    /// Every shape of a table that was learned here.
    pub async fn learned(&self) -> Result<Vec<TableSchema>> {
        self.call(AnswerWhen::Now, |state| Ok(state.schemas.all().cloned().collect())).await
    }
}

type StagedPieces<T> = (Vec<StagedPiece<T>>, Cursor);

fn pieces<S: Store>(
    shared: &Shared<S>,
    work: &[Decided],
    from: Cursor,
    end: usize,
    max_bytes: usize,
) -> Result<StagedPieces<S::Slice>> {
    let (mut pieces, mut bytes) = (Vec::new(), 0);
    let mut at = from;
    while at.decision < end {
        let branches: &[BranchId] = match work.get(at.decision).map(|decided| &decided.work) {
            Some(Work::Commit { branches, .. }) => branches,
            Some(Work::Discard { .. } | Work::TableSwitch { .. } | Work::Left { .. } | Work::Local(_)) | None => &[],
        };
        while let Some(&branch) = branches.get(at.branch) {
            let (decision, stream) = (at.decision, branch.stream);
            while let Some(record) = shared.record_after(branch, at.record)? {
                if let ProvisionalRecord::Adopted { connection, xid, chunks } = record.read()? {
                    while let Some(&number) = chunks.get(at.chunk) {
                        if at.is_written(branch, number) {
                            at.chunk += 1;
                            continue;
                        }
                        let key = keys::chunk(stream, connection, xid, number);
                        let value = shared.store.get(Space::Undecided, &key)?.ok_or_else(gone)?;
                        bytes += value.as_ref().len();
                        pieces.push(StagedPiece { decision, stream, stored: StagedValue::Chunk(value) });
                        at.chunk += 1;
                        if bytes >= max_bytes {
                            return Ok((pieces, at));
                        }
                    }
                } else {
                    bytes += record.len();
                    pieces.push(StagedPiece { decision, stream, stored: StagedValue::Record(record) });
                }
                (at.record, at.chunk) = (at.record + 1, 0);
                if bytes >= max_bytes {
                    return Ok((pieces, at));
                }
            }
            (at.branch, at.record) = (at.branch + 1, 0);
        }
        at = at.next();
    }
    Ok((pieces, at))
}

impl<S: Store> TabletState<S> {
    fn forget_applied(
        &mut self,
        owner: Epoch,
        through: LogPosition,
        at_server: LogPosition,
        work: &[Decided],
    ) -> Result<Applied> {
        self.fencing.admit_owner(&self.store, owner)?;
        self.copies.now_staging();
        let mut step = Step::default();
        for Decided { work, .. } in work {
            for &branch in work.branches() {
                if let Some(records) = self.branches.get(branch).map(|branch| branch.records) {
                    self.forget(&mut step, branch, records)?;
                }
            }
            if let Work::Left { stream, kept } = work {
                self.remove_stream(&mut step, *stream, kept)?;
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(&mut step)?;
            }
        }
        let heard = AppliedThrough { position: through.max(self.heard.position), ..self.heard };
        step.batch.put(Space::Undecided, KeyKind::Applied.only(), encode(&heard)?);
        if at_server > LogPosition::default() {
            step.batch.put(Space::Undecided, KeyKind::AppliedAtServer.only(), encode(&at_server)?);
        }
        self.finish(&mut step)?;
        self.heard = heard;
        self.shared.heard.send_replace(heard.position);
        Ok(self.applied())
    }
}
