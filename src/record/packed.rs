//! Rows as they are stored, many in one buffer: a reader pays for the cells that it looks at, and allocates nothing for a row.

use super::{Cell, HybridTime, Row};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// As [`Cell`], in the same bytes.
#[derive(Serialize, Deserialize)]
enum CellRef<'a> {
    Null,
    Text(#[serde(serialize_with = "as_bytes")] &'a [u8]),
    Unchanged,
}

fn as_bytes<S: serde::Serializer>(bytes: &&[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// The bytes of a [`Row`] with these cells.
pub fn pack_row<'a>(schema_version: u32, cells: impl ExactSizeIterator<Item = Option<&'a [u8]>>, out: &mut Vec<u8>) {
    // Numbers and bytes always go into a vector.
    let _ = super::codec::payload_behind(&(schema_version, cells.len()), out);
    for cell in cells {
        let _ = super::codec::payload_behind(&cell.map_or(CellRef::Null, CellRef::Text), out);
    }
}

/// The cells of a packed row, `None` for NULL. Bytes that are no row have none.
#[derive(Clone, Debug, Default)]
pub struct PackedCells<'a> {
    pub schema_version: u32,
    left: usize,
    rest: &'a [u8],
}

impl<'a> PackedCells<'a> {
    #[must_use]
    pub fn of(row: &'a [u8]) -> Self {
        let head = postcard::take_from_bytes::<(u32, usize)>(row);
        head.map(|((schema_version, left), rest)| Self { schema_version, left, rest }).unwrap_or_default()
    }

    #[must_use]
    pub fn into_row(self) -> Row {
        let cell = |cell: Option<&[u8]>| cell.map_or(Cell::Null, |text| Cell::Text(Bytes::copy_from_slice(text)));
        Row { schema_version: self.schema_version, cells: self.map(cell).collect() }
    }
}

impl<'a> Iterator for PackedCells<'a> {
    type Item = Option<&'a [u8]>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let (cell, rest) = postcard::take_from_bytes(self.rest).ok()?;
        self.rest = rest;
        Some(match cell {
            CellRef::Text(text) => Some(text),
            CellRef::Null | CellRef::Unchanged => None,
        })
    }
}

impl Row {
    /// See [`pack_row`].
    #[must_use]
    pub fn packed(&self) -> Vec<u8> {
        let mut out = Vec::new();
        pack_row(self.schema_version, self.cells.iter().map(Cell::text), &mut out);
        out
    }
}

impl Cell {
    #[must_use]
    pub fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Text(text) => Some(text),
            Self::Null | Self::Unchanged => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PackedRow<'a> {
    pub key: &'a [u8],
    /// Empty for a delete.
    pub row: &'a [u8],
    /// When it was committed.
    pub time: HybridTime,
}

impl<'a> PackedRow<'a> {
    #[must_use]
    pub fn cells(&self) -> PackedCells<'a> {
        PackedCells::of(self.row)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PackedRows {
    bytes: Vec<u8>,
    /// Where each key and each row ends.
    ends: Vec<(usize, usize, HybridTime)>,
    /// There may be more behind the last key.
    pub more: bool,
}

impl PackedRows {
    #[inline]
    pub fn push(&mut self, PackedRow { key, row, time }: PackedRow<'_>) {
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(row);
        self.ends.push((key_end, self.bytes.len(), time));
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Of all keys and rows.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    #[must_use]
    pub fn get(&self, place: usize) -> Option<PackedRow<'_>> {
        let &(key_end, end, time) = self.ends.get(place)?;
        let start = place.checked_sub(1).map_or(0, |before| self.ends[before].1);
        Some(PackedRow { key: &self.bytes[start..key_end], row: &self.bytes[key_end..end], time })
    }

    #[must_use]
    pub fn last(&self) -> Option<PackedRow<'_>> {
        self.get(self.len().checked_sub(1)?)
    }

    pub fn iter(&self) -> impl Iterator<Item = PackedRow<'_>> {
        (0..self.len()).filter_map(|place| self.get(place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_packed_row_is_a_stored_one(schema_version: u32, cells: Vec<Option<Vec<u8>>>) {
            let cells = cells.into_iter().map(|cell| cell.map_or(Cell::Null, |text| Cell::Text(text.into()))).collect();
            let row = Row { schema_version, cells };
            prop_assert_eq!(row.packed(), postcard::to_stdvec(&row).unwrap());
            prop_assert_eq!(PackedCells::of(&row.packed()).into_row(), row);
        }
    }
}
