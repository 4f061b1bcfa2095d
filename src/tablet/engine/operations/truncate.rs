//! A truncation in the tablet's own WAL.
//!
//! It removes the rows whose newest version its stream wrote, and no others; who reads the WAL knows one stream only, this
//! tablet. So where rows of other streams stay, or older ones may still come, what goes is said row by row.
//!
//! With a common clock a transaction may come after a truncation that is newer than it. Its rows are seen at the times
//! between, and not from the truncation on. So they are said as ever, and what the truncation removes of them follows as a
//! transaction of its own, at the truncation's time: that lies above every safe time that was said, or the older transaction
//! could not have come. So whoever reads at safe time sees what this tablet shows; a reader of `latest` may see that removal
//! before the truncation. (A key is of one stream there: such sources are cut by key.)

use crate::coordinator::ReadPoint;
use crate::limits::APPLY_BYTES;
use crate::mvcc::{Chain, Offer, Truncation, Truncations};
use crate::record::{BranchId, HybridTime, LogPosition, SourceTabletId, TableId};
use crate::tablet::engine::parts::branch::StoredBranch;
use crate::tablet::engine::parts::keyspace::version_key;
use crate::tablet::engine::parts::step::Applying;
use crate::tablet::engine::parts::wal::WalTransaction;
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{Raw, StoredOp, StoredVersion, StoredWrite, decode};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, keys};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A row before the truncation, by its newest version.
struct LiveRow {
    key: Vec<u8>,
    stream: SourceTabletId,
}

impl<S: Store> TabletState<S> {
    /// Says a truncation before it is known: as one record, or as deletes of what it removes.
    pub(crate) fn wal_truncate(
        &mut self,
        applying: &mut Applying<'_>,
        write: &StoredWrite<'_>,
        truncation: Truncation,
    ) -> Result {
        self.finish(applying.step)?;
        let (view, mut truncations) = (self.store.view(), self.shared.truncations());
        let (table, stream, time) = (write.table, applying.branch.stream, applying.time);
        // A crash may have left it.
        Arc::make_mut(&mut truncations).remove(table, stream, truncation);
        let mut others = !applying.one_writer;
        if !others {
            each_row(&view, table, time, &truncations, &mut |row| {
                others |= row.stream != stream;
                Ok(())
            })?;
        }
        if !others {
            return self.wal.write(
                applying.step,
                &self.schemas,
                WalTransaction::Decided(applying.transaction),
                write,
                None,
            );
        }
        each_row(&view, table, time, &truncations, &mut |row| {
            if row.stream != stream {
                return Ok(());
            }
            let delete = StoredWrite { table, key: Raw(&row.key), op: StoredOp::Delete };
            if !self.is_beaten(time, stream, &delete)? {
                self.wal.write(
                    applying.step,
                    &self.schemas,
                    WalTransaction::Decided(applying.transaction),
                    &delete,
                    None,
                )?;
            }
            if applying.step.batch.bytes >= APPLY_BYTES { self.finish(applying.step) } else { Ok(()) }
        })
    }

    /// Whether another stream's write of the same transaction beats this delete.
    pub(crate) fn is_beaten(&self, time: HybridTime, stream: SourceTabletId, write: &StoredWrite<'_>) -> Result<bool> {
        let from = keys::version(write.table, write.key.0, time, SourceTabletId(0));
        let below = keys::version(write.table, write.key.0, time.previous(), SourceTabletId(0));
        for entry in self.store.scan(Space::Versions, &from, &below) {
            let (key, value) = entry?;
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            let other = version_key(key.as_ref())?.stream != stream;
            if other && version.row.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the stream emptied the table at a later time, by what was applied before.
    pub(crate) fn is_emptied_above(&self, applying: &Applying<'_>, write: &StoredWrite<'_>) -> bool {
        let (part, time) = ((write.table, applying.branch.stream), applying.time);
        let mut unwritten = applying.step.truncations.iter();
        unwritten.any(|(table, by, truncation)| (*table, *by) == part && truncation.time > time)
            || self.shared.truncations().first_above(part.0, part.1, time).is_some()
    }

    /// Says what later truncations remove of what a transaction wrote, behind the records that end it.
    pub(crate) fn wal_remove_late(&mut self, applying: &mut Applying<'_>, here: &[(BranchId, StoredBranch)]) -> Result {
        self.finish(applying.step)?;
        let truncations = self.shared.truncations();
        let emptied = |write: &StoredWrite<'_>, stream| {
            let above = truncations.first_above(write.table, stream, applying.time)?;
            matches!(write.op, StoredOp::Put(_) | StoredOp::Insert(_) | StoredOp::Fill { .. }).then_some(above.time)
        };
        let mut times = BTreeSet::new();
        for (id, branch) in here {
            self.shared.each_write(*id, branch.records, &mut |write| {
                times.extend(emptied(write, id.stream));
                Ok(())
            })?;
        }
        let Some(own) = self.fencing.tablet() else { return Ok(()) };
        let shared = Arc::clone(&self.shared);
        for at in times {
            let said = WalTransaction::Removed(applying.transaction, at, own);
            for (id, branch) in here {
                shared.each_write(*id, branch.records, &mut |write| {
                    if emptied(write, id.stream) != Some(at) || !self.is_removed_anew(write, applying.time, at)? {
                        return Ok(());
                    }
                    let delete = StoredWrite { op: StoredOp::Delete, ..*write };
                    self.wal.write(applying.step, &self.schemas, said, &delete, None)?;
                    if applying.step.batch.bytes >= APPLY_BYTES { self.finish(applying.step) } else { Ok(()) }
                })?;
            }
            self.wal.commit(applying.step, said, at, &[own])?;
        }
        Ok(())
    }

    /// Whether a truncation removes a row as it was written at this time, and had removed none of that key before.
    fn is_removed_anew(&self, write: &StoredWrite<'_>, written: HybridTime, emptied: HybridTime) -> Result<bool> {
        let shown = |time, without| self.lookup().shown_at(write.table, write.key.0, time, without);
        let before = emptied.previous();
        Ok(shown(before, None)?.is_some_and(|(_, since)| since == written)
            && shown(before, Some(written))?.is_none()
            && shown(emptied, None)?.is_none())
    }
}

/// Every row of a table that is shown at a time, leaving out what the transaction of that time wrote (after a crash it may have
/// written some already).
fn each_row<V: Read>(
    view: &V,
    table: TableId,
    time_of: HybridTime,
    truncations: &Truncations,
    with: &mut dyn FnMut(LiveRow) -> Result,
) -> Result {
    let everything = ReadPoint { position: LogPosition(u64::MAX), time: time_of };
    let (from, below) = keys::table_versions(table);
    let mut row: Option<(Chain<'_>, LiveRow)> = None;
    for entry in view.scan(Space::Versions, &from, &below) {
        let (key, value) = entry?;
        let parsed = version_key(key.as_ref())?;
        if row.as_ref().is_none_or(|(_, shown)| shown.key != parsed.row) {
            if let Some((_, shown)) = row.take().filter(|(chain, _)| chain.shows_row()) {
                with(shown)?;
            }
            let shown = LiveRow { key: parsed.row.to_vec(), stream: parsed.stream };
            row = Some((Chain::new(table, everything, truncations), shown));
        }
        let Some((chain, shown)) = row.as_mut().filter(|_| parsed.time != time_of) else { continue };
        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        let (time, stream) = (parsed.time, parsed.stream);
        if chain.offer(&version.stamp(time, stream)) == Offer::Best {
            shown.stream = stream;
        }
    }
    row.filter(|(chain, _)| chain.shows_row()).map_or(Ok(()), |(_, shown)| with(shown))
}
