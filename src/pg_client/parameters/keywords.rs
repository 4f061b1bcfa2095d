//! Reads connection strings of the form `host=db port=5432 password='a \'b\''`.
//!
//! Whitespace separates the pairs, and may surround an equals sign. A value may be in single
//! quotes. A backslash escapes the next character, with or without quotes.

use super::{ConnectionString, UrlError, known};

/// Whether C's `isspace` accepts a character.
fn is_space(c: char) -> bool {
    c.is_ascii_whitespace() || c == '\x0b'
}

/// Splits a text after its first keyword and the equals sign, if it begins with those.
fn split_keyword(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.split_once('=')?;
    let name = name.trim_matches(is_space);
    let is_word = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    is_word.then_some((name, rest))
}

/// Returns the keyword with which a text begins, which may be unknown.
pub(super) fn first(text: &str) -> Option<&str> {
    split_keyword(text).map(|(name, _)| name)
}

pub(super) fn parse(text: &str) -> Result<ConnectionString, UrlError> {
    if text.contains('\0') {
        return Err(UrlError::Nul);
    }
    let mut parsed = ConnectionString::default();
    let mut rest = text;
    let mut previous = None;
    while !rest.chars().all(is_space) {
        let (word, after_sign) = split_keyword(rest).ok_or(UrlError::NotAPair)?;
        let name = match known(word) {
            Some(name) => name,
            // The unknown word may be a piece of the password, and so must not be shown.
            None if previous == Some("password") => return Err(UrlError::NotAPair),
            None => return Err(UrlError::UnsupportedParameter { name: word.to_owned() }),
        };

        // In `user= password=x`, libpq takes the second pair for the user's name. Messages would
        // then show the password.
        if after_sign.starts_with(is_space) && first(after_sign).and_then(known).is_some() {
            return Err(UrlError::PairAsValue { name });
        }
        let (value, after_value) = split_value(after_sign.trim_start_matches(is_space))?;
        parsed.store(name, value.into_bytes())?;
        previous = Some(name);
        rest = after_value;
    }
    Ok(parsed)
}

/// Returns the value with which a text begins, without quotes and escapes, and the text after it.
fn split_value(text: &str) -> Result<(String, &str), UrlError> {
    let quoted = text.strip_prefix('\'');
    let is_end = |c: char| if quoted.is_some() { c == '\'' } else { is_space(c) };
    let mut chars = quoted.unwrap_or(text).chars();
    let mut value = String::new();
    loop {
        match chars.next() {
            Some('\\') => value.extend(chars.next()),
            Some(c) if !is_end(c) => value.push(c),
            None if quoted.is_some() => return Err(UrlError::UnmatchedQuote),
            _ => return Ok((value, chars.as_str())),
        }
    }
}
