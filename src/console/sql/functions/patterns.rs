//! `LIKE`, and the functions that take regular expressions.

use super::Body::Strict;
use super::letters::lower;
use super::regex::{Case, compiled};
use super::{Call, Entry, ok};
use crate::error::{Result, SqlState};
use crate::sql::account;
use crate::sql::errors::{check_size, fail, unsupported};
use crate::sql::types::Value;
use regex::Regex;
use std::sync::Arc;

/// A `char(n)` value is matched including its padding.
const MATCH: &str = "text,text>bool bpchar,text>bool";

/// See [the signature notation](super#signatures).
pub(super) const ENTRIES: &[Entry] = &[
    ("~~", MATCH, Strict(|call| ok(like(call, call[0].text(), call[1].text())?))),
    ("!~~", MATCH, Strict(|call| ok(!like(call, call[0].text(), call[1].text())?))),
    ("~~*", MATCH, Strict(|call| ok(like(call, &lower(call, 0)?, &lower(call, 1)?)?))),
    ("!~~*", MATCH, Strict(|call| ok(!like(call, &lower(call, 0)?, &lower(call, 1)?)?))),
    ("like_escape", "text,text>text", Strict(with_escape)),
    ("~", MATCH, Strict(|call| ok(compiled(call, Case::Sensitive)?.is_match(call[0].text())))),
    ("!~", MATCH, Strict(|call| ok(!compiled(call, Case::Sensitive)?.is_match(call[0].text())))),
    ("~*", MATCH, Strict(|call| ok(compiled(call, Case::Insensitive)?.is_match(call[0].text())))),
    ("!~*", MATCH, Strict(|call| ok(!compiled(call, Case::Insensitive)?.is_match(call[0].text())))),
    ("substring", "text,text>text", Strict(substring)),
    ("regexp_replace", "text,text,text>text text,text,text,text>text", Strict(replace)),
];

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
    let (mut out, mut end, mut reserved) = (String::new(), 0, text.len());
    for groups in regex.captures_iter(text).take(if flags.contains('g') { usize::MAX } else { 1 }) {
        let matched = groups.get(0).map_or(end..end, |whole| whole.range());
        out += &text[end..matched.start];
        end = matched.end;
        // The search for the next match may read the whole text again.
        account::work(text.len() + call[2].text().len())?;
        let mut chars = call[2].text().chars().peekable();
        while let Some(c) = chars.next() {
            match chars.next_if(|next| c == '\\' && matches!(next, '1'..='9' | '&' | '\\')) {
                None | Some('\\') => out.push(c),
                Some(name) => out.extend(
                    groups.get(name.to_digit(10).unwrap_or(0) as usize).map(|it| it.as_str()),
                ),
            }
            if out.len() > reserved {
                check_size(out.len())?;
                let more = out.len() - reserved + call[2].text().len();
                account::hold(more)?;
                reserved += more;
            }
        }
    }
    ok(out + &text[end..])
}
