//! Cells that a write leaves unchanged and that wait for a copy.
//!
//! A write beside a copy is filled from the copied row where no newer write of the row stands between. If that row is not here
//! yet, a note is kept: when the last row is here, the cells are taken from the copy.
//!
//! Where what is shown of the table is read meanwhile, they are taken from there, as of the write, and a note is kept, too. If
//! the copy says something else in the end, because what was shown was wrong, its cells are seen from the moment on at which
//! it is shown: the row is written once more, at that time.

use crate::limits::APPLY_BYTES;
use crate::record::{Cell, HybridTime, LogPosition};
use crate::tablet::engine::parts::copies::TablePart;
use crate::tablet::engine::parts::keyspace::damaged;
use crate::tablet::engine::parts::lookup::LookupView;
use crate::tablet::engine::parts::schemas::MissingColumn;
use crate::tablet::engine::parts::step::{Applying, Step, WaitingRow};
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{
    Raw, StoredOp, StoredVersion, StoredWrite, Unfilled, decode, decode_row, encode, encode_row,
};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, TabletError, keys};

/// When the write of a note beside a copy was made, and of which row.
pub(crate) fn noted(note: &[u8]) -> Result<(HybridTime, &[u8])> {
    let parts = note.get(9..).and_then(|rest| rest.split_first_chunk::<8>());
    let (time, key) = parts.ok_or_else(|| damaged("copy's note"))?;
    Ok((HybridTime::from_u64(u64::from_be_bytes(*time)), key))
}

impl<S: Store> TabletState<S> {
    /// Keeps a note of a write whose cells wait for the copy that is on its way, if one is.
    pub(crate) fn note_unfilled(
        &self,
        applying: &mut Applying<'_>,
        filled_from: HybridTime,
        write: &StoredWrite<'_>,
    ) -> Result {
        let StoredOp::Fill { row, from } = write.op else { return Ok(()) };
        let (table, stream, time) = (write.table, applying.branch.stream, applying.time);
        let part = (table, stream);
        if !self.copies.is_partial(part) && self.lookup().view(part) == LookupView::Copy {
            return Ok(());
        }
        let mut row = decode_row(row.0)?;
        let source = from.unwrap_or(write.key).0;
        let place = |key: &[u8]| (stream, table, key.to_vec());
        let own = applying.filling.as_ref().and_then(|filling| filling.waiting.get(&place(source)).cloned());
        let noted = self.store.get(Space::Undecided, &keys::unfilled(table, stream, filled_from, source))?;
        let earlier = match (&own, &noted) {
            (Some(own), _) => Some(Raw(&own.row)),
            (None, Some(noted)) => Some(decode::<Unfilled<'_>>("a note of a copy", noted.as_ref())?.row),
            (None, None) => None,
        };
        // What an earlier write of the row said and this one leaves out is newer than the copy, too.
        if let Some(earlier) = earlier {
            // A column that it lacked was not written since.
            let _ = self.schemas.fill_cells(table, &mut row, &decode_row(earlier.0)?, MissingColumn::Refused);
        }
        let row = encode_row(&row)?;
        let from = own.map_or_else(|| source.to_vec(), |own| own.from);
        let other = Some(Raw(&from)).filter(|from| *from != write.key);
        let number = self.branches.get(applying.branch).map_or(0, |branch| branch.number);
        let note = Unfilled { position: applying.position, row: Raw(&row), from: other, number };
        applying.step.batch.put(Space::Undecided, keys::unfilled(table, stream, time, write.key.0), encode(&note)?);
        if let Some(filling) = &mut applying.filling {
            filling.waiting.insert(place(write.key.0), WaitingRow { from, row });
        }
        Ok(())
    }

    /// A copy is shown from this time on, and what was shown before it was read until now: the cells that were taken from there
    /// are those of the copy from here on.
    pub(crate) fn take_from_copy(
        &mut self,
        step: &mut Step,
        part: TablePart,
        base: HybridTime,
        (shown, position): (HybridTime, LogPosition),
    ) -> Result {
        self.finish(step)?;
        let (table, stream) = part;
        let (from, below) = keys::all_unfilled(table, stream);
        let store = self.store.clone();
        for note in store.scan(Space::Undecided, &from, &below) {
            let (note_key, value) = note?;
            let Unfilled { row, from, number, .. } = decode("a note of a copy", value.as_ref())?;
            let (time, key) = noted(note_key.as_ref())?;
            let lookup = self.lookup();
            // Only a row that nobody wrote, deleted or emptied since. What an earlier attempt of this step wrote stays.
            let newest = lookup.newest_write(LookupView::Copy, shown, None, part, key)?;
            let Some(newest) = newest.filter(|newest| newest.time == time) else { continue };
            if time <= base {
                // An earlier attempt's.
                continue;
            }
            let is_in_copy = lookup.is_in_copy(part, (time, number));
            let source = if is_in_copy { key.to_vec() } else { self.copied_under(part, base, (time, key, from))? };
            let Some(copied) = lookup.copied_row(part, base, &source)? else { continue };
            let row = if is_in_copy {
                copied
            } else {
                let mut row = decode_row(row.0)?;
                let filled = self.schemas.fill_cells(table, &mut row, &decode_row(&copied)?, MissingColumn::Refused);
                if filled.is_err() || row.cells.contains(&Cell::Unchanged) {
                    // The copy has no such column: what was shown goes on.
                    continue;
                }
                encode_row(&row)?
            };
            if row != newest.row {
                let version = StoredVersion { position, row: Some(Raw(&row)), number: 0 };
                step.batch.put(Space::Versions, keys::version(table, key, shown, stream), encode(&version)?);
                self.collection.count_version();
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(step)?;
            }
        }
        Ok(())
    }

    /// Under which key the copy has the row that a noted write of this time changed: it may have had other keys since.
    fn copied_under(
        &self,
        part: TablePart,
        base: HybridTime,
        (time, key, from): (HybridTime, &[u8], Option<Raw<'_>>),
    ) -> Result<Vec<u8>> {
        let (mut time, mut key) = (time, from.map_or(key, |from| from.0).to_vec());
        loop {
            let before = self.lookup().newest_write(LookupView::Copy, time.previous(), None, part, &key)?;
            let Some(before) = before.filter(|before| before.time > base) else { return Ok(key) };
            let note = self.store.get(Space::Undecided, &keys::unfilled(part.0, part.1, before.time, &key))?;
            let Some(note) = note else { return Ok(key) };
            let Unfilled { from, number, .. } = decode("a note of a copy", note.as_ref())?;
            if self.lookup().is_in_copy(part, (before.time, number)) {
                // The copy has what that write left.
                return Ok(key);
            }
            if let Some(from) = from {
                key = from.0.to_vec();
            }
            time = before.time;
        }
    }

    /// Nothing waits for the copy any more that is shown now, or never will be.
    pub(crate) fn forget_notes(&mut self, step: &mut Step, part: TablePart) -> Result {
        // Only once it is known to be shown: a crash in between would do it again without them.
        self.finish(step)?;
        let (from, below) = keys::all_unfilled(part.0, part.1);
        let store = self.store.clone();
        for note in store.scan(Space::Undecided, &from, &below) {
            step.batch.delete(Space::Undecided, note?.0.as_ref().to_vec());
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(step)?;
            }
        }
        Ok(())
    }

    /// Fills what waited for a copy, oldest first: one may be filled from another.
    pub(crate) fn fill_notes(&mut self, step: &mut Step, part: TablePart) -> Result {
        let (table, stream) = part;
        let (from, below) = keys::all_unfilled(table, stream);
        let (store, is_read) = (self.store.clone(), self.lookup().view(part) == LookupView::Shown);
        for note in store.scan(Space::Undecided, &from, &below) {
            let (note_key, value) = note?;
            let note: Unfilled<'_> = decode("a note of a copy", value.as_ref())?;
            let (time, key) = noted(note_key.as_ref())?;
            let version_key = keys::version(table, key, time, stream);
            if is_read && self.store.get(Space::Versions, &version_key)?.is_some() {
                // It is seen as it is until the copy is shown.
                continue;
            }
            let is_in_copy = self.lookup().is_in_copy(part, (time, note.number));
            let row = if is_in_copy {
                // Where nothing says whose version this is, the row stands where it was written.
                match self.copies.get(part).filter(|copying| !copying.numbered) {
                    Some(copying) => self.lookup().copied_row(part, copying.base, key)?,
                    None => None,
                }
            } else {
                self.finish(step)?;
                // Without one, its source deleted the row before the snapshot, and so does the stream.
                self.fill_note(&note, part, time, key)?
            };
            if let Some(row) = row {
                let version = StoredVersion { position: note.position, row: Some(Raw(&row)), number: 0 };
                step.batch.put(Space::Versions, version_key, encode(&version)?);
            }
            step.batch.delete(Space::Undecided, note_key.as_ref().to_vec());
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(step)?;
            }
        }
        Ok(())
    }

    /// The row of a noted write, now that the copy is whole.
    fn fill_note(&self, note: &Unfilled<'_>, part: TablePart, time: HybridTime, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let fill = |from| {
            let write = StoredWrite { table: part.0, key: Raw(key), op: StoredOp::Fill { row: note.row, from } };
            let filled =
                self.lookup().fill((LookupView::Copy, MissingColumn::Copied), time.previous(), None, part.1, &write)?;
            Ok::<_, TabletError>(filled.filter(|filled| filled.settled).map(|filled| filled.row))
        };
        // What the same transaction wrote under the old key afterwards is another row.
        if note.from.is_some()
            && let Some(row) = fill(note.from)?
        {
            return Ok(Some(row));
        }
        // The copy has the row as this write left it, or a later one; a version is no earlier write of its own key.
        fill(None)
    }
}
