//! The form in which a service's keys reach the replica.

use bytes::Bytes;
use untorn_core::record::Column;

/// How the replica finds the row of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KeyFormat {
    /// The replica stores each key beside its row, as the built-in store does.
    #[default]
    AsSent,
    /// The replica searches the table's key columns, as PostgreSQL does. A key must list them in
    /// the table's order. A table without key columns gets a column for the service's key.
    Columns,
}

/// Returns the column that is added to a table without a key.
pub(super) fn added_column() -> Column {
    Column { name: "untorn_key".to_owned(), type_name: "text".to_owned(), key: true }
}

/// Returns the value of [`added_column`]. Percent-encoding keeps distinct keys distinct, whatever
/// bytes they have.
pub(super) fn added_value(key: &[Bytes]) -> Bytes {
    let mut text = Vec::new();
    for (index, part) in key.iter().enumerate() {
        if index > 0 {
            text.push(b',');
        }
        for &byte in part.iter() {
            if byte.is_ascii_graphic() && byte != b'%' && byte != b',' {
                text.push(byte);
            } else {
                text.extend(format!("%{byte:02X}").bytes());
            }
        }
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_and_binary_bytes_are_escaped() {
        let key = [Bytes::from_static(b"a,b%"), Bytes::new(), Bytes::from_static(b"\0\xff")];
        assert_eq!(added_value(&key), "a%2Cb%25,,%00%FF");
    }
}
