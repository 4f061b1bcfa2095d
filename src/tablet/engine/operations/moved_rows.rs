//! Filling a row before it is stored: its key changed, and the cells that did not are those of its old key's newest
//! earlier write, decided or not (see [`FillRequest`]).

use crate::record::{Cell, HybridTime, Row, TableId};
use crate::tablet::engine::parts::chunks::{StreamedTransaction, each_in_chunk};
use crate::tablet::engine::parts::fill::not_here;
use crate::tablet::engine::parts::keyspace::check_key;
use crate::tablet::engine::parts::lookup::LookupView;
use crate::tablet::engine::parts::schemas::MissingColumn;
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{StoredOp, StoredWrite, decode_row};
use crate::tablet::store::Store;
use crate::tablet::{FillRequest, Result, TabletError};

/// What a run of writes, from its first to its last, makes of one key.
enum KeyEffect {
    /// It does not write it.
    Nothing,
    /// The newest row, perhaps with cells that the run itself leaves unchanged.
    Row(Row),
    /// The key is gone.
    Gone,
}

impl<S: Store> TabletState<S> {
    pub(crate) fn fill_moved_row(&mut self, request: FillRequest) -> Result<Row> {
        self.fencing.admit(&self.store, request.owner, (request.stream, request.puller))?;
        check_key(&request.from)?;
        self.schemas.learn(&self.store, &request.schemas)?;
        let FillRequest { stream, connection, xid, rolled_back, upto, table, from, mut row, .. } = request;
        let missing = || not_here(stream, table, &from.0);
        let part = (table, stream);
        let view = self.lookup().view(part);
        let numbered = self.copies.get(part).is_some_and(|copying| copying.numbered);
        let is_copied = |state: &Self, number| numbered && state.lookup().is_in_copy(part, (HybridTime::MAX, number));
        if is_copied(self, xid) {
            // The copy has the row under its new key, and it is taken from there.
            return Ok(row);
        }
        if self.shared.truncations().is_behind(table, stream) && self.copies.get(part).is_none() {
            return Err(TabletError::Indeterminate(
                format!("rows of a copy of table {table} are here, and the log up to its beginning is not heard yet")
                    .into(),
            ));
        }
        let found = self.staged_row((stream, connection, xid), &rolled_back, table, &from.0)?;
        if self.fill_from(table, &mut row, found)?.ok_or_else(missing)? {
            return Ok(row);
        }
        for branch in self.conflicts.writers_before(&self.shared, &self.branches, (stream, upto), table, &from.0)? {
            let Some(held) = self.branches.get(branch).filter(|held| !held.rolled_back) else { continue };
            let records = held.records;
            if is_copied(self, held.number) {
                continue;
            }
            let mut found = KeyEffect::Nothing;
            self.shared.each_write(branch, records, &mut |write| self.follow(&mut found, table, &from.0, write))?;
            if self.fill_from(table, &mut row, found)?.ok_or_else(missing)? {
                return Ok(row);
            }
        }
        if view == LookupView::Shown
            && let Some(shown) = self.lookup().newest_write(view, HybridTime::MAX, None, part, &from.0)?
        {
            let mut filled = row.clone();
            let whole =
                self.schemas.fill_cells(table, &mut filled, &decode_row(&shown.row)?, MissingColumn::Refused).is_ok();
            if whole && !filled.cells.contains(&Cell::Unchanged) {
                return Ok(filled);
            }
        }
        let earlier = self.lookup().newest_write(LookupView::Copy, HybridTime::MAX, None, part, &from.0)?;
        let settled = match &earlier {
            Some(earlier) => self.lookup().is_settled(part, &from.0, earlier.time)?,
            None => false,
        };
        if !settled && self.copies.is_partial(part) {
            // The copy goes on by itself, so the row only has to be asked for again.
            return Err(TabletError::Indeterminate(format!(
                "a row that stream {stream} moved leaves cells unchanged, and the row that they are to be taken from comes \
                 with the copy of table {table}, which runs"
            ).into()));
        }
        let Some(earlier) = earlier else {
            // Nothing is seen of the table before a copy that has not begun yet or is complete: it has the row under its
            // new key. So what is unchanged is left so, and taken from there.
            return if self.lookup().may_come(part) { Ok(row) } else { Err(missing()) };
        };
        self.schemas.fill_cells(table, &mut row, &decode_row(&earlier.row)?, MissingColumn::Refused)?;
        if row.cells.contains(&Cell::Unchanged) { Err(missing()) } else { Ok(row) }
    }

    /// What the chunks of a transaction that has not ended make of a key.
    fn staged_row(
        &mut self,
        id: StreamedTransaction,
        rolled_back: &[u32],
        table: TableId,
        key: &[u8],
    ) -> Result<KeyEffect> {
        let mut found = KeyEffect::Nothing;
        for number in self.chunks.that_wrote(&self.store, id, rolled_back, table, key)? {
            each_in_chunk(&self.store, id, number, &mut |write| self.follow(&mut found, table, key, write))?;
        }
        Ok(found)
    }

    /// One more write of the run.
    fn follow(&self, found: &mut KeyEffect, table: TableId, key: &[u8], write: &StoredWrite<'_>) -> Result {
        if write.table != table {
            return Ok(());
        }
        *found = match write.op {
            StoredOp::Truncate => KeyEffect::Gone,
            _ if write.key.0 != key => return Ok(()),
            StoredOp::Delete | StoredOp::Remove(_) => KeyEffect::Gone,
            StoredOp::Put(row) | StoredOp::Insert(row) => KeyEffect::Row(decode_row(row.0)?),
            StoredOp::Fill { row, from: None } => {
                let mut row = decode_row(row.0)?;
                if let KeyEffect::Row(base) = found {
                    self.schemas.fill_cells(table, &mut row, base, MissingColumn::Refused)?;
                }
                KeyEffect::Row(row)
            }
            StoredOp::Fill { from: Some(_), .. } => {
                return Err(TabletError::Refused(format!(
                    "key {:?} of table {table} holds a row that is itself filled from another key, and only when its \
                     transaction is applied",
                    crate::record::Key(key.to_vec().into())
                ).into()));
            }
        };
        Ok(())
    }

    /// Fills what is still unchanged; whether nothing is left, `None` where there is nothing to fill from.
    fn fill_from(&self, table: TableId, row: &mut Row, found: KeyEffect) -> Result<Option<bool>> {
        match found {
            KeyEffect::Nothing => return Ok(Some(false)),
            KeyEffect::Row(base) => self.schemas.fill_cells(table, row, &base, MissingColumn::Refused)?,
            KeyEffect::Gone => return Ok(None),
        }
        Ok(Some(!row.cells.contains(&Cell::Unchanged)))
    }
}
