//! Handles values whose text form would exceed the server's limit of 1 GiB. A `bytea` takes two
//! characters per byte.
//!
//! Such a value makes the stream fail on every attempt. The next connection therefore requests
//! binary values, which are converted to text here. A value that still cannot be converted is
//! reported and omitted like other unreplicable changes. Once the replica has passed it, values are
//! requested as text again.

use super::tuple::ROW_VALUE_BYTES_MAX;
use bytes::{BufMut, Bytes, BytesMut};
use pg_walstream::protocol::{ColumnData, TupleData};
use std::collections::HashMap;
use std::error::Error;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, IsNull, Kind, ToSql, Type, to_sql_checked};
use untorn_pg_client::{Failure, Sql};

/// Whether the server failed because a value or row is too large as text. The message that is
/// matched is never translated.
#[must_use]
pub fn is_too_long(failure: &Failure) -> bool {
    let memory = failure.code == SqlState::INTERNAL_ERROR.code()
        && failure.message.contains("invalid memory alloc request size");
    memory || failure.code == SqlState::PROGRAM_LIMIT_EXCEEDED.code()
}

/// Converts binary values to text, using the column types that the stream reported for each
/// relation.
#[derive(Default)]
pub struct TextConverter {
    /// The OIDs of the columns' types, by the relation's OID.
    types: HashMap<u32, Vec<u32>>,
}

/// The raw bytes of a value of any type.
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
    /// Sets a relation's column types from now on.
    pub fn set_types(&mut self, relation: u32, types: Vec<u32>) {
        self.types.insert(relation, types);
    }

    /// Converts a row's binary values to text where possible.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn convert(
        &self,
        sql: &mut Sql,
        relation: u32,
        tuple: &mut TupleData,
    ) -> Result<(), Failure> {
        let Some(types) = self.types.get(&relation) else { return Ok(()) };
        for (column, &oid) in tuple.columns.iter_mut().zip(types) {
            // Skip values that are NULL, unchanged or already text. A canceled call thus continues
            // where it stopped.
            if column.data_type != b'b' {
                continue;
            }
            let bytes = column.clone().into_bytes();
            let text = match Type::from_oid(oid) {
                // The binary format of these types is their text.
                Some(
                    Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::JSON | Type::XML,
                ) => Some(bytes),
                Some(Type::BYTEA) => to_hex(&bytes),
                known if bytes.len() <= ROW_VALUE_BYTES_MAX => {
                    let custom_type = || Type::new(String::new(), oid, Kind::Simple, String::new());
                    convert_on_server(sql, known.unwrap_or_else(custom_type), BinaryValue(bytes))
                        .await?
                }
                _ => None,
            };

            // A value that stays binary is later reported as unreplicable.
            if let Some(text) = text {
                *column = ColumnData::text_bytes(text);
            }
        }
        Ok(())
    }
}

/// Formats a `bytea` as text. Returns `None` if it is too long.
fn to_hex(bytes: &[u8]) -> Option<Bytes> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    if bytes.len() > ROW_VALUE_BYTES_MAX {
        return None;
    }

    let mut text = BytesMut::with_capacity(2 + bytes.len() * 2);
    text.put_slice(b"\\x");
    for byte in bytes {
        text.put_slice(&[DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]);
    }
    Some(text.freeze())
}

/// Has the server convert a value to text. Returns `None` if it cannot.
async fn convert_on_server(
    sql: &mut Sql,
    value_type: Type,
    value: BinaryValue,
) -> Result<Option<Bytes>, Failure> {
    // `format` calls the type's output function. A cast to text may give a different result.
    let result = async {
        let statement =
            sql.prepare_typed("SELECT pg_catalog.format('%s', $1) AS value", &[value_type]).await?;
        sql.query(&statement, &[&value]).await
    };
    match result.await {
        Ok(rows) => Ok(rows.first().map(|row| row.get::<_, BinaryValue>("value").0)),
        // A failure without an SQLSTATE concerns the connection, not the value.
        Err(failure) if failure.code.is_empty() => Err(failure),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytea_is_converted_to_hex() {
        assert_eq!(to_hex(b"\x00\xffa").as_deref(), Some(&b"\\x00ff61"[..]));
        assert_eq!(to_hex(b"").as_deref(), Some(&b"\\x"[..]));
    }

    #[test]
    fn too_long_errors_are_recognized() {
        let failure = |code: &str, message: &str| Failure::new(code, message);
        assert!(is_too_long(&failure(
            SqlState::INTERNAL_ERROR.code(),
            "invalid memory alloc request size 1080000003"
        )));
        assert!(is_too_long(&failure(
            SqlState::PROGRAM_LIMIT_EXCEEDED.code(),
            "string buffer exceeds maximum allowed length (1073741823 bytes)"
        )));
        assert!(!is_too_long(&failure(
            SqlState::INTERNAL_ERROR.code(),
            "cache lookup failed for type 7"
        )));
    }
}
