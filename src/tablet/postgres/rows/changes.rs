//! A run's net effect as statements take it: for each table and kind one array a column, sorted by key. Made on the
//! storage's thread, so that the next run is prepared while the server works on this one.

use super::array::Array;
use super::binary;
use super::coalesce::{CellRef, NetEffect, RowEffect, RowRef, RunError, TableEffect, row};
use crate::record::{Key, SourceTabletId, TableId};
use crate::tablet::TabletError;
use crate::tablet::postgres::tables::shape::{ShapeCache, TableShape, newest};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Rows of one table under one version of its shape.
#[derive(Debug)]
pub struct ColumnarRows {
    pub shape: Arc<TableShape>,
    /// Which columns are given, the key's among them.
    pub given: Vec<bool>,
    /// The texts of each given column.
    pub texts: Vec<Array>,
    /// The same as the server's types, where they can be written so; see [`binary`].
    values: Vec<Option<Array>>,
    pub count: u64,
    /// For each row that is put or deleted, whether a source's INSERT brought its key, which the server should therefore lack.
    pub inserted: Vec<bool>,
}

/// A row whose unchanged cells the server holds under another key.
#[derive(Debug)]
pub struct MovedRow {
    pub shape: Arc<TableShape>,
    /// Its cells; the outer `None` is one that is not known here.
    pub cells: Vec<Option<Option<Vec<u8>>>>,
    /// The other key's columns.
    pub from: Vec<Vec<u8>>,
}

/// What is done to one table at one server, in this order: the moved rows are completed, then it is emptied, then deletes and
/// removes, then puts, then patches.
#[derive(Debug)]
pub struct TableChanges {
    /// The number of the server.
    pub server: usize,
    /// A shape of the table: for its name and key.
    pub shape: Arc<TableShape>,
    /// The streams that wrote to it.
    pub streams: BTreeSet<SourceTabletId>,
    pub truncated: bool,
    /// See [`TableEffect::overlap`].
    pub overlap: Option<Key>,
    pub moved: Vec<MovedRow>,
    /// The key columns of rows to delete.
    pub deletes: Option<ColumnarRows>,
    /// What rows without a key hold, one of which goes for each.
    pub removes: Vec<ColumnarRows>,
    pub puts: Vec<ColumnarRows>,
    /// Rows of which some columns change.
    pub patches: Vec<ColumnarRows>,
}

impl TableChanges {
    /// What it says of rows, but for those that move.
    fn rows(&self) -> impl Iterator<Item = &ColumnarRows> {
        self.deletes.iter().chain(&self.removes).chain(&self.puts).chain(&self.patches)
    }

    fn is_nothing(&self) -> bool {
        !self.truncated && self.moved.is_empty() && self.rows().next().is_none()
    }
}

/// What is done by one run.
#[derive(Debug, Default)]
pub struct Changes {
    /// By table; a sharded one stands here once for each server that has rows of it, though nothing of the run is there: all
    /// of them know who writes to it.
    pub tables: Vec<TableChanges>,
    /// Then this, each row by itself and in this order; see [`NetEffect::single`].
    pub single: Vec<TableChanges>,
}

impl ColumnarRows {
    fn new(shape: &Arc<TableShape>, given: Vec<bool>) -> Self {
        let texts = given.iter().filter(|given| **given).map(|_| Array::default()).collect();
        Self { shape: Arc::clone(shape), given, texts, values: Vec::new(), count: 0, inserted: Vec::new() }
    }

    /// Adds the given ones of a row's cells.
    fn push(&mut self, cells: &[CellRef<'_>]) -> Result<(), RunError> {
        let given = self.given.iter().zip(cells).filter(|(given, _)| **given);
        for ((_, cell), column) in given.zip(&mut self.texts) {
            match cell {
                CellRef::Text(text) => column.push(Some(text))?,
                CellRef::Null | CellRef::Unchanged => column.push(None)?,
            }
        }
        self.count += 1;
        Ok(())
    }

    /// With the server's values of them, once they are all here.
    fn with_values(mut self) -> Self {
        let types =
            self.places().map(|place| self.shape.columns.get(place).and_then(|(_, held)| binary::type_of(held)));
        self.values = self.texts.iter().zip(types).map(|(texts, of)| texts.read_as(of?)).collect();
        self
    }

    /// The columns that are given.
    pub fn places(&self) -> impl Iterator<Item = usize> + Clone {
        self.given.iter().enumerate().filter(|(_, given)| **given).map(|(place, _)| place)
    }

    /// What the server is sent of a column.
    #[must_use]
    pub fn sent(&self, place: usize) -> Option<&Array> {
        let nth = self.places().position(|given| given == place)?;
        self.values.get(nth).and_then(Option::as_ref).or_else(|| self.texts.get(nth))
    }

    /// The rows' keys; of a table without one, all that they hold.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        // Where a column stands among those that are given.
        let nth = |place: &usize| self.given.iter().take(*place).filter(|given| **given).count();
        let of_key: Vec<usize> = match &self.shape.key[..] {
            [] => (0..self.texts.len()).collect(),
            key => key.iter().map(nth).collect(),
        };
        let mut columns: Vec<_> = of_key.iter().map(|&nth| self.texts[nth].cells()).collect();
        (0..self.count)
            .map(move |_| Key::from_columns(columns.iter_mut().map(|texts| texts.next().flatten().unwrap_or_default())))
    }

    /// Those of them that are wanted, by number.
    #[must_use]
    pub fn only(&self, wanted: &[bool]) -> Self {
        let mut some = Self::new(&self.shape, self.given.clone());
        for (all, column) in self.texts.iter().zip(&mut some.texts) {
            let texts = all.cells().zip(wanted).filter(|(_, wanted)| **wanted);
            // What was an array's text is none that is too long.
            texts.for_each(|(text, _)| drop(column.push(text)));
        }
        some.count = wanted.iter().filter(|wanted| **wanted).count() as u64;
        some
    }

    /// Whether a statement over these rows is one over those: they have the same columns, sent as the same types.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        let is_sent_alike = |place| self.sent(place).map(Array::of) == other.sent(place).map(Array::of);
        Arc::ptr_eq(&self.shape, &other.shape) && self.given == other.given && self.places().all(is_sent_alike)
    }

    /// The keys of all these, which are of one shape.
    #[must_use]
    pub fn keys_of(all: &[&Self]) -> Option<Self> {
        let shape = &all.first()?.shape;
        let mut keys = Self::new(shape, (0..shape.columns.len()).map(|place| shape.key.contains(&place)).collect());
        for rows in all {
            for (place, texts) in shape.key.iter().zip(&mut keys.texts) {
                let nth = rows.places().position(|given| given == *place)?;
                rows.texts[nth].cells().try_for_each(|text| texts.push(text)).ok()?;
            }
            keys.count += rows.count;
        }
        Some(keys.with_values())
    }

    /// Keys that the server should lack; `None` if there are none, or the table has no key.
    #[must_use]
    pub fn of_inserted_keys<'a>(shape: &Arc<TableShape>, mut keys: impl Iterator<Item = &'a Key>) -> Option<Self> {
        let shapes = ShapeCache::default();
        let mut builder = ChangesBuilder::new(&shapes, shape.schema.table, shape);
        shape.key.first()?;
        keys.try_for_each(|key| builder.delete(&key.0, true)).ok()?;
        builder.deletes.map(Self::with_values)
    }

    /// The moved rows, once they are complete.
    #[must_use]
    pub fn of_moved(shape: &Arc<TableShape>, rows: &[MovedRow]) -> Option<Self> {
        let mut all = Self::new(shape, vec![true; shape.columns.len()]);
        for moved in rows {
            let cell = |cell: &'_ Option<Option<Vec<u8>>>| cell.clone().flatten();
            let owned: Vec<Option<Vec<u8>>> = moved.cells.iter().map(cell).collect();
            let cells: Vec<CellRef<'_>> =
                owned.iter().map(|cell| cell.as_deref().map_or(CellRef::Null, CellRef::Text)).collect();
            all.push(&cells).ok()?;
        }
        Some(all)
    }
}

impl Changes {
    /// How many rows it changes.
    #[must_use]
    pub fn rows(&self) -> u64 {
        let of = |table: &TableChanges| table.rows().map(|rows| rows.count).sum::<u64>() + table.moved.len() as u64;
        self.tables.iter().chain(&self.single).map(of).sum()
    }

    /// The first table of which a row changes.
    #[must_use]
    pub fn changed(&self) -> Option<&TableChanges> {
        self.tables.iter().chain(&self.single).find(|table| !table.is_nothing())
    }

    /// A stream that wrote to this table.
    #[must_use]
    pub fn stream_of(&self, table: &TableChanges) -> Option<SourceTabletId> {
        let same = |other: &&TableChanges| other.shape.schema.table == table.shape.schema.table;
        self.tables.iter().filter(same).find_map(|table| table.streams.first().copied())
    }

    /// Table and key of the first row, for people.
    #[must_use]
    pub fn first_key(&self) -> Option<String> {
        self.tables.iter().chain(&self.single).find_map(|table| {
            let key = table.rows().flat_map(ColumnarRows::keys).next().map(|key| format!("{key:?}"));
            let moved = table.moved.first().map(|moved| {
                let texts: Vec<_> = moved.from.iter().map(|text| String::from_utf8_lossy(text)).collect();
                format!("({})", texts.join(","))
            });
            Some(format!("{} {}", table.shape.quoted, key.or(moved)?))
        })
    }
}

impl Changes {
    /// Encodes a net effect; `only` takes some keys of it by their numbers in order, to find the one that is refused.
    pub fn of(net: &NetEffect<'_>, shapes: &ShapeCache, only: Option<&Range<usize>>) -> Result<Self, RunError> {
        let mut changes = Self::default();
        let mut numbers = 0_usize..;
        let mut is_wanted = || numbers.next().is_some_and(|number| only.is_none_or(|only| only.contains(&number)));
        for (id, table) in net.in_order() {
            changes.tables.extend(of_table((id, table), shapes, (&mut is_wanted, only.is_none()))?);
        }
        for (id, table) in &net.single {
            let single = of_table((*id, table), shapes, (&mut is_wanted, only.is_none()))?;
            changes.single.extend(single.into_iter().filter(|change| !change.is_nothing()));
        }
        Ok(changes)
    }
}

/// What is done to a table at each server that has rows of it. `all` says whether every key is wanted.
fn of_table(
    (id, table): (TableId, &TableEffect<'_>),
    shapes: &ShapeCache,
    (is_wanted, all): (&mut impl FnMut() -> bool, bool),
) -> Result<Vec<TableChanges>, RunError> {
    let shape = newest(shapes, id).ok_or_else(|| RunError::Unknown(vec![(id, 0)]))?;
    let mut keys: Vec<_> = table.keys.iter().map(|(key, effect)| (*key, effect, false)).collect();
    table.inserted.iter().for_each(|&index| keys[index].2 = true);
    if shape.integer_key {
        // As the server's index is sorted, but for negative ones, which are together at least.
        keys.sort_by(|(a, ..), (b, ..)| (a.len(), a).cmp(&(b.len(), b)));
    } else {
        keys.sort_by_key(|(key, ..)| *key);
    }
    let mut shards: Vec<ChangesBuilder<'_>> =
        shape.sharding.servers().iter().map(|_| ChangesBuilder::new(shapes, id, shape)).collect();
    for (content, bytes) in &table.removed {
        if is_wanted()
            && let Some(building) = shards.get_mut(shape.sharding.of(content))
        {
            building.remove(&row(bytes)?)?;
        }
    }
    for (key, effect, is_inserted) in keys {
        if !is_wanted() {
            continue;
        }
        let Some(building) = shards.get_mut(shape.sharding.of(key)) else { continue };
        match effect {
            RowEffect::Put(bytes) => building.put(&row(bytes)?, is_inserted)?,
            RowEffect::Merged(row) => building.put(row, is_inserted)?,
            RowEffect::Patch(row) => building.patch(row)?,
            RowEffect::Moved { row, from } => building.move_here(row, from)?,
            RowEffect::Delete => building.delete(key, is_inserted)?,
        }
    }
    let at_server = |(&server, building): (&usize, ChangesBuilder<'_>)| {
        let ChangesBuilder { moved, deletes, removes, puts, patches, .. } = building;
        TableChanges {
            server,
            shape: Arc::clone(shape),
            streams: table.streams.clone(),
            truncated: table.truncated && all,
            overlap: table.overlap.map(|key| Key(bytes::Bytes::copy_from_slice(key))),
            moved,
            deletes: deletes.map(ColumnarRows::with_values),
            removes: removes.into_values().map(ColumnarRows::with_values).collect(),
            puts: puts.into_values().map(ColumnarRows::with_values).collect(),
            patches: patches.into_values().map(ColumnarRows::with_values).collect(),
        }
    };
    Ok(shape.sharding.servers().iter().zip(shards).map(at_server).collect())
}

/// One table's rows at one server, while they are gathered.
struct ChangesBuilder<'a> {
    shapes: &'a ShapeCache,
    id: TableId,
    shape: &'a Arc<TableShape>,
    moved: Vec<MovedRow>,
    deletes: Option<ColumnarRows>,
    removes: BTreeMap<u32, ColumnarRows>,
    puts: BTreeMap<u32, ColumnarRows>,
    patches: BTreeMap<(u32, Vec<bool>), ColumnarRows>,
}

impl<'a> ChangesBuilder<'a> {
    fn new(shapes: &'a ShapeCache, id: TableId, shape: &'a Arc<TableShape>) -> Self {
        let (removes, puts, patches) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { shapes, id, shape, moved: Vec::new(), deletes: None, removes, puts, patches }
    }

    fn shape(&self, version: u32, cells: usize) -> Result<Arc<TableShape>, RunError> {
        let shape = self.shapes.get(&(self.id, version)).ok_or(RunError::Unknown(vec![(self.id, version)]))?;
        if shape.columns.len() != cells {
            let what = format!("a staged row of {} has {cells} cells", shape.quoted);
            return Err(RunError::Tablet(TabletError::Poisoned(what)));
        }
        Ok(Arc::clone(shape))
    }

    fn put(&mut self, row: &RowRef<'_>, is_inserted: bool) -> Result<(), RunError> {
        self.whole(|building| &mut building.puts, row)?;
        self.puts.entry(row.version).and_modify(|rows| rows.inserted.push(is_inserted));
        Ok(())
    }

    fn remove(&mut self, row: &RowRef<'_>) -> Result<(), RunError> {
        self.whole(|building| &mut building.removes, row)
    }

    /// Adds a whole row to those of its version.
    fn whole(
        &mut self,
        of: impl Fn(&mut Self) -> &mut BTreeMap<u32, ColumnarRows>,
        row: &RowRef<'_>,
    ) -> Result<(), RunError> {
        if let Some(rows) = of(self).get_mut(&row.version)
            && rows.given.len() == row.cells.len()
        {
            return rows.push(&row.cells);
        }
        let shape = self.shape(row.version, row.cells.len())?;
        let mut rows = ColumnarRows::new(&shape, vec![true; row.cells.len()]);
        rows.push(&row.cells)?;
        of(self).insert(row.version, rows);
        Ok(())
    }

    fn patch(&mut self, row: &RowRef<'_>) -> Result<(), RunError> {
        let shape = self.shape(row.version, row.cells.len())?;
        let given: Vec<bool> = row.cells.iter().map(|cell| *cell != CellRef::Unchanged).collect();
        let rows = self.patches.entry((row.version, given.clone())).or_insert_with(|| ColumnarRows::new(&shape, given));
        rows.push(&row.cells)
    }

    fn move_here(&mut self, row: &RowRef<'_>, from: &[u8]) -> Result<(), RunError> {
        let shape = self.shape(row.version, row.cells.len())?;
        let cell = |cell: &CellRef<'_>| match cell {
            CellRef::Null => Some(None),
            CellRef::Text(text) => Some(Some(text.to_vec())),
            CellRef::Unchanged => None,
        };
        self.moved.push(MovedRow { shape, cells: row.cells.iter().map(cell).collect(), from: columns(from)? });
        Ok(())
    }

    fn delete(&mut self, key: &[u8], is_inserted: bool) -> Result<(), RunError> {
        let shape = self.shape;
        let given: Vec<bool> = (0..shape.columns.len()).map(|place| shape.key.contains(&place)).collect();
        let rows = self.deletes.get_or_insert_with(|| ColumnarRows::new(shape, given));
        let texts = columns(key)?;
        if texts.len() != shape.key.len() {
            let what = format!("a key of {} has {} columns", shape.quoted, texts.len());
            return Err(RunError::Tablet(TabletError::Refused(what.into())));
        }
        let mut cells = vec![CellRef::Null; shape.columns.len()];
        for (&place, text) in shape.key.iter().zip(&texts) {
            cells[place] = CellRef::Text(text);
        }
        rows.inserted.push(is_inserted);
        rows.push(&cells)
    }
}

fn columns(key: &[u8]) -> Result<Vec<Vec<u8>>, RunError> {
    let key = Key(bytes::Bytes::copy_from_slice(key));
    key.columns().ok_or_else(|| RunError::Tablet(TabletError::Poisoned(format!("{key:?} is not an encoded key"))))
}
