//! Columns of pgoutput as rows, keys and writes.

use crate::limits::KEY_BYTES_MAX;
use crate::problem::Problem;
use crate::record::{Cell, Key, Row, TableSchema, WriteOp};
use bytes::Bytes;
use pg_walstream::protocol::{ColumnData, TupleData};

/// What the updates and deletes of a published table carry of the old row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaIdentity {
    /// The key columns, where the key changed.
    Key,
    Full,
    /// Nothing that tells which row it was: the publisher refuses updates and deletes, or see [`Shape::unreadable`].
    Nothing,
}

/// The longest value that is sure to have a text: of a `bytea`, two characters a byte and a little more fit into a gibibyte.
pub const ROW_VALUE_BYTES_MAX: usize = (1 << 29) - 16;

/// Bytes of a key that is too long which are told.
const KEY_BYTES_TOLD: usize = 40;

/// Why a change cannot be told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnreadableChange {
    pub cause: Problem,
    /// It is one row's own doing: once that is mended, a copy of the table says all.
    pub is_of_row: bool,
}

impl UnreadableChange {
    fn of_row(cause: String) -> Self {
        Self { cause: cause.into(), is_of_row: true }
    }
}

impl From<String> for UnreadableChange {
    fn from(cause: String) -> Self {
        Self { cause: cause.into(), is_of_row: false }
    }
}

impl From<&str> for UnreadableChange {
    fn from(cause: &str) -> Self {
        cause.to_owned().into()
    }
}

/// What becomes of a key.
type KeyedOp = (Key, WriteOp);

/// A table as its stream sends it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shape {
    /// The log's numbers and the columns.
    pub schema: TableSchema,
    /// What identifies a row.
    pub identity: ReplicaIdentity,
    /// Why updates and deletes that come cannot be followed, and what mends that.
    pub unreadable: Option<Problem>,
}

impl Shape {
    /// Whether rows have no key of their own and are given one.
    #[must_use]
    pub fn keyless(&self) -> bool {
        !self.schema.columns.iter().any(|column| column.key)
    }

    /// The writes of an INSERT. `place` tells identical rows apart, where a row has no key: see [`Key::at_place`].
    ///
    /// # Errors
    /// What does not fit the table's columns.
    pub fn insert(&self, tuple: TupleData, stream: &str, place: (u64, u64)) -> Result<KeyedOp, UnreadableChange> {
        let cells = self.cells(tuple, None)?;
        let key = self.row_key(&cells, stream, place)?;
        let row = Row { schema_version: self.schema.version, cells };
        Ok((key, WriteOp::Put { row, fill_from: None, is_insert: !self.keyless() }))
    }

    /// The key of a row, its own or an invented one.
    fn row_key(&self, cells: &[Cell], stream: &str, (place, nth): (u64, u64)) -> Result<Key, UnreadableChange> {
        if self.keyless() { Ok(self.content(cells, stream).at_place(place, nth)) } else { self.key(cells) }
    }

    fn content(&self, cells: &[Cell], stream: &str) -> Key {
        Key::of_content(stream, &self.schema.columns, cells)
    }

    /// Whether old rows are sent whole, where nothing else tells which one is meant.
    fn check_old_rows(&self) -> Result<(), UnreadableChange> {
        match (self.identity, &self.unreadable) {
            (ReplicaIdentity::Full, _) => Ok(()),
            (_, Some(unreadable)) => {
                let message = format!("nothing tells which row an UPDATE or DELETE means: {}", unreadable.message);
                Err(UnreadableChange { cause: unreadable.clone().with_message(message), is_of_row: false })
            }
            (_, None) => Err("an UPDATE or DELETE of a table without a key, which does not carry the old row".into()),
        }
    }

    /// The end of one row without a key that holds this.
    fn remove(&self, old: Vec<Cell>, stream: &str) -> Result<KeyedOp, UnreadableChange> {
        self.check_old_rows()?;
        let key = self.content(&old, stream);
        Ok((key, WriteOp::Remove(Row { schema_version: self.schema.version, cells: old })))
    }

    /// The writes of an UPDATE: the old key and its end, when the key has changed; the new key and its Put. A row without a key
    /// is another afterwards: one of its old content goes.
    ///
    /// # Errors
    /// What does not fit the table's columns.
    pub fn update(
        &self,
        old: Option<TupleData>,
        new: TupleData,
        stream: &str,
        place: (u64, u64),
    ) -> Result<(Option<KeyedOp>, Key, WriteOp), UnreadableChange> {
        if self.keyless() {
            self.check_old_rows()?;
            let old =
                self.cells(old.ok_or("an UPDATE of a table without a key, which does not carry the old row")?, None)?;
            let cells = self.cells(new, Some(&old))?;
            let key = self.row_key(&cells, stream, place)?;
            return Ok((Some(self.remove(old, stream)?), key, self.put(cells, None)));
        }
        let old = old.map(|tuple| self.cells(tuple, None)).transpose()?;
        let old_key = old.as_deref().map(|cells| self.key(cells)).transpose()?;
        let cells = self.cells(new, old.as_deref())?;
        let key = self.key(&cells)?;
        let old_key = old_key.filter(|old_key| *old_key != key);
        let fill_from = old_key.clone().filter(|_| cells.contains(&Cell::Unchanged));
        let op = self.put(cells, fill_from);
        Ok((old_key.map(|old| (old, WriteOp::Delete)), key, op))
    }

    /// The writes of a DELETE.
    ///
    /// # Errors
    /// What does not fit the table's columns.
    pub fn delete(&self, old: TupleData, stream: &str) -> Result<KeyedOp, UnreadableChange> {
        let cells = self.cells(old, None)?;
        if self.keyless() { self.remove(cells, stream) } else { Ok((self.key(&cells)?, WriteOp::Delete)) }
    }

    /// The key and row of a line of a copy, by its number. Another attempt's rows replace this one's, so the number is
    /// enough to tell rows without a key apart.
    ///
    /// # Errors
    /// What does not fit the table's columns.
    pub fn copied(&self, cells: Vec<Cell>, stream: &str, number: u64) -> Result<(Key, Row), UnreadableChange> {
        if cells.len() != self.schema.columns.len() {
            return Err(format!("{} columns where the table has {}", cells.len(), self.schema.columns.len()).into());
        }
        let key = self.row_key(&cells, stream, (0, number))?;
        Ok((key, Row { schema_version: self.schema.version, cells }))
    }

    fn put(&self, cells: Vec<Cell>, fill_from: Option<Key>) -> WriteOp {
        WriteOp::Put { row: Row { schema_version: self.schema.version, cells }, fill_from, is_insert: false }
    }

    /// The cells of a tuple. What was not sent is taken from the old row where that has it: all of it under identity
    /// FULL, else the key columns (which are sent whenever the key is too long to stay in its row).
    fn cells(&self, tuple: TupleData, old: Option<&[Cell]>) -> Result<Vec<Cell>, UnreadableChange> {
        let columns = &self.schema.columns;
        if tuple.columns.len() != columns.len() {
            return Err(format!("{} columns where the table has {}", tuple.columns.len(), columns.len()).into());
        }
        if let Some(place) = tuple.columns.iter().position(|column| column.data_type == b'b') {
            return Err(UnreadableChange::of_row(no_text(self, &tuple, place)));
        }
        let cell = |(index, data): (usize, ColumnData)| match data.data_type {
            b'n' => Ok(Cell::Null),
            b't' => Ok(Cell::Text(data.into_bytes())),
            b'u' => {
                let known = self.identity == ReplicaIdentity::Full || columns[index].key;
                Ok(old.filter(|_| known).map_or(Cell::Unchanged, |old| old[index].clone()))
            }
            other => Err(format!("column {:?} came in the unknown form {other}", columns[index].name).into()),
        };
        tuple.columns.into_iter().enumerate().map(cell).collect()
    }

    fn key(&self, cells: &[Cell]) -> Result<Key, UnreadableChange> {
        let columns = self.schema.columns.iter().zip(cells).filter(|(column, _)| column.key);
        let texts = columns.map(|(column, cell)| match cell {
            Cell::Text(text) => Ok(text),
            Cell::Null => Err(UnreadableChange::from(format!("the key column {:?} is NULL", column.name))),
            Cell::Unchanged => Err(format!("the key column {:?} was not sent", column.name).into()),
        });
        let texts: Vec<&Bytes> = texts.collect::<Result<_, _>>()?;
        let key = Key::from_columns(texts.iter().map(|text| &text[..]));
        if key.0.len() > KEY_BYTES_MAX {
            let begin = texts.first().map(|text| String::from_utf8_lossy(&text[..text.len().min(KEY_BYTES_TOLD)]));
            return Err(UnreadableChange::of_row(format!(
                "the key of the row ({}…) takes {} bytes, and the limit is {KEY_BYTES_MAX}: shorten it",
                begin.unwrap_or_default(),
                key.0.len()
            )));
        }
        Ok(key)
    }
}

/// What is said of a row with a value that has no text.
fn no_text(shape: &Shape, tuple: &TupleData, place: usize) -> String {
    let key = shape.schema.columns.iter().zip(&tuple.columns).filter(|(column, _)| column.key);
    let key = key.map(|(_, value)| String::from_utf8_lossy(&value.clone().into_bytes()).chars().take(40).collect());
    let key: Vec<String> = key.collect();
    let column = shape.schema.columns.get(place).map_or("", |column| &column.name);
    let bytes = tuple.columns.get(place).map_or(0, |value| value.clone().into_bytes().len());
    format!(
        "column {column:?} of the row ({}) takes {bytes} bytes, which PostgreSQL cannot write as text (the limit is \
         {ROW_VALUE_BYTES_MAX}): delete the row at the source, or make the value shorter",
        key.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Column, TableId};

    fn shape(identity: ReplicaIdentity) -> Shape {
        let column = |name: &str, key| Column { name: name.into(), type_name: "text".into(), key };
        let columns = vec![column("id", true), column("body", false), column("note", false)];
        Shape {
            schema: TableSchema { table: TableId(1), name: "public.t".into(), version: 4, columns },
            identity,
            unreadable: None,
        }
    }

    /// `-` is NULL, `~` unchanged, everything else its text.
    fn tuple(cells: [&str; 3]) -> TupleData {
        let column = |cell: &&str| match *cell {
            "-" => ColumnData::null(),
            "~" => ColumnData::unchanged(),
            text => ColumnData::text(text.as_bytes().to_vec()),
        };
        TupleData::new(cells.iter().map(column).collect())
    }

    fn key(text: &str) -> Key {
        Key::from_columns([text.as_bytes()])
    }

    fn cells(op: &WriteOp) -> String {
        let WriteOp::Put { row, .. } = op else { panic!("{op:?}") };
        assert_eq!(row.schema_version, 4);
        let cell = |cell: &Cell| match cell {
            Cell::Null => "-".to_owned(),
            Cell::Unchanged => "~".to_owned(),
            Cell::Text(text) => String::from_utf8_lossy(text).into_owned(),
        };
        row.cells.iter().map(cell).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn an_update_that_keeps_its_key_is_one_put() {
        let (old, at, op) = shape(ReplicaIdentity::Key).update(None, tuple(["1", "~", "-"]), "a", (7, 0)).unwrap();
        assert_eq!((old, at, cells(&op)), (None, key("1"), "1 ~ -".into()));
    }

    #[test]
    fn a_changed_key_deletes_the_old_one_and_fills_from_it() {
        let (old, at, op) = shape(ReplicaIdentity::Key)
            .update(Some(tuple(["1", "-", "-"])), tuple(["2", "~", "n"]), "a", (7, 0))
            .unwrap();
        assert_eq!((old, at, cells(&op)), (Some((key("1"), WriteOp::Delete)), key("2"), "2 ~ n".into()));
        assert!(matches!(op, WriteOp::Put { fill_from: Some(from), .. } if from == key("1")));
    }

    #[test]
    fn a_changed_key_without_unchanged_cells_fills_from_nowhere() {
        let (old, _, op) = shape(ReplicaIdentity::Key)
            .update(Some(tuple(["1", "-", "-"])), tuple(["2", "b", "n"]), "a", (7, 0))
            .unwrap();
        assert_eq!(old, Some((key("1"), WriteOp::Delete)));
        assert!(matches!(op, WriteOp::Put { fill_from: None, .. }));
    }

    #[test]
    fn a_long_key_that_did_not_change_is_taken_from_the_old_one() {
        let (old, at, op) = shape(ReplicaIdentity::Key)
            .update(Some(tuple(["1", "-", "-"])), tuple(["~", "b", "~"]), "a", (7, 0))
            .unwrap();
        assert_eq!((old, at, cells(&op)), (None, key("1"), "1 b ~".into()), "NULLs of the old key are no values");
    }

    #[test]
    fn identity_full_fills_everything_from_the_old_row() {
        let shape = shape(ReplicaIdentity::Full);
        let (old, at, op) = shape.update(Some(tuple(["1", "b", "-"])), tuple(["1", "~", "~"]), "a", (7, 0)).unwrap();
        assert_eq!((old, at, cells(&op)), (None, key("1"), "1 b -".into()));
        assert_eq!(shape.delete(tuple(["1", "b", "-"]), "a").unwrap(), (key("1"), WriteOp::Delete));
    }

    #[test]
    fn what_does_not_fit_is_an_error() {
        let shape = shape(ReplicaIdentity::Key);
        assert!(shape.delete(TupleData::new(vec![]), "a").unwrap_err().cause.message.contains("0 columns"));
        assert!(shape.delete(tuple(["-", "b", "c"]), "a").unwrap_err().cause.message.contains("NULL"));
        assert!(
            shape.update(None, tuple(["~", "b", "c"]), "a", (7, 0)).unwrap_err().cause.message.contains("not sent")
        );
        let binary = TupleData::new(vec![ColumnData::binary(vec![1]), ColumnData::null(), ColumnData::null()]);
        assert!(shape.delete(binary, "a").unwrap_err().cause.message.contains("as text"));
    }
}
