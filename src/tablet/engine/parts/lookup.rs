//! What was written before, as it counts for a write that is applied now.

use super::copies::{Copies, TablePart};
use super::keyspace::version_key;
use super::schemas::Schemas;
use super::shared::Shared;
use super::step::FillContext;
use crate::coordinator::ReadPoint;
use crate::mvcc::{Chain, Offer, Stamp, Truncations, VersionFate};
use crate::record::{HybridTime, LogPosition, SourceTabletId, TableId};
use crate::tablet::Result;
use crate::tablet::format::{StoredVersion, decode};
use crate::tablet::keys::{self, VersionKey};
use crate::tablet::store::{Read, Space, Store};

/// What counts as an earlier row while a copy is on its way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LookupView {
    /// What readers see now.
    Shown,
    /// The rows of that copy, and what was written above them; what is shown where it has none.
    Copy,
}

/// An earlier row of a key.
pub(crate) struct EarlierRow {
    pub(crate) row: Vec<u8>,
    /// When it was written; a copied row's base.
    pub(crate) time: HybridTime,
    /// What its server calls the transaction, where a copy may have it already; else 0.
    pub(crate) number: u32,
}

/// Looks up versions, and changes nothing.
pub(crate) struct Lookup<'a, S> {
    pub(crate) shared: &'a Shared<S>,
    pub(crate) copies: &'a Copies,
    pub(crate) schemas: &'a Schemas,
}

impl<'a, S> Lookup<'a, S> {
    pub(crate) fn new(shared: &'a Shared<S>, copies: &'a Copies, schemas: &'a Schemas) -> Self {
        Self { shared, copies, schemas }
    }
}

impl<S: Store> Lookup<'_, S> {
    /// Whether the copy on its way is known to have what the transaction of this time and number wrote.
    pub(crate) fn is_in_copy(&self, part: TablePart, (time, number): (HybridTime, u32)) -> bool {
        if number == 0 {
            return false;
        }
        self.copies.base(part).filter(|base| time > *base).is_some_and(|base| {
            let truncations = self.shared.truncations();
            truncations.seen(part.0, part.1, base).is_some_and(|seen| seen.contains(number))
        })
    }

    /// Whether rows of the table are on their way that were not here: its copy runs, or nothing is seen of it before one.
    pub(crate) fn may_come(&self, part: TablePart) -> bool {
        self.copies.get(part).is_some()
            || self.shared.truncations().is_hidden(part.0, part.1)
            || self.copies.is_awaited(part)
    }

    /// What counts for a write that is applied now: what is shown, where it is read while the table is copied again.
    pub(crate) fn view(&self, part: TablePart) -> LookupView {
        let is_read = !self.copies.is_staging()
            && self.copies.get(part).is_some()
            && self.shared.truncations().is_shown(part.0, part.1);
        if is_read { LookupView::Shown } else { LookupView::Copy }
    }

    /// Whether a row that was written then stays what it is, whatever the copy on its way brings: it is of that copy or
    /// was written above its base, and does not wait for it itself.
    pub(crate) fn is_settled(&self, part: TablePart, key: &[u8], time: HybridTime) -> Result<bool> {
        let Some(base) = self.copies.base(part) else { return Ok(true) };
        let waits = || self.shared.store.get(Space::Undecided, &keys::unfilled(part.0, part.1, time, key));
        Ok(time == base || time > base && waits()?.is_none())
    }

    /// What becomes of a version, where what the copy on its way will show counts already.
    pub(crate) fn fate_in_copy(
        &self,
        truncations: &Truncations,
        table: TableId,
        stamp: &Stamp,
        at: ReadPoint,
    ) -> VersionFate {
        match self.copies.base((table, stamp.stream)) {
            Some(base) => truncations.fate_in_copy(table, stamp, at, base),
            None => truncations.fate(table, stamp, at),
        }
    }

    /// The newest row that a stream wrote under a key, at or below a time.
    pub(crate) fn newest_write(
        &self,
        view: LookupView,
        time: HybridTime,
        filling: Option<&FillContext>,
        (table, stream): TablePart,
        key: &[u8],
    ) -> Result<Option<EarlierRow>> {
        let truncations = self.shared.truncations();
        let before = ReadPoint { position: LogPosition(u64::MAX), time: time.previous() };
        let (from, below) = keys::row_versions(table, key, time);
        let own = || filling.and_then(|filling| filling.deleted.get(&(stream, table, key.to_vec())).cloned());
        for entry in self.shared.store.scan(Space::Versions, &from, &below) {
            let (found, value) = entry?;
            let found = version_key(found.as_ref())?;
            if found.stream != stream {
                continue;
            }
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            if view == LookupView::Copy && self.is_in_copy((table, stream), (found.time, version.number)) {
                continue;
            }
            let row = version.row.map(|row| row.0.to_vec());
            if found.time == time {
                if let Some(row) = row {
                    return Ok(Some(EarlierRow { row, time, number: version.number }));
                }
                continue;
            }
            if let Some(row) = own() {
                return Ok(Some(EarlierRow { row, time, number: 0 }));
            }
            let stamp = version.stamp(found.time, stream);
            let fate = match view {
                LookupView::Shown => truncations.fate(table, &stamp, before),
                LookupView::Copy => self.fate_in_copy(&truncations, table, &stamp, before),
            };
            match fate {
                VersionFate::Counts => {
                    return Ok(row.map(|row| EarlierRow { row, time: found.time, number: version.number }));
                }
                VersionFate::Removed(_) => return Ok(None),
                VersionFate::Superseded => {}
            }
        }
        Ok(own().map(|row| EarlierRow { row, time, number: 0 }))
    }

    /// A row as the copy with this base has it.
    pub(crate) fn copied_row(
        &self,
        (table, stream): TablePart,
        base: HybridTime,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        let Some(copied) = self.shared.store.get(Space::Versions, &keys::version(table, key, base, stream))? else {
            return Ok(None);
        };
        Ok(decode::<StoredVersion<'_>>("a version", copied.as_ref())?.row.map(|row| row.0.to_vec()))
    }

    /// Whose row a key shows at a time, as far as is known now, and since when; as if nothing had been written `without`.
    pub(crate) fn shown_at(
        &self,
        table: TableId,
        key: &[u8],
        time: HybridTime,
        without: Option<HybridTime>,
    ) -> Result<Option<(SourceTabletId, HybridTime)>> {
        let truncations = self.shared.truncations();
        let everything = ReadPoint { position: LogPosition(u64::MAX), time };
        let mut chain = Chain::new(table, everything, &truncations);
        let mut best = None;
        let (from, below) = keys::row_versions(table, key, time);
        for entry in self.shared.store.scan(Space::Versions, &from, &below) {
            let (found, value) = entry?;
            let VersionKey { time, stream, .. } = version_key(found.as_ref())?;
            if Some(time) == without {
                continue;
            }
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            match chain.offer(&version.stamp(time, stream)) {
                Offer::Best => best = Some((stream, time)),
                Offer::Passed => {}
                Offer::Settled => break,
            }
        }
        Ok(best.filter(|_| chain.shows_row()))
    }

    /// The key of the first row from here on that a stream has at a time, as its copy on the way will have it.
    pub(crate) fn first_standing(
        &self,
        (table, stream): TablePart,
        from: &[u8],
        below: &[u8],
        at: HybridTime,
    ) -> Result<Option<Vec<u8>>> {
        let truncations = self.shared.truncations();
        let at = ReadPoint { position: LogPosition(u64::MAX), time: at };
        // The row whose newest counting version has been found.
        let mut settled: Vec<u8> = Vec::new();
        for entry in self.shared.store.scan(Space::Versions, from, below) {
            let (key, value) = entry?;
            let parsed = version_key(key.as_ref())?;
            if parsed.stream != stream || parsed.time > at.time || parsed.row == settled {
                continue;
            }
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            let stamp = version.stamp(parsed.time, stream);
            let fate = self.fate_in_copy(&truncations, table, &stamp, at);
            if fate == VersionFate::Superseded {
                continue;
            }
            if !stamp.deleted && fate == VersionFate::Counts {
                return Ok(Some(parsed.row.to_vec()));
            }
            settled = parsed.row.to_vec();
        }
        Ok(None)
    }
}
