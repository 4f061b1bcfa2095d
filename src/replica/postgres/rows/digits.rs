//! Rejects values that a column would silently round or pad. This applies only if the replica
//! follows the sources' schemas.
//!
//! A source can allow more digits after the decimal point without a rewrite, and its rows may
//! arrive before that definition. The rejection makes the follower widen the column first, so the
//! existing rows stay exact and need no copy.

use crate::tables::info::TableInfo;
use tokio_postgres::error::SqlState;
use untorn_pg_client::Failure;

/// The digits that a column stores after the decimal point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Digits {
    /// A `numeric` has exactly this many.
    Scale(usize),
    /// A time or an interval has at most this many.
    Precision(usize),
}

impl Digits {
    /// Parses the output of `format_type`. Arrays, negative scales and intervals with units are not
    /// checked.
    pub(crate) fn of(sql_type: &str) -> Option<Self> {
        let (name, rest) = sql_type.split_once('(')?;
        let (modifiers, suffix) = rest.split_once(')')?;
        match (name, suffix) {
            ("numeric", "") => modifiers.split_once(',')?.1.parse().ok().map(Self::Scale),
            ("interval", "") | ("time" | "timestamp", " with time zone" | " without time zone") => {
                // Six digits are PostgreSQL's maximum, so such a column never rounds.
                modifiers.parse().ok().filter(|digits| *digits < 6).map(Self::Precision)
            }
            _ => None,
        }
    }

    /// Returns the checked digits of a table's column.
    pub(crate) fn of_column(info: &TableInfo, index: usize) -> Option<Self> {
        if !info.follows_source {
            return None;
        }
        Self::of(info.exact_types.get(index)?)
    }

    /// Whether the column would store this value with the same digits.
    pub(crate) fn preserves(self, text: &[u8]) -> bool {
        let fraction = text.iter().skip_while(|byte| **byte != b'.').skip(1);
        let count = fraction.take_while(|byte| byte.is_ascii_digit()).count();
        match self {
            Self::Scale(scale) => count == scale || text == b"NaN",
            Self::Precision(precision) => count <= precision,
        }
    }

    /// Returns the error for a value that the column would change. It has the SQLSTATE of an
    /// overflow, so that it is handled like any other column that is too narrow.
    pub(crate) fn rejection(self, column: &str, sql_type: &str) -> Failure {
        let state = match self {
            Self::Scale(_) => SqlState::NUMERIC_VALUE_OUT_OF_RANGE,
            Self::Precision(_) => SqlState::DATETIME_FIELD_OVERFLOW,
        };
        let message = format!("column {column} of type {sql_type} would change a value's digits");
        Failure::new(state.code(), message)
    }

    /// Returns the SQL condition that a column of this type would change a value.
    pub(crate) fn changes_sql(self, value: &str, sql_type: &str) -> String {
        match self {
            Self::Scale(scale) => format!("pg_catalog.scale({value}) <> {scale}"),
            Self::Precision(_) => format!("{value} <> {value}::{sql_type}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Digits;

    #[test]
    fn only_values_that_keep_their_text_are_accepted() {
        for (sql_type, kept, changed) in [
            ("numeric(5,2)", "-1.50", "1.5"),
            ("numeric(5,0)", "NaN", "1.0"),
            (
                "timestamp(1) with time zone",
                "0001-01-01 10:00:00.5+00 BC",
                "2020-01-01 10:00:00.25+00",
            ),
            ("time(0) without time zone", "10:00:00", "10:00:00.5"),
            ("interval(2)", "1 day", "1 day -00:00:00.125"),
        ] {
            let digits = Digits::of(sql_type).unwrap();
            assert!(digits.preserves(kept.as_bytes()), "{kept}");
            assert!(!digits.preserves(changed.as_bytes()), "{changed}");
        }
        for unchecked in ["numeric", "numeric(5,-2)", "numeric(5,2)[]", "interval second(1)"] {
            assert_eq!(Digits::of(unchecked), None);
        }
    }
}
