//! The rules of a tablet, written once over any [`Store`].
//!
//! For each branch, batch and tablet one **provisional record** holds the writes until the transaction is decided. It is stored in
//! the same atomic batch as the stream's mark, so a batch is stored once or not at all (rule "exactly once"), and mostly in one
//! value with those of other branches (`runs`). Applying a decision turns records into versions and deletes them in the same atomic
//! batch; a huge transaction takes several, and its records go with the last one, so whatever a crash interrupts is done again
//! whole. Versions of a transaction that is applied in part are seen by nobody, because their position lies above what the
//! tablet has heard.
//!
//! What is to be written gathers in a `Step`, and is true in memory once it is stored. Each line uses only those above it:
//!
//! | what | where |
//! |---|---|
//! | the parts of what a tablet knows | `parts/` |
//! | all of them, and how they are found again | `state` |
//! | storing, applying, copying | `operations/` |
//! | threads; work while idle; the change stream | `worker`, `handle`; `tidy`; `changes` |
//! | for PostgreSQL replicas alone: decided records wait here until the server has them | `staging` |

mod changes;
#[cfg(test)]
mod crash_tests;
mod handle;
mod operations;
mod parts;
#[cfg(test)]
mod removal_tests;
mod staging;
mod state;
mod tidy;
mod worker;

pub use changes::TabletWals;
pub use handle::Engine;
pub use parts::chunks::StreamedTransaction;
pub use staging::{Cursor, StagedWrites, WrittenChunks};
pub use state::TabletOptions;
pub use worker::Worker;

use super::change_log::ChangeLog;
use super::store::Store;
use super::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, LocalRead, LocalRows, LogBinding,
    ProvisionalBatch, ReadPage, ReadRequest, Result, Stored, StreamMark, TabletLeader, TabletStats, TrimStep, Trimmed,
};
use crate::planted::{Bug, planted};
use crate::record::{Epoch, LocalBatch, LogPosition, PackedRows, ReplicaTabletId, Row, SourceTabletId};
use async_trait::async_trait;
use bytes::Bytes;
use parts::{load, local_read, read};
use state::TabletState;
use std::sync::Arc;
use worker::{AnswerWhen, Queue};

/// Opens the tablets of one storage, with its workers: `stores` are their names and parts of it, and one
/// [`Store::sync`] makes all of them durable.
///
/// # Errors
/// [`super::TabletError::Poisoned`] when what is stored cannot be read.
pub fn start<S: Store>(stores: Vec<(String, S)>, options: TabletOptions) -> Result<(Vec<Engine<S>>, Vec<Worker>)> {
    let mut states = Vec::with_capacity(stores.len());
    let mut name = String::from("tablet");
    let options = TabletOptions { read_cache: options.read_cache / stores.len().max(1) as u64, ..options };
    for (tablet, store) in stores {
        states.push(TabletState::open(store, options)?);
        name = tablet;
    }
    if states.len() > 1 {
        name = String::from("tablets");
    }
    let shared: Vec<_> = states.iter().map(|state| Arc::clone(&state.shared)).collect();
    let (queue, workers) = Queue::new(&name, states);
    let engine = |(tablet, shared)| Engine { tablet, queue: queue.clone(), shared };
    Ok((shared.into_iter().enumerate().map(engine).collect(), workers))
}

#[async_trait]
impl<S: Store> TabletLeader for Engine<S> {
    async fn announce(&self, log_id: &str, tablet: ReplicaTabletId, owner: Epoch) -> Result<Announced> {
        let log_id = log_id.to_owned();
        self.call(AnswerWhen::Durable, move |state| state.announce(log_id, tablet, owner)).await
    }

    async fn announce_puller(&self, stream: SourceTabletId, owner: Epoch, puller: Epoch) -> Result<StreamMark> {
        self.call(AnswerWhen::Durable, move |state| state.announce_puller(stream, owner, puller)).await
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored> {
        let answered = if planted(Bug::StoredBeforeBarrier) { AnswerWhen::Now } else { AnswerWhen::Durable };
        self.call(answered, move |state| state.write_provisional(batch)).await
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result {
        self.call(AnswerWhen::Now, move |state| state.stage_chunk(chunk)).await
    }

    async fn drop_chunks(&self, drop: DropChunks) -> Result {
        self.call(AnswerWhen::Now, move |state| state.drop_chunks(drop)).await
    }

    async fn fill(&self, request: FillRequest) -> Result<Row> {
        self.call(AnswerWhen::Now, move |state| state.fill_moved_row(request)).await
    }

    async fn copy_rows(&self, mut batch: CopyBatch) -> Result {
        // Encoded and freed by whoever read them, beside the worker.
        let rows = load::EncodedRows::of(&mut batch)?;
        let answered = if batch.last || batch.follows.is_none() { AnswerWhen::Durable } else { AnswerWhen::Now };
        self.call(answered, move |state| state.copy_rows(&batch, rows)).await
    }

    async fn apply(&self, batch: ApplyBatch) -> Result<Applied> {
        self.call(AnswerWhen::Now, move |state| state.apply(batch)).await
    }

    async fn read(&self, request: ReadRequest) -> Result<ReadPage> {
        self.hear(request.at.position).await?;
        self.read_beside(request.key.is_none(), move |shared| read::page(shared, &request, None)).await
    }

    async fn read_packed(&self, request: ReadRequest) -> Result<PackedRows> {
        self.hear(request.at.position).await?;
        if let Some(page) = read::cached(&self.shared, &request) {
            return self.queue.check().map(|()| page);
        }
        self.read_beside(request.key.is_none(), move |shared| read::packed(shared, &request)).await
    }

    async fn store_local(&self, batch: LocalBatch) -> Result {
        let is_last = batch.last && !planted(Bug::LocalStoredBeforeBarrier);
        self.call(if is_last { AnswerWhen::Durable } else { AnswerWhen::Now }, move |state| state.store_local(batch))
            .await
    }

    async fn read_local(&self, request: LocalRead) -> Result<PackedRows> {
        let position = if planted(Bug::LocalReadDoesNotWait) { LogPosition(0) } else { request.at.position };
        self.hear(position).await?;
        if let Some(page) = local_read::cached(&self.shared, &request) {
            return self.queue.check().map(|()| page);
        }
        let is_scan = matches!(request.rows, LocalRows::Range { .. });
        self.read_beside(is_scan, move |shared| local_read::read(shared, &request)).await
    }

    async fn trim_local(&self, step: TrimStep) -> Result<(Trimmed, Option<Bytes>)> {
        self.hear(step.heard).await?;
        self.call(AnswerWhen::Now, move |state| state.trim_local(&step.from)).await
    }

    fn change_log(&self) -> Option<Arc<dyn ChangeLog>> {
        Some(Arc::new(TabletWals::new(vec![self.clone()])))
    }

    async fn sync(&self) -> Result<Applied> {
        let heard = |state: &mut TabletState<S>| {
            let heard = state.applied().heard;
            Ok(Applied { heard, applied: heard })
        };
        self.call(AnswerWhen::Durable, heard).await
    }

    async fn binding(&self) -> Result<Option<LogBinding>> {
        self.call(AnswerWhen::Now, |state| Ok(state.fencing.log_binding(state.applied().heard))).await
    }

    async fn stats(&self) -> Result<TabletStats> {
        self.call(AnswerWhen::Now, |state| Ok(state.stats())).await
    }

    async fn work_ahead(&self) {
        self.tidy_up().await;
    }
}
