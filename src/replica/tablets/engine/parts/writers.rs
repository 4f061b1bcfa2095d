//! Enforcing one writer per key when there is no common clock.
//!
//! Without such a clock, the order in which two servers wrote a key is unknown. If two streams both
//! have a row under one key (a *double write*), the second stream stops with an explicit error. Its
//! decided transactions are still applied completely, but nothing more is accepted from it until
//! one of the two rows is deleted.
//!
//! A row may still move between two servers, in one transaction or in two, because the old server's
//! delete resolves the double write. While readers are held, no stream is stopped, because that
//! delete may be further on in it. `duplicates.rs` still protects readers afterwards.

use super::copies::{TablePart, parse_part};
use super::keyspace::{damaged, scan};
use super::lookup::Lookup;
use super::schemas::Schemas;
use super::step::ApplyContext;
use crate::format::{StoredWrite, decode, encode};
use crate::keys::{self, KeyKind, KeyReader};
use crate::limits::TWICE_WRITTEN_KEYS;
use crate::store::{Space, Store, StoreBatch};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::tablet::{Result, TabletError};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{HybridTime, Key, SourceTabletId, TableId};

/// Two streams that both have a row under one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DoubleWrite {
    /// The stream that wrote second, which is stopped.
    second: SourceTabletId,
    /// The stream whose row already existed.
    first: SourceTabletId,
}

impl DoubleWrite {
    /// Returns the stream whose row remains when `stream` deletes its own, or `None` if `stream` is
    /// not one of the two.
    fn other_than(self, stream: SourceTabletId) -> Option<SourceTabletId> {
        if stream == self.first {
            Some(self.second)
        } else if stream == self.second {
            Some(self.first)
        } else {
            None
        }
    }
}

/// What [`Writers::register`] found out about a stream that writes to a table.
pub(crate) struct RegisteredWriter {
    /// Whether other streams have written to the table too.
    pub(crate) shares_table: bool,
    /// Whether this is the stream's first write to the table.
    pub(crate) is_new: bool,
}

/// The streams that write to a tablet's tables, and the keys on which they collide.
#[derive(Default, Debug)]
pub(crate) struct Writers {
    /// The streams that have ever written to each table. A table with a single writer needs no
    /// lookups.
    by_table: BTreeMap<TableId, BTreeSet<SourceTabletId>>,
    /// The keys for which two streams have a row.
    double_writes: BTreeMap<(TableId, Vec<u8>), DoubleWrite>,
    /// [`untorn_api::tablet::ApplyBatch::is_held`] of the batch being applied.
    pub(crate) is_held: bool,
}

/// The effect of a write on other streams' rows with the same key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteEffect {
    /// The write needs no special treatment.
    Normal,
    /// The write is a put, and another stream has a row too.
    MeetsOther,
    /// The write is a delete, and this other stream's row stays visible.
    KeepsOther(SourceTabletId),
}

impl Writers {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut writers = Self::default();
        for entry in scan(store, KeyKind::Writer) {
            let (key, _) = entry?;
            let ((table, stream), _) = parse_part(key.as_ref())?;
            writers.by_table.entry(table).or_default().insert(stream);
        }
        for entry in scan(store, KeyKind::DoubleWrite) {
            let (key, value) = entry?;
            let mut parts = KeyReader(&key.as_ref()[1..]);
            let table = parts.u32().ok_or_else(|| damaged("writer"))?;
            let double_write = decode("a key that was written twice", value.as_ref())?;
            writers.double_writes.insert((TableId(table), parts.0.to_vec()), double_write);
        }
        Ok(writers)
    }

    /// Rejects a stream that put a row under a key where another stream has one.
    pub(crate) fn check(&self, schemas: &Schemas, stream: SourceTabletId) -> Result {
        let Some(((table, key), double_write)) =
            self.double_writes.iter().find(|(_, twice)| twice.second == stream)
        else {
            return Ok(());
        };
        let key = format!("{:?}", Key(key.clone().into()));
        Err(TabletError::WrittenTwice {
            table: schemas.name(*table),
            key,
            first: double_write.first,
        })
    }

    /// Whether more than one stream has written to a table.
    pub(crate) fn are_several(&self, table: TableId) -> bool {
        self.by_table.get(&table).is_some_and(|writers| writers.len() > 1)
    }

    /// Records that a stream writes to a table.
    pub(crate) fn register(
        &mut self,
        batch: &mut StoreBatch,
        table: TableId,
        stream: SourceTabletId,
    ) -> RegisteredWriter {
        let writers = self.by_table.entry(table).or_default();
        let is_new = writers.insert(stream);
        if is_new {
            batch.put(Space::Undecided, keys::writer(table, stream), Vec::new());
        }
        RegisteredWriter { shares_table: writers.len() > 1, is_new }
    }

    /// Checks a write to a table with several writers, before the write becomes a version.
    pub(crate) fn evaluate<S: Store>(
        &mut self,
        lookup: &Lookup<'_, S>,
        applying: &mut ApplyContext<'_>,
        write: &StoredWrite<'_>,
        deletes: bool,
    ) -> Result<WriteEffect> {
        let stream = applying.branch.stream;
        let id = (write.table, write.key.0.to_vec());

        // Find the stream and time of the key's current row. The step comes first, because the
        // store does not have its writes yet.
        let current = match applying.step.unwritten.get(&id) {
            Some(current) => *current,
            None => lookup.visible_writer_at(write.table, write.key.0, HybridTime::MAX, None)?,
        };
        let others = current.filter(|(other, _)| *other != stream);

        // A write to a hidden table part, such as a late one from a removed stream, does not change
        // the visible row.
        let is_visible = !lookup.shared.truncations().is_hidden(write.table, stream);
        if deletes {
            if planted(Bug::DeleteBeatsWrite) {
                return Ok(WriteEffect::Normal);
            }
            // A delete by either of two colliding streams resolves the collision.
            if let Some(other) =
                self.double_writes.get(&id).and_then(|double_write| double_write.other_than(stream))
            {
                self.clear_if(&mut applying.step.batch, |key, _| *key == id);
                applying.step.unwritten.insert(id, Some((other, applying.time)));
                return Ok(WriteEffect::KeepsOther(other));
            }
            return Ok(match others {
                // The row has moved to the other stream, and a delete removes only its own stream's
                // row.
                Some((other, time)) if time < applying.time => WriteEffect::KeepsOther(other),
                // Within one transaction, a put overrides another stream's delete.
                Some(_) => WriteEffect::Normal,
                None => {
                    if is_visible {
                        applying.step.unwritten.insert(id, None);
                    }
                    WriteEffect::Normal
                }
            });
        }

        // A put over another stream's row is a double write. Its transaction is already decided, so
        // the put is applied, and `check` rejects the stream's next batch.
        if let Some((first, _)) = others
            && !self.is_held
            && self.double_writes.len() < TWICE_WRITTEN_KEYS
            && !self.double_writes.contains_key(&id)
        {
            let double_write = DoubleWrite { second: stream, first };
            applying.step.batch.put(
                Space::Undecided,
                keys::double_write(write.table, write.key.0),
                encode(&double_write)?,
            );
            self.double_writes.insert(id.clone(), double_write);
        }

        if is_visible {
            applying.step.unwritten.insert(id, Some((stream, applying.time)));
        }
        Ok(if others.is_some() { WriteEffect::MeetsOther } else { WriteEffect::Normal })
    }

    /// Clears the double writes of these keys, whose rows from `first` have been deleted. Streams
    /// that they stopped may continue.
    pub(crate) fn clear_keys(
        &mut self,
        batch: &mut StoreBatch,
        first: SourceTabletId,
        is_deleted: impl Fn(&(TableId, Vec<u8>)) -> bool,
    ) {
        self.clear_if(batch, |key, double_write| double_write.first == first && is_deleted(key));
    }

    /// Clears the double writes that involve a table part whose rows a switch has replaced.
    pub(crate) fn clear_part(&mut self, batch: &mut StoreBatch, (table, stream): TablePart) {
        self.clear_if(batch, |(written_table, _), double_write| {
            *written_table == table
                && (double_write.first == stream || double_write.second == stream)
        });
    }

    fn clear_if(
        &mut self,
        batch: &mut StoreBatch,
        predicate: impl Fn(&(TableId, Vec<u8>), &DoubleWrite) -> bool,
    ) {
        self.double_writes.retain(|key, double_write| {
            let is_resolved = predicate(key, double_write);
            if is_resolved {
                let (table, row_key) = key;
                batch.delete(Space::Undecided, keys::double_write(*table, row_key));
            }
            !is_resolved
        });
    }
}
