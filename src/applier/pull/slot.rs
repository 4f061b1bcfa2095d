//! Creates a stream's replication slot, or takes it from a previous leader. A session does this
//! before it opens the stream.

use super::puller::{Puller, puller_id};
use crate::exit::SessionError;
use tracing::info;
use untorn_api::leader::{CreatedSlot, StreamOpened};
use untorn_api::source::{NewSlot, SlotCreationGuard, SlotSession};

impl Puller {
    /// Creates the stream's slot, but stops if another puller takes the stream meanwhile. Creation
    /// may wait for a long time, and an unfinished slot would block that puller.
    pub(super) async fn create_slot_while_ours(
        &self,
        opened: &StreamOpened,
    ) -> Result<SlotCreationGuard, SessionError> {
        let created = tokio::select! {
            biased;
            created = self.create_slot(opened) => created,
            error = self.context.wait_for_end() => Err(error),
        };
        if created.is_err() {
            self.abandon_slot().await;
        }
        created
    }

    /// Creates the stream's slot, and passes its snapshot to the copier once the slot is recorded
    /// in the transaction log.
    ///
    /// The caller must keep the returned guard until the stream is open, so that the unused slot is
    /// not mistaken for a leftover.
    async fn create_slot(&self, opened: &StreamOpened) -> Result<SlotCreationGuard, SessionError> {
        let puller = puller_id(opened);

        // Use the same reader name on all tablets of a CDC service. When a tablet splits, the
        // service can then retain the new tablets' logs for the old tablet's readers.
        let new_reader = format!("untorn-{}", opened.log_id);
        let known_reader = &opened.resume.identity;
        let reader = if known_reader.is_empty() { &new_reader } else { known_reader };
        if let Some(notice) = self.context.source.subscribe(reader).await? {
            // A CDC service has a subscription instead of a slot.
            self.leader.notify(puller, notice).await?;
            return Ok(None);
        }

        let NewSlot { start, identity, snapshot, creation_guard } =
            self.context.source.create_slot().await?;
        let tables = snapshot.iter().flat_map(|snapshot| snapshot.tables());
        let tables = tables.map(|table| table.published.clone()).collect();

        // The log may record the slot even if the call below fails, so it must not be abandoned.
        self.context.source.keep_slot();
        let base = self.leader.slot(puller, CreatedSlot { start, identity, tables }).await?;
        // Otherwise the copier takes its own snapshot, which waits for the tables' writers.
        if let Some(snapshot) = snapshot
            && !snapshot.may_miss_writes()
        {
            self.context.put_snapshot(base, snapshot);
        }
        Ok(creation_guard)
    }

    /// Returns the source's sessions that are using the slot.
    ///
    /// This must be called *before* the puller acquires the stream. All listed sessions then belong
    /// to earlier pullers. In the other order, a process that was frozen between the two steps
    /// could list and terminate its successor's sessions.
    pub(super) async fn slot_holders(&self) -> Vec<SlotSession> {
        // Opening the stream reports the problem of an unresponsive server.
        self.context.source.slot_sessions().await.unwrap_or_default()
    }

    /// Terminates these sessions, because PostgreSQL lets only one session use a slot.
    pub(super) async fn evict(&self, holders: &[SlotSession]) -> Result<(), SessionError> {
        if !holders.is_empty() {
            self.context.source.terminate_sessions(holders).await?;
            info!(
                parent: None,
                stream = %self.context.name,
                "terminated a previous leader's sessions on the slot"
            );
        }
        Ok(())
    }

    /// Drops a new slot that the transaction log has not recorded, so that it retains no WAL.
    ///
    /// With a shared log the slot is left alone, because it may belong to a successor by now. If it
    /// does not, the next puller creates the slot again.
    pub(super) async fn abandon_slot(&self) {
        if !self.has_shared_log {
            self.context.source.abandon_slot().await;
        }
    }
}
