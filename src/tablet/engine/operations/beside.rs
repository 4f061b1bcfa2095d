//! A row that moved to another stream stays visible when its former stream deletes it.

use super::unfilled::noted;
use crate::limits::APPLY_BYTES;
use crate::record::{HybridTime, LogPosition, SourceTabletId, TableId};
use crate::tablet::engine::parts::copies::TablePart;
use crate::tablet::engine::parts::lookup::{EarlierRow, LookupView};
use crate::tablet::engine::parts::step::{Applying, Step};
use crate::tablet::engine::parts::wal::WalTransaction;
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{Raw, StoredVersion, StoredWrite, decode, encode};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, keys};

impl<S: Store> TabletState<S> {
    /// Puts another stream's row anew, at the time of a delete that would hide it. The delete itself counts, too: what its
    /// stream had under the key may lie below it in a copy that is shown later, or be all that is left when the other's part
    /// of the table is hidden.
    pub(crate) fn put_anew(
        &mut self,
        applying: &mut Applying<'_>,
        other: SourceTabletId,
        write: &StoredWrite<'_>,
    ) -> Result {
        let at = (applying.time, applying.position);
        let row = self.row_anew(applying.step, at, other, write.table, write.key.0)?;
        let Some(row) = row.filter(|_| self.keeps_wal()) else { return Ok(()) };
        let said = WalTransaction::Decided(applying.transaction);
        self.wal.write(applying.step, &self.schemas, said, write, Some(Raw(&row)))
    }

    fn row_anew(
        &mut self,
        step: &mut Step,
        (time, position): (HybridTime, LogPosition),
        stream: SourceTabletId,
        table: TableId,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        self.finish(step)?;
        let (lookup, part) = (self.lookup(), (table, stream));
        let view = lookup.view(part);
        let Some(EarlierRow { row, number, .. }) = lookup.newest_write(view, time, None, part, key)? else {
            return Ok(None);
        };
        // A copy on its way that has the row, or a newer one, takes its place here, too. Where readers see an earlier copy
        // meanwhile, the number was kept for that one.
        let number = if view == LookupView::Copy { number } else { 0 };
        let version = StoredVersion { position, row: Some(Raw(&row)), number };
        step.batch.put(Space::Versions, keys::version(table, key, time, stream), encode(&version)?);
        self.collection.count_version();
        Ok(Some(row))
    }

    /// A stream deletes a row that may have moved to other streams before their copies were taken, which are not shown yet:
    /// theirs stay. A copy that is not whole may still bring one, so the delete is noted.
    pub(crate) fn keep_in_copies(&mut self, applying: &mut Applying<'_>, write: &StoredWrite<'_>) -> Result {
        let others = self.copies.of_table(write.table).filter(|other| *other != applying.branch.stream);
        others.collect::<Vec<_>>().into_iter().try_for_each(|other| self.stand_in_copy(applying, other, write))
    }

    /// A copy on its way may have a row under this key, and its place is now. What another stream wrote there would hide the
    /// copied row, which is older: it is put anew, at once or when the copy is whole.
    pub(crate) fn stand_in_copy(
        &mut self,
        applying: &mut Applying<'_>,
        stream: SourceTabletId,
        write: &StoredWrite<'_>,
    ) -> Result {
        if self.copies.get((write.table, stream)).is_some_and(|copying| copying.complete) {
            self.row_anew(applying.step, (applying.time, applying.position), stream, write.table, write.key.0)?;
            return Ok(());
        }
        let note = keys::beside(write.table, stream, applying.time, write.key.0);
        applying.step.batch.put(Space::Undecided, note, encode(&applying.position)?);
        Ok(())
    }

    /// Every row of a copy is here: those that other streams' writes would hide are put anew.
    pub(crate) fn settle_beside(&mut self, step: &mut Step, (table, stream): TablePart) -> Result {
        let (from, below) = keys::all_beside(table, stream);
        let store = self.store.clone();
        for note in store.scan(Space::Undecided, &from, &below) {
            let (note, position) = note?;
            let position: LogPosition = decode("a delete beside a copy", position.as_ref())?;
            let (time, key) = noted(note.as_ref())?;
            self.row_anew(step, (time, position), stream, table, key)?;
            step.batch.delete(Space::Undecided, note.as_ref().to_vec());
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(step)?;
            }
        }
        Ok(())
    }

    /// The copy that was on its way will not be shown.
    pub(crate) fn forget_beside(&self, step: &mut Step, (table, stream): TablePart) -> Result {
        let (from, below) = keys::all_beside(table, stream);
        for note in self.store.scan(Space::Undecided, &from, &below) {
            step.batch.delete(Space::Undecided, note?.0.as_ref().to_vec());
        }
        Ok(())
    }
}
