//! `to_char` of timestamps.

use super::Body::{Refused, Strict};
use super::time::date_field;
use super::{Call, Entry, ok};
use crate::console::error::Result;
use crate::console::sql::errors::refuse;
use crate::console::sql::types::Value;
use crate::pg_text::calendar::{DAY, HOUR, MINUTE, SECOND, is_infinite, print_offset};

pub(super) const ENTRIES: &[Entry] = &[
    ("to_char", "timestamp,text>text timestamptz,text>text", Strict(to_char)),
    ("to_char", "interval,text>text numeric,text>text int4,text>text int8,text>text float8,text>text", Refused),
];

const MONTHS: &str = "January February March April May June July August September October November December";
const DAYS: &str = "Sunday Monday Tuesday Wednesday Thursday Friday Saturday";
/// Letters of the longest of these names.
const NAME_WIDTH: usize = 9;

/// All of PostgreSQL's patterns, each before those that it begins with. So one that is not known here is not taken for others.
const PATTERNS: &str = "A.D. A.M. AD AM B.C. BC CC DAY DDD DD DY D FF1 FF2 FF3 FF4 FF5 FF6 FX HH24 HH12 HH IDDD ID IW IYYY IYY IY I J \
    MI MM MONTH MON MS OF P.M. PM Q RM SSSSS SSSS SS TM TZH TZM TZ US WW W Y,YYY YYYY YYY YY Y";

enum Field {
    /// With the digits that it is filled to.
    Number(i64, usize),
    /// With the letters that it is filled to.
    Name(&'static str, usize),
    Text(String),
}

fn field(pattern: &str, local: i64, east: i64) -> Option<Field> {
    let (date, clock) = (|unit| date_field(unit, local.div_euclid(DAY)), local.rem_euclid(DAY));
    let name = |names: &'static str, place: i64| names.split(' ').nth(place as usize);
    let year = |unit| date(unit).filter(|year| *year > 0);
    Some(match pattern {
        "YYYY" => Field::Number(year("year")?, 4),
        "YY" => Field::Number(year("year")? % 100, 2),
        "IYYY" => Field::Number(year("isoyear")?, 4),
        "Q" => Field::Number(date("quarter")?, 1),
        "MM" => Field::Number(date("month")?, 2),
        "MONTH" => Field::Name(name(MONTHS, date("month")? - 1)?, NAME_WIDTH),
        "MON" => Field::Name(&name(MONTHS, date("month")? - 1)?[..3], 3),
        "IW" => Field::Number(date("week")?, 2),
        "WW" => Field::Number((date("doy")? + 6) / 7, 2),
        "DDD" => Field::Number(date("doy")?, 3),
        "DD" => Field::Number(date("day")?, 2),
        "D" => Field::Number(date("dow")? + 1, 1),
        "ID" => Field::Number(date("isodow")?, 1),
        "DAY" => Field::Name(name(DAYS, date("dow")?)?, NAME_WIDTH),
        "DY" => Field::Name(&name(DAYS, date("dow")?)?[..3], 3),
        "HH24" => Field::Number(clock / HOUR, 2),
        "HH" | "HH12" => Field::Number((clock / HOUR + 11) % 12 + 1, 2),
        "AM" | "PM" => Field::Name(if clock < 12 * HOUR { "AM" } else { "PM" }, 2),
        "MI" => Field::Number(clock % HOUR / MINUTE, 2),
        "SS" => Field::Number(clock % MINUTE / SECOND, 2),
        "MS" => Field::Text(format!("{:03}", clock % SECOND / 1_000)),
        "US" => Field::Text(format!("{:06}", clock % SECOND)),
        "OF" => Field::Text(print_offset(east - east % MINUTE)),
        _ => return None,
    })
}

/// The pattern that a text begins with, and how it is written: in capitals, in small letters, or as a name.
fn pattern(text: &str) -> Option<(&'static str, &str)> {
    PATTERNS.split(' ').find_map(|pattern| {
        let written = text.get(..pattern.len()).filter(|written| written.eq_ignore_ascii_case(pattern))?;
        let is_spelled = written == pattern
            || !written.contains(|letter: char| letter.is_ascii_uppercase())
            || ["Month", "Mon", "Day", "Dy"].contains(&written);
        is_spelled.then_some((pattern, written))
    })
}

fn to_char(call: &Call<'_>) -> Result<Value> {
    let (moment, mut rest) = (call[0].int(), call[1].text());
    if is_infinite(moment) || rest.is_empty() {
        return Ok(Value::Null);
    }
    let (east, mut out, mut is_quoted) = (call.zone_of(0).east(moment), String::new(), false);
    while !rest.is_empty() {
        let unfilled = ["FM", "fm"].into_iter().find_map(|prefix| rest.strip_prefix(prefix)).filter(|_| !is_quoted);
        rest = unfilled.unwrap_or(rest);
        let Some((pattern, written)) = pattern(rest).filter(|_| !is_quoted) else {
            let mut letters = rest.chars();
            match letters.next() {
                Some('"') => is_quoted = !is_quoted,
                Some('\\') if is_quoted || rest.starts_with("\\\"") => out.extend(letters.next().or(Some('\\'))),
                letter => out.extend(letter),
            }
            rest = letters.as_str();
            continue;
        };
        rest = &rest[written.len()..];
        let width = |width| if unfilled.is_some() { 0 } else { width };
        match field(pattern, moment + east, east)
            .filter(|_| !rest.starts_with("TH") && !rest.starts_with("th") && !rest.starts_with("SP"))
        {
            Some(Field::Number(number, digits)) => out += &format!("{number:0width$}", width = width(digits)),
            Some(Field::Name(name, letters)) => {
                out += &format!("{:width$}", in_case(name, written), width = width(letters))
            }
            Some(Field::Text(text)) if unfilled.is_none() => out += &text,
            _ => return refuse(format_args!("the pattern {written} of to_char as it is used here")),
        }
    }
    ok(out)
}

fn in_case(name: &str, written: &str) -> String {
    match written.bytes().filter(u8::is_ascii_uppercase).count() {
        0 => name.to_ascii_lowercase(),
        1 => name.to_owned(),
        _ => name.to_ascii_uppercase(),
    }
}
