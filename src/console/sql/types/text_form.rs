//! Values from and to the text that PostgreSQL has for them.

use super::array::Array;
use super::interval::Interval;
use super::numeric::Numeric;
use super::{
    BOOL, BPCHAR, BYTEA, CHAR, DATE, FLOAT4, FLOAT8, INT2, INT2VECTOR, INT4, INT8, INTERVAL, JSON, JSONB, NAME,
    NUMERIC, OID, OIDVECTOR, Storage, TEXT, TIME, TIMESTAMP, TIMESTAMPTZ, Type, UNKNOWN, UUID, VARCHAR, Value,
    calendar, json,
};
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{bad_input, excerpt, out_of_range, refusal};
use crate::console::sql::syntax::words::truncated;
use crate::console::values::binary::hex;
use std::borrow::Cow;
use std::num::IntErrorKind;

pub fn utf8(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| SqlError::new("22021", "invalid byte sequence for encoding \"UTF8\""))
}

/// A value as PostgreSQL has printed it.
pub fn read(ty: Type, text: &str) -> Result<Value> {
    let is_as_printed = ty.storage() == Storage::Text && !matches!(ty, NUMERIC | INTERVAL);
    if is_as_printed { Ok(text.into()) } else { parse(ty, text) }
}

/// A value as a user has written it.
pub fn parse(ty: Type, text: &str) -> Result<Value> {
    Ok(match ty {
        INT2 | INT4 | INT8 | OID => parse_integer(ty, text)?.into(),
        NUMERIC => Numeric::parse(text)?.into(),
        FLOAT4 | FLOAT8 => parse_float(ty, text)?.into(),
        BOOL => parse_bool(text)?.into(),
        DATE | TIME | TIMESTAMP | TIMESTAMPTZ => calendar::parse(ty, text)?.into(),
        INTERVAL => Interval::parse(text)?.into(),
        TEXT | VARCHAR | BPCHAR | UNKNOWN => text.into(),
        NAME => truncated(text).into(),
        CHAR => text[..text.ceil_char_boundary(1)].into(),
        UUID => parse_uuid(text).ok_or_else(|| bad_input("22P02", ty, text))?.into(),
        BYTEA => parse_bytea(text)?.into(),
        JSON => json::Json::open(text).map(|_| text)?.into(),
        JSONB => json::canonical(text, false)?.into(),
        INT2VECTOR | OIDVECTOR => text.split_ascii_whitespace().collect::<Vec<_>>().join(" ").into(),
        _ if ty.is_reference() => parse_integer(OID, text)?.into(),
        _ if ty.element().is_some() => Array::parse(ty, text, &parse)?.into(),
        _ => return Err(refusal(format_args!("reading values of type {ty}")).with_hint("Cast the column to text.")),
    })
}

/// Empty for NULL.
pub fn print(ty: Type, value: &Value) -> Cow<'_, str> {
    match value {
        Value::Null => "".into(),
        Value::Text(text) => Cow::Borrowed(text),
        Value::Bool(value) => if *value { "t" } else { "f" }.into(),
        Value::Int(moment) if matches!(ty, DATE | TIME | TIMESTAMP | TIMESTAMPTZ) => {
            calendar::print(ty, *moment).into()
        }
        Value::Int(number) => number.to_string().into(),
        Value::Float(number) => print_float(ty, *number).into(),
        Value::Numeric(number) => number.to_string().into(),
        Value::Interval(interval) => interval.to_string().into(),
    }
}

/// `None` has overflowed already.
pub fn fitted(ty: Type, number: Option<i64>) -> Result<i64> {
    let fits = |number: &i64| match ty {
        INT2 => i16::try_from(*number).is_ok(),
        INT4 => i32::try_from(*number).is_ok(),
        INT8 => true,
        _ => u32::try_from(*number).is_ok(),
    };
    number.filter(fits).ok_or_else(|| out_of_range(ty))
}

fn beyond(ty: Type, text: &str) -> SqlError {
    SqlError::new("22003", format!("value \"{}\" is out of range for type {ty}", excerpt(text)))
}

fn parse_integer(ty: Type, text: &str) -> Result<i64> {
    match text.trim_ascii().parse::<i64>() {
        Err(error) if matches!(error.kind(), IntErrorKind::Empty | IntErrorKind::InvalidDigit) => {
            Err(bad_input("22P02", ty, text))
        }
        number => fitted(ty, number.ok()).map_err(|_| beyond(ty, text)),
    }
}

fn parse_float(ty: Type, text: &str) -> Result<f64> {
    let trimmed = text.trim_ascii();
    let number = if ty == FLOAT4 { trimmed.parse::<f32>().map(f64::from) } else { trimmed.parse() };
    let number = number.map_err(|_| bad_input("22P02", ty, text))?;
    let has_digits =
        || trimmed.bytes().take_while(|byte| !b"eE".contains(byte)).any(|byte| matches!(byte, b'1'..=b'9'));
    if (number.is_infinite() || number == 0.0) && has_digits() { Err(beyond(ty, text)) } else { Ok(number) }
}

/// The fewest digits that tell it from its neighbours.
fn print_float(ty: Type, number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "Infinity" } else { "-Infinity" }.into();
    }
    let mut scientific = if ty == FLOAT4 { format!("{:e}", number as f32) } else { format!("{number:e}") };
    while is_halfway(ty, number, &scientific) {
        let decimals = scientific.bytes().take_while(|byte| *byte != b'e').filter(u8::is_ascii_digit).count();
        scientific = (decimals..17)
            .map(|it| format!("{number:.it$e}"))
            .find(|it| parse_float(ty, it) == Ok(number))
            .unwrap_or_default();
    }
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match (ty, exponent.parse().unwrap_or(0)) {
        (FLOAT4, -4..6) => (number as f32).to_string(),
        (FLOAT8, -4..15) => number.to_string(),
        (_, exponent) => format!("{digits}e{exponent:+03}"),
    }
}

/// Whether these digits lie exactly between a number and its neighbour. Rust takes them where they round to the number, PostgreSQL never.
fn is_halfway(ty: Type, number: f64, digits: &str) -> bool {
    let (single, exact) = (number as f32, |number: f64| Numeric::parse(&format!("{number:.0}")));
    let neighbours = match ty {
        FLOAT4 => [single.next_down(), single.next_up()].map(f64::from),
        _ => [number.next_down(), number.next_up()],
    };
    let is_between = |neighbour| {
        let twice = Numeric::parse(digits)?.times(&Numeric::whole(2))?;
        Ok::<_, SqlError>(twice.compare(&exact(number)?.plus(&exact(neighbour)?)?).is_eq())
    };
    // Closer neighbours have a middle with more digits than they have themselves.
    neighbours[1] - neighbours[0] > 2.0 && neighbours.into_iter().any(|neighbour| is_between(neighbour) == Ok(true))
}

fn parse_bool(text: &str) -> Result<bool> {
    let word = text.trim_ascii().to_ascii_lowercase();
    let begins = |words: [&str; 4]| !matches!(word.as_str(), "" | "o") && words.iter().any(|it| it.starts_with(&word));
    match (begins(["true", "yes", "on", "1"]), begins(["false", "no", "off", "0"])) {
        (false, false) => Err(bad_input("22P02", BOOL, text)),
        (value, _) => Ok(value),
    }
}

pub fn parse_uuid(text: &str) -> Option<String> {
    let inner = text.strip_prefix('{').and_then(|it| it.strip_suffix('}')).unwrap_or(text);
    let digits = inner.replace('-', "").to_ascii_lowercase();
    let is_grouped = inner.split('-').all(|group| !group.is_empty() && group.len() % 4 == 0);
    (is_grouped && digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .then(|| [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-"))
}

fn parse_bytea(text: &str) -> Result<String> {
    if let Some(digits) = text.strip_prefix("\\x") {
        let digits = digits.split_ascii_whitespace().collect::<String>().to_ascii_lowercase();
        let is_hex = digits.len() % 2 == 0 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        return if is_hex { Ok(format!("\\x{digits}")) } else { Err(bad_input("22023", BYTEA, text)) };
    }
    let (mut rest, mut bytes) = (text.as_bytes(), Vec::new());
    loop {
        let (byte, length) = match rest {
            [] => return Ok(format!("\\x{}", hex(&bytes))),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', ..] => {
                ((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'), 4)
            }
            [b'\\', ..] => return Err(bad_input("22P02", BYTEA, text)),
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}
