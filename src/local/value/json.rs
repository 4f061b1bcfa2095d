//! `json`, which stays as it is written, and `jsonb`.

use super::{Misfit, number};
use crate::limits::{LOCAL_JSON_DEPTH_MAX, LOCAL_ROW_BYTES_MAX};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

fn parse<'a, T: serde::Deserialize<'a>>(text: &'a str) -> Result<T, Misfit> {
    serde_json::from_str(text).map_err(|_| Misfit::Syntax)
}

pub(super) fn checked(text: &str) -> Result<&str, Misfit> {
    parse::<&RawValue>(text).map(|_| text)
}

/// Keys stand once, the shorter ones first, and numbers are `numeric`.
pub(super) fn canonical(text: &str) -> Result<String, Misfit> {
    let mut out = String::with_capacity(text.len());
    print(parse(text)?, 0, &mut out)?;
    Ok(out)
}

fn print(value: &RawValue, depth: usize, out: &mut String) -> Result<(), Misfit> {
    // A few bytes of exponents make a great many digits.
    if depth > LOCAL_JSON_DEPTH_MAX || out.len() > LOCAL_ROW_BYTES_MAX {
        return Err(Misfit::Range);
    }
    let text = value.get();
    let (members, brackets): (Vec<(Option<String>, &RawValue)>, _) = match text.as_bytes().first() {
        Some(b'[') => (parse::<Vec<&RawValue>>(text)?.into_iter().map(|value| (None, value)).collect(), ['[', ']']),
        Some(b'{') => {
            let mut members: Vec<_> = parse::<BTreeMap<String, &RawValue>>(text)?.into_iter().collect();
            members.sort_by_key(|(key, _)| key.len());
            (members.into_iter().map(|(key, value)| (Some(key), value)).collect(), ['{', '}'])
        }
        Some(b'"') => return print_string(&parse::<String>(text)?, out),
        Some(b'-' | b'0'..=b'9') => return number::numeric(text, None, false).map(|number| out.push_str(&number)),
        _ => {
            out.push_str(text);
            return Ok(());
        }
    };
    out.push(brackets[0]);
    for (place, (key, value)) in members.into_iter().enumerate() {
        out.push_str(if place == 0 { "" } else { ", " });
        if let Some(key) = key {
            print_string(&key, out)?;
            out.push_str(": ");
        }
        print(value, depth + 1, out)?;
    }
    out.push(brackets[1]);
    Ok(())
}

fn print_string(text: &str, out: &mut String) -> Result<(), Misfit> {
    out.push_str(&serde_json::to_string(text).ok().filter(|_| !text.contains('\0')).ok_or(Misfit::Syntax)?);
    Ok(())
}
