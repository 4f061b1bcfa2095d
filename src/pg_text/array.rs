//! Arrays: `{1,"two words",NULL}`, `[0:1][1:1]={{a},{b}}`.

use super::Misfit;
use std::iter::Peekable;
use std::str::Chars;

/// PostgreSQL's own limit.
pub const DIMENSIONS_MAX: usize = 6;

type Letters<'a> = Peekable<Chars<'a>>;

pub struct TextArray {
    /// The length and the first index of each; none for an empty array.
    pub dimensions: Vec<(usize, i32)>,
    /// Text forms.
    pub elements: Vec<Option<String>>,
}

impl TextArray {
    /// Of at most so many elements.
    pub fn read(text: &str, most: usize) -> Result<Self, Misfit> {
        let (bounds, body) = text.split_at(text.find('{').ok_or(Misfit::Syntax)?);
        let mut opening = body.bytes().filter(|byte| !byte.is_ascii_whitespace());
        let depth = opening.clone().take_while(|byte| *byte == b'{').count();
        if depth > DIMENSIONS_MAX {
            return Err(Misfit::Length);
        }
        let mut array = Self { dimensions: Vec::new(), elements: Vec::new() };
        let mut letters = body.chars().peekable();
        if depth == 1 && opening.nth(1) == Some(b'}') {
            letters.find(|letter| *letter == '}');
        } else {
            array.dimensions = vec![(0, 1); depth];
            array.read_level(&mut letters, 0, most)?;
        }
        let is_whole = next_sign(&mut letters).is_none();
        array.read_bounds(bounds.trim_ascii()).filter(|()| is_whole).map(|()| array).ok_or(Misfit::Syntax)
    }

    fn read_level(&mut self, letters: &mut Letters<'_>, level: usize, most: usize) -> Result<(), Misfit> {
        next_sign(letters).filter(|sign| *sign == '{').ok_or(Misfit::Syntax)?;
        for length in 1.. {
            if level + 1 < self.dimensions.len() {
                self.read_level(letters, level + 1, most)?;
            } else if self.elements.len() < most {
                self.elements.push(read_element(letters).ok_or(Misfit::Syntax)?);
            } else {
                return Err(Misfit::Length);
            }
            match next_sign(letters) {
                Some(',') => {}
                Some('}') if [0, length].contains(&self.dimensions[level].0) => {
                    self.dimensions[level].0 = length;
                    break;
                }
                _ => return Err(Misfit::Syntax),
            }
        }
        Ok(())
    }

    fn read_bounds(&mut self, text: &str) -> Option<()> {
        if text.is_empty() {
            return Some(());
        }
        let mut bounds = text.strip_suffix('=')?.trim_ascii_end().strip_prefix('[')?.strip_suffix(']')?.split("][");
        for (length, first) in &mut self.dimensions {
            let bound = bounds.next()?;
            let (lower, upper) = bound.split_once(':').unwrap_or(("1", bound));
            *first = lower.parse().ok()?;
            (i64::from(upper.parse::<i32>().ok()?) == last(*length, *first)).then_some(())?;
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
            text.extend(self.dimensions.iter().map(|(length, first)| format!("[{first}:{}]", last(*length, *first))));
            text.push('=');
        }
        print_level(&self.dimensions, &self.elements, &mut text);
        text
    }
}

fn last(length: usize, first: i32) -> i64 {
    i64::from(first) + length as i64 - 1
}

fn next_sign(letters: &mut Letters<'_>) -> Option<char> {
    letters.find(|letter| !letter.is_ascii_whitespace())
}

fn read_element(letters: &mut Letters<'_>) -> Option<Option<String>> {
    while letters.next_if(char::is_ascii_whitespace).is_some() {}
    let is_quoted = letters.next_if_eq(&'"').is_some();
    // Spaces at the end belong to it only as far as they are escaped.
    let (mut text, mut escaped) = (String::new(), 0);
    while let Some(letter) = letters.next_if(|letter| !if is_quoted { "\"" } else { ",}" }.contains(*letter)) {
        match letter {
            '\\' => {
                text.push(letters.next()?);
                escaped = text.len();
            }
            '{' | '"' if !is_quoted => return None,
            _ => text.push(letter),
        }
    }
    if is_quoted {
        return letters.next().map(|_| Some(text));
    }
    text.truncate(text.trim_ascii_end().len().max(escaped));
    (!text.is_empty()).then(|| (escaped > 0 || !text.eq_ignore_ascii_case("null")).then_some(text))
}

fn print_level(dimensions: &[(usize, i32)], elements: &[Option<String>], text: &mut String) {
    let Some(((length, _), below)) = dimensions.split_first() else {
        return print_element(elements.first().and_then(Option::as_deref), text);
    };
    for (index, part) in elements.chunks(elements.len() / length).enumerate() {
        text.push(if index == 0 { '{' } else { ',' });
        print_level(below, part, text);
    }
    text.push('}');
}

pub fn print_element(value: Option<&str>, text: &mut String) {
    let Some(value) = value else { return text.push_str("NULL") };
    let is_special = |letter: char| "{},\"\\\x0b".contains(letter) || letter.is_ascii_whitespace();
    if value.is_empty() || value.eq_ignore_ascii_case("NULL") || value.contains(is_special) {
        text.extend(["\"", &value.replace('\\', "\\\\").replace('"', "\\\""), "\""]);
    } else {
        text.push_str(value);
    }
}
