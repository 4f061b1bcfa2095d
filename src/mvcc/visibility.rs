//! Which version of a key a read point shows: within one transaction, after a truncation, after a switch.

use crate::coordinator::ReadPoint;
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, LogPosition, Seen, SourceTabletId, TableId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A version without its key and row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stamp {
    /// The commit's hybrid time; for a copied row the base of its copy.
    pub time: HybridTime,
    /// The decision's log position; 0 for a copied row.
    pub position: LogPosition,
    /// The stream that wrote it.
    pub stream: SourceTabletId,
    /// Whether it is a delete.
    pub deleted: bool,
    /// What its server calls the transaction, where a copy may have it already; else 0.
    pub number: u32,
}

impl Stamp {
    /// Whether it is a row of the copy with this base, or lies above it.
    #[must_use]
    pub fn is_of_copy(&self, base: HybridTime) -> bool {
        if self.position > LogPosition(0) {
            // What committed at a source's very time stands in its copied row's place.
            return self.time >= base && !planted(Bug::CopiedRowsAlone);
        }
        self.time == base || (planted(Bug::OldCopyStays) && self.time < base)
    }
}

/// Where a stream emptied a table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Truncation {
    /// Versions of that stream below this time are concerned, those at it are not.
    pub time: HybridTime,
    /// The decision's log position.
    pub position: LogPosition,
    /// As [`Stamp::number`].
    pub number: u32,
}

/// From a place and time on, which of a stream's versions of a table count (see [`crate::coordinator::TableSwitch`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SwitchAt {
    pub position: LogPosition,
    pub time: HybridTime,
    /// The base of the copy that is shown: its rows, and what lies above it. `None`: nothing.
    pub base: Option<HybridTime>,
}

impl SwitchAt {
    fn counts(&self, stamp: &Stamp) -> bool {
        self.base.is_some_and(|base| stamp.is_of_copy(base))
    }

    /// What lies below counts no more, whichever switch follows: bases rise above every switch before them.
    #[must_use]
    pub fn below(&self) -> HybridTime {
        self.base.unwrap_or(self.time)
    }
}

fn sees(at: ReadPoint, time: HybridTime, position: LogPosition) -> bool {
    time <= at.time && (position <= at.position || planted(Bug::ReadIgnoresPosition))
}

/// What truncations make of a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionFate {
    Counts,
    /// Removed by this truncation, the first above it.
    Removed(Truncation),
    /// Replaced by a newer copy, or not shown yet, or no longer: as if it had never been.
    Superseded,
}

/// Every truncation and switch that a tablet knows, by table and stream.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub struct Truncations {
    by_origin: BTreeMap<(TableId, SourceTabletId), Vec<Truncation>>,
    /// Rising in position and time.
    switches: BTreeMap<(TableId, SourceTabletId), Vec<SwitchAt>>,
    /// What the snapshots of copies see, by their bases. It counts for versions that have a number.
    seen: BTreeMap<(TableId, SourceTabletId, HybridTime), Arc<Seen>>,
}

impl Truncations {
    /// Adds one; adding it again changes nothing.
    pub fn insert(&mut self, table: TableId, stream: SourceTabletId, truncation: Truncation) {
        let of_origin = self.by_origin.entry((table, stream)).or_default();
        if let Err(place) = of_origin.binary_search(&truncation) {
            of_origin.insert(place, truncation);
        }
    }

    pub fn remove(&mut self, table: TableId, stream: SourceTabletId, truncation: Truncation) {
        if let Some(of_origin) = self.by_origin.get_mut(&(table, stream)) {
            of_origin.retain(|known| *known != truncation);
            if of_origin.is_empty() {
                self.by_origin.remove(&(table, stream));
            }
        }
    }

    /// The first one above a time, of a stream's part of a table.
    #[must_use]
    pub fn first_above(&self, table: TableId, stream: SourceTabletId, time: HybridTime) -> Option<&Truncation> {
        let of_origin = self.by_origin.get(&(table, stream))?;
        of_origin.get(of_origin.partition_point(|truncation| truncation.time <= time))
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_origin.is_empty()
    }

    /// Every one, by table and stream, times rising.
    pub fn iter(&self) -> impl Iterator<Item = (TableId, SourceTabletId, Truncation)> + '_ {
        self.by_origin.iter().flat_map(|(&(table, stream), all)| all.iter().map(move |t| (table, stream, *t)))
    }

    /// Adds a switch; adding it again changes nothing.
    pub fn switch(&mut self, table: TableId, stream: SourceTabletId, switch: SwitchAt) {
        let switches = self.switches.entry((table, stream)).or_default();
        let place = switches.partition_point(|known| (known.position, known.time) < (switch.position, switch.time));
        match switches.get_mut(place).filter(|known| (known.position, known.time) == (switch.position, switch.time)) {
            Some(known) => *known = switch,
            None => switches.insert(place, switch),
        }
    }

    /// Every switch, by table and stream, oldest first.
    pub fn switches(&self) -> impl Iterator<Item = (TableId, SourceTabletId, SwitchAt)> + '_ {
        self.switches
            .iter()
            .flat_map(|(&(table, stream), switches)| switches.iter().map(move |switch| (table, stream, *switch)))
    }

    /// Whether it is known that what is seen of the table changes at this place and time, or at a later one.
    #[must_use]
    pub fn has_switched(&self, table: TableId, stream: SourceTabletId, at: (LogPosition, HybridTime)) -> bool {
        let last = self.switches.get(&(table, stream)).and_then(|switches| switches.last());
        last.is_some_and(|switch| (switch.position, switch.time) >= at)
    }

    /// Whether what is seen of the table changed after this time, at or below this place in the log.
    #[must_use]
    pub fn switched_since(
        &self,
        table: TableId,
        stream: SourceTabletId,
        time: HybridTime,
        through: LogPosition,
    ) -> bool {
        let switches = self.switches.get(&(table, stream)).map_or(&[][..], Vec::as_slice);
        switches.iter().any(|switch| switch.position <= through && time < switch.time)
    }

    /// Whether a reader sees every truncation and switch of a table.
    #[must_use]
    pub fn are_all_seen(&self, table: TableId, at: ReadPoint) -> bool {
        let parts = (table, SourceTabletId(0))..=(table, SourceTabletId(u32::MAX));
        let mut truncations = self.by_origin.range(parts.clone()).flat_map(|(_, all)| all);
        let mut switches = self.switches.range(parts).flat_map(|(_, all)| all);
        truncations.all(|truncation| sees(at, truncation.time, truncation.position))
            && switches.all(|switch| sees(at, switch.time, switch.position))
    }

    /// The last switch that a reader sees.
    fn switch_at(&self, table: TableId, stream: SourceTabletId, at: ReadPoint) -> Option<&SwitchAt> {
        let switches = self.switches.get(&(table, stream))?;
        switches.iter().rev().find(|switch| sees(at, switch.time, switch.position))
    }

    /// The snapshot of the copy with this base sees these transactions: what they wrote does not count above it.
    pub fn sees(&mut self, table: TableId, stream: SourceTabletId, base: HybridTime, seen: Arc<Seen>) {
        self.seen.insert((table, stream, base), seen);
    }

    /// Forgets what the snapshots of copies see that have a base below this time, and that were never shown; answers their
    /// bases. None of them may be on its way any more.
    pub fn forget_seen(&mut self, table: TableId, stream: SourceTabletId, below: HybridTime) -> Vec<HybridTime> {
        let switches = self.switches.get(&(table, stream)).map_or(&[][..], Vec::as_slice);
        let of_part = (table, stream, HybridTime::MIN)..(table, stream, below);
        let over =
            self.seen.extract_if(of_part, |(_, _, base), _| switches.iter().all(|switch| switch.base != Some(*base)));
        over.map(|((_, _, base), _)| base).collect()
    }

    /// What the snapshot of the copy with this base sees, if that is known.
    #[must_use]
    pub fn seen(&self, table: TableId, stream: SourceTabletId, base: HybridTime) -> Option<&Arc<Seen>> {
        self.seen.get(&(table, stream, base))
    }

    /// Whether rows of a copy have come that began after everything that was heard of the part.
    #[must_use]
    pub fn is_behind(&self, table: TableId, stream: SourceTabletId) -> bool {
        let of_part = (table, stream, HybridTime::MIN)..=(table, stream, HybridTime::MAX);
        let newest = self.seen.range(of_part).next_back();
        newest.is_some_and(|((_, _, base), _)| !self.is_past(table, stream, *base))
    }

    /// Whether the copy with this base has what a transaction of the stream wrote above it.
    fn is_in_copy(
        &self,
        table: TableId,
        stream: SourceTabletId,
        base: HybridTime,
        (time, number): (HybridTime, u32),
    ) -> bool {
        let counts = number != 0 && time > base && !planted(Bug::CopiedTwice);
        counts && self.seen(table, stream, base).is_some_and(|seen| seen.contains(number))
    }

    /// Whether nothing of what the stream brings of the table is seen now: until a copy is shown.
    #[must_use]
    pub fn is_hidden(&self, table: TableId, stream: SourceTabletId) -> bool {
        self.switches
            .get(&(table, stream))
            .and_then(|switches| switches.last())
            .is_some_and(|switch| switch.base.is_none())
    }

    /// Whether a copy is seen now of what the stream brings of the table.
    #[must_use]
    pub fn is_shown(&self, table: TableId, stream: SourceTabletId) -> bool {
        self.switches
            .get(&(table, stream))
            .and_then(|switches| switches.last())
            .is_some_and(|switch| switch.base.is_some())
    }

    /// Whether a copy with this base is shown already, or never will be, because what is seen of the table changed after it
    /// began.
    #[must_use]
    pub fn is_past(&self, table: TableId, stream: SourceTabletId, base: HybridTime) -> bool {
        self.switches
            .get(&(table, stream))
            .and_then(|switches| switches.last())
            .is_some_and(|switch| switch.below() >= base)
    }

    /// Whether no reader at or above `horizon` will ever see this version, because a copy took its place, or its stream or
    /// table left.
    #[must_use]
    pub fn is_replaced(&self, table: TableId, stamp: &Stamp, horizon: ReadPoint) -> bool {
        self.switch_at(table, stamp.stream, horizon)
            .is_some_and(|switch| stamp.time < switch.below() || self.is_in_shown(table, switch, stamp))
    }

    /// Whether the copy that is shown from a switch on has what this version's transaction wrote. Everything that its snapshot
    /// sees was decided before it was shown.
    fn is_in_shown(&self, table: TableId, switch: &SwitchAt, stamp: &Stamp) -> bool {
        let written = (stamp.time, stamp.number);
        stamp.time < switch.time && switch.base.is_some_and(|base| self.is_in_copy(table, stamp.stream, base, written))
    }

    /// What a reader at `at` makes of a version.
    #[must_use]
    pub fn fate(&self, table: TableId, stamp: &Stamp, at: ReadPoint) -> VersionFate {
        let switch = self.switch_at(table, stamp.stream, at);
        match switch {
            Some(switch) if !switch.counts(stamp) || self.is_in_shown(table, switch, stamp) => {
                return VersionFate::Superseded;
            }
            Some(_) => {}
            // Rows of a copy that is not shown.
            None if stamp.position == LogPosition(0) => return VersionFate::Superseded,
            None => {}
        }
        self.removed(table, stamp, at, switch.and_then(|switch| Some((switch.base?, switch.time))))
    }

    /// As [`Truncations::fate`], where the copy with this base, which is on its way, is shown already: its rows count and
    /// what lies above them, and below it what is shown now.
    #[must_use]
    pub fn fate_in_copy(&self, table: TableId, stamp: &Stamp, at: ReadPoint, base: HybridTime) -> VersionFate {
        if !stamp.is_of_copy(base) {
            return self.fate(table, stamp, at);
        }
        if self.is_in_copy(table, stamp.stream, base, (stamp.time, stamp.number)) {
            return VersionFate::Superseded;
        }
        self.removed(table, stamp, at, Some((base, HybridTime::MAX)))
    }

    /// What truncations make of a version, but for those that the copy has, of which the base and the time are given at which
    /// it is shown.
    fn removed(
        &self,
        table: TableId,
        stamp: &Stamp,
        at: ReadPoint,
        copy: Option<(HybridTime, HybridTime)>,
    ) -> VersionFate {
        if self.by_origin.is_empty() {
            return VersionFate::Counts;
        }
        let of_origin = if planted(Bug::TruncatesAllStreams) {
            self.by_origin.iter().find(|((of, _), _)| *of == table).map(|(_, truncations)| truncations)
        } else {
            self.by_origin.get(&(table, stamp.stream))
        };
        let of_origin = of_origin.map_or(&[][..], Vec::as_slice);
        let above = of_origin.partition_point(|truncation| truncation.time <= stamp.time);
        let is_in_copy = |t: &Truncation| {
            let of_copy = copy.filter(|(_, shown)| t.time < *shown);
            of_copy.is_some_and(|(base, _)| self.is_in_copy(table, stamp.stream, base, (t.time, t.number)))
        };
        let counts = |t: &&Truncation| sees(at, t.time, t.position) && !is_in_copy(t);
        of_origin[above..]
            .iter()
            .find(counts)
            .map_or(VersionFate::Counts, |truncation| VersionFate::Removed(*truncation))
    }
}

/// What to do with a version that was offered to a [`Chain`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    /// It is the best so far: remember its row.
    Best,
    /// It does not matter.
    Passed,
    /// Neither it nor anything older matters: the key is settled.
    Settled,
}

/// Finds the version of one key that a read point shows. Versions are offered newest time first.
#[derive(Debug)]
pub struct Chain<'a> {
    table: TableId,
    at: ReadPoint,
    truncations: &'a Truncations,
    best: Option<(HybridTime, bool)>,
    /// The best version's position.
    position: LogPosition,
}

impl<'a> Chain<'a> {
    /// A chain of one key of `table`.
    #[must_use]
    pub fn new(table: TableId, at: ReadPoint, truncations: &'a Truncations) -> Self {
        Self { table, at, truncations, best: None, position: LogPosition(0) }
    }

    /// Offers the next version.
    #[inline]
    pub fn offer(&mut self, stamp: &Stamp) -> Offer {
        if planted(Bug::LastAppliedWins) && self.best.is_some() && sees(self.at, stamp.time, stamp.position) {
            if self.position < stamp.position {
                self.position = stamp.position;
                self.best = Some((stamp.time, !stamp.deleted));
                return Offer::Best;
            }
            return Offer::Passed;
        }
        if self.best.is_some_and(|(time, _)| stamp.time < time) {
            return Offer::Settled;
        }
        if !sees(self.at, stamp.time, stamp.position) {
            return Offer::Passed;
        }
        let fate = self.truncations.fate(self.table, stamp, self.at);
        let live = !stamp.deleted && fate == VersionFate::Counts;
        if planted(Bug::DeleteBeatsWrite) && self.best.is_some() && stamp.deleted {
            self.best = Some((stamp.time, false));
            return Offer::Best;
        }
        match (fate, self.best) {
            (VersionFate::Superseded, _) | (_, Some((_, true))) => Offer::Passed,
            (_, Some((_, false))) if !live => Offer::Passed,
            _ => {
                self.best = Some((stamp.time, live));
                self.position = stamp.position;
                Offer::Best
            }
        }
    }

    /// Whether the best version offered shows a row: it is neither a delete nor removed.
    #[must_use]
    pub fn shows_row(&self) -> bool {
        self.best.is_some_and(|(_, live)| live)
    }
}

/// One step in a key's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyEvent {
    /// The version at this index of the chain.
    Version(usize),
    /// The row that the next event shows was removed by this truncation, by the stream that wrote it.
    Removed(Truncation),
}

/// Everything that happened to one key at or below a read point, newest first. `chain` holds the key's versions, newest
/// time first.
#[must_use]
pub fn history(table: TableId, chain: &[Stamp], at: ReadPoint, truncations: &Truncations) -> Vec<KeyEvent> {
    let mut events: Vec<KeyEvent> = Vec::with_capacity(chain.len());
    let mut newer: Option<HybridTime> = None;
    let mut index = 0;
    while let Some(first) = chain.get(index) {
        let mut winner: Option<(usize, Stamp, VersionFate)> = None;
        let group_time = first.time;
        while let Some(stamp) = chain.get(index).filter(|s| s.time == group_time) {
            let fate = truncations.fate(table, stamp, at);
            // A write beats another stream's delete, and one that a truncation removed does not stand for one that counts.
            let beats = winner.is_none_or(|(_, best, best_fate)| match (best.deleted, stamp.deleted) {
                (true, false) => true,
                (false, true) => false,
                _ => best_fate != VersionFate::Counts && fate == VersionFate::Counts,
            });
            if sees(at, stamp.time, stamp.position) && fate != VersionFate::Superseded && beats {
                winner = Some((index, *stamp, fate));
            }
            index += 1;
        }
        let Some((place, stamp, fate)) = winner else { continue };
        match fate {
            VersionFate::Removed(by) if !stamp.deleted && newer.is_none_or(|newer| by.time < newer) => {
                events.push(KeyEvent::Removed(by));
            }
            _ => {}
        }
        events.push(KeyEvent::Version(place));
        newer = Some(stamp.time);
    }
    events
}
