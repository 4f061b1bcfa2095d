//! Keeps a row that moved to another stream visible when its former stream deletes it.
//!
//! A row that moves between two source servers is an insert in one stream and a delete in another.
//! If the delete is applied last, it becomes the key's newest version and hides the row. So the row
//! is *reinserted*: written again at the delete's time, where a put takes precedence over another
//! stream's delete.
//!
//! If the row is in a copy that is still arriving, a *pending reinsert* is stored, and performed
//! when the copy is complete.

use super::unfilled::parse_pending_key;
use crate::engine::parts::copies::TablePart;
use crate::engine::parts::lookup::{EarlierRow, LookupView};
use crate::engine::parts::step::{ApplyContext, Step};
use crate::engine::parts::wal::WalTransaction;
use crate::engine::state::TabletState;
use crate::format::{Raw, StoredVersion, StoredWrite, decode, encode};
use crate::keys;
use crate::store::{Read, Space, Store};
use untorn_api::tablet::Result;
use untorn_core::record::{HybridTime, LogPosition, SourceTabletId, TableId};

impl<S: Store> TabletState<S> {
    /// Reinserts another stream's row at the time of a delete that would hide it. The delete still
    /// takes effect: the deleting stream's row may be in a copy that becomes visible later, or may
    /// be the only one left once the other stream's table part is hidden.
    pub(crate) fn reinsert_other_row(
        &mut self,
        applying: &mut ApplyContext<'_>,
        other: SourceTabletId,
        write: &StoredWrite<'_>,
    ) -> Result {
        let at = (applying.time, applying.position);
        let row = self.reinsert_row(applying.step, at, other, write.table, write.key.0)?;
        let Some(row) = row else { return Ok(()) };
        if !self.keeps_wal() {
            return Ok(());
        }

        // The WAL's readers see the tablet as one stream, so they get the remaining row instead of
        // the delete.
        let transaction = WalTransaction::Decided(applying.transaction);
        self.wal.write(applying.step, &self.schemas, transaction, write, Some(Raw(&row)))
    }

    /// Writes a stream's newest row of a key again at this time, and returns the row, if any.
    fn reinsert_row(
        &mut self,
        step: &mut Step,
        (time, position): (HybridTime, LogPosition),
        stream: SourceTabletId,
        table: TableId,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        // A staging store reads each stream's rows separately, and lacks those of a direct copy.
        if self.copies.is_staging() {
            return Ok(None);
        }

        // The row may be in the step, and lookups read only the store.
        self.write_step(step)?;
        let lookup = self.lookup();
        let part = (table, stream);
        let view = lookup.view(part);

        // The lookup would skip the stream's own delete at this time. Transactions that are decided
        // together share a time, so one of them may have deleted the row for good.
        let version_key = keys::version(table, key, time, stream);
        if let Some(value) = self.store.get(Space::Versions, &version_key)? {
            let own: StoredVersion<'_> = decode("a version", value.as_ref())?;
            let is_superseded =
                view == LookupView::Copy && lookup.is_in_copy(part, (time, own.xid));
            if own.row.is_none() && !is_superseded {
                return Ok(None);
            }
        }

        let Some(EarlierRow { row, xid, .. }) = lookup.newest_write(view, time, None, part, key)?
        else {
            return Ok(None);
        };

        // Keep the XID, so that a copy in progress that includes this write supersedes the
        // reinserted version too. If readers see an earlier copy meanwhile, the XID was recorded
        // for that copy and does not apply.
        let xid = if view == LookupView::Copy { xid } else { 0 };
        let version = StoredVersion { position, row: Some(Raw(&row)), xid };
        step.batch.put(Space::Versions, version_key, encode(&version)?);
        self.gc.count_version();
        Ok(Some(row))
    }

    /// Protects rows in other streams' copies, which are not visible yet, from this delete: the row
    /// may have moved to one of them before its copy was taken. An incomplete copy may still
    /// deliver the row, so it gets a pending reinsert.
    pub(crate) fn protect_copied_rows(
        &mut self,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
    ) -> Result {
        let stream = applying.branch.stream;
        let other_streams: Vec<_> =
            self.copies.of_table(write.table).filter(|other| *other != stream).collect();
        for other in other_streams {
            self.reinsert_copied_row(applying, other, write)?;
        }
        Ok(())
    }

    /// Reinserts at the current time the row that a copy in progress may have under this key,
    /// because another stream's write would hide the older copied row. This happens immediately if
    /// the copy is complete, and otherwise when it completes.
    pub(crate) fn reinsert_copied_row(
        &mut self,
        applying: &mut ApplyContext<'_>,
        stream: SourceTabletId,
        write: &StoredWrite<'_>,
    ) -> Result {
        if self.copies.get((write.table, stream)).is_some_and(|copying| copying.complete) {
            self.reinsert_row(
                applying.step,
                (applying.time, applying.position),
                stream,
                write.table,
                write.key.0,
            )?;
            return Ok(());
        }

        let pending_key = keys::pending_reinsert(write.table, stream, applying.time, write.key.0);
        applying.step.batch.put(Space::Undecided, pending_key, encode(&applying.position)?);
        Ok(())
    }

    /// Performs the pending reinserts of a copy whose rows have all arrived.
    pub(crate) fn resolve_reinserts(
        &mut self,
        step: &mut Step,
        (table, stream): TablePart,
    ) -> Result {
        let (from, below) = keys::pending_reinsert_bounds(table, stream);
        // The scan borrows this clone, which leaves `self` free to be changed in the loop.
        let store = self.store.clone();
        for entry in store.scan(Space::Undecided, &from, &below) {
            let (pending_key, position) = entry?;
            let position: LogPosition = decode("a pending reinsert", position.as_ref())?;
            let (time, key) = parse_pending_key(pending_key.as_ref())?;
            self.reinsert_row(step, (time, position), stream, table, key)?;
            step.batch.delete(Space::Undecided, pending_key.as_ref().to_vec());
            self.write_step_if_full(step)?;
        }
        Ok(())
    }

    /// Deletes the pending reinserts of a copy that will never become visible.
    pub(crate) fn discard_reinserts(&self, step: &mut Step, (table, stream): TablePart) -> Result {
        let (from, below) = keys::pending_reinsert_bounds(table, stream);
        for entry in self.store.scan(Space::Undecided, &from, &below) {
            let (key, _) = entry?;
            step.batch.delete(Space::Undecided, key.as_ref().to_vec());
        }
        Ok(())
    }
}
