//! Arrays as statement parameters: one parameter contains one column of many rows.

use super::binary;
use super::coalesce::RunError;
use bytes::{BufMut, BytesMut};
use tokio_postgres::types::{IsNull, Kind, ToSql, Type, to_sql_checked};
use untorn_api::tablet::TabletError;

/// An array in the protocol's binary format. The default element type is `text`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Array {
    element_type: Type,
    /// Space for the header, of which only the NULL flag is maintained, followed by the values.
    /// Each value is a 32-bit length and that many bytes. A length of -1 means NULL.
    bytes: Vec<u8>,
    /// The number of values.
    length: u32,
}

/// The size of the array header: dimensions, NULL flag, element type, length and lower bound.
const HEADER_BYTES: usize = 20;
/// The offset of the last byte of the header's NULL flag, which is a big-endian 32-bit integer.
const NULL_FLAG_OFFSET: usize = 7;

impl Default for Array {
    fn default() -> Self {
        Self { element_type: Type::TEXT, bytes: vec![0; HEADER_BYTES], length: 0 }
    }
}

impl Array {
    /// Appends a value that is encoded in the element type's format, or NULL.
    ///
    /// # Errors
    /// The value is too long for PostgreSQL's protocol.
    pub fn push(&mut self, text: Option<&[u8]>) -> Result<(), RunError> {
        match text {
            None => {
                self.bytes.put_i32(-1);
                self.bytes[NULL_FLAG_OFFSET] = 1;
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

    /// Converts an array of text to another element type. Returns `None` if any value cannot be
    /// converted unambiguously.
    #[must_use]
    pub fn convert_to(&self, element_type: Type) -> Option<Self> {
        let mut values = Self { element_type, ..Self::default() };
        values.bytes.reserve(self.bytes.len() + self.length as usize);
        for text in self.cells() {
            let Some(text) = text else {
                values.push(None).ok()?;
                continue;
            };
            // A value may be very large, so it is written in place, and its length afterward.
            values.push(Some(&[])).ok()?;
            let start = values.bytes.len();
            binary::write(&values.element_type, text, &mut values.bytes)?;
            let length = i32::try_from(values.bytes.len() - start).ok()?;
            values.bytes[start - 4..start].copy_from_slice(&length.to_be_bytes());
        }
        Some(values)
    }

    #[must_use]
    pub fn element_type(&self) -> &Type {
        &self.element_type
    }

    /// Iterates over the encoded values, in order.
    pub fn cells(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut rest = &self.bytes[HEADER_BYTES..];
        std::iter::from_fn(move || {
            let (length, tail) = rest.split_first_chunk::<4>()?;
            let length = i32::from_be_bytes(*length);
            let (text, tail) = tail.split_at_checked(usize::try_from(length).unwrap_or(0))?;
            rest = tail;
            Some((length >= 0).then_some(text))
        })
    }

    /// Whether any value is NULL.
    #[must_use]
    pub fn has_null(&self) -> bool {
        self.bytes[NULL_FLAG_OFFSET] == 1
    }

    /// Returns one value, or `None` if it is NULL or out of range. This takes linear time.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        self.cells().nth(index).flatten()
    }
}

impl ToSql for Array {
    /// If the statement expects a scalar, writes the first value.
    fn to_sql(
        &self,
        expected: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        if !matches!(expected.kind(), Kind::Array(_)) {
            let Some(value) = self.get(0) else { return Ok(IsNull::Yes) };
            out.put_slice(value);
            return Ok(IsNull::No);
        }

        // An empty array has no dimensions, and so neither a length nor a lower bound.
        let dimensions = u32::from(self.length > 0);
        // Reserve space for the following data too, so that the buffer of a large message does not
        // double in size.
        out.reserve(self.bytes.len() + self.bytes.len() / 16 + HEADER_BYTES);
        out.put_u32(dimensions);

        // These four bytes are the NULL flag.
        out.put_slice(&self.bytes[4..8]);
        out.put_u32(self.element_type.oid());
        if dimensions > 0 {
            // The only dimension has this length, and the lower bound 1.
            out.put_u32(self.length);
            out.put_u32(1);
            out.put_slice(&self.bytes[HEADER_BYTES..]);
        }
        Ok(IsNull::No)
    }

    fn accepts(ty: &Type) -> bool {
        matches!(ty.kind(), Kind::Array(_) | Kind::Simple)
    }

    to_sql_checked!();
}
