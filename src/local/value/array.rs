//! Arrays of one dimension: `{1,"two words",NULL}`.

use super::Misfit;
use crate::limits::LOCAL_ROW_BYTES_MAX;
use std::borrow::Cow;

pub(super) fn canonical(
    text: &str,
    element: impl for<'a> Fn(&'a str) -> Result<Cow<'a, str>, Misfit>,
) -> Result<String, Misfit> {
    let inner = text.trim_ascii().strip_prefix('{').and_then(|text| text.strip_suffix('}')).ok_or(Misfit::Syntax)?;
    let (mut out, mut rest) = (String::from("{"), Some(inner).filter(|inner| !inner.trim_ascii().is_empty()));
    while let Some(elements) = rest {
        let (value, behind) = first(elements.trim_ascii_start())?;
        match value {
            Some(value) => print(&element(&value)?, &mut out),
            None => out.push_str("NULL"),
        }
        if out.len() > LOCAL_ROW_BYTES_MAX {
            return Err(Misfit::Length);
        }
        out.extend(behind.map(|_| ','));
        rest = behind;
    }
    out.push('}');
    Ok(out)
}

/// The first element, and what follows its comma.
fn first(text: &str) -> Result<(Option<String>, Option<&str>), Misfit> {
    let is_quoted = text.starts_with('"');
    let mut characters = text[usize::from(is_quoted)..].chars();
    // Spaces at the end belong to it only as far as they are escaped.
    let (mut value, mut escaped) = (String::new(), 0);
    let behind = loop {
        match (characters.next(), is_quoted) {
            (Some('\\'), _) => {
                value.push(characters.next().ok_or(Misfit::Syntax)?);
                escaped = value.len();
            }
            (Some('"'), true) => {
                let rest = characters.as_str().trim_ascii_start();
                let behind = if rest.is_empty() { None } else { Some(rest.strip_prefix(',').ok_or(Misfit::Syntax)?) };
                return Ok((Some(value), behind));
            }
            (None, true) | (Some('"' | '{' | '}'), false) => return Err(Misfit::Syntax),
            (None, false) => break None,
            (Some(','), false) => break Some(characters.as_str()),
            (Some(character), _) => value.push(character),
        }
    };
    value.truncate(value.trim_ascii_end().len().max(escaped));
    if value.is_empty() {
        return Err(Misfit::Syntax);
    }
    Ok(((escaped > 0 || !value.eq_ignore_ascii_case("null")).then_some(value), behind))
}

fn print(value: &str, out: &mut String) {
    let is_special = |character: char| matches!(character, '"' | '\\' | '{' | '}' | ',' | ' ' | '\t'..='\r');
    if !value.is_empty() && !value.contains(is_special) && !value.eq_ignore_ascii_case("null") {
        return out.push_str(value);
    }
    out.push('"');
    out.push_str(&value.replace('\\', "\\\\").replace('"', "\\\""));
    out.push('"');
}
