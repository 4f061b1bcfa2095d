//! Columns that are too narrow at the server for what the source holds: it says that a value is too long or out of range, and not
//! of which column.

use crate::postgres::Failure;
use crate::tablet::postgres::rows::array::Array;
use crate::tablet::postgres::rows::changes::{Changes, ColumnarRows};
use crate::tablet::postgres::tables::shape::TableShape;

/// What the server says to a text that is too long, and to a number that is out of range.
pub(crate) const TOO_NARROW: [&str; 2] = ["22001", "22003"];

/// The SQL that widens the columns which cannot hold what this run has for them.
pub(crate) fn widened(changes: &Changes) -> String {
    let all = changes.tables.iter().chain(&changes.single);
    let rows = all.flat_map(|table| table.removes.iter().chain(&table.puts).chain(&table.patches));
    let mut sql: Vec<String> = rows.flat_map(of_rows).collect();
    sql.sort_unstable();
    sql.dedup();
    sql.join("\n")
}

/// The places of a table's `varchar(n)` columns, each with its n.
pub(crate) fn length_limits(shape: &TableShape) -> Vec<(usize, usize)> {
    let limit = |exact: &str| exact.strip_prefix("character varying(")?.strip_suffix(')')?.parse().ok();
    shape.exact.iter().enumerate().filter_map(|(place, exact)| Some((place, limit(exact)?))).collect()
}

/// Refuses a text that is too long and ends with a space: the server would cut it without an error.
pub(crate) fn check_length(shape: &TableShape, place: usize, limit: usize, text: &[u8]) -> Result<(), Failure> {
    if text.len() <= limit || !text.ends_with(b" ") || String::from_utf8_lossy(text).chars().count() <= limit {
        return Ok(());
    }
    Err(Failure::new(
        "22001",
        format!("value too long for column {} of type {}", shape.columns[place].0, shape.exact[place]),
    ))
}

pub(crate) fn check_lengths(rows: &ColumnarRows) -> Result<(), Failure> {
    for (place, limit) in length_limits(&rows.shape) {
        let Some((_, texts)) = rows.places().zip(&rows.texts).find(|(given, _)| *given == place) else { continue };
        texts.cells().flatten().try_for_each(|text| check_length(&rows.shape, place, limit, text))?;
    }
    Ok(())
}

fn of_rows(rows: &ColumnarRows) -> impl Iterator<Item = String> {
    let of_column = |(place, texts): (usize, &Array)| {
        let (shape, exact) = (&rows.shape, rows.shape.exact.get(place)?);
        let wider = texts.cells().flatten().find_map(|text| wider(exact, std::str::from_utf8(text).ok()?))?;
        Some(format!("ALTER TABLE {} ALTER COLUMN {} TYPE {wider};", shape.quoted, shape.columns[place].0))
    };
    rows.places().zip(&rows.texts).filter_map(of_column)
}

/// The type that holds a text which this one does not.
fn wider(exact: &str, text: &str) -> Option<&'static str> {
    let (name, precision) = exact.strip_suffix(')').and_then(|exact| exact.split_once('(')).unwrap_or((exact, ""));
    let mut numbers = precision.split(',').map(|number| number.parse::<i64>().ok());
    let (first, second) = (numbers.next().flatten(), numbers.next().flatten());
    let is_beyond = |least: i64, most: i64| text.parse::<i128>().is_ok_and(|n| n < least.into() || n > most.into());
    match name {
        "character varying" if text.chars().count() as i64 > first? => Some("varchar"),
        // Blanks at the end count for nothing.
        "character" if text.trim_end_matches(' ').chars().count() as i64 > first? => Some("text"),
        "smallint" if is_beyond(i16::MIN.into(), i16::MAX.into()) => Some("bigint"),
        "integer" if is_beyond(i32::MIN.into(), i32::MAX.into()) => Some("bigint"),
        "bigint" if is_beyond(i64::MIN, i64::MAX) => Some("numeric"),
        "numeric" => {
            let whole = text.trim_start_matches('-').split('.').next()?.trim_start_matches('0');
            (whole.len() as i64 > first? - second.unwrap_or_default()).then_some("numeric")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::wider;

    #[test]
    fn a_column_that_is_too_narrow_is_widened() {
        assert_eq!(wider("character varying(3)", "äöü"), None);
        assert_eq!(wider("character varying(3)", "äöüß"), Some("varchar"));
        assert_eq!(wider("character(3)", "abc  "), None);
        assert_eq!(wider("smallint", "40000"), Some("bigint"));
        assert_eq!(wider("integer", "40000"), None);
        assert_eq!(wider("numeric(5,2)", "-999.99"), None);
        assert_eq!(wider("numeric(5,2)", "1000"), Some("numeric"));
        assert_eq!((wider("numeric", "1000"), wider("text", "1000")), (None, None));
    }
}
