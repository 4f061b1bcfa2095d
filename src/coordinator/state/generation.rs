//! Copies of a source with a common clock: all tablets at one time of the source's.
//!
//! **Joining.** Any stream may carry another's Commit record, so no stream can begin in the middle by itself. All begin together,
//! as a **generation**:
//!
//! 1. Every stream subscribes, and hears a time above which its log is whole. Nothing is pulled yet.
//! 2. The copy's time is named: the largest of these, and not below safe time.
//! 3. Every stream copies its rows of that time, and is pulled meanwhile. What committed until then is in the copy, and its records
//!    are discarded. What committed later is decided as ever, and lies above the copied rows.
//! 4. When all rows are durable, and every stream's SafeTime has reached the copy's time, one entry shows the copy and hides what
//!    the generation before brought. The streams then vouch for all that is in the copy, should the source fail over.
//!
//! Until then readers stay where the generation before has ended. The times between the two cannot be read.
//!
//! **One table** is copied again at safe time, while everything else goes on. Every stream of the generation switches to the copy,
//! also one whose tablet was split: its older rows are among its children's, and what it wrote later still counts.
//!
//! **Another history.** A stream that lagged may go on after a failover that lost what other streams have brought. Its SafeTime would
//! then show their transactions without those that they build on. So safe time waits until a later puller of every other stream has
//! confirmed that nothing of its own is lost.

use super::{State, StreamRecord, TableSwitch};
use crate::coordinator::log::{CdcItem, CopyState};
use crate::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The streams that began together, and those that they were split into.
#[derive(Clone, Debug, Default, Hash, PartialEq, Serialize, Deserialize)]
pub struct Generation {
    /// Streams below this number belong to generations before.
    pub(crate) first: SourceTabletId,
    /// What committed at or below this time came by a copy; `MIN` where the streams carry everything.
    pub(crate) copied_at: HybridTime,
    /// While it is not shown.
    pub(crate) joining: Option<JoiningGeneration>,
    /// The copy on its way.
    pub(crate) copy: Option<SourceCopy>,
    /// The last entry of the generation that readers saw before it.
    pub(crate) begun_at: LogPosition,
    /// The entry that showed it.
    pub(crate) shown_at: LogPosition,
    /// Times between generations, without both ends.
    gaps: Vec<(HybridTime, HybridTime)>,
    /// Readers of the generation before would miss a write.
    pub(crate) is_write_lost: bool,
    /// Streams that are to confirm their history, each with the last puller whose word does not count.
    pub(crate) doubted: BTreeMap<SourceTabletId, Epoch>,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct JoiningGeneration {
    /// Above this time every stream is whole that has subscribed.
    pub(crate) since: HybridTime,
    /// The first stream of the generation that readers see.
    shown: SourceTabletId,
}

#[derive(Clone, Debug, Hash, PartialEq, Serialize, Deserialize)]
pub(crate) struct SourceCopy {
    pub(crate) time: HybridTime,
    /// None while a generation joins: then it has all.
    pub(crate) tables: Vec<String>,
    listed: BTreeSet<SourceTabletId>,
}

impl Generation {
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.joining.is_some()
    }

    /// The ends of the gap between two generations in which this time lies.
    #[must_use]
    pub fn gap_around(&self, time: HybridTime) -> Option<(HybridTime, HybridTime)> {
        self.gaps.iter().copied().find(|(from, until)| *from < time && time < *until)
    }

    /// The time of the copy that the stream has not finished.
    pub(crate) fn to_copy(&self, record: &StreamRecord) -> Option<HybridTime> {
        let copy = self.copy.as_ref().filter(|_| !record.left)?;
        let runs = record.copies.iter().any(|part| matches!(part.state, CopyState::Running { .. }));
        (runs || !copy.listed.contains(&record.stream)).then_some(copy.time)
    }
}

impl State {
    /// Whether the stream's records count: it belongs to this generation, and is read or was read to its end.
    pub(crate) fn is_current(&self, record: &StreamRecord) -> bool {
        let is_retired = record.left && record.checkpoint == OpId::ZERO;
        record.stream >= self.generation.first && !record.is_gone() && !is_retired
    }

    /// The streams that records may name. Of two with one name the later one counts.
    #[must_use]
    pub fn current_streams(&self) -> Vec<(String, SourceTabletId)> {
        let current = self.streams.iter().filter(|record| self.is_current(record));
        current.map(|record| (record.name.clone(), record.stream)).collect()
    }

    /// Whether the stream may still carry the rest of transactions that are in the copy.
    pub(super) fn is_below_copy(&self, stream: SourceTabletId) -> bool {
        self.stream(stream).is_some_and(|record| record.safe_time < self.generation.copied_at)
    }

    pub(super) fn fold_cdc(&mut self, item: &CdcItem) {
        match item {
            CdcItem::GenerationBegun { first } => self.fold_generation_begun(*first),
            CdcItem::Subscribed { since } => {
                if let Some(joining) = &mut self.generation.joining {
                    joining.since = joining.since.max(*since);
                }
            }
            CdcItem::CopyNamed { time, tables } => {
                if self.generation.is_joining() {
                    self.generation.copied_at = *time;
                }
                self.generation.copy =
                    Some(SourceCopy { time: *time, tables: tables.clone(), listed: BTreeSet::new() });
            }
            CdcItem::CopyListed { stream } => {
                if let Some(copy) = &mut self.generation.copy {
                    copy.listed.insert(*stream);
                }
            }
            CdcItem::CopyShown { time } => self.fold_source_copy_shown(*time),
            CdcItem::Columns { table, source_version, version } => {
                self.tables.source_versions.insert(*table, (*source_version, *version));
                self.tables.spoken(*table, *version, true);
                self.agenda.reshaped(*table);
            }
            CdcItem::WriteLost => self.generation.is_write_lost = true,
            CdcItem::Adopted { name, adoption } => _ = self.adopted.insert(name.clone(), adoption.clone()),
            CdcItem::Retired { stream, successors } => self.fold_split(*stream, successors),
            CdcItem::Doubted { streams } => self.doubt(streams),
            CdcItem::Confirmed { stream } => _ = self.generation.doubted.remove(stream),
            CdcItem::Disputed(dispute) => self.disputes.open(dispute),
            CdcItem::GivenUp { transaction } => {
                self.disputes.give_up(transaction);
                self.doom_named(transaction);
            }
        }
    }

    pub(super) fn doubt(&mut self, streams: &[SourceTabletId]) {
        for stream in streams {
            match self.stream(*stream) {
                Some(record) if record.left => self.doubt(&record.children.clone()),
                Some(record) => _ = self.generation.doubted.insert(*stream, record.puller),
                None => {}
            }
        }
    }

    fn fold_generation_begun(&mut self, first: SourceTabletId) {
        let before = std::mem::replace(&mut self.generation.first, first);
        if !self.generation.is_joining() {
            // A safe time before the first generation is that of a log without a source: it has none of this one's rows.
            let lacks_rows = first == SourceTabletId(0) && self.safe.is_some();
            (self.generation.begun_at, self.generation.is_write_lost) = (self.position, lacks_rows);
        }
        let shown = self.generation.joining.map_or(before, |joining| joining.shown);
        self.generation.joining = Some(JoiningGeneration { since: HybridTime::MIN, shown });
        self.generation.copy = None;
        // The service may be a new one, which counts from the start.
        self.tables.source_versions.clear();
        self.generation.doubted.clear();
        self.disputes = super::Disputes::default();
        // The new streams may carry the same transactions again, so all must go.
        self.above_safe.clear();
        let mut held: Vec<_> = self.transactions.iter().map(|transaction| transaction.id).collect();
        held.sort_unstable();
        held.into_iter().for_each(|id| self.doom(id));
        (before.0..first.0).for_each(|stream| self.fold_left(SourceTabletId(stream)));
    }

    fn fold_source_copy_shown(&mut self, time: HybridTime) {
        let Some(SourceCopy { time: base, tables, .. }) = self.generation.copy.take() else { return };
        let first = self.generation.first.0;
        let joining = self.generation.joining.take();
        for stream in (first..self.streams.len() as u32).map(SourceTabletId) {
            let own = || self.stream(stream).into_iter().flat_map(|s| &s.copies).map(|copy| copy.table.clone());
            for table in if joining.is_some() { own().collect() } else { tables.clone() } {
                self.fold_shown(stream, &table, base, time);
            }
        }
        let Some(JoiningGeneration { shown, .. }) = joining else { return };
        for stream in (shown.0..first).map(SourceTabletId) {
            for table in self.tables.all() {
                self.switched(stream, table, TableSwitch::Hidden { time });
            }
            if let Some(record) = self.stream_mut(stream) {
                record.copies = Vec::new();
            }
        }
        let whole = self.safe.filter(|_| !self.generation.is_write_lost).map_or(HybridTime::MIN, |(_, safe)| safe);
        self.generation.gaps.push((whole, time));
        self.generation.shown_at = self.position;
    }
}
