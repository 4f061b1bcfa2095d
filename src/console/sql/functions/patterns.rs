//! `LIKE`, and the regular expressions that have the same meaning in PostgreSQL and in the `regex`
//! crate.

use super::Body::Strict;
use super::strings::{check_size, lower};
use super::{Call, Entry, ok};
use crate::error::{Result, SqlError, SqlState};
use crate::limits::{SQL_PATTERN_BYTES_MAX, SQL_PATTERNS_MAX};
use crate::sql::errors::{fail, unsupported};
use crate::sql::types::Value;
use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};
use std::collections::HashMap;
use std::sync::Arc;

/// A `char(n)` value is matched including its padding.
const MATCH: &str = "text,text>bool bpchar,text>bool";

/// See [the signature notation](super#signatures).
pub(super) const ENTRIES: &[Entry] = &[
    ("~~", MATCH, Strict(|call| ok(like(call, call[0].text(), call[1].text())?))),
    ("!~~", MATCH, Strict(|call| ok(!like(call, call[0].text(), call[1].text())?))),
    ("~~*", MATCH, Strict(|call| ok(like(call, &lower(call[0].text()), &lower(call[1].text()))?))),
    (
        "!~~*",
        MATCH,
        Strict(|call| ok(!like(call, &lower(call[0].text()), &lower(call[1].text()))?)),
    ),
    ("like_escape", "text,text>text", Strict(with_escape)),
    ("~", MATCH, Strict(|call| ok(compiled(call, Case::Sensitive)?.is_match(call[0].text())))),
    ("!~", MATCH, Strict(|call| ok(!compiled(call, Case::Sensitive)?.is_match(call[0].text())))),
    ("~*", MATCH, Strict(|call| ok(compiled(call, Case::Insensitive)?.is_match(call[0].text())))),
    ("!~*", MATCH, Strict(|call| ok(!compiled(call, Case::Insensitive)?.is_match(call[0].text())))),
    ("substring", "text,text>text", Strict(substring)),
    ("regexp_replace", "text,text,text>text text,text,text,text>text", Strict(replace)),
];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Case {
    Sensitive,
    Insensitive,
}

#[derive(Default)]
pub(super) struct RegexCache(Mutex<HashMap<(String, Case), Arc<Regex>>>);

fn like(call: &Call<'_>, text: &str, pattern: &str) -> Result<bool> {
    let (mut text, mut pattern) = (text.chars(), pattern.chars());
    // The backtracking point of the last `%`, which consumes one more character whenever the rest
    // of the pattern does not match.
    let mut retry = None;
    for step in 1_u64.. {
        let is_match = match pattern.next() {
            Some('%') if pattern.as_str().is_empty() => return Ok(true),
            Some('%') => {
                retry = Some((text.clone(), pattern.clone()));
                true
            }
            Some('_') => text.next().is_some(),
            Some('\\') => match (text.next(), pattern.next()) {
                (Some(_), None) => {
                    return fail(
                        SqlState::INVALID_ESCAPE_SEQUENCE,
                        "LIKE pattern must not end with escape character",
                    );
                }
                (c, expected) => c.is_some() && c == expected,
            },
            None if text.as_str().is_empty() => return Ok(true),
            expected => text.next() == expected,
        };
        if !is_match {
            let Some((retry_text, retry_pattern)) = &mut retry else { break };
            if retry_text.next().is_none() {
                break;
            }
            (text, pattern) = (retry_text.clone(), retry_pattern.clone());
        }
        if step % 0x10000 == 0 {
            call.caller.worker.tick()?;
        }
    }
    Ok(false)
}

/// Rewrites a pattern so that backslash is its escape character.
fn with_escape(call: &Call<'_>) -> Result<Value> {
    let (mut out, mut chars, mut escapes) =
        (String::new(), call[0].text().chars(), call[1].text().chars());
    let (escape, None) = (escapes.next(), escapes.next()) else {
        return fail(SqlState::INVALID_ESCAPE_SEQUENCE, "invalid escape string");
    };
    while let Some(c) = chars.next() {
        match c {
            _ if Some(c) == escape => out.extend(['\\'].into_iter().chain(chars.next())),
            '\\' => out.push_str("\\\\"),
            _ => out.push(c),
        }
    }
    ok(out)
}

fn compiled(call: &Call<'_>, case: Case) -> Result<Arc<Regex>> {
    let pattern = call[1].text();
    let key = (pattern.to_owned(), case);
    let mut cache = call.caller.patterns.0.lock();
    if let Some(regex) = cache.get(&key) {
        return Ok(regex.clone());
    }
    if pattern.len() > SQL_PATTERN_BYTES_MAX {
        return fail(
            SqlState::INVALID_REGULAR_EXPRESSION,
            "invalid regular expression: pattern is too long",
        );
    }
    let mut builder = RegexBuilder::new(&translate_regex(pattern)?);
    let regex =
        builder.case_insensitive(case == Case::Insensitive).dot_matches_new_line(true).build();
    let regex = Arc::new(regex.map_err(|error| {
        SqlError::new(
            SqlState::INVALID_REGULAR_EXPRESSION,
            format!("invalid regular expression: {error}"),
        )
    })?);
    if cache.len() >= SQL_PATTERNS_MAX {
        cache.clear();
    }
    cache.insert(key, regex.clone());
    Ok(regex)
}

fn translate_regex(pattern: &str) -> Result<String> {
    if pattern.replace("(?:", "").contains("(?") || pattern.starts_with("***") {
        return unsupported("options and look-around in regular expressions");
    }
    let (mut out, mut chars, mut class_start) = (String::new(), pattern.chars().peekable(), None);
    while let Some(c) = chars.next() {
        match (c, class_start) {
            ('\\', _) => out += &translate_escape(chars.next())?,
            ('[', None) => {
                out.extend(['['].into_iter().chain(chars.next_if_eq(&'^')));
                class_start = Some(out.len());
            }
            ('[', Some(_)) if matches!(chars.peek(), Some(':' | '.' | '=')) => {
                return unsupported("named character classes in regular expressions");
            }
            (']', Some(start)) if out.len() > start => {
                out.push(c);
                class_start = None;
            }
            ('[' | ']' | '&' | '~', Some(_)) => out.extend(['\\', c]),
            ('-', Some(_)) if out.ends_with('-') => {
                return unsupported("consecutive hyphens in a character class");
            }
            ('{', None) if !chars.peek().is_some_and(char::is_ascii_digit) => out.push_str("\\{"),
            _ => out.push(c),
        }
    }
    Ok(out)
}

fn translate_escape(c: Option<char>) -> Result<String> {
    Ok(match c {
        Some('d') => "[0-9]".into(),
        Some('D') => "[^0-9]".into(),
        Some(c @ ('s' | 'S' | 'w' | 'W' | 'n' | 'r' | 't')) => format!("\\{c}"),
        Some(c) if c.is_alphanumeric() => {
            return unsupported(format_args!("\\{c} in regular expressions"));
        }
        Some(c) => regex::escape(&c.to_string()),
        None => {
            return fail(
                SqlState::INVALID_REGULAR_EXPRESSION,
                "invalid regular expression: pattern ends with a backslash",
            );
        }
    })
}

/// Compiles a pattern for a function that depends on the extent of the match. PostgreSQL takes the
/// longest match and `regex` the first: they agree on whether there is a match, but not always on
/// its extent.
fn compile_for_extents(call: &Call<'_>, case: Case) -> Result<Arc<Regex>> {
    if ["|", "*?", "+?", "??", "}?", ")*", ")+", ")?", "){"]
        .iter()
        .any(|it| call[1].text().contains(it))
    {
        return unsupported(
            "alternation, repeated groups and non-greedy quantifiers in substring and \
             regexp_replace",
        );
    }
    compiled(call, case)
}

fn substring(call: &Call<'_>) -> Result<Value> {
    let found = compile_for_extents(call, Case::Sensitive)?.captures(call[0].text());
    ok(found
        .and_then(|groups| groups.get(usize::from(groups.len() > 1)))
        .map(|group| group.as_str()))
}

fn replace(call: &Call<'_>) -> Result<Value> {
    let (text, flags) = (call[0].text(), call[3].text());
    let case = if flags.contains('i') { Case::Insensitive } else { Case::Sensitive };
    let regex = compile_for_extents(call, case)?;
    if flags.contains(|flag| flag != 'g' && flag != 'i')
        || (flags.contains('g') && regex.is_match(""))
    {
        return unsupported(
            "regexp_replace flags other than g and i, or g with a pattern that matches the empty \
             string",
        );
    }
    let (mut out, mut end) = (String::new(), 0);
    for groups in regex.captures_iter(text).take(if flags.contains('g') { usize::MAX } else { 1 }) {
        let matched = groups.get(0).map_or(end..end, |whole| whole.range());
        out += &text[end..matched.start];
        end = matched.end;
        let mut chars = call[2].text().chars().peekable();
        while let Some(c) = chars.next() {
            match chars.next_if(|next| c == '\\' && matches!(next, '1'..='9' | '&' | '\\')) {
                None | Some('\\') => out.push(c),
                Some(name) => out.extend(
                    groups.get(name.to_digit(10).unwrap_or(0) as usize).map(|it| it.as_str()),
                ),
            }
            check_size(out.len())?;
        }
    }
    ok(out + &text[end..])
}
