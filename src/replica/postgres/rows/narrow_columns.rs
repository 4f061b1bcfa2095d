//! Finds replica columns that are too narrow for the source's values. The server reports that a
//! value is too long or out of range, but not in which column.
//!
//! Some values cause no error, because the server silently trims or rounds them. `check_values`
//! rejects those before they are sent.

use super::changes::ColumnValues;
use crate::rows::changes::{Changes, ColumnarRows, TableChanges};
use crate::rows::digits::Digits;
use crate::tables::info::TableInfo;
use tokio_postgres::error::SqlState;
use untorn_core::pg_text::array::TextArray;
use untorn_core::pg_text::record;
use untorn_pg_client::Failure;
use untorn_schema::repairs;

/// The SQLSTATEs for a string that is too long, and for a number or a time that is out of range.
pub(crate) const TOO_NARROW: [SqlState; 3] = [
    SqlState::STRING_DATA_RIGHT_TRUNCATION,
    SqlState::NUMERIC_VALUE_OUT_OF_RANGE,
    SqlState::DATETIME_FIELD_OVERFLOW,
];

/// Returns the SQL that widens the columns which cannot store this run's values.
pub(crate) fn widening_sql(changes: &Changes) -> String {
    let all = changes.tables.iter().chain(&changes.row_by_row);
    let rows = all.flat_map(|table| table.removes.iter().chain(&table.puts).chain(&table.patches));
    let mut sql: Vec<String> = rows.flat_map(widening_statements).collect();
    sql.sort_unstable();
    sql.dedup();
    sql.join("\n")
}

/// A limit to which the server would fit a value without an error.
#[derive(Clone, Copy)]
pub(crate) enum SilentLimit {
    /// A `varchar(n)` loses its excess spaces.
    Length(usize),
    /// So does each element of a `varchar(n)[]`.
    ElementLength(usize),
    /// A number or a time is rounded.
    Digits(Digits),
    /// A domain or a composite type has such limits within it.
    Inner,
}

impl SilentLimit {
    /// Returns the limit of the column at `index`, if it has one.
    pub(crate) fn of(info: &TableInfo, index: usize) -> Option<Self> {
        let mut inner = inner_limits(info, index);
        match (inner.next(), inner.next()) {
            (None, _) => Self::of_type(info, info.exact_types.get(index)?),
            (Some(([], length @ Self::Length(_))), None) => Some(length),
            (Some(_), _) => Some(Self::Inner),
        }
    }

    fn of_type(info: &TableInfo, exact_type: &str) -> Option<Self> {
        match exact_type.strip_prefix("character varying(") {
            Some(rest) => match rest.split_once(')')? {
                (length, "") => length.parse().ok().map(Self::Length),
                (length, _) => length.parse().ok().map(Self::ElementLength),
            },
            None if info.follows_source => Digits::of(exact_type).map(Self::Digits),
            None => None,
        }
    }

    /// Rejects a value that its column would change.
    pub(crate) fn check(self, info: &TableInfo, index: usize, text: &[u8]) -> Result<(), Failure> {
        let column = &info.columns[index].name;
        let sql_type = &info.exact_types[index];
        let too_long = || {
            let message = format!("value too long for column {column} of type {sql_type}");
            Failure::new(SqlState::STRING_DATA_RIGHT_TRUNCATION.code(), message)
        };
        match self {
            Self::Length(limit) if loses_spaces(text, limit) => Err(too_long()),
            Self::ElementLength(limit) if element_loses_spaces(text, limit) => Err(too_long()),
            Self::Digits(digits) if !digits.preserves(text) => {
                Err(digits.rejection(column, sql_type))
            }
            Self::Inner => {
                let text = String::from_utf8_lossy(text);
                for (path, limit) in inner_limits(info, index) {
                    for part in parts_at(&text, path) {
                        limit.check(info, index, part.as_bytes())?;
                    }
                }
                Ok(())
            }
            Self::Length(_) | Self::ElementLength(_) | Self::Digits(_) => Ok(()),
        }
    }
}

/// Whether a value is too long for `varchar(limit)` and ends with a space. PostgreSQL cuts excess
/// spaces off without an error.
fn loses_spaces(text: &[u8], limit: usize) -> bool {
    // The limit counts characters. The length in bytes rules out most values more cheaply.
    text.len() > limit
        && text.ends_with(b" ")
        && String::from_utf8_lossy(text).chars().count() > limit
}

/// Like [`loses_spaces`], for the elements of an array.
fn element_loses_spaces(text: &[u8], limit: usize) -> bool {
    // An element with spaces is in quotes, so few arrays must be parsed.
    text.windows(2).any(|pair| pair == b" \"")
        && elements(&String::from_utf8_lossy(text))
            .iter()
            .any(|it| loses_spaces(it.as_bytes(), limit))
}

/// Returns the limits within a column's type, each with its path.
fn inner_limits(info: &TableInfo, index: usize) -> impl Iterator<Item = (&[usize], SilentLimit)> {
    let all = info.inner_limits.get(index).into_iter().flatten();
    all.filter_map(|inner| Some((&*inner.path, SilentLimit::of_type(info, &inner.exact_type)?)))
}

/// Returns the values other than NULL that a path leads to within an array or a composite value.
fn parts_at(text: &str, path: &[usize]) -> Vec<String> {
    let Some((step, rest)) = path.split_first() else { return vec![text.to_owned()] };
    let parts = match step.checked_sub(1) {
        None => elements(text),
        Some(field) => {
            let fields = record::parse(text).unwrap_or_default();
            Vec::from_iter(fields.into_iter().nth(field).flatten())
        }
    };
    parts.iter().flat_map(|part| parts_at(part, rest)).collect()
}

/// Returns an array's elements except NULL, or none if the server will reject its text.
fn elements(text: &str) -> Vec<String> {
    let elements = TextArray::parse(text, usize::MAX).map(|array| array.elements);
    elements.unwrap_or_default().into_iter().flatten().collect()
}

/// Rejects the values that the server would change. Moved rows must be among the puts.
pub(crate) fn check_values(table: &TableChanges) -> Result<(), Failure> {
    table.puts.iter().chain(&table.patches).try_for_each(check_rows)
}

pub(crate) fn check_rows(rows: &ColumnarRows) -> Result<(), Failure> {
    for (index, column) in rows.column_indexes().zip(&rows.columns) {
        if let Some(limit) = SilentLimit::of(&rows.info, index) {
            column
                .text()
                .cells()
                .flatten()
                .try_for_each(|text| limit.check(&rows.info, index, text))?;
        }
    }
    Ok(())
}

/// Returns an ALTER TABLE for each column that cannot store one of these rows' values.
fn widening_statements(rows: &ColumnarRows) -> impl Iterator<Item = String> {
    let widen_column = |(index, column): (usize, &ColumnValues)| {
        let info = &rows.info;
        let exact = rows.info.exact_types.get(index)?;
        let digits = Digits::of_column(info, index);
        let wider = column.text().cells().flatten().find_map(|text| match digits {
            // `type_name` is the same type without its precision and scale.
            Some(digits) if !digits.preserves(text) => Some(&*info.columns[index].type_name),
            _ => wider_type(exact, std::str::from_utf8(text).ok()?),
        })?;
        Some(repairs::widen(&info.quoted, &info.columns[index].name, wider))
    };
    rows.column_indexes().zip(&rows.columns).filter_map(widen_column)
}

/// Returns a wider type if the type `exact` cannot store this value.
fn wider_type(exact: &str, text: &str) -> Option<&'static str> {
    if let Some(element_type) = exact.strip_suffix("[]") {
        let is_too_long = |it: &String| wider_type(element_type, it) == Some("varchar");
        return elements(text).iter().any(is_too_long).then_some("varchar[]");
    }

    // Split a type such as `numeric(5,2)` into its name and its modifiers.
    let (name, precision) =
        exact.strip_suffix(')').and_then(|exact| exact.split_once('(')).unwrap_or((exact, ""));
    let mut numbers = precision.split(',').map(|number| number.parse::<i64>().ok());
    let first = numbers.next().flatten();
    let second = numbers.next().flatten();
    let is_beyond =
        |min: i64, max: i64| text.parse::<i128>().is_ok_and(|n| n < min.into() || n > max.into());
    match name {
        "character varying" if text.chars().count() as i64 > first? => Some("varchar"),
        // Trailing blanks do not count.
        "character" if text.trim_end_matches(' ').chars().count() as i64 > first? => Some("text"),
        "smallint" if is_beyond(i16::MIN.into(), i16::MAX.into()) => Some("bigint"),
        "integer" if is_beyond(i32::MIN.into(), i32::MAX.into()) => Some("bigint"),
        "bigint" if is_beyond(i64::MIN, i64::MAX) => Some("numeric"),
        "numeric" => {
            // Precision minus scale is the number of digits allowed before the decimal point.
            let integer = text.trim_start_matches('-').split('.').next()?.trim_start_matches('0');
            (integer.len() as i64 > first? - second.unwrap_or_default()).then_some("numeric")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{SilentLimit, wider_type};
    use crate::rows::samples;
    use crate::tables::info::InnerLimit;

    #[test]
    fn only_the_fields_with_a_modifier_are_limited() {
        let mut info = samples::info();
        info.follows_source = true;
        let limits = ["0 2 :character varying(3)", "0 3 :numeric(5,1)"];
        info.inner_limits = vec![limits.map(|limit| InnerLimit::parse(limit).unwrap()).into()];
        let fits = |text: &str| {
            SilentLimit::of(&info, 0).unwrap().check(&info, 0, text.as_bytes()).is_ok()
        };
        assert!(fits(r#"{"(\"abc \",\"ab \",1.5)","(1.25,,)"}"#));
        assert!(!fits(r#"{NULL,"(a,\"abc \",)"}"#));
        assert!(!fits(r#"{"(a,b,1.5)","(a,b,1.25)"}"#));
    }

    #[test]
    fn a_column_that_is_too_narrow_is_widened() {
        assert_eq!(wider_type("character varying(3)", "äöü"), None);
        assert_eq!(wider_type("character varying(3)", "äöüß"), Some("varchar"));
        assert_eq!(wider_type("character(3)", "abc  "), None);
        assert_eq!(wider_type("smallint", "40000"), Some("bigint"));
        assert_eq!(wider_type("integer", "40000"), None);
        assert_eq!(wider_type("numeric(5,2)", "-999.99"), None);
        assert_eq!(wider_type("numeric(5,2)", "1000"), Some("numeric"));
        assert_eq!((wider_type("numeric", "1000"), wider_type("text", "1000")), (None, None));
    }
}
