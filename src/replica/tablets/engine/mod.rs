//! The rules of a tablet, implemented once for any [`Store`].
//!
//! One **provisional record** per branch, batch and tablet stores the writes until the transaction
//! is decided. It is written in the same atomic batch as the stream's watermark, so a batch is
//! stored once or not at all (rule "exactly once"), and it usually shares a value with the records
//! of other branches (`runs`). Applying a decision turns records into versions and deletes them in
//! the same atomic batch. A very large transaction takes several batches, and its records are
//! deleted in the last one, so a transaction that a crash interrupts is redone completely. The
//! versions of a partially applied transaction are invisible, because their position is after the
//! one that the tablet has received.
//!
//! Pending changes accumulate in a `Step`, and the in-memory state is updated once the step is
//! stored. Each layer uses only those above it:
//!
//! | what | where |
//! |---|---|
//! | the components of a tablet's state | `parts/` |
//! | the complete state, and its recovery | `state` |
//! | storing, applying, copying | `operations/` |
//! | threads; background maintenance | `worker`, `handle`; `maintenance` |
//! | the change stream | `changes` |
//! | PostgreSQL replicas only: staging decided records until the server has them | `staging` |

mod changes;
#[cfg(test)]
mod crash_tests;
mod handle;
mod maintenance;
mod operations;
mod parts;
#[cfg(test)]
mod removal_tests;
#[cfg(test)]
mod repeated_copy_tests;
#[cfg(test)]
mod shared_key_copy_tests;
mod staging;
mod state;
mod worker;

pub use changes::TabletWals;
pub use handle::Engine;
pub use parts::alterations::TableMappings;
pub use parts::chunks::StreamedTransaction;
pub use parts::placeholder;
pub use staging::omitted::OmissionScan;
pub use state::TabletOptions;
pub use worker::Worker;

use super::store::Store;
use async_trait::async_trait;
use bytes::Bytes;
use parts::{load, local_read, read};
use state::TabletState;
use std::sync::Arc;
use untorn_api::tablet::change_log::ChangeLog;
use untorn_api::tablet::{
    Announced, Applied, ApplyBatch, ChunkBatch, CopyBatch, DropChunks, FillRequest, LocalRead,
    LocalRows, LogBinding, ProvisionalBatch, ReadPage, ReadRequest, Result, Stored,
    StreamWatermark, TabletLeader, TabletStats, TrimStep, Trimmed,
};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{
    Epoch, LocalBatch, LogPosition, PackedRows, ReplicaTabletId, Row, SourceTabletId,
};
use worker::{Queue, ReplyWhen};

/// Opens the tablets that share one storage, and returns them with its workers. `stores` has each
/// tablet's name and store. One [`Store::sync`] must make all of them durable.
///
/// # Errors
/// [`untorn_api::tablet::TabletError::Poisoned`] if the stored data cannot be read.
pub fn start<S: Store>(
    stores: Vec<(String, S)>,
    options: TabletOptions,
) -> Result<(Vec<Engine<S>>, Vec<Worker>)> {
    let name = match stores.as_slice() {
        [] => "tablet".to_owned(),
        [(name, _)] => name.clone(),
        _ => "tablets".to_owned(),
    };

    // The size of the cache is a budget for all of these tablets together.
    let read_cache = options.read_cache / stores.len().max(1) as u64;
    let options = TabletOptions { read_cache, ..options };

    let mut states = Vec::with_capacity(stores.len());
    for (_, store) in stores {
        states.push(TabletState::open(store, options)?);
    }
    let shared: Vec<_> = states.iter().map(|state| Arc::clone(&state.shared)).collect();
    let (queue, workers) = Queue::new(&name, states);
    let mut engines = Vec::new();
    for (tablet, shared) in shared.into_iter().enumerate() {
        engines.push(Engine { tablet, queue: queue.clone(), shared });
    }
    Ok((engines, workers))
}

#[async_trait]
impl<S: Store> TabletLeader for Engine<S> {
    async fn announce(
        &self,
        log_id: &str,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result<Announced> {
        let log_id = log_id.to_owned();
        self.call(ReplyWhen::Durable, move |state| state.announce(log_id, tablet, owner)).await
    }

    async fn announce_puller(
        &self,
        stream: SourceTabletId,
        owner: Epoch,
        puller: Epoch,
    ) -> Result<StreamWatermark> {
        self.call(ReplyWhen::Durable, move |state| state.announce_puller(stream, owner, puller))
            .await
    }

    async fn write_provisional(&self, batch: ProvisionalBatch) -> Result<Stored> {
        // The reply lets the puller acknowledge these writes, which the source then never resends.
        let mut reply_when = ReplyWhen::Durable;
        if planted(Bug::ResponseBeforeSync) {
            reply_when = ReplyWhen::Now;
        }
        self.call(reply_when, move |state| state.write_provisional(batch)).await
    }

    async fn stage_chunk(&self, chunk: ChunkBatch) -> Result {
        // No sync is needed yet. The batch that ends the transaction makes its chunks durable, and
        // detects any that were lost.
        self.call(ReplyWhen::Now, move |state| state.stage_chunk(chunk)).await
    }

    async fn drop_chunks(&self, drop: DropChunks) -> Result {
        // If a crash restores these chunks, the next puller's announcement discards them.
        self.call(ReplyWhen::Now, move |state| state.drop_chunks(drop)).await
    }

    async fn fill(&self, request: FillRequest) -> Result<Row> {
        self.call(ReplyWhen::Now, move |state| state.fill_moved_row(request)).await
    }

    async fn copy_rows(&self, mut batch: CopyBatch) -> Result {
        // The rows are encoded and freed on the calling task, not on the worker.
        let rows = load::EncodedRows::of(&mut batch)?;

        // Rows that a crash loses are detected by the next batch's row count. A sync is needed only
        // if there is no next batch, or if the sender does not count rows.
        let reply_when =
            if batch.last || batch.follows.is_none() { ReplyWhen::Durable } else { ReplyWhen::Now };
        self.call(reply_when, move |state| state.copy_rows(&batch, rows)).await
    }

    async fn apply(&self, batch: ApplyBatch) -> Result<Applied> {
        // No sync is needed, because decisions are resent after a crash. The reply says how far
        // they are durably applied.
        self.call(ReplyWhen::Now, move |state| state.apply(batch)).await
    }

    async fn read(&self, request: ReadRequest) -> Result<ReadPage> {
        self.wait_until_received(request.at.position).await?;
        self.shared.check_readable(request.table)?;
        let is_scan = request.key.is_none();
        self.read_on_reader(is_scan, move |shared| {
            let page = read::page(shared, &request, None)?;
            let last = page.more_after.as_ref().map(|key| &key.0[..]);
            read::check_past_duplicates(shared, &request, last)?;
            Ok(page)
        })
        .await
    }

    async fn read_packed(&self, request: ReadRequest) -> Result<PackedRows> {
        self.wait_until_received(request.at.position).await?;
        self.shared.check_readable(request.table)?;
        if let Some(page) = read::cached(&self.shared, &request) {
            // A cache hit bypasses the workers, which normally check for a failed storage.
            self.queue.check()?;
            return Ok(page);
        }
        let is_scan = request.key.is_none();
        self.read_on_reader(is_scan, move |shared| {
            let page = read::packed(shared, &request)?;
            let last = if page.more { page.last().map(|row| row.key) } else { None };
            read::check_past_duplicates(shared, &request, last)?;
            Ok(page)
        })
        .await
    }

    async fn store_local(&self, batch: LocalBatch) -> Result {
        // The sync for a transaction's last record covers its earlier records too.
        let mut reply_when = if batch.last { ReplyWhen::Durable } else { ReplyWhen::Now };
        if planted(Bug::LocalCommitBeforeSync) {
            reply_when = ReplyWhen::Now;
        }
        self.call(reply_when, move |state| state.store_local(batch)).await
    }

    async fn read_local(&self, request: LocalRead) -> Result<PackedRows> {
        let mut position = request.at.position;
        if planted(Bug::LocalReadDoesNotWait) {
            position = LogPosition(0);
        }
        self.wait_until_received(position).await?;
        if let Some(page) = local_read::cached(&self.shared, &request) {
            self.queue.check()?;
            return Ok(page);
        }
        let is_scan = matches!(request.rows, LocalRows::Range { .. });
        self.read_on_reader(is_scan, move |shared| local_read::read(shared, &request)).await
    }

    async fn trim_local(&self, step: TrimStep) -> Result<(Trimmed, Option<Bytes>)> {
        self.wait_until_received(step.wait_for).await?;
        self.call(ReplyWhen::Now, move |state| state.trim_local(&step.from)).await
    }

    fn change_log(&self) -> Option<Arc<dyn ChangeLog>> {
        Some(Arc::new(TabletWals::new(vec![self.clone()])))
    }

    async fn sync(&self) -> Result<Applied> {
        // The reply waits for a sync, so everything that was received is durable by then.
        let current = |state: &mut TabletState<S>| {
            let received = state.applied().received;
            Ok(Applied { received, applied: received })
        };
        self.call(ReplyWhen::Durable, current).await
    }

    async fn binding(&self) -> Result<Option<LogBinding>> {
        self.call(ReplyWhen::Now, |state| Ok(state.fencing.log_binding(state.applied().received)))
            .await
    }

    async fn stats(&self) -> Result<TabletStats> {
        self.call(ReplyWhen::Now, |state| Ok(state.stats())).await
    }

    async fn run_background_work(&self) {
        self.run_maintenance().await;
    }
}
