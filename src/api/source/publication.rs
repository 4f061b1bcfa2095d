//! What a PostgreSQL source tells the transaction leader about its published tables.
//!
//! They come from readings of its catalog. If the replica's schema follows, they also come from the notes
//! in its stream, and a reading that is ahead of those is held back until the stream has passed it.

use super::SourceError;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_core::coordinator::PublishedTable;
use untorn_core::definition::TableDefinition;
use untorn_core::record::{HybridTime, OpId};

/// New values of stored records, by key. `None` deletes one.
pub type RecordChanges = Vec<(u64, Option<Bytes>)>;

/// The replicated tables of a publication.
pub struct Report {
    pub tables: Vec<PublishedTable>,
    /// In the same order. It is the same `Arc` while nothing changes.
    pub definitions: Option<Arc<[TableDefinition]>>,
    /// A flushed position after every change that they show.
    pub until: OpId,
    /// When the reading began that they include for the first time. `None` if only notes are new.
    pub read_at: Option<HybridTime>,
}

/// Reports must be taken one at a time, and passed on in that order.
#[async_trait]
pub trait Publication: Send + Sync {
    /// Reads the catalog. `now` becomes [`Report::read_at`].
    async fn read(&self, now: HybridTime) -> Result<(), SourceError>;

    /// Returns a report with the newest reading that is not held back. With `is_required`, none is.
    fn take_reading(&self, is_required: bool) -> Option<Report>;

    /// Whether [`Self::take_noted`] has a report.
    fn has_noted(&self) -> bool;

    /// Returns a report if notes have changed the tables.
    fn take_noted(&self) -> Option<Report>;

    /// Records that the transaction leader has acted on the last report.
    fn on_reported(&self);

    /// Whether such a report shows a transaction of the open stream, which ends at a WAL position.
    fn is_reported(&self, xid: u32, end: u64) -> bool;

    /// Whether the transaction leader has the tables at the stream's position, and notes keep them current.
    fn is_current(&self) -> bool;

    /// Makes it use notes, beginning with the tables that an earlier process has saved. Returns those, if the
    /// records are usable. Unless the transaction log has the same, [`Self::forget`] must follow.
    fn restore(&self, records: &BTreeMap<u64, Bytes>) -> Option<Vec<PublishedTable>>;

    /// Forgets the tables, until the next reading.
    fn forget(&self);

    /// Uses no notes until the next reading.
    fn distrust_notes(&self);

    /// Returns what must be saved for [`Self::restore`], if anything.
    fn unsaved(&self) -> Option<RecordChanges>;

    /// Records that the last result of [`Self::unsaved`] is durable.
    fn on_saved(&self);
}
