//! What a tablet is asked of the tables of one's own.

use super::{ReadPage, TabletError};
use crate::coordinator::ReadPoint;
use crate::record::{Key, LogPosition, PackedRow, PackedRows, Row, TableId};
use bytes::Bytes;
use serde::Serialize;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalRead {
    pub table: TableId,
    /// The time says what is seen. The position is only waited for: no commit above it wrote these rows at or below that time.
    pub at: ReadPoint,
    pub rows: LocalRows,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LocalRows {
    /// The version that each of these shows, in their order, deletes included; without its row unless `whole`.
    Keys { keys: Vec<Key>, whole: bool },
    /// A page of rows, in key order.
    Range { range: KeyRange, max_rows: usize, max_bytes: usize },
}

/// Each bound is a key, or its first columns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyRange {
    pub from: Key,
    /// In the place of `from`: the last key of the page before.
    pub after: Option<Key>,
    pub below: Option<Key>,
}

/// One step of collecting at once.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrimStep {
    /// The tablet waits until it has heard the log up to here.
    pub heard: LogPosition,
    /// What the step before answered; empty at first.
    pub from: Bytes,
}

/// What was collected, and what is left beside the rows as they are now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Trimmed {
    pub versions: u64,
    pub bytes: u64,
    /// Versions that `max_versions` and the duration keep.
    pub recent: u64,
    /// Versions that would go if nobody needed them.
    pub pinned: u64,
    /// Who that is, for people. A tablet leaves out the leader's snapshots.
    pub pinned_by: Vec<String>,
}

impl Trimmed {
    pub fn add(&mut self, more: Self) {
        self.versions += more.versions;
        self.bytes += more.bytes;
        self.recent += more.recent;
        self.pinned += more.pinned;
        self.pinned_by.extend(more.pinned_by);
        self.pinned_by.sort_unstable();
        self.pinned_by.dedup();
    }
}

pub(super) fn no_local_tables() -> TabletError {
    TabletError::Refused("it holds no tables of one's own".into())
}

impl From<ReadPage> for PackedRows {
    fn from(page: ReadPage) -> Self {
        let mut packed = Self::default();
        for row in &page.rows {
            let bytes = row.row.as_ref().map(Row::packed).unwrap_or_default();
            packed.push(PackedRow { key: &row.key.0, row: &bytes, time: row.time });
        }
        packed.more = page.more_after.is_some();
        packed
    }
}

impl From<&PackedRows> for ReadPage {
    /// Of a table of one's own.
    fn from(packed: &PackedRows) -> Self {
        let key = |row: PackedRow<'_>| Key(Bytes::copy_from_slice(row.key));
        let versioned = |row: PackedRow<'_>| super::VersionedRow {
            key: key(row),
            row: (!row.row.is_empty()).then(|| row.cells().into_row()),
            time: row.time,
            position: LogPosition(0),
            stream: crate::record::SourceTabletId::LOCAL,
        };
        Self {
            rows: packed.iter().map(versioned).collect(),
            more_after: packed.last().filter(|_| packed.more).map(key),
        }
    }
}
