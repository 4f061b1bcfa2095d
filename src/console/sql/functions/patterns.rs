//! `LIKE`, and the regular expressions that mean the same to PostgreSQL and to the crate `regex`.

use super::Body::Strict;
use super::strings::{check_size, lower};
use super::{Call, Entry, ok};
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{fail, refuse};
use crate::console::sql::types::Value;
use crate::limits::{SQL_PATTERN_BYTES_MAX, SQL_PATTERNS_MAX};
use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};
use std::collections::HashMap;
use std::sync::Arc;

/// A `char(n)` is matched with its padding.
const MATCH: &str = "text,text>bool bpchar,text>bool";

pub(super) const ENTRIES: &[Entry] = &[
    ("~~", MATCH, Strict(|call| ok(like(call, call[0].text(), call[1].text())?))),
    ("!~~", MATCH, Strict(|call| ok(!like(call, call[0].text(), call[1].text())?))),
    ("~~*", MATCH, Strict(|call| ok(like(call, &lower(call[0].text()), &lower(call[1].text()))?))),
    ("!~~*", MATCH, Strict(|call| ok(!like(call, &lower(call[0].text()), &lower(call[1].text()))?))),
    ("like_escape", "text,text>text", Strict(with_escape)),
    ("~", MATCH, Strict(|call| ok(compiled(call, false)?.is_match(call[0].text())))),
    ("!~", MATCH, Strict(|call| ok(!compiled(call, false)?.is_match(call[0].text())))),
    ("~*", MATCH, Strict(|call| ok(compiled(call, true)?.is_match(call[0].text())))),
    ("!~*", MATCH, Strict(|call| ok(!compiled(call, true)?.is_match(call[0].text())))),
    ("substring", "text,text>text", Strict(substring)),
    ("regexp_replace", "text,text,text>text text,text,text,text>text", Strict(replace)),
];

#[derive(Default)]
pub(super) struct Compiled(Mutex<HashMap<(String, bool), Arc<Regex>>>);

fn like(call: &Call<'_>, text: &str, pattern: &str) -> Result<bool> {
    let (mut text, mut pattern) = (text.chars(), pattern.chars());
    // Where the last `%` began to be passed: it takes one more letter whenever what follows does not fit.
    let mut retry = None;
    for step in 1_u64.. {
        let fits = match pattern.next() {
            Some('%') if pattern.as_str().is_empty() => return Ok(true),
            Some('%') => {
                retry = Some((text.clone(), pattern.clone()));
                true
            }
            Some('_') => text.next().is_some(),
            Some('\\') => match (text.next(), pattern.next()) {
                (Some(_), None) => return fail("22025", "LIKE pattern must not end with escape character"),
                (letter, wanted) => letter.is_some() && letter == wanted,
            },
            None if text.as_str().is_empty() => return Ok(true),
            wanted => text.next() == wanted,
        };
        if !fits {
            let Some(start) = &mut retry else { break };
            if start.0.next().is_none() {
                break;
            }
            (text, pattern) = start.clone();
        }
        if step % 0x10000 == 0 {
            call.caller.worker.tick()?;
        }
    }
    Ok(false)
}

/// The pattern with the backslash for an escape.
fn with_escape(call: &Call<'_>) -> Result<Value> {
    let (mut out, mut letters, mut escapes) = (String::new(), call[0].text().chars(), call[1].text().chars());
    let (escape, None) = (escapes.next(), escapes.next()) else { return fail("22025", "invalid escape string") };
    while let Some(letter) = letters.next() {
        match letter {
            _ if Some(letter) == escape => out.extend(['\\'].into_iter().chain(letters.next())),
            '\\' => out.push_str("\\\\"),
            _ => out.push(letter),
        }
    }
    ok(out)
}

fn compiled(call: &Call<'_>, ignores_case: bool) -> Result<Arc<Regex>> {
    let (key, mut known) = ((call[1].text().to_owned(), ignores_case), call.caller.patterns.0.lock());
    if let Some(regex) = known.get(&key) {
        return Ok(regex.clone());
    }
    if key.0.len() > SQL_PATTERN_BYTES_MAX {
        return fail("2201B", "invalid regular expression: it is too long");
    }
    let mut builder = RegexBuilder::new(&translated(&key.0)?);
    let regex = builder.case_insensitive(ignores_case).dot_matches_new_line(true).build();
    let regex =
        Arc::new(regex.map_err(|error| SqlError::new("2201B", format!("invalid regular expression: {error}")))?);
    if known.len() >= SQL_PATTERNS_MAX {
        known.clear();
    }
    known.insert(key, regex.clone());
    Ok(regex)
}

fn translated(pattern: &str) -> Result<String> {
    if pattern.replace("(?:", "").contains("(?") || pattern.starts_with("***") {
        return refuse("options and look-around in regular expressions");
    }
    let (mut out, mut letters, mut class_start) = (String::new(), pattern.chars().peekable(), None);
    while let Some(letter) = letters.next() {
        match (letter, class_start) {
            ('\\', _) => out += &escaped(letters.next())?,
            ('[', None) => {
                out.extend(['['].into_iter().chain(letters.next_if_eq(&'^')));
                class_start = Some(out.len());
            }
            ('[', Some(_)) if matches!(letters.peek(), Some(':' | '.' | '=')) => {
                return refuse("named classes in patterns");
            }
            (']', Some(start)) if out.len() > start => {
                out.push(letter);
                class_start = None;
            }
            ('[' | ']' | '&' | '~', Some(_)) => out.extend(['\\', letter]),
            ('-', Some(_)) if out.ends_with('-') => return refuse("two hyphens in a class of a pattern"),
            ('{', None) if !letters.peek().is_some_and(char::is_ascii_digit) => out.push_str("\\{"),
            _ => out.push(letter),
        }
    }
    Ok(out)
}

fn escaped(letter: Option<char>) -> Result<String> {
    Ok(match letter {
        Some('d') => "[0-9]".into(),
        Some('D') => "[^0-9]".into(),
        Some(letter @ ('s' | 'S' | 'w' | 'W' | 'n' | 'r' | 't')) => format!("\\{letter}"),
        Some(letter) if letter.is_alphanumeric() => return refuse(format_args!("\\{letter} in regular expressions")),
        Some(letter) => regex::escape(&letter.to_string()),
        None => return fail("2201B", "invalid regular expression: it ends with a backslash"),
    })
}

/// PostgreSQL takes the longest match and `regex` the first: they agree on whether there is one, but not always on which.
fn for_extents(call: &Call<'_>, ignores_case: bool) -> Result<Arc<Regex>> {
    if ["|", "*?", "+?", "??", "}?", ")*", ")+", ")?", "){"].iter().any(|it| call[1].text().contains(it)) {
        return refuse("alternatives, repeated groups and lazy repeats where a match's extent counts");
    }
    compiled(call, ignores_case)
}

fn substring(call: &Call<'_>) -> Result<Value> {
    let found = for_extents(call, false)?.captures(call[0].text());
    ok(found.and_then(|groups| groups.get(usize::from(groups.len() > 1))).map(|group| group.as_str()))
}

fn replace(call: &Call<'_>) -> Result<Value> {
    let (text, flags) = (call[0].text(), call[3].text());
    let regex = for_extents(call, flags.contains('i'))?;
    if flags.contains(|flag| flag != 'g' && flag != 'i') || (flags.contains('g') && regex.is_match("")) {
        return refuse("flags of regexp_replace but g and i, and g with a pattern that matches nothing");
    }
    let (mut out, mut end) = (String::new(), 0);
    for groups in regex.captures_iter(text).take(if flags.contains('g') { usize::MAX } else { 1 }) {
        let whole = groups.get(0).map_or(end..end, |whole| whole.range());
        out += &text[end..whole.start];
        end = whole.end;
        let mut letters = call[2].text().chars().peekable();
        while let Some(letter) = letters.next() {
            match letters.next_if(|next| letter == '\\' && matches!(next, '1'..='9' | '&' | '\\')) {
                None | Some('\\') => out.push(letter),
                Some(name) => out.extend(groups.get(name.to_digit(10).unwrap_or(0) as usize).map(|it| it.as_str())),
            }
            check_size(out.len())?;
        }
    }
    ok(out + &text[end..])
}
