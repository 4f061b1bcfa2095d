//! Texts with a length, `bool`, `bytea` and `uuid`.

use super::Misfit;
use std::fmt::Write;

/// Spaces beyond the length are cut off, as SQL wants it.
pub(super) fn at_most(text: &str, characters: u32) -> Result<&str, Misfit> {
    let end = text.char_indices().nth(characters as usize).map_or(text.len(), |(end, _)| end);
    if text[end..].bytes().all(|byte| byte == b' ') { Ok(&text[..end]) } else { Err(Misfit::Length) }
}

pub(super) fn padded(text: &str, characters: u32) -> Result<String, Misfit> {
    let text = at_most(text, characters)?;
    Ok([text, &" ".repeat(characters as usize - text.chars().count())].concat())
}

pub(super) fn boolean(text: &str) -> Result<&'static str, Misfit> {
    let text = text.to_ascii_lowercase();
    let begins = |words: [&str; 4]| words.iter().any(|word| word.starts_with(&text));
    match (begins(["true", "yes", "on", "1"]), begins(["false", "no", "off", "0"])) {
        (true, false) => Ok("t"),
        (false, true) => Ok("f"),
        _ => Err(Misfit::Syntax),
    }
}

/// From the hex form or the escape form, to the hex form.
pub(super) fn bytea(text: &str) -> Result<String, Misfit> {
    if let Some(hex) = text.strip_prefix("\\x") {
        let is_pairs = |part: &str| part.len().is_multiple_of(2) && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        let parts = hex.split_ascii_whitespace().map(|part| is_pairs(part).then_some(part).ok_or(Misfit::Syntax));
        return Ok(std::iter::once(Ok("\\x")).chain(parts).collect::<Result<String, _>>()?.to_ascii_lowercase());
    }
    let (mut hex, mut rest) = (String::from("\\x"), text.as_bytes());
    loop {
        let (byte, taken) = match *rest {
            [] => return Ok(hex),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => ((a & 7) << 6 | (b & 7) << 3 | c & 7, 4),
            [b'\\', ..] => return Err(Misfit::Syntax),
            [byte, ..] => (byte, 1),
        };
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
        rest = &rest[taken..];
    }
}

/// With or without braces, and with a hyphen after any four digits.
pub(super) fn uuid(text: &str) -> Result<String, Misfit> {
    let inner = text.strip_prefix('{').and_then(|text| text.strip_suffix('}')).unwrap_or(text);
    let is_group = |group: &str| {
        !group.is_empty() && group.len().is_multiple_of(4) && group.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    let hex = inner.replace('-', "").to_ascii_lowercase();
    if hex.len() != 32 || !inner.split('-').all(is_group) {
        return Err(Misfit::Syntax);
    }
    Ok([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}
