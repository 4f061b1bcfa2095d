//! Values that a server cannot write as text, because that would take more than a gibibyte: a `bytea` takes two characters a byte.
//!
//! There the server ends the stream with an error, at every attempt. So the next connection asks for binary values, which are put into
//! words here. What still cannot be is left out by name, as other changes are that cannot be told; once the replica has gone past it,
//! values are sent as text again.

use super::tuple::ROW_VALUE_BYTES_MAX;
use crate::postgres::{Failure, Sql};
use bytes::{BufMut, Bytes, BytesMut};
use pg_walstream::protocol::{ColumnData, TupleData};
use std::collections::HashMap;
use std::error::Error;
use tokio_postgres::types::{FromSql, IsNull, Kind, ToSql, Type, to_sql_checked};

/// Whether a server gave up because a value, or a row, takes too many bytes as text. It says so in English in every language.
#[must_use]
pub fn is_too_long(failure: &Failure) -> bool {
    let memory = failure.code == "XX000" && failure.message.contains("invalid memory alloc request size");
    memory || failure.code == "54000"
}

/// The types of each relation's columns, as its stream said them.
#[derive(Default)]
pub struct TextConverter {
    types: HashMap<u32, Vec<u32>>,
}

/// A value as it stands, whatever its type.
#[derive(Debug)]
struct BinaryValue(Bytes);

impl ToSql for BinaryValue {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.put_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

impl<'a> FromSql<'a> for BinaryValue {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(Bytes::copy_from_slice(raw)))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl TextConverter {
    /// A relation's columns have these types from here on.
    pub fn learn(&mut self, relation: u32, types: Vec<u32>) {
        self.types.insert(relation, types);
    }

    /// Puts a row's binary values into words, as far as they have any.
    ///
    /// # Errors
    /// The way to the server.
    pub async fn put(&self, sql: &mut Sql, relation: u32, tuple: &mut TupleData) -> Result<(), Failure> {
        let Some(types) = self.types.get(&relation) else { return Ok(()) };
        for (column, &number) in tuple.columns.iter_mut().zip(types).filter(|(column, _)| column.data_type == b'b') {
            let bytes = column.clone().into_bytes();
            let text = match Type::from_oid(number) {
                Some(Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::JSON | Type::XML) => Some(bytes),
                Some(Type::BYTEA) => in_hex(&bytes),
                known if bytes.len() <= ROW_VALUE_BYTES_MAX => {
                    let made = || Type::new(String::new(), number, Kind::Simple, String::new());
                    asked(sql, known.unwrap_or_else(made), BinaryValue(bytes)).await?
                }
                _ => None,
            };
            if let Some(text) = text {
                *column = ColumnData::text_bytes(text);
            }
        }
        Ok(())
    }
}

/// A `bytea` as text; `None` where that is too long.
fn in_hex(bytes: &[u8]) -> Option<Bytes> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    (bytes.len() <= ROW_VALUE_BYTES_MAX).then(|| {
        let mut text = BytesMut::with_capacity(2 + bytes.len() * 2);
        text.put_slice(b"\\x");
        for byte in bytes {
            text.put_slice(&[DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]);
        }
        text.freeze()
    })
}

/// What the server says of a value; `None` where it cannot.
async fn asked(sql: &mut Sql, of: Type, value: BinaryValue) -> Result<Option<Bytes>, Failure> {
    // By the type's own output: a cast to text may be something else.
    let answer = async {
        let statement = sql.prepare_typed("SELECT pg_catalog.format('%s', $1)", &[of]).await?;
        sql.query(&statement, &[&value]).await
    };
    match answer.await {
        Ok(rows) => Ok(rows.first().map(|row| row.get::<_, BinaryValue>(0).0)),
        Err(failure) if failure.code.is_empty() => Err(failure),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_put_into_words() {
        assert_eq!(in_hex(b"\x00\xffa").as_deref(), Some(&b"\\x00ff61"[..]));
        assert_eq!(in_hex(b"").as_deref(), Some(&b"\\x"[..]));
    }

    #[test]
    fn a_server_that_gives_up_is_understood() {
        let failure = |code: &str, message: &str| Failure::new(code, message);
        assert!(is_too_long(&failure("XX000", "invalid memory alloc request size 1080000003")));
        assert!(is_too_long(&failure("54000", "string buffer exceeds maximum allowed length (1073741823 bytes)")));
        assert!(!is_too_long(&failure("XX000", "cache lookup failed for type 7")));
    }
}
