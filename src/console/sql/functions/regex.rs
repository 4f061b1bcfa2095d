//! Compiles the regular expressions that mean the same in PostgreSQL and in the `regex` crate.
//!
//! A search cannot be interrupted, so one that could take too long is rejected beforehand.

use super::Call;
use super::letters::check_search;
use crate::error::{Result, SqlError, SqlState};
use crate::limits::{SQL_PATTERN_BYTES_MAX, SQL_PATTERN_STEPS_MAX, SQL_PATTERNS_MAX};
use crate::sql::account;
use crate::sql::errors::{fail, unsupported};
use crate::sql::run::Budget;
use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};
use std::collections::HashMap;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::Arc;

/// PostgreSQL's limit on the bounds of a repetition.
const REPEATS_MAX: usize = 255;
/// The limits on a compiled expression's size, in bytes, that are tried in turn.
const SIZES: [usize; 3] = [64 << 10, 1 << 20, 10 << 20];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Case {
    Sensitive,
    Insensitive,
}

#[derive(Default)]
pub(super) struct RegexCache(Mutex<HashMap<(String, Case), Compiled>>);

struct Compiled {
    regex: Arc<Regex>,
    /// The number of atoms, with repetitions written out.
    atoms: usize,
    _budget: Option<Budget>,
}

fn invalid<T>(reason: impl std::fmt::Display) -> Result<T> {
    fail(SqlState::INVALID_REGULAR_EXPRESSION, format!("invalid regular expression: {reason}"))
}

/// Compiles a call's second argument, to search its first.
pub(super) fn compiled(call: &Call<'_>, case: Case) -> Result<Arc<Regex>> {
    let (text, pattern) = (call[0].text(), call[1].text());
    if pattern.len() > SQL_PATTERN_BYTES_MAX {
        return invalid("pattern is too long");
    }
    let (mut cache, key) = (call.caller.patterns.0.lock(), (pattern.to_owned(), case));
    if !cache.contains_key(&key) {
        if cache.len() >= SQL_PATTERNS_MAX {
            cache.clear();
        }
        cache.insert(key.clone(), compile(pattern, case)?);
    }
    let Compiled { regex, atoms, .. } = &cache[&key];
    let steps = atoms.saturating_mul(text.len());
    if steps > SQL_PATTERN_STEPS_MAX {
        let message =
            format!("regular expression is too complex for a text of {} bytes", text.len());
        return Err(SqlError::new(SqlState::PROGRAM_LIMIT_EXCEEDED, message)
            .with_hint("Use a shorter pattern, fewer repetitions, LIKE or strpos."));
    }
    check_search(call, case == Case::Insensitive)?;
    account::work(steps).map(|()| regex.clone())
}

fn compile(pattern: &str, case: Case) -> Result<Compiled> {
    let (translated, atoms) = translate(pattern)?;
    // An escape may stand for a class with hundreds of ranges.
    account::hold(256 * pattern.len() + (8 << 10) * pattern.matches('\\').count())?;
    let mut builder = RegexBuilder::new(&translated);
    builder.case_insensitive(case == Case::Insensitive).dot_matches_new_line(true);
    for size in SIZES {
        // There is an automaton for each direction, and a cache for each automaton.
        let mut budget = account::budget();
        budget.as_mut().map_or(Ok(()), |budget| budget.add(4 * size))?;
        match builder.size_limit(size).dfa_size_limit(size).build() {
            Ok(regex) => return Ok(Compiled { regex: Arc::new(regex), atoms, _budget: budget }),
            Err(regex::Error::CompiledTooBig(_)) => account::work(size)?,
            Err(error) => return invalid(error),
        }
    }
    invalid("regular expression is too complex")
}

/// Returns the pattern in the crate's syntax, and its number of atoms.
fn translate(pattern: &str) -> Result<(String, usize)> {
    if pattern.replace("(?:", "").contains("(?") || pattern.starts_with("***") {
        return unsupported("options and look-around in regular expressions");
    }
    let (mut out, mut chars) = (String::new(), pattern.chars().peekable());
    // `operand` and `groups` have the atoms before what a quantifier would repeat, and before each
    // open parenthesis.
    let (mut atoms, mut operand, mut groups, mut captures) = (0_usize, None, Vec::new(), 0);
    while let Some(c) = chars.next() {
        let is_bound = c == '{' && chars.peek().is_some_and(char::is_ascii_digit);
        if is_bound || matches!(c, '*' | '+' | '?') {
            let Some(before) = operand.take() else { return invalid("quantifier operand invalid") };
            out.push(c);
            let times = if is_bound { translate_bound(&mut chars, &mut out)? } else { 1 };
            out.extend(chars.next_if_eq(&'?'));
            atoms = usize::saturating_mul(atoms - before, times).saturating_add(before);
            continue;
        }
        operand = Some(atoms).filter(|_| !matches!(c, '(' | '|' | '^' | '$'));
        match c {
            '\\' => out += &translate_escape(chars.next())?,
            '[' => translate_class(&mut chars, &mut out)?,
            '{' => out.push_str("\\{"),
            '(' => {
                groups.push(atoms);
                let is_plain = chars.next_if_eq(&'?').and_then(|_| chars.next()).is_none();
                captures += usize::from(is_plain);
                // Only nine groups can be referred to, and each takes memory in every state.
                out.push_str(if is_plain && captures <= 9 { "(" } else { "(?:" });
            }
            ')' => {
                operand = groups.pop();
                out.push(c);
            }
            _ => out.push(c),
        }
        atoms = atoms.saturating_add(1);
    }
    Ok((out, atoms))
}

/// Copies the rest of `{m,n}`, and returns how often the operand is written out.
fn translate_bound(chars: &mut Peekable<Chars<'_>>, out: &mut String) -> Result<usize> {
    let text: String =
        std::iter::from_fn(|| chars.next_if(|c| matches!(c, '0'..='9' | ','))).collect();
    let counts = text.split_terminator(',').map(|count| count.parse().unwrap_or(usize::MAX));
    match (counts.max(), chars.next()) {
        (Some(times @ ..=REPEATS_MAX), Some('}')) => {
            out.extend([&text, "}"]);
            Ok(times.max(1))
        }
        _ => invalid("invalid repetition count(s)"),
    }
}

fn translate_class(chars: &mut Peekable<Chars<'_>>, out: &mut String) -> Result {
    out.extend(['['].into_iter().chain(chars.next_if_eq(&'^')));
    let start = out.len();
    while let Some(c) = chars.next() {
        match c {
            '\\' => *out += &translate_escape(chars.next())?,
            '[' if matches!(chars.peek(), Some(':' | '.' | '=')) => {
                return unsupported("named character classes in regular expressions");
            }
            ']' if out.len() > start => {
                out.push(c);
                return Ok(());
            }
            '[' | ']' | '&' | '~' => out.extend(['\\', c]),
            '-' if out.ends_with('-') => {
                return unsupported("consecutive hyphens in a character class");
            }
            _ => out.push(c),
        }
    }
    invalid("brackets [] not balanced")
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
        None => return invalid("pattern ends with a backslash"),
    })
}
