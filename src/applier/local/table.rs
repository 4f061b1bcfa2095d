//! A table of either kind, and its rows in the shape of its newest columns.

use crate::local::{LocalError, Reason, Shape, Values};
use crate::record::{Column, Key, PackedCells, TableId, TableSchema};
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub enum AnyTable {
    Local(Arc<Shape>),
    /// Every version of its shape, at least one; the last is how it is now.
    Replicated(Arc<[TableSchema]>),
}

impl AnyTable {
    pub(super) fn replicated(versions: &Arc<[TableSchema]>) -> Option<Self> {
        (!versions.is_empty()).then(|| Self::Replicated(Arc::clone(versions)))
    }

    #[must_use]
    pub fn id(&self) -> TableId {
        match self {
            Self::Local(shape) => shape.id(),
            Self::Replicated(versions) => versions.last().map(|schema| schema.table).unwrap_or_default(),
        }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Local(shape) => &shape.table.name,
            Self::Replicated(versions) => versions.last().map_or("", |schema| &schema.name),
        }
    }

    #[must_use]
    pub fn columns(&self) -> Vec<Column> {
        match self {
            Self::Local(shape) => shape.table.schema().columns,
            Self::Replicated(versions) => versions.last().map(|schema| schema.columns.clone()).unwrap_or_default(),
        }
    }

    /// # Errors
    /// A source brings it.
    pub fn writable(&self) -> Result<&Arc<Shape>, LocalError> {
        match self {
            Self::Local(shape) => Ok(shape),
            Self::Replicated(_) => Err(Reason::Replicated.error(format!(
                "{} is replicated, and only its source changes it: a change here would make the replica differ, and be overwritten; \
                 write at the source, or to a table of one's own",
                self.name()
            ))),
        }
    }

    /// # Errors
    /// These are not the values of the key's columns.
    pub fn key(&self, texts: &[Bytes]) -> Result<Key, LocalError> {
        let columns = match self {
            Self::Local(shape) => return shape.key(texts),
            Self::Replicated(versions) => {
                versions.last().iter().flat_map(|schema| &schema.columns).filter(|column| column.key).count()
            }
        };
        if columns == 0 || columns != texts.len() {
            let name = self.name();
            return Err(Reason::BadRequest
                .error(format!("the key of {name} has {columns} columns, and {} values were given", texts.len())));
        }
        Ok(Key::from_columns(texts.iter().map(|text| &text[..])))
    }

    /// The cells of a packed row. A column that it was written without is NULL, and one that is gone is left out.
    #[inline]
    #[must_use]
    pub fn cells<'a>(&self, row: &'a [u8]) -> SmallVec<[Option<&'a [u8]>; 16]> {
        let cells = PackedCells::of(row);
        match self {
            Self::Replicated(versions) => reshaped(cells, versions, versions.last()),
            Self::Local(_) => cells.collect(),
        }
    }

    /// Hands the cells at these places, which rise, to `with`, each with its number among them.
    #[inline]
    pub fn pick<'a>(&self, row: &'a [u8], places: &[usize], mut with: impl FnMut(usize, Option<&'a [u8]>)) {
        let mut cells = PackedCells::of(row);
        if matches!(self, Self::Replicated(versions) if versions.last().is_some_and(|now| now.version != cells.schema_version))
        {
            let cells = self.cells(row);
            return places
                .iter()
                .enumerate()
                .for_each(|(number, place)| with(number, cells.get(*place).copied().flatten()));
        }
        let mut next = 0;
        for (number, place) in places.iter().enumerate() {
            with(number, cells.nth(place - next).flatten());
            next = place + 1;
        }
    }

    /// As [`Self::cells`].
    #[must_use]
    pub fn values(&self, row: &[u8]) -> Values {
        self.cells(row).into_iter().map(|cell| cell.map(Bytes::copy_from_slice)).collect()
    }
}

/// The cells in the shape that is `wanted`, by the names of the columns.
#[inline]
pub(super) fn reshaped<'a>(
    cells: PackedCells<'a>,
    versions: &[TableSchema],
    wanted: Option<&TableSchema>,
) -> SmallVec<[Option<&'a [u8]>; 16]> {
    let (version, cells) = (cells.schema_version, cells.collect::<SmallVec<[_; 16]>>());
    let Some(wanted) = wanted.filter(|wanted| wanted.version != version) else { return cells };
    let written = versions.iter().find(|shape| shape.version == version).unwrap_or(wanted);
    let place = |column: &Column| written.columns.iter().position(|written| written.name == column.name);
    wanted.columns.iter().map(|column| *cells.get(place(column)?)?).collect()
}
