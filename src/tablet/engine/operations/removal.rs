//! Removing one of several identical rows: a delete that names a content and no row (see [`crate::record::Key::of_content`]).
//!
//! Which row goes is settled when the transaction is applied, in the order of commits: the first in key order that is
//! there, so the oldest. From then on it is an ordinary version of that key. A crash in the middle of a transaction takes
//! back what it removed ([`TabletState::undo_removals`]), so that doing it again removes as many rows and no more.
//!
//! A removal that finds no row is **owed**, durably:
//!
//! * while a copy of the table is on its way, every removal is, because the row may be one of those that come. When the
//!   last of them is here, what is owed is settled in the order of time, each by a row that was there then;
//! * otherwise the replica lacks a row that its source had. The source would lack a counterpart for ever, so nothing more
//!   is taken from that stream until the table is copied anew.

use crate::planted::{Bug, planted};
use crate::record::{HybridTime, SourceTabletId};
use crate::tablet::engine::parts::copies::TablePart;
use crate::tablet::engine::parts::keyspace::{damaged, version_key};
use crate::tablet::engine::parts::lookup::Lookup;
use crate::tablet::engine::parts::step::{Applying, Step};
use crate::tablet::engine::state::TabletState;
use crate::tablet::format::{Owed, StoredVersion, StoredWrite, decode, encode};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{Result, keys};

impl<S: Store> TabletState<S> {
    /// The key of the row that a removal takes; `None` where there is none yet, or nothing is seen of the table.
    pub(crate) fn remove_one(
        &mut self,
        applying: &mut Applying<'_>,
        write: &StoredWrite<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let (table, stream, content) = (write.table, applying.branch.stream, write.key.0);
        let number = applying.number;
        if self.lookup().is_in_copy((table, stream), (applying.time, number)) {
            return Ok(None);
        }
        // The row may stand in the step that is not written yet.
        self.finish(applying.step)?;
        let copying = self.copies.get((table, stream));
        if copying.is_none() && self.shared.truncations().is_hidden(table, stream) {
            return Ok(None);
        }
        let lookup = Lookup::new(&self.shared, &self.copies, &self.schemas);
        if copying.is_none_or(|copying| copying.complete)
            && let Some(found) = self.removals.standing(&lookup, (table, stream), content, applying.time)?
        {
            return Ok(Some(found));
        }
        if planted(Bug::NothingIsOwed) {
            return Ok(None);
        }
        let key = keys::owed((table, stream), applying.time, content, applying.owed);
        applying.owed += 1;
        applying.step.batch.put(Space::Undecided, key, encode(&Owed { position: applying.position, number })?);
        self.removals.owe((table, stream));
        Ok(None)
    }

    /// Takes back what a crash left of a removal.
    pub(crate) fn undo_removals(
        &mut self,
        step: &mut Step,
        time: HybridTime,
        stream: SourceTabletId,
        write: &StoredWrite<'_>,
    ) -> Result {
        if planted(Bug::RemovedTwice) {
            return Ok(());
        }
        let (table, content) = (write.table, write.key.0);
        let (from, below) = keys::content_versions(table, content);
        let store = self.store.clone();
        for entry in store.scan(Space::Versions, &from, &below) {
            let (key, _) = entry?;
            let parsed = version_key(key.as_ref())?;
            if parsed.time == time && parsed.stream == stream {
                step.batch.delete(Space::Versions, key.as_ref().to_vec());
            }
        }
        let (from, below) = keys::owed_of((table, stream), time, content);
        self.removals.forget(&store, &mut step.batch, (table, stream), &from, &below)?;
        // Several removals of one content take back the same: they must not count it twice.
        self.finish(step)
    }

    /// Every row of a copy is here: settles what is owed, oldest first.
    pub(crate) fn settle_owed(&mut self, step: &mut Step, part: TablePart) -> Result {
        if !self.removals.owes(part) {
            return Ok(());
        }
        let (from, below) = keys::all_owed(part);
        let store = self.store.clone();
        for entry in store.scan(Space::Undecided, &from, &below) {
            let (owed, value) = entry?;
            let Owed { position, number } = decode("a removal that is owed", value.as_ref())?;
            let (time, content) = keys::parse_owed(owed.as_ref()).ok_or_else(|| damaged("removal's"))?;
            self.finish(step)?;
            // What the copy's snapshot sees is not among its rows.
            if !self.lookup().is_in_copy(part, (time, number)) {
                let lookup = Lookup::new(&self.shared, &self.copies, &self.schemas);
                let Some(key) = self.removals.standing(&lookup, part, content, time)? else { continue };
                let version = StoredVersion { position, row: None, number };
                step.batch.put(Space::Versions, keys::version(part.0, &key, time, part.1), encode(&version)?);
            }
            step.batch.delete(Space::Undecided, owed.as_ref().to_vec());
            self.removals.settled_one(part);
        }
        Ok(())
    }
}
