//! Arrays, in text and in binary.

use crate::limits::CONSOLE_MESSAGE_BYTES_MAX;
use std::iter::Peekable;
use std::str::Chars;

/// PostgreSQL's own limit.
const DIMENSIONS_MAX: usize = 6;

pub struct Array {
    /// The length and the first index of each; none for an empty array.
    dimensions: Vec<(usize, i32)>,
    /// Text forms.
    pub elements: Vec<Option<String>>,
}

impl Array {
    pub fn from_text(text: &str) -> Option<Self> {
        let (bounds, body) = text.split_at(text.find('{')?);
        let depth = body.bytes().take_while(|byte| *byte == b'{').count();
        if depth > DIMENSIONS_MAX {
            return None;
        }
        let mut array = Self { dimensions: vec![(0, 1); depth], elements: Vec::new() };
        for (dimension, bound) in array.dimensions.iter_mut().zip(bounds.split('[').skip(1)) {
            dimension.1 = bound.split_once(':')?.0.parse().ok()?;
        }
        if body == "{}" {
            array.dimensions.clear();
        } else {
            array.read_level(&mut body.chars().peekable(), 0)?;
        }
        (array.count()? == array.elements.len()).then_some(array)
    }

    fn count(&self) -> Option<usize> {
        let any = usize::from(!self.dimensions.is_empty());
        self.dimensions.iter().try_fold(any, |count, (length, _)| count.checked_mul(*length))
    }

    fn read_level(&mut self, letters: &mut Peekable<Chars<'_>>, level: usize) -> Option<()> {
        letters.next_if_eq(&'{')?;
        for length in 1.. {
            if level + 1 < self.dimensions.len() {
                self.read_level(letters, level + 1)?;
            } else {
                self.elements.push(read_element(letters)?);
            }
            if letters.next()? == '}' {
                self.dimensions[level].0 = length;
                break;
            }
        }
        Some(())
    }

    pub fn to_text(&self) -> String {
        if self.elements.is_empty() {
            return "{}".into();
        }
        let mut text = String::new();
        if self.dimensions.iter().any(|(_, first)| *first != 1) {
            let last = |length: usize, first: i32| i64::from(first) + length as i64 - 1;
            text.extend(self.dimensions.iter().map(|(length, first)| format!("[{first}:{}]", last(*length, *first))));
            text.push('=');
        }
        write_level(&self.dimensions, &self.elements, &mut text);
        text
    }

    pub fn to_binary(&self, element: u32, write: fn(&str) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        let head = [self.dimensions.len() as u32, self.elements.contains(&None).into(), element];
        let dimensions = self.dimensions.iter().flat_map(|(length, first)| [*length as u32, first.cast_unsigned()]);
        let mut bytes: Vec<u8> = head.into_iter().chain(dimensions).flat_map(u32::to_be_bytes).collect();
        for value in &self.elements {
            let value = match value {
                Some(text) => Some(write(text)?),
                None => None,
            };
            bytes.extend(value.as_ref().map_or(-1, |value| value.len() as i32).to_be_bytes());
            bytes.extend(value.unwrap_or_default());
        }
        Some(bytes)
    }

    pub fn from_binary(mut bytes: &[u8], element: u32, read: fn(&[u8]) -> Option<String>) -> Option<Self> {
        let bytes = &mut bytes;
        let (depth, _has_nulls, of) = (usize::try_from(word(bytes)?).ok()?, word(bytes)?, word(bytes)?);
        if depth > DIMENSIONS_MAX || of.cast_unsigned() != element {
            return None;
        }
        let dimensions = (0..depth).map(|_| Some((usize::try_from(word(bytes)?).ok()?, word(bytes)?)));
        let mut array = Self { dimensions: dimensions.collect::<Option<_>>()?, elements: Vec::new() };
        // Ten bytes of a `numeric` can be 100,000 digits.
        let mut room = CONSOLE_MESSAGE_BYTES_MAX;
        for _ in 0..array.count()? {
            let value = match usize::try_from(word(bytes)?) {
                Ok(length) => Some(read(bytes.split_off(..length)?)?),
                Err(_) => None,
            };
            room = room.checked_sub(value.as_ref().map_or(0, String::len))?;
            array.elements.push(value);
        }
        bytes.is_empty().then_some(array)
    }
}

fn word(bytes: &mut &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?))
}

fn read_element(letters: &mut Peekable<Chars<'_>>) -> Option<Option<String>> {
    if letters.next_if_eq(&'"').is_none() {
        let value: String = std::iter::from_fn(|| letters.next_if(|letter| !matches!(letter, ',' | '}'))).collect();
        return Some(Some(value).filter(|value| value != "NULL"));
    }
    let mut value = String::new();
    loop {
        value.push(match letters.next()? {
            '"' => return Some(Some(value)),
            '\\' => letters.next()?,
            letter => letter,
        });
    }
}

fn write_level(dimensions: &[(usize, i32)], elements: &[Option<String>], text: &mut String) {
    let Some(((length, _), below)) = dimensions.split_first() else {
        return write_element(elements.first().and_then(Option::as_deref), text);
    };
    for (index, part) in elements.chunks(elements.len() / length).enumerate() {
        text.push(if index == 0 { '{' } else { ',' });
        write_level(below, part, text);
    }
    text.push('}');
}

fn write_element(value: Option<&str>, text: &mut String) {
    let Some(value) = value else { return text.push_str("NULL") };
    let is_special = |letter: char| "{},\"\\\x0b".contains(letter) || letter.is_ascii_whitespace();
    if value.is_empty() || value.eq_ignore_ascii_case("NULL") || value.contains(is_special) {
        text.extend(["\"", &value.replace('\\', "\\\\").replace('"', "\\\""), "\""]);
    } else {
        text.push_str(value);
    }
}
