//! Staging for a PostgreSQL replica, whose rows are stored on its server. Provisional records are
//! stored here by the usual rules, read when their transactions are decided, and deleted once the
//! server has them durably.

mod alterations;
mod copies;
mod direct;
mod held;
mod large_transactions;
mod schema_records;

pub use direct::CopyId;
pub use large_transactions::WrittenChunks;
pub use schema_records::RecordChanges;

use super::handle::Engine;
use super::parts::runs::StoredRecord;
use super::parts::shared::Shared;
use super::parts::step::Step;
use super::state::TabletState;
use super::worker::ReplyWhen;
use crate::format::HeldWrites;
use crate::format::{
    AppliedThrough, Chunk, ProvisionalRecord, StoredOp, StoredWrite, decode, encode,
};
use crate::keys::{self, KeyKind};
use crate::limits::{APPLY_BYTES, INLINE_READ_BYTES};
use crate::store::{Read, Space, Store};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::tablet::{Result, TabletError};
use untorn_core::coordinator::{Applied, Decided, ReadPoint, TableSwitch, Work};
use untorn_core::record::{
    BranchId, Epoch, HybridTime, LogPosition, SourceTabletId, TableId, TableSchema,
};

/// The position at which reading resumes within a list of decisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Cursor {
    pub decision: usize,
    branch: usize,
    record: u32,
    chunk: usize,
    written: Option<(BranchId, u64)>,
}

impl Cursor {
    /// Returns the cursor at the start of a decision.
    #[must_use]
    pub fn at(decision: usize) -> Self {
        Self { decision, ..Self::default() }
    }

    /// Returns a cursor that skips a branch's chunks up to this number, which the server already
    /// has.
    #[must_use]
    pub fn skipping(self, branch: BranchId, chunks: u64) -> Self {
        Self { written: Some((branch, chunks)), ..self }
    }

    fn next(self) -> Self {
        Self { written: self.written, ..Self::at(self.decision + 1) }
    }

    fn is_written(&self, branch: BranchId, chunk: u64) -> bool {
        self.written
            .is_some_and(|(written_branch, through)| written_branch == branch && chunk <= through)
    }
}

/// Writes that were staged together, in stream order.
pub struct StagedWrites<'a> {
    /// The index of the decision that they belong to.
    pub decision: usize,
    /// The stream that they came from.
    pub stream: SourceTabletId,
    pub writes: Vec<StoredWrite<'a>>,
}

impl StagedWrites<'_> {
    /// Turns the deletes that name their schema version into ordinary ones.
    pub fn forget_delete_versions(&mut self) {
        for write in &mut self.writes {
            if write.is_delete() {
                write.op = StoredOp::Delete;
            }
        }
    }
}

/// A provisional record or chunk in its stored form.
struct StagedItem<T> {
    decision: usize,
    stream: SourceTabletId,
    stored: StagedValue<T>,
}

enum StagedValue<T> {
    Record(StoredRecord<T>),
    Chunk(T),
    Held(T),
}

fn missing_chunk() -> TabletError {
    TabletError::Poisoned("a staged chunk is missing".into())
}

impl<S: Store> Engine<S> {
    /// Passes to `visit` the writes of the decisions from a cursor up to, but excluding, decision
    /// `end`: at least one record or chunk, and not much more than `max_bytes`. Also returns the
    /// cursor to resume from, which is at `end` when all have been read. Discarded branches have no
    /// writes.
    ///
    /// # Errors
    /// [`untorn_api::tablet::TabletError::Poisoned`], or the error of `visit`.
    pub async fn read_staged<T: Send + 'static>(
        &self,
        work: Arc<[Decided]>,
        from: Cursor,
        end: usize,
        max_bytes: usize,
        visit: impl FnOnce(&[StagedWrites<'_>]) -> Result<T> + Send + 'static,
    ) -> Result<(T, Cursor)> {
        let visit = |staged: &mut [StagedWrites<'_>]| {
            staged.iter_mut().for_each(StagedWrites::forget_delete_versions);
            visit(staged)
        };
        self.read_versioned(work, from, end, max_bytes, visit).await
    }

    /// Like [`Self::read_staged`], before [`StagedWrites::forget_delete_versions`].
    pub async fn read_versioned<T: Send + 'static>(
        &self,
        work: Arc<[Decided]>,
        from: Cursor,
        end: usize,
        max_bytes: usize,
        visit: impl FnOnce(&mut [StagedWrites<'_>]) -> Result<T> + Send + 'static,
    ) -> Result<(T, Cursor)> {
        let shared = Arc::clone(&self.shared);
        let is_small = is_small(&shared, work.get(from.decision..end).unwrap_or_default());
        let read = move || {
            let held_through = held::state(&shared.store)?.queued_through;
            let (items, next) = match work.get(from.decision) {
                Some(first) if first.position <= held_through => {
                    held::read_items(&shared, &work, from, end, max_bytes)?
                }
                _ => read_items(&shared, &work, from, end, max_bytes)?,
            };
            Ok((visit(&mut decode_items(&items)?)?, next))
        };
        if is_small { self.queue.run_here(read) } else { self.queue.read(read).await }
    }

    /// Deletes the records of decisions that the server has durably applied. The server has applied
    /// the transaction log up to `through`, and its newest applied decision is at `at_server`.
    ///
    /// # Errors
    /// [`TabletError::Fenced`] and [`untorn_api::tablet::TabletError::Poisoned`].
    pub async fn delete_applied(
        &self,
        owner: Epoch,
        through: LogPosition,
        at_server: LogPosition,
        work: Vec<Decided>,
    ) -> Result<Applied> {
        self.call(ReplyWhen::Now, move |state| {
            state.delete_applied(owner, through, at_server, &work)
        })
        .await
    }

    /// Returns how far the transaction log has been durably applied here.
    pub async fn applied(&self) -> Result<LogPosition> {
        self.call(ReplyWhen::Now, |state| Ok(state.applied().applied)).await
    }

    /// Returns the newest decision that the server is known to have applied. The server must never
    /// have less.
    pub async fn applied_at_server(&self) -> Result<LogPosition> {
        let read_stored = |state: &mut TabletState<S>| match state
            .store
            .get(Space::Undecided, &KeyKind::AppliedAtServer.single_key())?
        {
            Some(value) => decode("the position applied at the server", value.as_ref()),
            None => Ok(LogPosition::default()),
        };
        self.call(ReplyWhen::Now, read_stored).await
    }

    /// Returns how far the transaction log has been received.
    #[must_use]
    pub fn received(&self) -> LogPosition {
        *self.shared.received.borrow()
    }

    /// Records that all visible rows are about to be transferred to the server. Every version here
    /// is older than `from`, and what readers see does not change. The versions can be deleted once
    /// the server has them durably ([`Engine::drop_copied`]), except those of copies in progress.
    /// The `uncopied` streams may have rows in tables that they never copied.
    pub async fn mark_transferred(&self, from: ReadPoint, uncopied: Vec<SourceTabletId>) -> Result {
        let record = move |state: &mut TabletState<S>| {
            let mut step = Step::default();
            let truncations = state.shared.truncations();
            let mut bases = BTreeMap::new();
            for schema in state.schemas.all() {
                bases.extend(
                    uncopied.iter().map(|stream| ((schema.table, *stream), Some(HybridTime::MIN))),
                );
            }
            bases.extend(
                truncations
                    .switches()
                    .map(|(table, stream, switch)| ((table, stream), switch.base)),
            );
            for (part, base) in bases {
                if let Some(base) = base
                    && state.copies.get(part).is_none()
                    && !state.copies.has_early(part)
                {
                    state.switch(
                        &mut step,
                        from.position,
                        part,
                        TableSwitch::Visible { base, time: from.time },
                    )?;
                }
            }
            state.write_step(&mut step)
        };
        self.call(ReplyWhen::Now, record).await
    }

    /// Returns every table schema that the tablet has received, under the names of [`Self::bindings`].
    pub async fn known_schemas(&self) -> Result<Vec<TableSchema>> {
        self.schemas_where(|_| true).await
    }

    /// Like [`Self::known_schemas`], for some of the tables.
    pub async fn schemas_where(
        &self,
        is_wanted: impl Fn(TableId) -> bool + Send + 'static,
    ) -> Result<Vec<TableSchema>> {
        let bindings = self.bindings();
        let bind = move |schema: &TableSchema| match bindings.get(&schema.table) {
            Some(bindings) => bindings.bind(schema),
            None => schema.clone(),
        };
        self.call(ReplyWhen::Now, move |state| {
            Ok(state.schemas.all().filter(|schema| is_wanted(schema.table)).map(bind).collect())
        })
        .await
    }
}

/// Whether reading these decisions' writes takes less time than waking another thread.
fn is_small<S: Store>(shared: &Shared<S>, work: &[Decided]) -> bool {
    let runs = shared.runs();
    let mut total = 0;
    for &branch in work.iter().flat_map(|decided| decided.work.branches()) {
        let Some(bytes) = runs.size_in_memory(branch) else { return false };
        total += bytes;
        if total > INLINE_READ_BYTES {
            return false;
        }
    }
    true
}

type StagedItems<T> = (Vec<StagedItem<T>>, Cursor);

fn decode_items<T: AsRef<[u8]>>(items: &[StagedItem<T>]) -> Result<Vec<StagedWrites<'_>>> {
    let mut staged = Vec::with_capacity(items.len());
    for &StagedItem { decision, stream, ref stored } in items {
        let (stream, writes) = match stored {
            StagedValue::Chunk(value) => {
                (stream, decode::<Chunk<'_>>("a chunk", value.as_ref())?.writes)
            }
            StagedValue::Held(value) => {
                let held: HeldWrites<'_> = decode("held writes", value.as_ref())?;
                (held.stream, held.writes)
            }
            StagedValue::Record(record) => match record.read()? {
                ProvisionalRecord::Writes(writes) | ProvisionalRecord::WithXid(_, writes) => {
                    (stream, writes)
                }
                ProvisionalRecord::Adopted { .. } => continue,
            },
        };
        staged.push(StagedWrites { decision, stream, writes });
    }
    Ok(staged)
}

fn read_items<S: Store>(
    shared: &Shared<S>,
    work: &[Decided],
    from: Cursor,
    end: usize,
    max_bytes: usize,
) -> Result<StagedItems<S::Slice>> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut at = from;
    while at.decision < end {
        let branches: &[BranchId] = match work.get(at.decision).map(|decided| &decided.work) {
            Some(Work::Commit { branches, .. }) => branches,
            Some(
                Work::Discard { .. }
                | Work::TableSwitch { .. }
                | Work::Left { .. }
                | Work::Local(_)
                | Work::Hold(_)
                | Work::Alter(_),
            )
            | None => &[],
        };
        while let Some(&branch) = branches.get(at.branch) {
            let decision = at.decision;
            let stream = branch.stream;
            while let Some(record) = shared.probe_record(branch, at.record)? {
                if let ProvisionalRecord::Adopted { connection, xid, chunks } = record.read()? {
                    while let Some(&number) = chunks.get(at.chunk) {
                        if at.is_written(branch, number) {
                            at.chunk += 1;
                            continue;
                        }
                        let key = keys::chunk(stream, connection, xid, number);
                        let value =
                            shared.store.get(Space::Undecided, &key)?.ok_or_else(missing_chunk)?;
                        bytes += value.as_ref().len();
                        items.push(StagedItem {
                            decision,
                            stream,
                            stored: StagedValue::Chunk(value),
                        });
                        at.chunk += 1;
                        if bytes >= max_bytes {
                            return Ok((items, at));
                        }
                    }
                } else {
                    bytes += record.len();
                    items.push(StagedItem {
                        decision,
                        stream,
                        stored: StagedValue::Record(record),
                    });
                }
                (at.record, at.chunk) = (at.record + 1, 0);
                if bytes >= max_bytes {
                    return Ok((items, at));
                }
            }
            (at.branch, at.record) = (at.branch + 1, 0);
        }
        at = at.next();
    }
    Ok((items, at))
}

impl<S: Store> TabletState<S> {
    fn delete_applied(
        &mut self,
        owner: Epoch,
        through: LogPosition,
        at_server: LogPosition,
        work: &[Decided],
    ) -> Result<Applied> {
        self.fencing.admit_owner(&self.store, owner)?;
        self.copies.mark_staging();
        let mut step = Step::default();
        for Decided { work, .. } in work {
            for &branch in work.branches() {
                if let Some(records) = self.branches.get(branch).map(|branch| branch.records) {
                    self.delete_branch(&mut step, branch, records)?;
                }
            }
            if let Work::Left { stream, retained } = work {
                self.remove_stream(&mut step, *stream, retained)?;
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.write_step(&mut step)?;
            }
        }
        let received =
            AppliedThrough { position: through.max(self.received.position), ..self.received };
        step.batch.put(Space::Undecided, KeyKind::Applied.single_key(), encode(&received)?);
        if at_server > LogPosition::default() {
            step.batch.put(
                Space::Undecided,
                KeyKind::AppliedAtServer.single_key(),
                encode(&at_server)?,
            );
        }
        self.write_step(&mut step)?;
        self.received = received;
        self.shared.received.send_replace(received.position);
        Ok(self.applied())
    }
}
