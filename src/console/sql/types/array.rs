//! Arrays of one dimension. They travel in their text form, and are taken apart where something looks into them.

use super::text_form::{print, read};
use super::{INT2VECTOR, OIDVECTOR, TEXT, Type, Value};
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{excerpt, refuse};
use crate::limits::{SQL_ARRAY_ELEMENTS_MAX, SQL_VALUE_BYTES_MAX};
use std::iter::Peekable;
use std::str::Chars;

/// `box[]`, whose elements are separated by semicolons.
const BOXES: Type = Type(1020);

pub struct Array {
    pub element: Type,
    /// The index of the first element.
    pub lower: i64,
    pub values: Vec<Value>,
}

impl Array {
    pub fn of(element: Type, values: Vec<Value>) -> Self {
        Self { element, lower: 1, values }
    }

    pub fn read(ty: Type, text: &str) -> Result<Self> {
        Self::parse(ty, text, &read)
    }

    pub fn parse(ty: Type, text: &str, parse: &dyn Fn(Type, &str) -> Result<Value>) -> Result<Self> {
        let element = ty.element().unwrap_or(TEXT);
        let (lower, texts) = match ty {
            INT2VECTOR | OIDVECTOR => (0, text.split_ascii_whitespace().map(|it| Some(it.to_owned())).collect()),
            BOXES => return refuse("looking into an array of boxes"),
            _ => split(text)?,
        };
        let mut values = texts.iter().map(|text| text.as_ref().map_or(Ok(Value::Null), |text| parse(element, text)));
        Self::collect(element, lower, &mut values)
    }

    /// Of elements that may be far larger than what they are made from: `1e100000`.
    pub fn collect(element: Type, lower: i64, values: &mut dyn Iterator<Item = Result<Value>>) -> Result<Self> {
        let (mut array, mut bytes) = (Self { element, lower, values: Vec::new() }, 0);
        for value in values {
            let value = value?;
            bytes += value.bytes();
            if bytes > SQL_VALUE_BYTES_MAX {
                return Err(too_large());
            }
            array.values.push(value);
        }
        Ok(array)
    }

    pub fn upper(&self) -> i64 {
        self.lower + self.values.len() as i64 - 1
    }

    pub fn print(&self) -> String {
        let has_bounds = self.lower != 1 && !self.values.is_empty();
        let bounds = if has_bounds { format!("[{}:{}]=", self.lower, self.upper()) } else { String::new() };
        let elements: Vec<_> = self.values.iter().map(|value| print_element(self.element, value)).collect();
        format!("{bounds}{{{}}}", elements.join(","))
    }
}

impl From<Array> for Value {
    fn from(array: Array) -> Self {
        array.print().into()
    }
}

pub fn print_element(ty: Type, value: &Value) -> String {
    if value.is_null() {
        return "NULL".into();
    }
    let text = print(ty, value);
    let is_special = |letter: char| "{},\"\\\u{b}".contains(letter) || letter.is_ascii_whitespace();
    if text.is_empty() || text.eq_ignore_ascii_case("null") || text.contains(is_special) {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
    } else {
        text.into_owned()
    }
}

pub fn too_large() -> SqlError {
    SqlError::new(
        "54000",
        format!("an array has more than {SQL_ARRAY_ELEMENTS_MAX} elements or {SQL_VALUE_BYTES_MAX} bytes"),
    )
}

fn split(text: &str) -> Result<(i64, Vec<Option<String>>)> {
    let malformed = || SqlError::new("22P02", format!("malformed array literal: \"{}\"", excerpt(text)));
    let trimmed = text.trim_ascii();
    let (bounds, body) = trimmed.strip_prefix('[').and_then(|it| it.split_once("]=")).unwrap_or(("1:", trimmed));
    let inner = body.strip_prefix('{').and_then(|it| it.strip_suffix('}')).ok_or_else(malformed)?.trim_ascii_start();
    if inner.starts_with('{') {
        return refuse("arrays of several dimensions, but for showing them");
    }
    let lower = bounds.split_once(':').and_then(|(lower, _)| lower.parse::<i32>().ok()).ok_or_else(malformed)?;
    let (mut letters, mut elements) = (inner.chars().peekable(), Vec::new());
    while !inner.is_empty() && (elements.is_empty() || letters.next().is_some()) {
        elements.push(next_element(&mut letters).ok_or_else(malformed)?);
        if elements.len() > SQL_ARRAY_ELEMENTS_MAX {
            return Err(too_large());
        }
    }
    Ok((lower.into(), elements))
}

/// Reads up to the next comma.
fn next_element(letters: &mut Peekable<Chars<'_>>) -> Option<Option<String>> {
    let skip_space = |letters: &mut Peekable<Chars<'_>>| while letters.next_if(char::is_ascii_whitespace).is_some() {};
    skip_space(letters);
    let is_quoted = letters.next_if_eq(&'"').is_some();
    let (mut text, mut escaped_end) = (String::new(), 0);
    while let Some(letter) = letters.next_if(|letter| *letter != if is_quoted { '"' } else { ',' }) {
        match letter {
            '\\' => {
                text.push(letters.next()?);
                escaped_end = text.len();
            }
            '{' | '}' | '"' if !is_quoted => return None,
            _ => text.push(letter),
        }
    }
    if is_quoted {
        letters.next()?;
        skip_space(letters);
        return matches!(letters.peek(), None | Some(',')).then_some(Some(text));
    }
    text.truncate(text.trim_ascii_end().len().max(escaped_end));
    (!text.is_empty()).then(|| (escaped_end > 0 || !text.eq_ignore_ascii_case("null")).then_some(text))
}
