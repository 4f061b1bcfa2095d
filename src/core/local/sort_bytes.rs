//! Order-preserving byte encodings of values. They determine where rows are stored, so they must
//! never change.

use crate::pg_text::decimal::Decimal;
use smallvec::SmallVec;

pub(super) type SortBytes = SmallVec<[u8; 32]>;

/// Encodes an integer with its length first, so that small numbers are short.
pub(super) fn integer(number: i64) -> SortBytes {
    let unused = if number < 0 { number.leading_ones() } else { number.leading_zeros() } / 8;
    let length = 8 - unused as u8;
    let mut bytes =
        SortBytes::from_slice(&[if number < 0 { 0x7F - length } else { 0x80 + length }]);
    bytes.extend_from_slice(&number.to_be_bytes()[unused as usize..]);
    bytes
}

/// Encodes a decimal number. NaN sorts last, as in PostgreSQL.
pub(super) fn decimal(text: &str) -> SortBytes {
    let number = match (text, Decimal::parse(text)) {
        ("-Infinity", _) => return SortBytes::from_slice(&[1]),
        ("Infinity", _) => return SortBytes::from_slice(&[5]),
        (_, Err(_)) => return SortBytes::from_slice(&[6]),
        (_, Ok(number)) if number.digits.is_empty() => return SortBytes::from_slice(&[3]),
        (_, Ok(number)) => number,
    };
    let mut bytes = SortBytes::from_slice(&[if number.is_negative { 2 } else { 4 }]);
    let magnitude = integer(number.point).into_iter().chain(number.digits.bytes()).chain([1]);
    bytes.extend(magnitude.map(|byte| if number.is_negative { !byte } else { byte }));
    bytes
}

/// Encodes a date or timestamp. For the years 1 to 9999 the text sorts correctly as it is: the `-`
/// of `-infinity` sorts before the digits, and the `i` of `infinity` after them.
pub(super) fn timestamp(text: &str) -> SortBytes {
    text.trim_end_matches("+00").as_bytes().into()
}
