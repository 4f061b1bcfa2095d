//! `json` and `jsonb`. They travel in their text form, whose parts are text forms again.

use super::array::Array;
use super::numeric::Numeric;
use super::zone::Zone;
use super::{BOOL, FOREIGN, JSON, JSONB, RECORD, TIMESTAMP, TIMESTAMPTZ, Type, Value};
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{bad_input, fail, refuse};
use crate::limits::{SQL_JSON_DEPTH_MAX, SQL_VALUE_BYTES_MAX};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The outermost level of a document.
pub enum Json<'a> {
    Object(BTreeMap<String, &'a RawValue>),
    Array(Vec<&'a RawValue>),
    String(String),
    /// A number, `true`, `false` or `null`.
    Plain(&'a str),
}

impl<'a> Json<'a> {
    pub fn open(text: &'a str) -> Result<Self> {
        match text.trim_ascii_start().bytes().next() {
            Some(b'{') => serde_json::from_str(text).map(Self::Object),
            Some(b'[') => serde_json::from_str(text).map(Self::Array),
            Some(b'"') => serde_json::from_str(text).map(Self::String),
            _ => serde_json::from_str(text).map(|raw: &RawValue| Self::Plain(raw.get())),
        }
        .map_err(|error| SqlError { detail: Some(error.to_string()), ..bad_input("22P02", JSON, text) })
    }
}

pub fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// As `jsonb` prints a document. With `trims`, documents that are equal have the same text.
pub fn canonical(text: &str, trims: bool) -> Result<String> {
    let mut out = String::with_capacity(text.len());
    write_canonical(text, trims, 0, &mut out).map(|()| out)
}

fn write_canonical(text: &str, trims: bool, depth: usize, out: &mut String) -> Result {
    if depth > SQL_JSON_DEPTH_MAX || out.len() > SQL_VALUE_BYTES_MAX {
        return fail("54000", "the JSON document is too large, or nested too deeply");
    }
    let (brackets, members): (_, Vec<_>) = match Json::open(text)? {
        Json::Object(members) => (['{', '}'], members.into_iter().map(|(name, raw)| (Some(name), raw)).collect()),
        Json::Array(elements) => (['[', ']'], elements.into_iter().map(|raw| (None, raw)).collect()),
        Json::String(text) if text.contains('\0') => return fail("22P05", "unsupported Unicode escape sequence"),
        Json::String(text) => return write(out, &string(&text)),
        Json::Plain(word @ ("true" | "false" | "null")) => return write(out, word),
        Json::Plain(number) if trims => return write(out, &Numeric::parse(number)?.trimmed()?.to_string()),
        Json::Plain(number) => return write(out, &Numeric::parse(number)?.to_string()),
    };
    let mut members = members;
    members.sort_by_key(|(name, _)| name.as_ref().map(String::len));
    out.push(brackets[0]);
    for (index, (name, raw)) in members.iter().enumerate() {
        out.push_str(if index > 0 { ", " } else { "" });
        out.extend(name.as_ref().map(|name| string(name) + ": "));
        write_canonical(raw.get(), trims, depth + 1, out)?;
    }
    out.push(brackets[1]);
    Ok(())
}

fn write(out: &mut String, text: &str) -> Result {
    out.push_str(text);
    Ok(())
}

/// As `to_json` has a value.
pub fn of(ty: Type, value: &Value, zone: Zone) -> Result<String> {
    if value.is_null() {
        return Ok("null".into());
    }
    let text = zone.print(ty, value)?;
    Ok(match ty {
        JSON | JSONB => text.into_owned(),
        BOOL => value.is_true().to_string(),
        TIMESTAMP | TIMESTAMPTZ => {
            let (moment, era) = text.strip_suffix(" BC").map_or((&*text, ""), |moment| (moment, " BC"));
            let lacks_minutes = ty == TIMESTAMPTZ && matches!(moment.bytes().nth_back(2), Some(b'+' | b'-'));
            string(&format!("{}{}{era}", moment.replacen(' ', "T", 1), if lacks_minutes { ":00" } else { "" }))
        }
        _ if matches!(ty, FOREIGN | RECORD) || ty.is_reference() => return refuse(format_args!("{ty} values in JSON")),
        _ if ty.category() == 'N' && ty != super::OID && text.ends_with(|last: char| last.is_ascii_digit()) => {
            text.into_owned()
        }
        _ if ty.element().is_some() => {
            let array = Array::read(ty, &text)?;
            let elements = array.values.iter().map(|value| of(array.element, value, zone));
            format!("[{}]", elements.collect::<Result<Vec<_>>>()?.join(","))
        }
        _ => string(&text),
    })
}
