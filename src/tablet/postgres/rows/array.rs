//! Arrays as statements take them: a column of many rows in one parameter.

use super::binary;
use super::coalesce::RunError;
use crate::tablet::TabletError;
use bytes::BufMut;
use bytes::BytesMut;
use tokio_postgres::types::{IsNull, Kind, ToSql, Type, to_sql_checked};

/// An array in the protocol's binary form; of texts, unless it is said otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Array {
    of: Type,
    bytes: Vec<u8>,
    length: u32,
}

/// Where the array's header ends: dimensions, NULLs, element type, length, lower bound.
const HEADER: usize = 20;

impl Default for Array {
    fn default() -> Self {
        Self { of: Type::TEXT, bytes: vec![0; HEADER], length: 0 }
    }
}

impl Array {
    /// Adds a value as its type is written, or NULL.
    ///
    /// # Errors
    /// It is longer than PostgreSQL's protocol can say.
    pub fn push(&mut self, text: Option<&[u8]>) -> Result<(), RunError> {
        match text {
            None => {
                self.bytes.put_i32(-1);
                self.bytes[7] = 1;
            }
            Some(text) => {
                let length = i32::try_from(text.len()).map_err(|_| {
                    RunError::Tablet(TabletError::Refused(
                        format!("a value of {} bytes is too long", text.len()).into(),
                    ))
                })?;
                self.bytes.put_i32(length);
                self.bytes.put_slice(text);
            }
        }
        self.length += 1;
        Ok(())
    }

    /// These texts as values of another type; `None` where one of them has no clear reading.
    #[must_use]
    pub fn read_as(&self, of: Type) -> Option<Self> {
        let (mut values, mut value) = (Self { of, ..Self::default() }, Vec::new());
        values.bytes.reserve(self.bytes.len());
        for text in self.cells() {
            value.clear();
            if let Some(text) = text {
                binary::write(&values.of, text, &mut value)?;
            }
            values.push(text.map(|_| &value[..])).ok()?;
        }
        Some(values)
    }

    /// What its values are.
    #[must_use]
    pub fn of(&self) -> &Type {
        &self.of
    }

    /// What it holds, in order, each as its type is written.
    pub fn cells(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut rest = &self.bytes[HEADER..];
        std::iter::from_fn(move || {
            let (length, tail) = rest.split_first_chunk::<4>()?;
            let length = i32::from_be_bytes(*length);
            let (text, tail) = tail.split_at_checked(usize::try_from(length).unwrap_or(0))?;
            rest = tail;
            Some((length >= 0).then_some(text))
        })
    }

    /// Whether one of them is NULL.
    #[must_use]
    pub fn has_null(&self) -> bool {
        self.bytes[7] == 1
    }

    /// One of them; for the rare row that is looked at again.
    #[must_use]
    pub fn get(&self, number: usize) -> Option<&[u8]> {
        self.cells().nth(number).flatten()
    }
}

impl ToSql for Array {
    /// Where a statement asks for one value it is the first.
    fn to_sql(&self, wanted: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        if !matches!(wanted.kind(), Kind::Array(_)) {
            let Some(value) = self.get(0) else { return Ok(IsNull::Yes) };
            out.put_slice(value);
            return Ok(IsNull::No);
        }
        let dimensions = u32::from(self.length > 0);
        // And for what follows it, which would make a large message grow to twice its size.
        out.reserve(self.bytes.len() + self.bytes.len() / 16 + HEADER);
        out.put_u32(dimensions);
        out.put_slice(&self.bytes[4..8]);
        out.put_u32(self.of.oid());
        if dimensions > 0 {
            out.put_u32(self.length);
            out.put_u32(1);
            out.put_slice(&self.bytes[HEADER..]);
        }
        Ok(IsNull::No)
    }

    fn accepts(of: &Type) -> bool {
        matches!(of.kind(), Kind::Array(_) | Kind::Simple)
    }

    to_sql_checked!();
}
