//! Copies of a source with a common clock: all tablets are copied as of one source time.
//!
//! **Joining.** Any stream may carry another's Commit record, so no stream can start in the middle
//! on its own. All start together, as a **generation**:
//!
//! 1. Every stream subscribes, and receives a time after which its log is complete. Nothing is
//!    pulled yet.
//! 2. The copy's time is chosen: the largest of these times, and not before safe time.
//! 3. Every stream copies its rows as of that time, and is pulled concurrently. Transactions that
//!    committed up to then are in the copy, and their records are discarded. Later ones are decided
//!    as usual, and apply on top of the copied rows.
//! 4. When all rows are durable, and every stream's SafeTime has reached the copy's time, one entry
//!    makes the copy visible and hides the previous generation's rows. The streams then vouch for
//!    everything in the copy, should the source fail over.
//!
//! Until then, readers stay at the end of the previous generation. Times between the two
//! generations cannot be read.
//!
//! **One table** is recopied as of safe time, while replication continues. Every stream of the
//! generation switches to the copy, including one whose tablet was split: its older rows are among
//! its children's, and its later writes remain valid.
//!
//! **Another history.** A lagging stream may continue after a failover that lost what other streams
//! have already delivered. Its SafeTime would then make their transactions visible without those
//! that they depend on. So safe time waits until a later puller of every other stream has confirmed
//! that none of its data is lost.

use super::{CommitState, StreamRecord};
use crate::coordinator::log::CdcItem;
use crate::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The streams that started together, and those that they were split into.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Generation {
    /// Streams with a lower ID belong to earlier generations.
    pub(crate) first: SourceTabletId,
    /// Transactions that committed at or before this time are contained in a copy; `MIN` if the
    /// streams carry everything.
    pub(crate) copied_at: HybridTime,
    /// Set until the generation is visible.
    pub(crate) joining: Option<JoiningGeneration>,
    /// The copy in progress.
    pub(crate) copy: Option<SourceCopy>,
    /// The last entry of the previously visible generation.
    pub(crate) started_at: LogPosition,
    /// The entry that made this generation visible.
    pub(crate) visible_at: LogPosition,
    /// The time ranges before the first copy and between generations, excluding both ends.
    pub(crate) gaps: Vec<(HybridTime, HybridTime)>,
    /// Whether readers of the previous generation would miss a write.
    pub(crate) is_write_lost: bool,
    /// Streams that must confirm their history, each with the last puller epoch whose confirmation
    /// does not count.
    pub(crate) doubted: BTreeMap<SourceTabletId, Epoch>,
}

/// A generation whose copy is not visible yet.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct JoiningGeneration {
    /// Every stream that has subscribed is complete after this time.
    pub(crate) since: HybridTime,
    /// The first stream of the generation that is still visible.
    pub(crate) first_visible: SourceTabletId,
}

/// A copy of all tablets as of one source time.
#[derive(Clone, Debug, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct SourceCopy {
    pub(crate) time: HybridTime,
    /// Empty while a generation is joining, in which case all tables are copied.
    pub(crate) tables: Vec<String>,
    /// The streams that have reported which tables they have at that time.
    pub(crate) listed: BTreeSet<SourceTabletId>,
}

impl Generation {
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.joining.is_some()
    }

    /// Whether all tables, or some, are being copied.
    #[must_use]
    pub fn is_copying(&self) -> bool {
        self.is_joining() || self.copy.is_some()
    }

    /// Returns the bounds of the gap between two generations that contains this time, if any.
    #[must_use]
    pub fn gap_around(&self, time: HybridTime) -> Option<(HybridTime, HybridTime)> {
        self.gaps.iter().copied().find(|(from, until)| *from < time && time < *until)
    }
}

impl CommitState {
    /// Whether the stream's records are accepted: it belongs to this generation, and is being read
    /// or was read to its end.
    pub(crate) fn is_current(&self, record: &StreamRecord) -> bool {
        let is_retired = record.left && record.checkpoint == OpId::ZERO;
        record.stream >= self.generation.first && !record.is_removed() && !is_retired
    }

    /// Returns the streams that records may refer to. If two have the same name, the later one
    /// applies.
    #[must_use]
    pub fn current_streams(&self) -> Vec<(String, SourceTabletId)> {
        let current = self.streams.iter().filter(|record| self.is_current(record));
        current.map(|record| (record.name.clone(), record.stream)).collect()
    }

    /// Whether the stream may still carry the rest of transactions that are in the copy.
    pub(super) fn is_before_copy(&self, stream: SourceTabletId) -> bool {
        self.stream(stream).is_some_and(|record| record.safe_time < self.generation.copied_at)
    }

    pub(crate) fn apply_cdc(&mut self, item: &CdcItem) {
        match item {
            CdcItem::GenerationBegun { first } => self.apply_generation_started(*first),
            CdcItem::Subscribed { since } => {
                if let Some(joining) = &mut self.generation.joining {
                    joining.since = joining.since.max(*since);
                }
            }
            CdcItem::CopyNamed { time, tables } => {
                if self.generation.is_joining() {
                    self.generation.copied_at = *time;
                }
                self.generation.copy = Some(SourceCopy {
                    time: *time,
                    tables: tables.clone(),
                    listed: BTreeSet::new(),
                });
            }
            CdcItem::CopyListed { stream } => {
                if let Some(copy) = &mut self.generation.copy {
                    copy.listed.insert(*stream);
                }
            }
            CdcItem::CopyShown { .. } | CdcItem::Columns { .. } => {}
            CdcItem::WriteLost => self.generation.is_write_lost = true,
            CdcItem::Adopted { name, adoption } => {
                self.adopted.insert(name.clone(), adoption.clone());
            }
            CdcItem::Retired { stream, successors } => self.apply_split(*stream, successors),
            CdcItem::Doubted { streams } => self.doubt(streams),
            CdcItem::Confirmed { stream } => {
                self.generation.doubted.remove(stream);
            }
            CdcItem::Disputed(dispute) => self.disputes.open(dispute),
            CdcItem::GivenUp { transaction } => {
                self.disputes.skip(transaction);
                self.doom_by_source(transaction);
            }
        }
    }

    /// Requires these streams, or the children of those that have left, to confirm their history.
    pub(super) fn doubt(&mut self, streams: &[SourceTabletId]) {
        for stream in streams {
            match self.stream(*stream) {
                Some(record) if record.left => self.doubt(&record.children.clone()),
                Some(record) => {
                    self.generation.doubted.insert(*stream, record.puller);
                }
                None => {}
            }
        }
    }

    /// Aborts the undecided transactions of the streams before `first`, which are about to leave.
    fn apply_generation_started(&mut self, first: SourceTabletId) {
        let before = std::mem::replace(&mut self.generation.first, first);
        if !self.generation.is_joining() {
            // A safe time before the first generation comes from a log without a source, so reads
            // at it would lack this source's rows.
            let lacks_rows = first == SourceTabletId(0) && self.safe.is_some();
            self.generation.started_at = self.position;
            self.generation.is_write_lost = lacks_rows;
        }

        // If the previous generation never became visible, readers still see the one before it.
        let first_visible = self.generation.joining.map_or(before, |joining| joining.first_visible);
        self.generation.joining = Some(JoiningGeneration { since: HybridTime::MIN, first_visible });
        self.generation.copy = None;
        self.generation.doubted.clear();
        self.disputes = super::Disputes::default();

        // The new streams may carry the same transactions again, so all existing ones must be
        // removed.
        self.above_safe.clear();
        let mut ids: Vec<_> = self.transactions.iter().map(|transaction| transaction.id).collect();
        ids.sort_unstable();
        for id in ids {
            self.doom(id);
        }
    }
}
