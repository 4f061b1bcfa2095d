//! SQL's tokens, as far as it takes to find where statements end and to read the session's own.

use crate::console::error::{Result, SqlError};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// A keyword, or a name without quotes.
    Word,
    /// A name in double quotes.
    Quoted,
    /// A string in any of its spellings.
    Text,
    Number,
    /// Any other character.
    Sign,
}

#[derive(Clone, Copy, Debug)]
pub struct Token<'a> {
    pub class: Class,
    /// As it is written.
    pub raw: &'a str,
    /// Its first byte.
    pub at: usize,
}

impl Token<'_> {
    /// Whether it is this keyword or sign.
    pub fn is(&self, word: &str) -> bool {
        matches!(self.class, Class::Word | Class::Sign) && self.raw.eq_ignore_ascii_case(word)
    }

    pub const fn end(&self) -> usize {
        self.at + self.raw.len()
    }

    /// What it stands for; `None` for a string with an escape by number.
    pub fn value(&self) -> Option<String> {
        let within = |edge: usize| &self.raw[edge..self.raw.len() - edge];
        match (self.class, self.raw.as_bytes().first()) {
            (Class::Word, _) => Some(self.raw.to_ascii_lowercase()),
            (Class::Quoted, _) => Some(within(1).replace("\"\"", "\"")),
            (Class::Text, Some(b'\'')) => Some(within(1).replace("''", "'")),
            (Class::Text, Some(b'$')) => Some(within(dollar_tag(self.raw)?.len()).to_owned()),
            (Class::Text, _) => unescaped(&self.raw[2..self.raw.len() - 1]),
            (Class::Number | Class::Sign, _) => Some(self.raw.to_owned()),
        }
    }
}

fn unescaped(text: &str) -> Option<String> {
    let (mut letters, mut value) = (text.chars(), String::new());
    while let Some(letter) = letters.next() {
        value.push(match letter {
            '\'' => letters.next()?,
            '\\' => match letters.next()? {
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                '0'..='7' | 'x' | 'u' | 'U' => return None,
                other => other,
            },
            other => other,
        });
    }
    Some(value)
}

pub struct Lexer<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Lexer<'a> {
    pub const fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }

    fn unterminated(&mut self, what: &str) -> SqlError {
        let position = self.text[..self.at].chars().count() + 1;
        self.at = self.text.len();
        SqlError { position: Some(position), ..SqlError::new("42601", format!("unterminated {what}")) }
    }

    fn skip_blanks(&mut self) -> Result {
        loop {
            let rest = &self.text.as_bytes()[self.at..];
            self.at += match rest {
                [blank, ..] if blank.is_ascii_whitespace() => 1,
                [b'-', b'-', ..] => memchr::memchr2(b'\n', b'\r', rest).unwrap_or(rest.len()),
                [b'/', b'*', ..] => comment(rest).ok_or_else(|| self.unterminated("/* comment"))?,
                _ => return Ok(()),
            };
        }
    }

    fn token(&mut self) -> Result<Option<Token<'a>>> {
        self.skip_blanks()?;
        let rest = &self.text[self.at..];
        let bytes = rest.as_bytes();
        let run = |belongs: fn(u8) -> bool| Some(bytes.iter().take_while(|byte| belongs(**byte)).count());
        let (class, length) = match bytes {
            [] => return Ok(None),
            [b'\'', ..] => (Class::Text, quoted(bytes, false)),
            [b'e' | b'E', b'\'', ..] => (Class::Text, quoted(&bytes[1..], true).map(|length| length + 1)),
            [b'"', ..] => (Class::Quoted, quoted(bytes, false)),
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => (Class::Number, run(|b| b.is_ascii_digit() || b == b'.')),
            [first, ..] if is_letter(*first) => (Class::Word, run(|b| is_letter(b) || b.is_ascii_digit() || b == b'$')),
            _ => match dollar_tag(rest) {
                Some(tag) => (Class::Text, rest[tag.len()..].find(tag).map(|body| body + 2 * tag.len())),
                None => (Class::Sign, Some(1)),
            },
        };
        let what = if class == Class::Quoted { "quoted identifier" } else { "quoted string" };
        let length = length.ok_or_else(|| self.unterminated(what))?;
        let token = Token { class, raw: &rest[..length], at: self.at };
        self.at += length;
        Ok(Some(token))
    }
}

impl<'a> Iterator for Lexer<'a> {
    type Item = Result<Token<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.token().transpose()
    }
}

const fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || !byte.is_ascii()
}

/// The length of what begins with a quote, up to its partner.
fn quoted(bytes: &[u8], has_escapes: bool) -> Option<usize> {
    let quote = *bytes.first()?;
    let mut at = 1;
    loop {
        at += memchr::memchr2(quote, if has_escapes { b'\\' } else { quote }, bytes.get(at..)?)?;
        if bytes[at] == quote && bytes.get(at + 1) != Some(&quote) {
            return Some(at + 1);
        }
        at += 2;
    }
}

/// The length of a comment, with those in it.
fn comment(bytes: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (2, 1_usize);
    while depth > 0 {
        (at, depth) = match bytes.get(at..at + 2)? {
            b"/*" => (at + 2, depth + 1),
            b"*/" => (at + 2, depth - 1),
            _ => (at + 1, depth),
        };
    }
    Some(at)
}

/// `$$` or `$tag$` at the beginning.
fn dollar_tag(text: &str) -> Option<&str> {
    let name = text.strip_prefix('$')?.as_bytes();
    let length = name.iter().take_while(|byte| is_letter(**byte) || byte.is_ascii_digit()).count();
    (name.get(length) == Some(&b'$') && !name[0].is_ascii_digit()).then(|| &text[..length + 2])
}
