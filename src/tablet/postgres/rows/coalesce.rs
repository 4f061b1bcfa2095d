//! What a run of writes comes to: the last write of each key, pure. An order is only lost where nobody can see it,
//! because the whole run becomes visible at one moment.

use crate::record::{Key, SourceTabletId, TableId};
use crate::tablet::TabletError;
use crate::tablet::engine::StagedWrites;
use crate::tablet::format::{StoredOp, StoredWrite};
use crate::tablet::postgres::tables::shape::{ShapeCache, TableShape, newest};
use indexmap::IndexMap;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// A row as it is stored, borrowed; see [`crate::record::Row`].
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct RowRef<'a> {
    /// The version of its shape.
    pub version: u32,
    #[serde(borrow)]
    pub cells: Vec<CellRef<'a>>,
}

/// A cell; see [`crate::record::Cell`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
pub enum CellRef<'a> {
    Null,
    Text(#[serde(borrow)] &'a [u8]),
    Unchanged,
}

/// What becomes of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RowEffect<'a> {
    /// The row is this: its stored bytes.
    Put(&'a [u8]),
    /// The row is this; some cells were taken from an earlier write of the run.
    Merged(RowRef<'a>),
    /// These cells of the row change, the unchanged ones stay.
    Patch(RowRef<'a>),
    /// The row is this; its unchanged cells are those that the server holds under another key, before the run.
    Moved { row: RowRef<'a>, from: &'a [u8] },
    /// The row is gone.
    Delete,
}

/// What becomes of one table.
#[derive(Default)]
pub struct TableEffect<'a> {
    /// All its rows are gone first.
    pub truncated: bool,
    /// The streams that wrote to it.
    pub streams: BTreeSet<SourceTabletId>,
    /// Its keys, in the order in which they came: mostly that of the server's index.
    pub keys: IndexMap<&'a [u8], RowEffect<'a>, FxBuildHasher>,
    /// The indexes in `keys` of those whose first write is an INSERT, ascending: the server should not have them.
    pub inserted: Vec<usize>,
    /// A key that was inserted while an earlier write of the run had left a row under it.
    pub overlap: Option<&'a [u8]>,
    /// Rows without a key that go: the key of their content, and a row that holds it.
    pub removed: Vec<(&'a [u8], &'a [u8])>,
    /// The version under which each stream writes its rows without a key.
    versions: FxHashMap<SourceTabletId, u32>,
}

impl<'a> TableEffect<'a> {
    /// What becomes of the table by one write.
    fn single(stream: SourceTabletId, write: &StoredWrite<'a>, shapes: &ShapeCache) -> Result<Self, RunError> {
        let mut table = Self::default();
        table.apply(stream, write, shapes)?;
        Ok(table)
    }

    /// One more write of the run.
    fn apply(&mut self, stream: SourceTabletId, write: &StoredWrite<'a>, shapes: &ShapeCache) -> Result<(), RunError> {
        let key = write.key.0;
        match write.op {
            StoredOp::Put(row) => drop(self.keys.insert(key, RowEffect::Put(row.0))),
            StoredOp::Insert(row) => match self.keys.insert_full(key, RowEffect::Put(row.0)) {
                (index, None) => self.inserted.push(index),
                (_, Some(RowEffect::Delete)) => {}
                (_, Some(_)) => self.overlap = Some(key),
            },
            StoredOp::Delete => drop(self.keys.insert(key, RowEffect::Delete)),
            StoredOp::Remove(row) => self.removed.push((key, row.0)),
            StoredOp::Truncate => {
                self.keys.clear();
                self.inserted.clear();
                self.removed.clear();
                self.truncated = true;
            }
            StoredOp::Fill { row, from } => {
                let from = from.map_or(key, |from| from.0);
                self.apply_patch((stream, write.table), key, (row.0, from), shapes)?;
            }
        }
        Ok(())
    }

    /// A row whose unchanged cells are those of an earlier write of the run, or else of the server's row.
    fn apply_patch(
        &mut self,
        (stream, table): (SourceTabletId, TableId),
        key: &'a [u8],
        (bytes, from): (&'a [u8], &'a [u8]),
        shapes: &ShapeCache,
    ) -> Result<(), RunError> {
        let mut new = row(bytes)?;
        let base = self.keys.get(from);
        if base == Some(&RowEffect::Delete) || base.is_none() && self.truncated {
            return match newest(shapes, table) {
                None => Err(RunError::Unknown(vec![(table, new.version)])),
                Some(shape) if shape.may_lack_rows() => Ok(()),
                Some(_) => Err(RunError::Tablet(TabletError::Refused(format!(
                    "a write of stream {stream} to table {table} leaves cells unchanged, and the row {:?} that they are to be \
                     taken from is gone",
                    Key(bytes::Bytes::copy_from_slice(from))
                ).into()))),
            };
        }
        let effect = match base.cloned() {
            Some(base) => {
                if let Some(old) = base.leaves()? {
                    fill(shapes, table, &mut new, &old)?;
                }
                if from != key && matches!(base, RowEffect::Patch(_)) {
                    RowEffect::Moved { row: new.clone(), from }.with(new)
                } else {
                    base.with(new)
                }
            }
            None if from == key => RowEffect::Patch(new),
            None => RowEffect::Moved { row: new, from },
        };
        self.keys.insert(key, effect);
        Ok(())
    }

    /// Notes the version under which a stream writes a row without a key. Where it was another before, what was done under that
    /// one is taken out.
    fn change_version(&mut self, stream: SourceTabletId, write: &StoredWrite<'a>) -> Result<Option<Self>, RunError> {
        let (StoredOp::Put(row) | StoredOp::Remove(row)) = write.op else { return Ok(None) };
        if !Key::has_content(write.key.0) {
            return Ok(None);
        }
        let now = version(row.0)?;
        if self.versions.insert(stream, now).is_none_or(|before| before == now) {
            return Ok(None);
        }
        let altered = Self { versions: self.versions.clone(), ..Self::default() };
        Ok(Some(std::mem::replace(self, altered)))
    }

    /// Whether it is one row that is put, under another key.
    fn is_put_beside(&self, key: &[u8]) -> bool {
        let put = self.keys.first().filter(|_| self.keys.len() == 1);
        put.is_some_and(|(put, effect)| *put != key && matches!(effect, RowEffect::Put(_) | RowEffect::Moved { .. }))
    }

    /// Rows that the run brings itself do not come, as many as it removes: which of several that hold the same is nobody's
    /// business.
    fn cancel_removed(&mut self) {
        let mut brought: FxHashMap<&[u8], Vec<&[u8]>> = FxHashMap::default();
        let wanted: FxHashSet<&[u8]> = self.removed.iter().map(|(content, _)| *content).collect();
        for key in self.keys.keys().filter(|key| wanted.contains(Key::shared(key))) {
            brought.entry(Key::shared(key)).or_default().push(key);
        }
        self.removed.retain(|(content, _)| match brought.get_mut(content).and_then(Vec::pop) {
            Some(key) => self.keys.swap_remove(key).is_none(),
            None => true,
        });
    }
}

/// What a run of writes comes to, by table.
#[derive(Default)]
pub struct NetEffect<'a> {
    pub tables: BTreeMap<TableId, TableEffect<'a>>,
    /// What is done to tables without a key before, in order: what their rows hold is said otherwise once they are altered.
    pub before: Vec<(TableId, TableEffect<'a>)>,
    /// What is done to tables whose triggers or rules count it: each write by itself, in order, behind all else. An update that
    /// changes a key is one, with the end of the old one.
    pub single: Vec<(TableId, TableEffect<'a>)>,
}

/// Which keys a transaction of several streams has put and not deleted, while it goes on. Its streams come one after another, so
/// such a row has moved there: what another stream wrote of it does not count.
#[derive(Clone, Default, Debug)]
pub struct PutBy {
    decision: usize,
    keys: FxHashMap<(TableId, Key), SourceTabletId>,
}

impl PutBy {
    /// Forgets the keys of the decision before.
    fn begin(&mut self, decision: usize) {
        if self.decision != decision {
            *self = Self { decision, keys: FxHashMap::default() };
        }
    }

    /// Notes a stream's write; whether it counts.
    fn counts(&mut self, stream: SourceTabletId, write: &StoredWrite<'_>) -> bool {
        let place = (write.table, Key(bytes::Bytes::copy_from_slice(write.key.0)));
        match write.op {
            StoredOp::Delete if self.keys.get(&place).is_some_and(|by| *by != stream) => false,
            StoredOp::Delete => {
                self.keys.remove(&place);
                true
            }
            StoredOp::Put(_) | StoredOp::Insert(_) | StoredOp::Fill { .. } => {
                *self.keys.entry(place).or_insert(stream) == stream
            }
            StoredOp::Truncate | StoredOp::Remove(_) => true,
        }
    }
}

/// Why a run cannot be prepared.
#[derive(Debug)]
pub enum RunError {
    /// The shapes of these tables have to be found first.
    Unknown(Vec<(TableId, u32)>),
    /// The run is damaged, or asks for what cannot be.
    Tablet(TabletError),
}

fn damaged(what: impl std::fmt::Display) -> RunError {
    RunError::Tablet(TabletError::Poisoned(format!("a staged row is damaged: {what}")))
}

/// A stored row.
pub fn row(bytes: &[u8]) -> Result<RowRef<'_>, RunError> {
    postcard::from_bytes(bytes).map_err(damaged)
}

/// Takes the unchanged cells of a row from an earlier one. Cells that the earlier one did not have either stay unchanged.
fn fill<'a>(shapes: &ShapeCache, table: TableId, new: &mut RowRef<'a>, old: &RowRef<'a>) -> Result<(), RunError> {
    let shape = |version: u32| shapes.get(&(table, version)).ok_or(RunError::Unknown(vec![(table, version)]));
    let same = new.version == old.version;
    let (new_shape, old_shape) = (shape(new.version)?, shape(old.version)?);
    for (place, cell) in new.cells.iter_mut().enumerate().filter(|(_, cell)| **cell == CellRef::Unchanged) {
        let from = if same { Some(place) } else { same_column(new_shape, place, old_shape) };
        if let Some(found) = from.and_then(|from| old.cells.get(from)) {
            *cell = *found;
        }
    }
    Ok(())
}

fn same_column(new: &TableShape, place: usize, old: &TableShape) -> Option<usize> {
    let name = &new.schema.columns.get(place)?.name;
    old.schema.columns.iter().position(|column| column.name == *name)
}

impl<'a> RowEffect<'a> {
    /// The row that it leaves, where it is known whole or in part.
    fn leaves(&self) -> Result<Option<RowRef<'a>>, RunError> {
        Ok(match self {
            Self::Put(bytes) => Some(row(bytes)?),
            Self::Merged(row) | Self::Patch(row) | Self::Moved { row, .. } => Some(row.clone()),
            Self::Delete => None,
        })
    }

    fn with(self, row: RowRef<'a>) -> Self {
        let whole = !row.cells.contains(&CellRef::Unchanged);
        match self {
            Self::Moved { from, .. } if !whole => Self::Moved { row, from },
            _ if whole => Self::Merged(row),
            _ => Self::Patch(row),
        }
    }
}

impl<'a> NetEffect<'a> {
    /// The net effect of staged writes, in order. `several` says of a decision whether its transaction has several
    /// streams. Writes to parts of tables that are hidden count for nothing.
    pub fn of(
        staged: &[StagedWrites<'a>],
        shapes: &ShapeCache,
        (several, hidden): (impl Fn(usize) -> bool, &BTreeSet<(TableId, SourceTabletId)>),
        put_by: &mut PutBy,
    ) -> Result<Self, RunError> {
        let mut net = Self::default();
        let acting: BTreeSet<TableId> =
            shapes.values().filter(|shape| shape.acts).map(|shape| shape.schema.table).collect();
        for StagedWrites { decision, stream, writes } in staged {
            let (several, first) = (several(*decision), net.single.len());
            if several {
                put_by.begin(*decision);
            }
            for write in writes {
                if hidden.contains(&(write.table, *stream)) {
                    continue;
                }
                let table = net.tables.entry(write.table).or_default();
                if let Some(before) = table.change_version(*stream, write)? {
                    net.before.push((write.table, before));
                }
                if !table.streams.contains(stream) {
                    table.streams.insert(*stream);
                }
                if several && !put_by.counts(*stream, write) {
                    continue;
                }
                // A transaction of several servers may move a row: its delete is still to come then.
                let write = &match write.op {
                    StoredOp::Insert(row) if several => StoredWrite { op: StoredOp::Put(row), ..*write },
                    _ => *write,
                };
                if !acting.is_empty() && acting.contains(&write.table) {
                    net.add_single(first, *stream, write, shapes)?;
                } else {
                    table.apply(*stream, write, shapes)?;
                }
            }
        }
        let all = net.before.iter_mut().map(|(_, table)| table).chain(net.tables.values_mut());
        all.filter(|table| !table.removed.is_empty()).for_each(TableEffect::cancel_removed);
        Ok(net)
    }

    /// Adds a write to those that are carried out one by one; `first` is where those of its decision and stream begin.
    fn add_single(
        &mut self,
        first: usize,
        stream: SourceTabletId,
        write: &StoredWrite<'a>,
        shapes: &ShapeCache,
    ) -> Result<(), RunError> {
        match (write.op, &mut self.single[first..]) {
            (StoredOp::Delete, [.., (of, put)]) if *of == write.table && put.is_put_beside(write.key.0) => {
                put.keys.insert(write.key.0, RowEffect::Delete);
            }
            _ => self.single.push((write.table, TableEffect::single(stream, write, shapes)?)),
        }
        Ok(())
    }

    /// What is done to each table, in order.
    pub fn in_order(&self) -> impl Iterator<Item = (TableId, &TableEffect<'a>)> {
        let before = self.before.iter().map(|(id, table)| (*id, table));
        before.chain(self.tables.iter().map(|(id, table)| (*id, table)))
    }

    /// The tables and versions whose shapes are not known.
    pub fn unknown(&self, shapes: &ShapeCache) -> Result<Vec<(TableId, u32)>, RunError> {
        let mut unknown = Vec::new();
        let single = self.single.iter().map(|(id, table)| (*id, table));
        for (table, net) in self.in_order().chain(single) {
            let mut known = None;
            let of_effects = net.keys.values().filter_map(|effect| match effect {
                RowEffect::Put(bytes) => Some(version(bytes)),
                RowEffect::Merged(row) | RowEffect::Patch(row) | RowEffect::Moved { row, .. } => Some(Ok(row.version)),
                RowEffect::Delete => None,
            });
            for version in of_effects.chain(net.removed.iter().map(|(_, row)| version(row))) {
                let version = version?;
                if known != Some(version) {
                    known = Some(version);
                    if !shapes.contains_key(&(table, version)) {
                        unknown.push((table, version));
                    }
                }
            }
            // Deletes and truncations fit any version.
            if known.is_none() && !shapes.keys().any(|(known, _)| *known == table) {
                unknown.push((table, 0));
            }
        }
        unknown.sort_unstable();
        unknown.dedup();
        Ok(unknown)
    }
}

/// The version of a stored row, without the rest.
pub fn version(bytes: &[u8]) -> Result<u32, RunError> {
    postcard::take_from_bytes(bytes).map(|(version, _)| version).map_err(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Cell, Column, Row, TableSchema};
    use crate::tablet::format::{Raw, encode_row};
    use crate::tablet::postgres::rows::changes::Changes;
    use crate::tablet::postgres::servers::sharding::Sharding;
    use std::sync::Arc;

    const TABLE: TableId = TableId(1);

    fn shapes() -> ShapeCache {
        let column = |name: &str, key| Column { name: name.into(), type_name: "int8".into(), key };
        let columns = vec![column("id", true), column("a", false), column("b", false)];
        let schema = TableSchema { table: TABLE, name: "public.t".into(), version: 1, columns };
        let columns = ["id", "a", "b"].map(|name| (name.to_owned(), "pg_catalog.int8".to_owned())).into();
        let (quoted, rows) = ("t".to_owned(), "ONLY t".to_owned());
        let (key, equals) = (vec![0], vec![(String::new(), "=".to_owned())]);
        let (exact, sharding) = (vec!["bigint".to_owned(); 3], Sharding::default());
        let (added, retyped) = (Vec::new(), Vec::new());
        let (integer_key, other_unique) = (true, false);
        let (acts, leaves_out, unlogged) = (false, false, false);
        let shape = TableShape {
            reads_others: false,
            schema,
            quoted,
            rows,
            key,
            equals,
            columns,
            exact,
            added,
            retyped,
            loose: Vec::new(),
            integer_key,
            other_unique,
            parted: false,
            acts,
            leaves_out,
            awaited: false,
            unlogged,
            part_of: Vec::new(),
            at_citus: false,
            sharding,
        };
        Arc::new(BTreeMap::from([((TABLE, 1), Arc::new(shape))]))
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

    /// What a run of `stream key row|delete|truncate [from]` comes to, one key a line.
    fn net(several: bool, writes: &[(u32, &str, &[&'static str], Option<&str>)]) -> Vec<String> {
        let stored: Vec<_> = writes
            .iter()
            .map(|(stream, id, cells, from)| (*stream, key(id), row_of(cells), from.map(key), cells.first().copied()))
            .collect();
        let staged: Vec<_> = stored
            .iter()
            .map(|(stream, key, row, from, first)| {
                let op = match *first {
                    Some("delete") => StoredOp::Delete,
                    Some("truncate") => StoredOp::Truncate,
                    _ if row_has_unchanged(row) => StoredOp::Fill { row: Raw(row), from: from.as_deref().map(Raw) },
                    _ => StoredOp::Put(Raw(row)),
                };
                let writes = vec![StoredWrite { table: TABLE, key: Raw(key), op }];
                StagedWrites { decision: 0, stream: SourceTabletId(*stream), writes }
            })
            .collect();
        let shapes = shapes();
        let net = NetEffect::of(&staged, &shapes, (|_| several, &BTreeSet::new()), &mut PutBy::default()).unwrap();
        Changes::of(&net, &shapes, None).unwrap();
        let table = &net.tables[&TABLE];
        let mut told: Vec<String> = table
            .keys
            .iter()
            .map(|(key, effect)| {
                let key = Key(bytes::Bytes::copy_from_slice(key));
                let cells = effect.leaves().unwrap().map_or_else(String::new, |row| {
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
                    RowEffect::Moved { from, .. } => format!("from {:?}", Key(bytes::Bytes::copy_from_slice(from))),
                    RowEffect::Delete => "delete".to_owned(),
                };
                format!("{key:?} {kind} {cells}").trim_end().to_owned()
            })
            .collect();
        told.sort();
        if table.truncated {
            told.insert(0, "truncated".into());
        }
        told
    }

    fn row_has_unchanged(bytes: &[u8]) -> bool {
        row(bytes).unwrap().cells.contains(&CellRef::Unchanged)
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
            // A key that changes: filled from the old one, in the run or at the server.
            (1, "4", &["4", "-", "n"], Some("1")),
            (1, "1", &["delete"], None),
            (1, "5", &["5", "-", "n"], Some("9")),
            (1, "9", &["delete"], None),
        ];
        let expected = ["(1) delete", "(2) put 2 x y", "(4) put 4 c n", "(5) from (9) 5 - n", "(9) delete"];
        assert_eq!(net(false, writes), expected);
    }

    #[test]
    fn a_truncation_empties_what_came_before_it() {
        let writes: &[(u32, &str, &[&str], Option<&str>)] =
            &[(1, "1", &["1", "a", "b"], None), (1, "", &["truncate"], None), (1, "2", &["2", "a", "b"], None)];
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
        let (keys, row) = (["1", "2", "3"].map(key), row_of(&["1", "a", "b"]));
        let (put, insert, delete) = (StoredOp::Put(Raw(&row)), StoredOp::Insert(Raw(&row)), StoredOp::Delete);
        let expected = |several: bool, ops: &[(usize, StoredOp<'_>)]| {
            let writes = ops.iter().map(|&(key, op)| StoredWrite { table: TABLE, key: Raw(&keys[key]), op }).collect();
            let staged = [StagedWrites { decision: 0, stream: SourceTabletId(1), writes }];
            let net =
                NetEffect::of(&staged, &shapes(), (|_| several, &BTreeSet::new()), &mut PutBy::default()).unwrap();
            let table = Changes::of(&net, &shapes(), None).unwrap().tables.remove(0);
            let inserted = table.deletes.iter().chain(&table.puts).flat_map(|rows| rows.inserted.clone());
            (inserted.collect::<Vec<_>>(), table.overlap.is_some())
        };
        assert_eq!(expected(false, &[(2, insert), (0, put), (1, insert), (2, put)]), (vec![false, true, true], false));
        assert_eq!(expected(false, &[(0, insert), (0, delete)]), (vec![true], false));
        assert_eq!(expected(false, &[(0, delete), (0, insert)]), (vec![false], false));
        assert_eq!(expected(false, &[(0, put), (0, insert)]), (vec![false], true));
        assert_eq!(expected(true, &[(0, insert), (1, put), (1, insert)]), (vec![false, false], false));
    }

    #[test]
    fn a_removal_takes_a_row_of_the_run_or_one_of_the_server() {
        let (x, y) = (row_of(&["1", "x", "b"]), row_of(&["1", "y", "b"]));
        let cells = |text: &'static str| [Cell::Text(bytes::Bytes::from_static(text.as_bytes()))];
        let columns = [Column { name: "a".into(), type_name: "text".into(), key: false }];
        let [of_x, of_y] = ["x", "y"].map(|text| Key::of_content("a", &columns, &cells(text)));
        let keys = [of_x.at_place(7, 0), of_x.at_place(8, 0), of_y.at_place(9, 0)].map(|key| key.0);
        let write = |key, op| StoredWrite { table: TABLE, key: Raw(key), op };
        let writes = vec![
            write(&keys[0], StoredOp::Put(Raw(&x))),
            write(&keys[2], StoredOp::Put(Raw(&y))),
            write(&of_x.0, StoredOp::Remove(Raw(&x))),
            write(&of_x.0, StoredOp::Remove(Raw(&x))),
            write(&of_x.0, StoredOp::Remove(Raw(&x))),
            write(&keys[1], StoredOp::Put(Raw(&x))),
        ];
        let staged = [StagedWrites { decision: 0, stream: SourceTabletId(1), writes }];
        let shapes = shapes();
        let net = NetEffect::of(&staged, &shapes, (|_| false, &BTreeSet::new()), &mut PutBy::default()).unwrap();
        let table = &net.tables[&TABLE];
        assert_eq!((table.keys.len(), table.removed.len()), (1, 1), "two of them cancel each other out");
        assert!(table.keys.contains_key(&keys[2][..]));
        let changes = Changes::of(&net, &shapes, None).unwrap();
        assert_eq!((changes.rows(), changes.tables[0].removes[0].count), (2, 1));
    }
}
