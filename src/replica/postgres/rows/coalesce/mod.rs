//! Pure code that reduces a run of writes to the last write of each key. The lost ordering is not
//! observable, because the whole run becomes visible atomically.
//!
//! A source does not send the large values that an update leaves unchanged, shown as `_` here. They
//! are taken from an earlier write in the run if there is one:
//!
//! | writes | [`RowEffect`] on key 1 |
//! |---|---|
//! | insert `(1, a, x)`, update to `(1, b, y)` | `Put (1, b, y)` |
//! | insert `(1, a, x)`, update to `(1, b, _)` | `Merged (1, b, x)` |
//! | update to `(1, b, _)` | `Patch (1, b, _)` |
//! | update key 2 to `(1, b, _)` | `Moved (1, b, _)` from key 2 |
//! | insert `(1, a, x)`, delete key 1 | `Delete` |

mod departures;
mod key_writers;

pub use departures::Departures;
pub use key_writers::KeyWriters;
pub use untorn_core::record::CellRef;

use crate::tables::info::{TableCache, TableInfo, newest};
use indexmap::IndexMap;
use indexmap::map::Entry;
use key_writers::WriteRole;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::tablet::TabletError;
use untorn_core::record::{Key, SourceTabletId, TableId, read_cells};
use untorn_store::format::{StoredOp, StoredWrite};
use untorn_store::staging::StagedWrites;

/// A borrowed view of a stored row; see [`untorn_core::record::Row`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RowRef<'a> {
    /// The schema version.
    pub version: u32,
    pub cells: Vec<CellRef<'a>>,
}

impl<'a> RowRef<'a> {
    /// Replaces this row with a stored one, and reuses its allocation.
    pub fn read(&mut self, bytes: &'a [u8]) -> Result<&Self, RunError> {
        self.version = read_cells(bytes, &mut self.cells)
            .ok_or_else(|| corrupt("its cells are incomplete"))?;
        Ok(self)
    }
}

/// The net effect on one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RowEffect<'a> {
    /// The new row, as its stored bytes.
    Put(&'a [u8]),
    /// The new row, with some cells taken from an earlier write in the run.
    Merged(RowRef<'a>),
    /// A partial update: the cells that are marked as unchanged keep their values.
    Patch(RowRef<'a>),
    /// The new row, whose unchanged cells are those that the server stored under another key before
    /// the run.
    Moved { row: RowRef<'a>, from: &'a [u8] },
    /// The row is deleted.
    Delete,
}

/// Where a key's net effect comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    pub stream: SourceTabletId,
    /// The number of the key's last write among the run's writes to the table.
    pub last_write: u32,
    /// Whether the key's first write is an INSERT, so that its source did not have it before.
    pub is_inserted: bool,
    /// Whether it is an UPDATE or a DELETE, so that the replica must have the key.
    pub must_exist: bool,
    /// Whether the run has another stream's effect on the same key.
    pub is_contested: bool,
}

impl Origin {
    pub fn insert_by(stream: SourceTabletId) -> Self {
        Self { stream, is_inserted: true, ..Self::default() }
    }
}

/// What a write says about its key before it.
#[derive(Clone, Copy, PartialEq)]
enum KeyBefore {
    Absent,
    Present,
    Unknown,
}

/// A key, and its stream if the streams' effects on it are kept apart.
type KeyOfStream<'a> = (&'a [u8], Option<SourceTabletId>);

/// The net effect on one table.
#[derive(Default)]
pub struct TableEffect<'a> {
    /// Whether all existing rows are deleted first.
    pub truncated: bool,
    /// The streams that wrote to the table.
    pub streams: BTreeSet<SourceTabletId>,
    /// The keys in arrival order, which is usually the order of the server's index.
    pub keys: IndexMap<KeyOfStream<'a>, (RowEffect<'a>, Origin), FxBuildHasher>,
    /// See [`TableInfo::keeps_versions`].
    keeps_versions: bool,
    /// The number of writes so far.
    writes: u32,
    /// A key that was inserted although an earlier write in the run had left a row under it.
    pub overlap: Option<&'a [u8]>,
    /// The rows to delete from a table without a key: the key derived from their content, and a row
    /// with that content.
    pub removed: Vec<(&'a [u8], &'a [u8])>,
    /// The schema version with which each stream writes keyless rows.
    versions: FxHashMap<SourceTabletId, u32>,
}

impl<'a> TableEffect<'a> {
    fn new(table: TableId, cache: &TableCache) -> Self {
        let keeps_versions = newest(cache, table).is_some_and(|info| info.keeps_versions());
        Self { keeps_versions, ..Self::default() }
    }

    fn key_of(&self, stream: SourceTabletId, key: &'a [u8]) -> KeyOfStream<'a> {
        (key, self.keeps_versions.then_some(stream))
    }

    /// Sets a key's effect, and returns its former one.
    fn set(
        &mut self,
        stream: SourceTabletId,
        key: &'a [u8],
        effect: RowEffect<'a>,
        before: KeyBefore,
    ) -> Option<RowEffect<'a>> {
        self.writes += 1;
        let origin = Origin {
            stream,
            last_write: self.writes,
            is_inserted: before == KeyBefore::Absent,
            must_exist: before == KeyBefore::Present,
            is_contested: false,
        };
        match self.keys.entry(self.key_of(stream, key)) {
            Entry::Vacant(entry) => {
                entry.insert((effect, origin));
                None
            }
            Entry::Occupied(mut entry) => {
                // Only the key's first write in the run tells whether it existed before.
                let (_, Origin { is_inserted, must_exist, .. }) = *entry.get();
                let (former, _) =
                    entry.insert((effect, Origin { is_inserted, must_exist, ..origin }));
                Some(former)
            }
        }
    }

    pub fn effects(&self) -> impl Iterator<Item = &RowEffect<'a>> {
        self.keys.values().map(|(effect, _)| effect)
    }

    /// Returns the effect of a single write.
    fn from_write(
        stream: SourceTabletId,
        write: &StoredWrite<'a>,
        cache: &TableCache,
    ) -> Result<Self, RunError> {
        let mut table = Self { streams: BTreeSet::from([stream]), ..Self::new(write.table, cache) };
        table.apply(stream, write, cache)?;
        Ok(table)
    }

    /// Adds the next write of the run.
    fn apply(
        &mut self,
        stream: SourceTabletId,
        write: &StoredWrite<'a>,
        cache: &TableCache,
    ) -> Result<(), RunError> {
        let key = write.key.0;
        match write.op {
            StoredOp::Put(row) => {
                self.set(stream, key, RowEffect::Put(row.0), KeyBefore::Present);
            }
            StoredOp::Insert(row) => {
                match self.set(stream, key, RowEffect::Put(row.0), KeyBefore::Absent) {
                    None | Some(RowEffect::Delete) => {}
                    // One server cannot insert a key that it already has, so the earlier row is
                    // another's.
                    Some(_) => self.overlap = Some(key),
                }
            }
            StoredOp::Delete => {
                self.set(stream, key, RowEffect::Delete, KeyBefore::Present);
            }
            StoredOp::Remove(row) => self.removed.push((key, row.0)),
            StoredOp::Truncate => {
                self.keys.clear();
                self.removed.clear();
                self.truncated = true;
            }
            StoredOp::Fill { row, from } => {
                let from = from.map_or(key, |from| from.0);
                self.apply_patch(stream, write, decode_row(row.0)?, from, cache)?;
            }
        }
        Ok(())
    }

    /// Adds a row whose unchanged cells come from an earlier write in the run, or else from the
    /// server's row. `from` is the key that has those cells.
    fn apply_patch(
        &mut self,
        stream: SourceTabletId,
        write: &StoredWrite<'a>,
        mut new: RowRef<'a>,
        from: &'a [u8],
        cache: &TableCache,
    ) -> Result<(), RunError> {
        let table = write.table;
        let key = write.key.0;

        // The base is what the run has done so far to the row that has the unchanged cells.
        let base = self.keys.get(&self.key_of(stream, from)).map(|(effect, _)| effect);
        let is_base_deleted = match base {
            Some(effect) => *effect == RowEffect::Delete,
            None => self.truncated,
        };
        if is_base_deleted {
            return match newest(cache, table) {
                None => Err(RunError::UnknownTables(vec![(table, new.version)])),
                // The row may legitimately be missing, so the write is dropped.
                Some(info) if info.may_lack_rows() => Ok(()),
                Some(_) => {
                    let from = Key(bytes::Bytes::copy_from_slice(from));
                    let message = format!(
                        "a write of stream {stream} to table {table} leaves cells unchanged, but \
                         the row {from:?} that has their values no longer exists"
                    );
                    Err(RunError::Tablet(TabletError::Refused(message.into())))
                }
            };
        }

        let effect = match base.cloned() {
            Some(base) => {
                if let Some(old) = base.resulting_row()? {
                    fill(cache, table, &mut new, &old)?;
                }
                // If the base is itself a patch, the remaining cells are on the server under the
                // old key.
                if from != key && matches!(base, RowEffect::Patch(_)) {
                    RowEffect::Moved { row: new.clone(), from }.with(new)
                } else {
                    base.with(new)
                }
            }
            // The run has not touched the row, so the server has all unchanged cells.
            None if from == key => RowEffect::Patch(new),
            None => RowEffect::Moved { row: new, from },
        };

        if from == key {
            self.set(stream, key, effect, KeyBefore::Present);
            return Ok(());
        }

        // Where another stream may have the new key, a changed key counts as its insert.
        let may_overwrite = newest(cache, table).is_some_and(|info| info.may_overwrite_rows());
        let is_insert = self.keeps_versions || may_overwrite;
        let before = if is_insert { KeyBefore::Absent } else { KeyBefore::Unknown };
        let former = self.set(stream, key, effect, before);
        if may_overwrite && former.is_some_and(|former| former != RowEffect::Delete) {
            self.overlap = Some(key);
        }
        Ok(())
    }

    /// Records the schema version with which a stream writes a keyless row. If the version has
    /// changed, takes out and returns the effect accumulated so far.
    fn change_version(
        &mut self,
        stream: SourceTabletId,
        write: &StoredWrite<'a>,
    ) -> Result<Option<Self>, RunError> {
        let (StoredOp::Put(row) | StoredOp::Remove(row)) = write.op else { return Ok(None) };
        if !Key::has_content(write.key.0) {
            return Ok(None);
        }
        let current = decode_version(row.0)?;
        if self.versions.insert(stream, current).is_none_or(|before| before == current) {
            return Ok(None);
        }
        let altered = Self {
            versions: self.versions.clone(),
            keeps_versions: self.keeps_versions,
            ..Self::default()
        };
        Ok(Some(std::mem::replace(self, altered)))
    }

    /// Whether the effect is exactly one put, under a key other than `key`.
    fn is_put_of_other_key(&self, key: &[u8]) -> bool {
        if self.keys.len() != 1 {
            return false;
        }
        self.keys.first().is_some_and(|((put, _), (effect, _))| {
            *put != key && matches!(effect, RowEffect::Put(_) | RowEffect::Moved { .. })
        })
    }

    /// Cancels removals against rows that the same run adds. It does not matter which of several
    /// identical rows is removed.
    fn cancel_removed(&mut self) {
        // A keyless row is staged under a key that begins with a hash of its content. A removal has
        // only that hash.
        let mut added: FxHashMap<&[u8], Vec<KeyOfStream<'a>>> = FxHashMap::default();
        let removed_contents: FxHashSet<&[u8]> =
            self.removed.iter().map(|(content, _)| *content).collect();
        for &(key, stream) in self.keys.keys() {
            let content = Key::routing_part(key);
            if removed_contents.contains(content) {
                added.entry(content).or_default().push((key, stream));
            }
        }
        self.removed.retain(|(content, _)| match added.get_mut(content).and_then(Vec::pop) {
            Some(key) => self.keys.swap_remove(&key).is_none(),
            None => true,
        });
    }
}

/// The net effect of a run of writes, by table.
#[derive(Default)]
pub struct NetEffect<'a> {
    /// If rows record their source server, or the sources' keys differ, each stream has an effect
    /// of its own.
    pub tables: BTreeMap<(TableId, Option<SourceTabletId>), TableEffect<'a>>,
    /// Effects on keyless tables under earlier schema versions, applied first and in order. Once a
    /// table is altered, the content of its rows is encoded differently.
    pub before: Vec<(TableId, TableEffect<'a>)>,
    /// Effects on tables whose triggers or rules observe each change: one per write, in order,
    /// after everything else. An update that changes a key is one effect, which includes the delete
    /// of the old key.
    pub row_by_row: Vec<(TableId, TableEffect<'a>)>,
}

/// Why a run cannot be prepared.
#[derive(Debug)]
pub enum RunError {
    /// These tables must be looked up first.
    UnknownTables(Vec<(TableId, u32)>),
    /// The run is corrupt, or contains an impossible write.
    Tablet(TabletError),
}

pub(super) fn corrupt(cause: impl std::fmt::Display) -> RunError {
    RunError::Tablet(TabletError::Poisoned(format!("a staged row is corrupt: {cause}")))
}

/// Decodes a stored row.
pub fn decode_row(bytes: &[u8]) -> Result<RowRef<'_>, RunError> {
    let mut row = RowRef::default();
    row.read(bytes)?;
    Ok(row)
}

/// Fills a row's unchanged cells from an earlier row. Cells that the earlier row lacks too remain
/// unchanged.
fn fill<'a>(
    cache: &TableCache,
    table: TableId,
    new: &mut RowRef<'a>,
    old: &RowRef<'a>,
) -> Result<(), RunError> {
    let info_of = |version: u32| {
        cache.get(&(table, version)).ok_or(RunError::UnknownTables(vec![(table, version)]))
    };
    let is_same_version = new.version == old.version;
    let new_info = info_of(new.version)?;
    let old_info = info_of(old.version)?;
    for (index, cell) in new.cells.iter_mut().enumerate() {
        if *cell != CellRef::Unchanged {
            continue;
        }
        let from =
            if is_same_version { Some(index) } else { same_column(new_info, index, old_info) };
        if let Some(found) = from.and_then(|from| old.cells.get(from)) {
            *cell = *found;
        }
    }
    Ok(())
}

/// Returns the index in `old` of the column that has `index` in `new`, matched by name.
fn same_column(new: &TableInfo, index: usize, old: &TableInfo) -> Option<usize> {
    let name = &new.schema.columns.get(index)?.name;
    old.schema.columns.iter().position(|column| column.name == *name)
}

impl<'a> RowEffect<'a> {
    /// The schema version of the new row, if there is one.
    pub fn version(&self) -> Option<Result<u32, RunError>> {
        match self {
            Self::Put(bytes) => Some(decode_version(bytes)),
            Self::Merged(row) | Self::Patch(row) | Self::Moved { row, .. } => Some(Ok(row.version)),
            Self::Delete => None,
        }
    }

    /// The resulting row, if it is known completely or partially.
    pub(super) fn resulting_row(&self) -> Result<Option<RowRef<'a>>, RunError> {
        Ok(match self {
            Self::Put(bytes) => Some(decode_row(bytes)?),
            Self::Merged(row) | Self::Patch(row) | Self::Moved { row, .. } => Some(row.clone()),
            Self::Delete => None,
        })
    }

    /// Returns the effect of writing `row` on top of this one. Cells that are still unchanged come
    /// from the same row on the server as before.
    fn with(self, row: RowRef<'a>) -> Self {
        if !row.cells.contains(&CellRef::Unchanged) {
            return Self::Merged(row);
        }
        match self {
            Self::Moved { from, .. } => Self::Moved { row, from },
            _ => Self::Patch(row),
        }
    }
}

impl<'a> NetEffect<'a> {
    /// Computes the net effect of staged writes, in order. `is_multi_stream` returns whether a
    /// decision's transaction has several streams. Writes to hidden table parts are ignored.
    pub fn from_writes(
        staged: &[StagedWrites<'a>],
        cache: &TableCache,
        is_multi_stream: impl Fn(usize) -> bool,
        hidden: &BTreeSet<(TableId, SourceTabletId)>,
        writers: &mut KeyWriters,
    ) -> Result<Self, RunError> {
        let mut net = Self::default();
        let order_sensitive: BTreeSet<TableId> = cache
            .values()
            .filter(|info| info.is_order_sensitive)
            .map(|info| info.schema.table)
            .collect();

        // `replica.source_column` applies to all tables, so any cached table shows whether it is
        // on.
        let by_source = cache.values().next().is_some_and(|info| info.sources.is_some());
        let mixed = cache.values().filter(|info| info.has_mixed_keys());
        let mixed: BTreeSet<TableId> = mixed.map(|info| info.schema.table).collect();
        writers.begin_run(staged, &mixed, &order_sensitive);
        for StagedWrites { decision, stream, writes } in staged {
            let spans_streams = !by_source && is_multi_stream(*decision);
            let first = net.row_by_row.len();
            if spans_streams {
                writers.begin(*decision);
            }
            for write in writes {
                if hidden.contains(&(write.table, *stream)) {
                    continue;
                }
                // Find the effect that the write belongs to: that of its table, or of its stream's
                // part of the table.
                let is_apart = by_source || mixed.contains(&write.table);
                let table = net.tables.entry((write.table, is_apart.then_some(*stream)));
                let table = table.or_insert_with(|| TableEffect::new(write.table, cache));
                let may_move_rows = spans_streams && !table.keeps_versions;
                if let Some(before) = table.change_version(*stream, write)? {
                    net.before.push((write.table, before));
                }
                if !table.streams.contains(stream) {
                    table.streams.insert(*stream);
                }
                // Ignore the old server's writes to a row that this transaction has moved to
                // another.
                let role = if !may_move_rows {
                    WriteRole::Ordinary
                } else if is_apart {
                    writers.record_mixed_write(*stream, write, cache)?
                } else {
                    writers.record_write(*stream, write)
                };
                if role == WriteRole::Duplicate {
                    table.overlap = Some(write.key.0);
                }
                if matches!(role, WriteRole::Superseded | WriteRole::Duplicate) {
                    continue;
                }
                // A transaction that moves a row between source servers may deliver the insert
                // before the delete. The insert becomes a put, so that an existing key is not taken
                // for an overlap.
                let is_by_row =
                    !order_sensitive.is_empty() && order_sensitive.contains(&write.table);
                match write.op {
                    StoredOp::Insert(row) if role == WriteRole::Arrival && is_by_row => {
                        let put = StoredWrite { op: StoredOp::Put(row), ..*write };
                        net.add_row_by_row(first, *stream, &put, cache)?;
                    }
                    StoredOp::Insert(row) if role == WriteRole::Arrival => {
                        table.set(*stream, write.key.0, RowEffect::Put(row.0), KeyBefore::Unknown);
                    }
                    _ if is_by_row => net.add_row_by_row(first, *stream, write, cache)?,
                    _ => table.apply(*stream, write, cache)?,
                }
            }
        }
        writers.end_run();

        // Removals are executed before puts, so they could not find the rows that this run adds.
        let all = net.before.iter_mut().map(|(_, table)| table).chain(net.tables.values_mut());
        for table in all {
            if !table.removed.is_empty() {
                table.cancel_removed();
            }
        }
        Ok(net)
    }

    /// Adds a write to `row_by_row`. The entries from index `first` on belong to the same decision
    /// and stream as this write.
    fn add_row_by_row(
        &mut self,
        first: usize,
        stream: SourceTabletId,
        write: &StoredWrite<'a>,
        cache: &TableCache,
    ) -> Result<(), RunError> {
        // A change of a key arrives as a put of the new key, followed by a delete of the old one.
        if matches!(write.op, StoredOp::Delete)
            && let Some((table, previous)) = self.row_by_row[first..].last_mut()
            && *table == write.table
            && previous.is_put_of_other_key(write.key.0)
        {
            previous.set(stream, write.key.0, RowEffect::Delete, KeyBefore::Present);
        } else {
            self.row_by_row.push((write.table, TableEffect::from_write(stream, write, cache)?));
        }
        Ok(())
    }

    /// Iterates over the effects on the tables, in the order in which they are applied.
    pub fn in_order(&self) -> impl Iterator<Item = (TableId, &TableEffect<'a>)> {
        let before = self.before.iter().map(|(id, table)| (*id, table));
        before.chain(self.tables.iter().map(|((id, _), table)| (*id, table)))
    }

    /// Returns the tables and schema versions that are not in the cache.
    pub fn unknown_tables(&self, cache: &TableCache) -> Result<Vec<(TableId, u32)>, RunError> {
        let mut unknown = Vec::new();
        let single = self.row_by_row.iter().map(|(id, table)| (*id, table));
        for (table, net) in self.in_order().chain(single) {
            // Consecutive rows usually have the same version, so remembering it saves most lookups.
            let mut known = None;
            let versions = net.effects().filter_map(RowEffect::version);
            for version in versions.chain(net.removed.iter().map(|(_, row)| decode_version(row))) {
                let version = version?;
                if known != Some(version) {
                    known = Some(version);
                    if !cache.contains_key(&(table, version)) {
                        unknown.push((table, version));
                    }
                }
            }
            // Deletes and truncations work with any version. Version 0 requests the current one.
            if known.is_none() && newest(cache, table).is_none() {
                unknown.push((table, 0));
            }
        }
        unknown.sort_unstable();
        unknown.dedup();
        Ok(unknown)
    }
}

/// Decodes only the schema version of a stored row.
pub fn decode_version(bytes: &[u8]) -> Result<u32, RunError> {
    postcard::take_from_bytes(bytes).map(|(version, _)| version).map_err(corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::changes::Changes;
    use crate::rows::samples::{TABLE, info};
    use std::sync::Arc;
    use untorn_core::record::{Cell, Column, Row};
    use untorn_store::format::{Raw, encode_row};

    fn table_cache() -> TableCache {
        Arc::new(BTreeMap::from([((TABLE, 1), Arc::new(info()))]))
    }

    fn row_of(cells: &[&'static str]) -> Vec<u8> {
        let cell = |text: &&'static str| match *text {
            "-" => Cell::Unchanged,
            text => Cell::Text(bytes::Bytes::from_static(text.as_bytes())),
        };
        encode_row(&Row { schema_version: 1, cells: cells.iter().map(cell).collect() }).unwrap()
    }

    fn key(id: &str) -> Vec<u8> {
        Key::from_columns([id.as_bytes()]).0.to_vec()
    }

    /// Returns the net effect of a run of `stream key row|delete|truncate [from]`, one line per
    /// key.
    fn net(several: bool, writes: &[(u32, &str, &[&'static str], Option<&str>)]) -> Vec<String> {
        let stored: Vec<_> = writes
            .iter()
            .map(|(stream, id, cells, from)| {
                (*stream, key(id), row_of(cells), from.map(key), cells.first().copied())
            })
            .collect();
        let staged: Vec<_> = stored
            .iter()
            .map(|(stream, key, row, from, first)| {
                let op = match *first {
                    Some("delete") => StoredOp::Delete,
                    Some("truncate") => StoredOp::Truncate,
                    _ if row_has_unchanged(row) => {
                        StoredOp::Fill { row: Raw(row), from: from.as_deref().map(Raw) }
                    }
                    _ => StoredOp::Put(Raw(row)),
                };
                let writes = vec![StoredWrite { table: TABLE, key: Raw(key), op }];
                StagedWrites { decision: 0, stream: SourceTabletId(*stream), writes }
            })
            .collect();
        let cache = table_cache();
        let net = NetEffect::from_writes(
            &staged,
            &cache,
            |_| several,
            &BTreeSet::new(),
            &mut KeyWriters::default(),
        )
        .unwrap();
        Changes::from_net_effect(&net, &cache, None).unwrap();
        let table = &net.tables[&(TABLE, None)];
        let mut lines: Vec<String> = table
            .keys
            .iter()
            .map(|((key, _), (effect, _))| {
                let key = Key(bytes::Bytes::copy_from_slice(key));
                let cells = effect.resulting_row().unwrap().map_or_else(String::new, |row| {
                    let text = |cell: &CellRef<'_>| match cell {
                        CellRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
                        CellRef::Null => "null".into(),
                        CellRef::Unchanged => "-".into(),
                    };
                    row.cells.iter().map(text).collect::<Vec<_>>().join(" ")
                });
                let kind = match effect {
                    RowEffect::Put(_) | RowEffect::Merged(_) => "put".to_owned(),
                    RowEffect::Patch(_) => "patch".to_owned(),
                    RowEffect::Moved { from, .. } => {
                        format!("from {:?}", Key(bytes::Bytes::copy_from_slice(from)))
                    }
                    RowEffect::Delete => "delete".to_owned(),
                };
                format!("{key:?} {kind} {cells}").trim_end().to_owned()
            })
            .collect();
        lines.sort();
        if table.truncated {
            lines.insert(0, "truncated".into());
        }
        lines
    }

    fn row_has_unchanged(bytes: &[u8]) -> bool {
        decode_row(bytes).unwrap().cells.contains(&CellRef::Unchanged)
    }

    #[test]
    fn the_last_write_of_a_key_counts() {
        let writes: &[(u32, &str, &[&str], Option<&str>)] = &[
            (1, "1", &["1", "a", "b"], None),
            (1, "1", &["1", "c", "d"], None),
            (1, "2", &["2", "a", "b"], None),
            (1, "2", &["delete"], None),
            (1, "3", &["delete"], None),
            (1, "3", &["3", "x", "y"], None),
        ];
        assert_eq!(net(false, writes), ["(1) put 1 c d", "(2) delete", "(3) put 3 x y"]);
    }

    #[test]
    fn unchanged_cells_come_from_the_run_or_stay() {
        let writes: &[(u32, &str, &[&str], Option<&str>)] = &[
            (1, "1", &["1", "a", "b"], None),
            (1, "1", &["1", "c", "-"], None),
            (1, "2", &["2", "x", "-"], None),
            (1, "2", &["2", "-", "y"], None),
            // A changed key: the row is filled from the old key, in the run or on the server.
            (1, "4", &["4", "-", "n"], Some("1")),
            (1, "1", &["delete"], None),
            (1, "5", &["5", "-", "n"], Some("9")),
            (1, "9", &["delete"], None),
        ];
        let expected =
            ["(1) delete", "(2) put 2 x y", "(4) put 4 c n", "(5) from (9) 5 - n", "(9) delete"];
        assert_eq!(net(false, writes), expected);
    }

    #[test]
    fn a_truncation_empties_what_came_before_it() {
        let writes: &[(u32, &str, &[&str], Option<&str>)] = &[
            (1, "1", &["1", "a", "b"], None),
            (1, "", &["truncate"], None),
            (1, "2", &["2", "a", "b"], None),
        ];
        assert_eq!(net(false, writes), ["truncated", "(2) put 2 a b"]);
    }

    #[test]
    fn a_row_that_moved_between_servers_is_not_deleted_by_the_one_it_left() {
        let writes: &[(u32, &str, &[&str], Option<&str>)] = &[
            (2, "1", &["1", "a", "b"], None),
            (1, "1", &["delete"], None),
            (2, "2", &["2", "a", "b"], None),
            (2, "2", &["delete"], None),
        ];
        assert_eq!(net(true, writes), ["(1) put 1 a b", "(2) delete"]);
        assert_eq!(net(false, writes), ["(1) delete", "(2) delete"]);
    }

    #[test]
    fn an_insert_expects_its_key_to_be_free() {
        let keys = ["1", "2", "3"].map(key);
        let row = row_of(&["1", "a", "b"]);
        let put = StoredOp::Put(Raw(&row));
        let insert = StoredOp::Insert(Raw(&row));
        let delete = StoredOp::Delete;
        let expected = |several: bool, ops: &[(usize, StoredOp<'_>)]| {
            let writes = ops
                .iter()
                .map(|&(key, op)| StoredWrite { table: TABLE, key: Raw(&keys[key]), op })
                .collect();
            let staged = [StagedWrites { decision: 0, stream: SourceTabletId(1), writes }];
            let net = NetEffect::from_writes(
                &staged,
                &table_cache(),
                |_| several,
                &BTreeSet::new(),
                &mut KeyWriters::default(),
            )
            .unwrap();
            let table =
                Changes::from_net_effect(&net, &table_cache(), None).unwrap().tables.remove(0);
            let inserted = table.deletes.iter().chain(&table.puts).flat_map(|rows| rows.inserted());
            (inserted.collect::<Vec<_>>(), table.overlap.is_some())
        };
        assert_eq!(
            expected(false, &[(2, insert), (0, put), (1, insert), (2, put)]),
            (vec![false, true, true], false)
        );
        assert_eq!(expected(false, &[(0, insert), (0, delete)]), (vec![true], false));
        assert_eq!(expected(false, &[(0, delete), (0, insert)]), (vec![false], false));
        assert_eq!(expected(false, &[(0, put), (0, insert)]), (vec![false], true));
        assert_eq!(
            expected(true, &[(0, insert), (1, put), (1, insert)]),
            (vec![false, false], false)
        );
    }

    /// Describes what one transaction does to a table that has one row for each key. Each write is
    /// a stream and an operation on the same key, and is a run of its own.
    fn in_one_transaction(writes: &[(u32, char)]) -> String {
        let info = TableInfo { has_several_sources: true, ..info() };
        let cache: TableCache = Arc::new(BTreeMap::from([((TABLE, 1), Arc::new(info))]));
        let key = key("1");
        let row = row_of(&["1", "a", "b"]);
        let mut departures = Departures::new(&cache);
        let mut runs = Vec::new();
        for &(stream, operation) in writes {
            let op = match operation {
                '+' => StoredOp::Insert(Raw(&row)),
                '~' => StoredOp::Put(Raw(&row)),
                _ => StoredOp::Delete,
            };
            let writes = vec![StoredWrite { table: TABLE, key: Raw(&key), op }];
            let item = StagedWrites { decision: 0, stream: SourceTabletId(stream), writes };
            departures.add(&item);
            runs.push([item]);
        }

        let mut effects = Vec::new();
        let mut writers = KeyWriters::default();
        writers.departures = departures;
        for run in &runs {
            let net = NetEffect::from_writes(run, &cache, |_| true, &BTreeSet::new(), &mut writers);
            let net = net.unwrap();
            let table = &net.tables[&(TABLE, None)];
            effects.push(match table.keys.values().next() {
                None if table.overlap.is_some() => "overlap",
                None => "ignored",
                Some((RowEffect::Delete, _)) => "delete",
                Some((_, origin)) if origin.is_inserted => "insert",
                Some(_) => "put",
            });
        }
        effects.join(" ")
    }

    #[test]
    fn an_insert_is_a_move_only_if_another_stream_deletes_the_row() {
        assert_eq!(in_one_transaction(&[(1, '+'), (2, '~'), (2, '-')]), "put ignored ignored");
        assert_eq!(in_one_transaction(&[(1, '+')]), "insert");
        assert_eq!(in_one_transaction(&[(1, '+'), (2, '+')]), "insert overlap");
        assert_eq!(in_one_transaction(&[(1, '+'), (2, '+'), (2, '-')]), "insert ignored ignored");
        assert_eq!(in_one_transaction(&[(1, '+'), (2, '+'), (3, '-')]), "put overlap ignored");
    }

    #[test]
    fn a_removal_takes_a_row_of_the_run_or_one_of_the_server() {
        let x = row_of(&["1", "x", "b"]);
        let y = row_of(&["1", "y", "b"]);
        let cells = |text: &'static str| [Cell::Text(bytes::Bytes::from_static(text.as_bytes()))];
        let columns = [Column { name: "a".into(), type_name: "text".into(), key: false }];
        let [x_key, y_key] = ["x", "y"].map(|text| Key::of_content("a", &columns, &cells(text)));
        let keys = [x_key.with_origin(7, 0), x_key.with_origin(8, 0), y_key.with_origin(9, 0)]
            .map(|key| key.0);
        let write = |key, op| StoredWrite { table: TABLE, key: Raw(key), op };
        let writes = vec![
            write(&keys[0], StoredOp::Put(Raw(&x))),
            write(&keys[2], StoredOp::Put(Raw(&y))),
            write(&x_key.0, StoredOp::Remove(Raw(&x))),
            write(&x_key.0, StoredOp::Remove(Raw(&x))),
            write(&x_key.0, StoredOp::Remove(Raw(&x))),
            write(&keys[1], StoredOp::Put(Raw(&x))),
        ];
        let staged = [StagedWrites { decision: 0, stream: SourceTabletId(1), writes }];
        let cache = table_cache();
        let net = NetEffect::from_writes(
            &staged,
            &cache,
            |_| false,
            &BTreeSet::new(),
            &mut KeyWriters::default(),
        )
        .unwrap();
        let table = &net.tables[&(TABLE, None)];
        assert_eq!(
            (table.keys.len(), table.removed.len()),
            (1, 1),
            "two of them cancel each other out"
        );
        assert!(table.keys.contains_key(&(&keys[2][..], None)));
        let changes = Changes::from_net_effect(&net, &cache, None).unwrap();
        assert_eq!((changes.row_count(), changes.tables[0].removes[0].count), (2, 1));
    }
}
