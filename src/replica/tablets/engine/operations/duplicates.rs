//! Compares the rows that several streams have under one key, and tells readers which tables they
//! must not read. `parts/duplicates.rs` describes the marks.

use crate::engine::parts::duplicates::{DIFFERENT, Difference, EQUAL, Unchecked};
use crate::engine::parts::keyspace::version_key;
use crate::engine::parts::step::Step;
use crate::engine::state::TabletState;
use crate::format::{StoredVersion, decode, decode_row, encode};
use crate::keys::{self, VersionKey};
use crate::store::{Read, Space, Store};
use std::collections::BTreeMap;
use untorn_api::tablet::Result;
use untorn_core::coordinator::ReadPoint;
use untorn_core::mvcc::{Chain, Offer};
use untorn_core::record::{HybridTime, Key, LogPosition, Row, SourceTabletId, TableId};

impl<S: Store> TabletState<S> {
    /// Makes reads before `until` compare the rows of the tables that have to be checked.
    pub(crate) fn distrust_past_rows(&self, step: &mut Step, until: HybridTime) -> Result {
        for table in self.duplicates.unchecked_tables() {
            let mut times = self.shared.duplicates_until.write();
            if times.get(&table).is_none_or(|known| *known < until) {
                step.batch.put(Space::Undecided, keys::duplicates_until(table), encode(&until)?);
                times.insert(table, until);
            }
        }
        Ok(())
    }

    /// Checks the keys that a batch may have concerned. This must precede the batch's last step,
    /// after which readers see it.
    pub(crate) fn check_duplicates(&mut self, step: &mut Step) -> Result {
        while let Some((table, unchecked)) = self.duplicates.take_unchecked() {
            self.write_step(step)?;
            let (from, below) = keys::duplicate_bounds(table);
            // The scans borrow this clone, which leaves `self` free to be changed in the loops.
            let store = self.store.clone();
            if unchecked == Unchecked::All {
                self.check_keys_of_several_streams(step, table)?;
                self.write_step(step)?;
            }
            if let Unchecked::Keys(keys) = unchecked {
                for key in keys {
                    self.check_key(step, table, &key)?;
                }
            } else {
                for entry in store.scan(Space::Undecided, &from, &below) {
                    let (mark, _) = entry?;
                    self.check_key(step, table, &mark.as_ref()[from.len()..])?;
                }
            }
            self.write_step(step)?;
            self.publish_difference(table)?;
        }
        Ok(())
    }

    /// Checks each key of a table that has versions from more than one stream.
    fn check_keys_of_several_streams(&mut self, step: &mut Step, table: TableId) -> Result {
        let (from, below) = keys::table_versions(table);
        let store = self.store.clone();
        let mut current = Vec::new();
        // The stream of the current key's first version, until that key has been checked.
        let mut first = None;
        for entry in store.scan(Space::Versions, &from, &below) {
            let (found, _) = entry?;
            let VersionKey { row, stream, .. } = version_key(found.as_ref())?;
            if row != current {
                row.clone_into(&mut current);
                first = Some(stream);
            } else if first.is_some_and(|first| first != stream) {
                first = None;
                self.check_key(step, table, row)?;
            }
        }
        Ok(())
    }

    /// Writes or deletes a key's mark.
    fn check_key(&mut self, step: &mut Step, table: TableId, key: &[u8]) -> Result {
        let rows = Vec::from_iter(self.rows_by_stream(table, key)?.into_values());
        let mark = keys::duplicate(table, key);
        if rows.len() < 2 {
            step.batch.delete(Space::Undecided, mark);
        } else {
            let are_equal =
                rows.windows(2).all(|pair| self.schemas.are_equal(table, &pair[0], &pair[1]));
            let value = if are_equal { EQUAL } else { DIFFERENT };
            step.batch.put(Space::Undecided, mark, value.to_vec());
        }
        self.write_step_if_full(step)
    }

    /// Returns each stream's current row under a key. The rows that are kept of a removed stream do
    /// not count, because nothing could correct them.
    pub(crate) fn rows_by_stream(
        &self,
        table: TableId,
        key: &[u8],
    ) -> Result<BTreeMap<SourceTabletId, Row>> {
        let truncations = self.shared.truncations();
        let at = ReadPoint { position: LogPosition(u64::MAX), time: HybridTime::MAX };
        let (from, below) = keys::row_versions(table, key, at.time);
        let mut finished = Vec::new();
        let mut rows = BTreeMap::new();
        for entry in self.store.scan(Space::Versions, &from, &below) {
            let (found, value) = entry?;
            let VersionKey { time, stream, .. } = version_key(found.as_ref())?;
            if finished.contains(&stream) || self.fencing.check_not_removed(stream).is_err() {
                continue;
            }
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            let mut chain = Chain::new(table, at, &truncations);
            if chain.offer(&version.stamp(time, stream)) != Offer::Best {
                continue;
            }
            finished.push(stream);
            if let Some(row) = version.row
                && chain.has_row()
            {
                rows.insert(stream, decode_row(row.0)?);
            }
        }
        Ok(rows)
    }

    /// Tells readers whether any of a table's marks shows a difference.
    fn publish_difference(&mut self, table: TableId) -> Result {
        let (from, below) = keys::duplicate_bounds(table);
        let mut has_marks = false;
        let mut difference = None;
        for entry in self.store.scan(Space::Undecided, &from, &below) {
            let (mark, value) = entry?;
            has_marks = true;
            if value.as_ref() == DIFFERENT {
                let key = &mark.as_ref()[from.len()..];
                let stream = self.rows_by_stream(table, key)?.into_keys().next();
                difference = Some(Difference {
                    table: self.schemas.name(table),
                    key: format!("{:?}", Key(key.to_vec().into())),
                    stream: stream.unwrap_or_default(),
                });
                break;
            }
        }

        self.duplicates.set_marked(table, has_marks);
        let mut differences = self.shared.differences.write();
        match difference {
            Some(difference) => differences.insert(table, difference),
            None => differences.remove(&table),
        };
        Ok(())
    }
}
