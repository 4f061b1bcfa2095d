//! A run's net effect as statement parameters: for each table and kind of change, one array per
//! column, sorted by key. It is built on the storage thread, so that the next run is prepared while
//! the server executes this one.

use super::array::Array;
use super::binary;
use super::coalesce::{
    CellRef, NetEffect, Origin, RowEffect, RowRef, RunError, TableEffect, decode_row,
};
use crate::tables::info::{StreamKey, TableCache, TableInfo, newest};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_core::record::{Key, SourceTabletId, TableId};

/// Rows of one table and schema version, stored by column.
#[derive(Debug)]
pub struct ColumnarRows {
    pub info: Arc<TableInfo>,
    /// For each column, whether it is included. The key columns always are.
    pub included: Vec<bool>,
    /// The text values of each included column.
    pub texts: Vec<Array>,
    /// The same columns in the server's binary format, where conversion is possible; see
    /// [`binary`].
    binary_columns: Vec<Option<Array>>,
    pub count: u64,
    /// Where each row comes from. Empty unless they are the sources' own writes to keys.
    pub origins: Vec<Origin>,
}

/// A row whose unchanged cells are stored under another key on the server.
#[derive(Debug)]
pub struct MovedRow {
    pub info: Arc<TableInfo>,
    /// The cells. An outer `None` is a cell that is not known yet.
    pub cells: Vec<Option<Option<Vec<u8>>>>,
    /// The columns of the old key.
    pub from: Vec<Vec<u8>>,
    pub origin: Option<Origin>,
}

impl MovedRow {
    /// Whether every server gets it, because only the one that has the old row knows its distribution value.
    pub fn is_unplaced(&self) -> bool {
        let column = self.info.sharding.column(&self.info.schema);
        self.info.sharding.is_outside_key()
            && self
                .info
                .schema
                .columns
                .iter()
                .zip(&self.cells)
                .any(|(own, cell)| Some(own) == column && cell.is_none())
    }
}

/// The changes to one table on one server. They are applied in this order: complete the moved rows,
/// truncate, deletes and removes, puts, patches.
#[derive(Debug)]
pub struct TableChanges {
    /// The index of the server.
    pub server: usize,
    /// Any version of the table, for its name and key.
    pub info: Arc<TableInfo>,
    /// The streams that wrote to the table.
    pub streams: BTreeSet<SourceTabletId>,
    pub truncated: bool,
    /// See [`TableEffect::overlap`].
    pub overlap: Option<Key>,
    pub moved: Vec<MovedRow>,
    /// The key columns of rows to delete.
    pub deletes: Option<ColumnarRows>,
    /// For a table without a key: the contents of the rows to delete. Each deletes one matching
    /// row.
    pub removes: Vec<ColumnarRows>,
    pub puts: Vec<ColumnarRows>,
    /// Rows in which only some columns change.
    pub patches: Vec<ColumnarRows>,
}

impl TableChanges {
    /// Returns the only stream that made these changes, if the rows record their source server.
    pub fn source(&self) -> Option<SourceTabletId> {
        self.info.sources.as_ref().and(self.streams.first().copied())
    }

    /// Iterates over all rows except the moved ones.
    pub fn rows(&self) -> impl Iterator<Item = &ColumnarRows> {
        self.deletes.iter().chain(&self.removes).chain(&self.puts).chain(&self.patches)
    }

    fn is_empty(&self) -> bool {
        !self.truncated && self.moved.is_empty() && self.rows().next().is_none()
    }
}

/// The changes of one run.
#[derive(Debug, Default)]
pub struct Changes {
    /// The changes by table. A sharded table has an entry for each of its servers, even if the run
    /// has no rows for that server, so that all of them record the table's writers.
    pub tables: Vec<TableChanges>,
    /// Changes that are applied afterward, one row at a time and in this order; see
    /// [`NetEffect::row_by_row`].
    pub row_by_row: Vec<TableChanges>,
}

impl ColumnarRows {
    fn new(info: &Arc<TableInfo>, included: Vec<bool>) -> Self {
        let texts = included.iter().filter(|given| **given).map(|_| Array::default()).collect();
        Self {
            info: Arc::clone(info),
            included,
            texts,
            binary_columns: Vec::new(),
            count: 0,
            origins: Vec::new(),
        }
    }

    /// Appends the included cells of a row, and those that it lacks.
    fn push(&mut self, cells: &[CellRef<'_>]) -> Result<(), RunError> {
        let fills = self.info.fills_after(cells.len()).map(|fill| CellRef::Text(fill.as_bytes()));
        let cells = cells.iter().copied().chain(fills);
        let included = self.included.iter().zip(cells).filter(|(given, _)| **given);
        for ((_, cell), column) in included.zip(&mut self.texts) {
            match cell {
                CellRef::Text(text) => column.push(Some(text))?,
                CellRef::Null | CellRef::Unchanged => column.push(None)?,
            }
        }
        self.count += 1;
        Ok(())
    }

    /// Adds the binary format of the columns. Call it after all rows have been pushed.
    pub(super) fn with_binary(mut self) -> Self {
        let types = self.column_indexes().map(|index| {
            self.info.columns.get(index).and_then(|column| binary::type_of(&column.type_name))
        });
        self.binary_columns =
            self.texts.iter().zip(types).map(|(texts, ty)| texts.convert_to(ty?)).collect();
        self
    }

    /// Iterates over the indexes of the included columns.
    pub fn column_indexes(&self) -> impl Iterator<Item = usize> + Clone {
        self.included
            .iter()
            .enumerate()
            .filter(|(_, is_included)| **is_included)
            .map(|(index, _)| index)
    }

    /// Returns the array that is sent for a column: binary if available, otherwise text.
    #[must_use]
    pub fn parameter(&self, index: usize) -> Option<&Array> {
        let nth = self.column_indexes().position(|included| included == index)?;
        self.binary_columns.get(nth).and_then(Option::as_ref).or_else(|| self.texts.get(nth))
    }

    /// Iterates over the rows' keys. In a table without a key, all columns form the key.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        // The position of a column among the included ones.
        let nth = |index: &usize| {
            self.included.iter().take(*index).filter(|is_included| **is_included).count()
        };
        let key_columns: Vec<usize> = match &self.info.key[..] {
            [] => (0..self.texts.len()).collect(),
            key => key.iter().map(nth).collect(),
        };
        let mut columns: Vec<_> = key_columns.iter().map(|&nth| self.texts[nth].cells()).collect();
        (0..self.count).map(move |_| {
            Key::from_columns(
                columns.iter_mut().map(|texts| texts.next().flatten().unwrap_or_default()),
            )
        })
    }

    /// Returns for each row whether its key came from an INSERT on the source.
    #[must_use]
    pub fn inserted(&self) -> Vec<bool> {
        self.origins.iter().map(|origin| origin.is_inserted).collect()
    }

    #[must_use]
    pub fn has_inserted(&self) -> bool {
        self.origins.iter().any(|origin| origin.is_inserted)
    }

    /// The number of complete rows that the table should not have yet. Without a key, all are new.
    #[must_use]
    pub fn count_new(&self) -> usize {
        if self.info.key.is_empty() {
            return self.count as usize;
        }
        self.origins.iter().filter(|origin| origin.is_inserted).count()
    }

    #[must_use]
    pub fn are_new(&self) -> bool {
        self.count_new() as u64 == self.count
    }

    /// Returns the updated and the inserted rows, if there are both.
    #[must_use]
    pub fn split_old_and_new(&self) -> Option<[Self; 2]> {
        if self.are_new() || !self.has_inserted() {
            return None;
        }
        let inserted = self.inserted();
        Some([self.without(&inserted), self.subset(&inserted).with_binary()])
    }

    /// Returns the rows whose entry in `mask` is false.
    #[must_use]
    pub fn without(&self, mask: &[bool]) -> Self {
        self.subset(&Vec::from_iter(mask.iter().map(|is_omitted| !is_omitted))).with_binary()
    }

    /// Returns the rows whose entry in `mask` is true.
    #[must_use]
    pub fn subset(&self, mask: &[bool]) -> Self {
        let mut subset = Self::new(&self.info, self.included.clone());
        for (all, column) in self.texts.iter().zip(&mut subset.texts) {
            let texts = all.cells().zip(mask).filter(|(_, wanted)| **wanted);
            // A value that came from an array cannot be too long.
            texts.for_each(|(text, _)| drop(column.push(text)));
        }
        let origins = self.origins.iter().zip(mask).filter(|(_, wanted)| **wanted);
        subset.origins = origins.map(|(origin, _)| *origin).collect();
        subset.count = mask.iter().filter(|wanted| **wanted).count() as u64;
        subset
    }

    /// Whether both can use the same statement: they have the same columns, sent as the same types.
    #[must_use]
    pub fn has_same_layout(&self, other: &Self) -> bool {
        let has_same_type = |index| {
            self.parameter(index).map(Array::element_type)
                == other.parameter(index).map(Array::element_type)
        };
        Arc::ptr_eq(&self.info, &other.info)
            && self.included == other.included
            && self.column_indexes().all(has_same_type)
    }

    /// Collects the keys of all these rows, which must have the same table and schema version.
    #[must_use]
    pub fn keys_of(all: &[&Self]) -> Option<Self> {
        let info = &all.first()?.info;
        let mut keys = Self::new(
            info,
            (0..info.columns.len()).map(|index| info.key.contains(&index)).collect(),
        );
        for rows in all {
            for (index, texts) in info.key.iter().zip(&mut keys.texts) {
                let nth = rows.column_indexes().position(|included| included == *index)?;
                rows.texts[nth].cells().try_for_each(|text| texts.push(text)).ok()?;
            }
            keys.count += rows.count;
        }
        Some(keys.with_binary())
    }

    /// Collects keys that have the same origin. Returns `None` if there are none, or if the table
    /// has no key.
    #[must_use]
    pub fn from_keys<'a>(
        info: &Arc<TableInfo>,
        mut keys: impl Iterator<Item = &'a Key>,
        origin: Origin,
    ) -> Option<Self> {
        let cache = TableCache::default();
        let mut builder = ChangesBuilder::new(&cache, info.schema.table, info);
        info.key.first()?;
        keys.try_for_each(|key| builder.delete(&key.0, origin)).ok()?;
        builder.deletes.map(Self::with_binary)
    }

    /// Collects rows that have all columns, apart from those with a fill.
    pub fn from_cells<'a>(
        info: &Arc<TableInfo>,
        rows: impl Iterator<Item = (Vec<CellRef<'a>>, Option<Origin>)>,
    ) -> Option<Self> {
        let mut all = Self::new(info, vec![true; info.columns.len()]);
        for (cells, origin) in rows {
            all.push(&cells).ok()?;
            all.origins.extend(origin);
        }
        Some(all)
    }

    /// Collects moved rows after they have been completed.
    #[must_use]
    pub fn from_moved(info: &Arc<TableInfo>, rows: &[MovedRow]) -> Option<Self> {
        let rows = rows.iter().map(|moved| {
            let texts = moved.cells.iter().map(|cell| cell.as_ref()?.as_deref());
            (texts.map(CellRef::of).collect(), moved.origin)
        });
        Self::from_cells(info, rows)
    }
}

impl Changes {
    /// The number of changed rows.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        let count = |table: &TableChanges| {
            table.rows().map(|rows| rows.count).sum::<u64>() + table.moved.len() as u64
        };
        self.tables.iter().chain(&self.row_by_row).map(count).sum()
    }

    /// Returns the first table that has a change.
    #[must_use]
    pub fn first_changed(&self) -> Option<&TableChanges> {
        self.tables.iter().chain(&self.row_by_row).find(|table| !table.is_empty())
    }

    /// Returns one of the streams that wrote to this table.
    #[must_use]
    pub fn stream_of(&self, table: &TableChanges) -> Option<SourceTabletId> {
        let same = |other: &&TableChanges| other.info.schema.table == table.info.schema.table;
        table.source().or_else(|| {
            self.tables.iter().filter(same).find_map(|table| table.streams.first().copied())
        })
    }

    /// Returns the table and key of the first row, in human-readable form.
    #[must_use]
    pub fn first_key(&self) -> Option<String> {
        self.tables.iter().chain(&self.row_by_row).find_map(|table| {
            let key =
                table.rows().flat_map(ColumnarRows::keys).next().map(|key| format!("{key:?}"));
            let moved = table.moved.first().map(|moved| {
                let texts: Vec<_> =
                    moved.from.iter().map(|text| String::from_utf8_lossy(text)).collect();
                format!("({})", texts.join(","))
            });
            Some(format!("{} {}", table.info.quoted, key.or(moved)?))
        })
    }
}

impl Changes {
    /// Encodes a net effect. `only` selects a range of its keys, which is used to find a refused
    /// one.
    pub fn from_net_effect(
        net: &NetEffect<'_>,
        cache: &TableCache,
        only: Option<&Range<usize>>,
    ) -> Result<Self, RunError> {
        let mut changes = Self::default();
        let mut selection = KeySelection { only, next: 0 };
        for (id, table) in net.in_order() {
            changes.tables.extend(table_changes(id, table, cache, &mut selection)?);
        }
        for (id, table) in &net.row_by_row {
            let mut single = table_changes(*id, table, cache, &mut selection)?;
            // A row must be read before another server deletes it.
            single.sort_by_key(|change| change.moved.is_empty());
            changes.row_by_row.extend(single.into_iter().filter(|change| !change.is_empty()));
        }
        Ok(changes)
    }
}

/// Numbers the keys of a run as they are visited, and selects all of them or a range.
struct KeySelection<'a> {
    only: Option<&'a Range<usize>>,
    next: usize,
}

impl KeySelection<'_> {
    /// Advances past the next key, and returns whether it is selected.
    fn select_next(&mut self) -> bool {
        let number = self.next;
        self.next += 1;
        self.only.is_none_or(|only| only.contains(&number))
    }
}

/// The net effect on one key.
struct KeyChange<'a> {
    key: &'a [u8],
    effect: &'a RowEffect<'a>,
    origin: Origin,
}

/// Returns a version of the table that has the key of these writes. It is the newest one, unless the
/// replica has yet to apply writes from before a change of the key.
fn info_for_keys<'a>(
    id: TableId,
    table: &TableEffect<'_>,
    cache: &'a TableCache,
) -> Result<&'a Arc<TableInfo>, RunError> {
    let newest = newest(cache, id).ok_or_else(|| RunError::UnknownTables(vec![(id, 0)]))?;
    if let Some(version) = table.effects().find_map(RowEffect::version).transpose()? {
        let key_names =
            |info: &'a Arc<TableInfo>| info.key.iter().map(|&index| &info.columns[index].name);
        let written = cache.get(&(id, version));
        return Ok(written
            .filter(|written| key_names(written).ne(key_names(newest)))
            .unwrap_or(newest));
    }
    // A delete names no version.
    let Some(((key, _), _)) = table.keys.first() else { return Ok(newest) };
    if let Some(wanted) = table.streams.first().and_then(|stream| newest.stream_keys.get(stream)) {
        let mut cached = cache.range((id, 0)..=(id, u32::MAX)).map(|(_, info)| info);
        let found = cached.rfind(|info| StreamKey::of(&info.schema).columns == wanted.columns);
        return found.ok_or_else(|| RunError::UnknownTables(vec![(id, wanted.version)]));
    }
    let length = columns(key)?.len();
    for version in (1..=newest.schema.version).rev() {
        let info = cache
            .get(&(id, version))
            .ok_or_else(|| RunError::UnknownTables(vec![(id, version)]))?;
        if info.key.len() == length {
            return Ok(info);
        }
    }
    Ok(newest)
}

/// Builds a table's changes for each server that stores rows of it.
fn table_changes(
    id: TableId,
    table: &TableEffect<'_>,
    cache: &TableCache,
    selection: &mut KeySelection<'_>,
) -> Result<Vec<TableChanges>, RunError> {
    let info = info_for_keys(id, table, cache)?;
    let keys = table.keys.iter();
    let mut keys: Vec<_> = keys
        .map(|((key, _), (effect, origin))| KeyChange { key, effect, origin: *origin })
        .collect();
    if info.integer_key {
        // Sort in the order of the server's index. Negative keys are out of order, but at least
        // grouped.
        keys.sort_by_key(|change| (change.key.len(), change.key));
    } else {
        keys.sort_by_key(|change| change.key);
    }
    if table.streams.len() > 1 {
        let same_keys = keys.chunk_by_mut(|one, next| one.key == next.key);
        for change in same_keys.filter(|changes| changes.len() > 1).flatten() {
            change.origin.is_contested = true;
        }
    }
    let mut shards: Vec<ChangesBuilder<'_>> =
        info.sharding.servers().iter().map(|_| ChangesBuilder::new(cache, id, info)).collect();
    for (content, bytes) in &table.removed {
        if selection.select_next() {
            let row = decode_row(bytes)?;
            let range = shards[0].shards_of_row(content, &row)?;
            for builder in &mut shards[range] {
                builder.remove(&row)?;
            }
        }
    }
    for KeyChange { key, effect, origin } in keys {
        if !selection.select_next() {
            continue;
        }
        if info.sharding.is_outside_key()
            && let Some(row) = effect.resulting_row()?
        {
            write_by_value(&mut shards, KeyChange { key, effect, origin }, &row)?;
            continue;
        }
        for builder in &mut shards[info.sharding.shards_of_key(key)] {
            match effect {
                RowEffect::Put(bytes) => builder.put(&decode_row(bytes)?, origin)?,
                RowEffect::Merged(row) => builder.put(row, origin)?,
                RowEffect::Patch(row) => builder.patch(row, origin)?,
                RowEffect::Moved { row, from } => builder.move_here(row, from, origin)?,
                RowEffect::Delete => builder.delete(key, origin)?,
            }
        }
    }
    let at_server = |(&server, builder): (&usize, ChangesBuilder<'_>)| {
        let ChangesBuilder { moved, deletes, removes, puts, patches, .. } = builder;
        TableChanges {
            server,
            info: Arc::clone(info),
            streams: table.streams.clone(),
            truncated: table.truncated && selection.only.is_none(),
            overlap: table.overlap.map(|key| Key(bytes::Bytes::copy_from_slice(key))),
            moved,
            deletes: deletes.map(ColumnarRows::with_binary),
            removes: removes.into_values().map(ColumnarRows::with_binary).collect(),
            puts: puts.into_values().map(ColumnarRows::with_binary).collect(),
            patches: patches.into_values().map(ColumnarRows::with_binary).collect(),
        }
    };
    Ok(info.sharding.servers().iter().zip(shards).map(at_server).collect())
}

/// Writes a row whose distribution column is outside its key. The stream does not say which value that had before,
/// so the key is deleted on the other servers.
fn write_by_value(
    shards: &mut [ChangesBuilder<'_>],
    KeyChange { key, effect, origin }: KeyChange<'_>,
    row: &RowRef<'_>,
) -> Result<(), RunError> {
    let info = shards[0].info;
    let own = shards[0].shards_of_row(key, row)?;
    let may_exist = !info.key.is_empty() && (!origin.is_inserted || info.has_several_sources);
    for (shard, builder) in shards.iter_mut().enumerate() {
        if own.contains(&shard) {
            match effect {
                RowEffect::Moved { from, .. } if own.len() > 1 => {
                    builder.delete(key, origin)?;
                    builder.move_here(row, from, origin)?;
                }
                RowEffect::Patch(_) => builder.move_here(row, key, origin)?,
                RowEffect::Moved { from, .. } => builder.move_here(row, from, origin)?,
                _ => builder.put(row, origin)?,
            }
        } else if may_exist {
            builder.delete(key, origin)?;
        }
    }
    Ok(())
}

/// Collects one table's rows for one server.
struct ChangesBuilder<'a> {
    cache: &'a TableCache,
    id: TableId,
    info: &'a Arc<TableInfo>,
    moved: Vec<MovedRow>,
    deletes: Option<ColumnarRows>,
    removes: BTreeMap<u32, ColumnarRows>,
    puts: BTreeMap<u32, ColumnarRows>,
    patches: BTreeMap<(u32, Vec<bool>), ColumnarRows>,
}

impl<'a> ChangesBuilder<'a> {
    fn new(cache: &'a TableCache, id: TableId, info: &'a Arc<TableInfo>) -> Self {
        let removes = BTreeMap::new();
        let puts = BTreeMap::new();
        let patches = BTreeMap::new();
        Self { cache, id, info, moved: Vec::new(), deletes: None, removes, puts, patches }
    }

    fn version_info(&self, version: u32, cells: usize) -> Result<Arc<TableInfo>, RunError> {
        let info = self
            .cache
            .get(&(self.id, version))
            .ok_or(RunError::UnknownTables(vec![(self.id, version)]))?;
        if info.columns.len() != cells + info.fills_after(cells).count() {
            let message = format!("a staged row of {} has {cells} cells", info.quoted);
            return Err(RunError::Tablet(TabletError::Poisoned(message)));
        }
        Ok(Arc::clone(info))
    }

    fn shards_of_row(&self, key: &[u8], row: &RowRef<'_>) -> Result<Range<usize>, RunError> {
        let info = self.version_info(row.version, row.cells.len())?;
        let mut is_sent = true;
        let shards = info.sharding.shards_of_row(key, |index| match row.cells.get(index) {
            Some(CellRef::Text(text)) => Some(text),
            Some(cell) => {
                is_sent = *cell == CellRef::Null;
                None
            }
            None => info.fill(index),
        });
        // The value has not changed, and neither has the server. Each one must look for the row.
        Ok(if is_sent { shards } else { 0..info.sharding.servers().len() })
    }

    fn put(&mut self, row: &RowRef<'_>, origin: Origin) -> Result<(), RunError> {
        self.push_complete(|builder| &mut builder.puts, row)?;
        self.puts.entry(row.version).and_modify(|rows| rows.origins.push(origin));
        Ok(())
    }

    fn remove(&mut self, row: &RowRef<'_>) -> Result<(), RunError> {
        self.push_complete(|builder| &mut builder.removes, row)
    }

    /// Appends a complete row to the rows of its schema version.
    fn push_complete(
        &mut self,
        target: impl Fn(&mut Self) -> &mut BTreeMap<u32, ColumnarRows>,
        row: &RowRef<'_>,
    ) -> Result<(), RunError> {
        if let Some(rows) = target(self).get_mut(&row.version)
            && rows.included.len()
                == row.cells.len() + rows.info.fills_after(row.cells.len()).count()
        {
            return rows.push(&row.cells);
        }
        let info = self.version_info(row.version, row.cells.len())?;
        let mut rows = ColumnarRows::new(&info, vec![true; info.columns.len()]);
        rows.push(&row.cells)?;
        target(self).insert(row.version, rows);
        Ok(())
    }

    fn patch(&mut self, row: &RowRef<'_>, origin: Origin) -> Result<(), RunError> {
        let info = self.version_info(row.version, row.cells.len())?;
        let mut included: Vec<bool> =
            row.cells.iter().map(|cell| *cell != CellRef::Unchanged).collect();
        included.resize(info.columns.len(), true);
        let rows = self
            .patches
            .entry((row.version, included.clone()))
            .or_insert_with(|| ColumnarRows::new(&info, included));
        rows.origins.push(origin);
        rows.push(&row.cells)
    }

    fn move_here(&mut self, row: &RowRef<'_>, from: &[u8], origin: Origin) -> Result<(), RunError> {
        let info = self.version_info(row.version, row.cells.len())?;
        let cell = |cell: &CellRef<'_>| match cell {
            CellRef::Null => Some(None),
            CellRef::Text(text) => Some(Some(text.to_vec())),
            CellRef::Unchanged => None,
        };
        let fills = info.fills_after(row.cells.len()).map(|fill| Some(Some(fill.into())));
        let cells = row.cells.iter().map(cell).chain(fills).collect();
        self.moved.push(MovedRow { info, cells, from: columns(from)?, origin: Some(origin) });
        Ok(())
    }

    fn delete(&mut self, key: &[u8], origin: Origin) -> Result<(), RunError> {
        let info = self.info;
        let included: Vec<bool> =
            (0..info.columns.len()).map(|index| info.key.contains(&index)).collect();
        let rows = self.deletes.get_or_insert_with(|| ColumnarRows::new(info, included));
        let texts = columns(key)?;
        if texts.len() != info.key.len() {
            let message = format!("a key of {} has {} columns", info.quoted, texts.len());
            return Err(RunError::Tablet(TabletError::Refused(message.into())));
        }
        let mut cells = vec![CellRef::Null; info.columns.len()];
        for (&index, text) in info.key.iter().zip(&texts) {
            cells[index] = CellRef::Text(text);
        }
        rows.origins.push(origin);
        rows.push(&cells)
    }
}

fn columns(key: &[u8]) -> Result<Vec<Vec<u8>>, RunError> {
    let key = Key(bytes::Bytes::copy_from_slice(key));
    key.columns().ok_or_else(|| {
        RunError::Tablet(TabletError::Poisoned(format!("{key:?} is not an encoded key")))
    })
}
