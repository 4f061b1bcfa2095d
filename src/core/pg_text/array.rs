//! Arrays: `{1,"two words",NULL}`, `[0:1][1:1]={{a},{b}}`.

use super::ParseError;
use std::iter::Peekable;
use std::str::Chars;

/// PostgreSQL's own limit.
pub const DIMENSIONS_MAX: usize = 6;

type CharStream<'a> = Peekable<Chars<'a>>;

pub struct TextArray {
    /// The length and lower bound of each dimension. Empty for an empty array.
    pub dimensions: Vec<(usize, i32)>,
    /// The elements in text form.
    pub elements: Vec<Option<String>>,
}

impl TextArray {
    /// Parses an array of at most `max_elements` elements.
    pub fn parse(text: &str, max_elements: usize) -> Result<Self, ParseError> {
        let (bounds, body) = text.split_at(text.find('{').ok_or(ParseError::Syntax)?);
        let mut opening = body.bytes().filter(|byte| !byte.is_ascii_whitespace());
        let depth = opening.clone().take_while(|byte| *byte == b'{').count();
        if depth > DIMENSIONS_MAX {
            return Err(ParseError::Length);
        }
        let mut array = Self { dimensions: Vec::new(), elements: Vec::new() };
        let mut chars = body.chars().peekable();
        if depth == 1 && opening.nth(1) == Some(b'}') {
            chars.find(|ch| *ch == '}');
        } else {
            array.dimensions = vec![(0, 1); depth];
            array.parse_level(&mut chars, 0, max_elements)?;
        }
        let is_at_end = next_non_space(&mut chars).is_none();
        array
            .parse_bounds(bounds.trim_ascii())
            .filter(|()| is_at_end)
            .map(|()| array)
            .ok_or(ParseError::Syntax)
    }

    fn parse_level(
        &mut self,
        chars: &mut CharStream<'_>,
        level: usize,
        max_elements: usize,
    ) -> Result<(), ParseError> {
        next_non_space(chars).filter(|ch| *ch == '{').ok_or(ParseError::Syntax)?;
        for length in 1.. {
            if level + 1 < self.dimensions.len() {
                self.parse_level(chars, level + 1, max_elements)?;
            } else if self.elements.len() < max_elements {
                self.elements.push(parse_element(chars).ok_or(ParseError::Syntax)?);
            } else {
                return Err(ParseError::Length);
            }
            match next_non_space(chars) {
                Some(',') => {}
                Some('}') if [0, length].contains(&self.dimensions[level].0) => {
                    self.dimensions[level].0 = length;
                    break;
                }
                _ => return Err(ParseError::Syntax),
            }
        }
        Ok(())
    }

    fn parse_bounds(&mut self, text: &str) -> Option<()> {
        if text.is_empty() {
            return Some(());
        }
        let mut bounds = text
            .strip_suffix('=')?
            .trim_ascii_end()
            .strip_prefix('[')?
            .strip_suffix(']')?
            .split("][");
        for (length, first) in &mut self.dimensions {
            let bound = bounds.next()?;
            let (lower, upper) = bound.split_once(':').unwrap_or(("1", bound));
            *first = lower.parse().ok()?;
            (i64::from(upper.parse::<i32>().ok()?) == upper_bound(*length, *first)).then_some(())?;
        }
        bounds.next().is_none().then_some(())
    }

    #[must_use]
    pub fn print(&self) -> String {
        if self.elements.is_empty() {
            return "{}".into();
        }
        let mut text = String::new();
        if self.dimensions.iter().any(|(_, first)| *first != 1) {
            text.extend(
                self.dimensions
                    .iter()
                    .map(|(length, first)| format!("[{first}:{}]", upper_bound(*length, *first))),
            );
            text.push('=');
        }
        print_level(&self.dimensions, &self.elements, &mut text);
        text
    }
}

fn upper_bound(length: usize, first: i32) -> i64 {
    i64::from(first) + length as i64 - 1
}

fn next_non_space(chars: &mut CharStream<'_>) -> Option<char> {
    chars.find(|ch| !ch.is_ascii_whitespace())
}

fn parse_element(chars: &mut CharStream<'_>) -> Option<Option<String>> {
    while chars.next_if(char::is_ascii_whitespace).is_some() {}
    let is_quoted = chars.next_if_eq(&'"').is_some();
    // Trailing whitespace belongs to the element only if it is escaped.
    let mut text = String::new();
    let mut escaped_len = 0;
    while let Some(ch) =
        chars.next_if(|letter| !if is_quoted { "\"" } else { ",}" }.contains(*letter))
    {
        match ch {
            '\\' => {
                text.push(chars.next()?);
                escaped_len = text.len();
            }
            '{' | '"' if !is_quoted => return None,
            _ => text.push(ch),
        }
    }
    if is_quoted {
        return chars.next().map(|_| Some(text));
    }
    text.truncate(text.trim_ascii_end().len().max(escaped_len));
    (!text.is_empty())
        .then(|| (escaped_len > 0 || !text.eq_ignore_ascii_case("null")).then_some(text))
}

fn print_level(dimensions: &[(usize, i32)], elements: &[Option<String>], text: &mut String) {
    let Some(((length, _), inner)) = dimensions.split_first() else {
        return print_element(elements.first().and_then(Option::as_deref), text);
    };
    for (index, part) in elements.chunks(elements.len() / length).enumerate() {
        text.push(if index == 0 { '{' } else { ',' });
        print_level(inner, part, text);
    }
    text.push('}');
}

pub fn print_element(value: Option<&str>, text: &mut String) {
    let Some(value) = value else { return text.push_str("NULL") };
    let is_special = |ch: char| "{},\"\\\x0b".contains(ch) || ch.is_ascii_whitespace();
    if value.is_empty() || value.eq_ignore_ascii_case("NULL") || value.contains(is_special) {
        text.extend(["\"", &value.replace('\\', "\\\\").replace('"', "\\\""), "\""]);
    } else {
        text.push_str(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reprint(text: &str) -> Result<String, ParseError> {
        TextArray::parse(text, 8).map(|array| array.print())
    }

    #[test]
    fn arrays_are_printed_as_postgresql_prints_them() {
        let table = [
            (" { } ", "{}"),
            ("{ a , b c }", r#"{a,"b c"}"#),
            (r#"{null,"NULL",""}"#, r#"{NULL,"NULL",""}"#),
            (r#"{"a\"b",c\\d,e\,f}"#, r#"{"a\"b","c\\d","e,f"}"#),
            ("{{1, 2}, {3, 4}}", "{{1,2},{3,4}}"),
            ("[1:2]={a,b}", "{a,b}"),
            ("[0:1][1]={{a},{b}}", "[0:1][1:1]={{a},{b}}"),
        ];
        for (text, expected) in table {
            assert_eq!(reprint(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn malformed_and_oversized_arrays_are_rejected() {
        for text in ["a", "{a", "{a,}", "{a}b", r#"{"a}"#, "{{1,2},{3}}", "{1,{2}}", "[1:3]={a,b}"]
        {
            assert_eq!(reprint(text), Err(ParseError::Syntax), "{text}");
        }
        for text in ["{{{{{{{1}}}}}}}", "{1,2,3,4,5,6,7,8,9}"] {
            assert_eq!(reprint(text), Err(ParseError::Length), "{text}");
        }
    }
}
