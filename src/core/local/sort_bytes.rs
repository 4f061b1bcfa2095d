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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_encodings_never_change() {
        assert_eq!(integer(0)[..], [0x80]);
        assert_eq!(integer(256)[..], [0x82, 1, 0]);
        assert_eq!(integer(-2)[..], [0x7E, 0xFE]);
        assert_eq!(decimal("1.5")[..], [4, 0x81, 1, b'1', b'5', 1]);
        assert_eq!(decimal("-1.5")[..], [2, 0x7E, 0xFE, !b'1', !b'5', 0xFE]);
        assert_eq!(&timestamp("2000-01-01 00:00:00+00")[..], b"2000-01-01 00:00:00");
    }

    #[test]
    fn decimals_and_timestamps_sort_as_in_postgresql() {
        let numbers = "-Infinity -10 -1.51 -1.5 -0.01 0 1e-05 0.1 1.5 1.51 9 10 1e+15 Infinity NaN";
        assert!(numbers.split(' ').map(decimal).is_sorted_by(|a, b| a < b));
        let times = [
            "-infinity",
            "0001-01-01 00:00:00+00",
            "0001-01-01 00:00:00.000001+00",
            "9999-12-31 23:59:59+00",
            "infinity",
        ];
        assert!(times.map(timestamp).is_sorted_by(|a, b| a < b));
    }

    proptest! {
        #[test]
        fn integers_keep_their_order(a: i64, b: i64, shifts in [0..64_u32, 0..64]) {
            let (a, b) = (a >> shifts[0], b >> shifts[1]);
            prop_assert_eq!(integer(a).cmp(&integer(b)), a.cmp(&b));
        }
    }
}
