//! Cuts a statement into tokens.

use super::words::truncated;
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{refuse, too_complex};
use crate::limits::SQL_TOKENS_MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// In lower case.
    Word,
    Quoted,
    String,
    Number,
    Parameter,
    Operator,
    Punctuation,
}

#[derive(Debug)]
pub struct Token {
    pub kind: Kind,
    pub text: String,
    pub start: usize,
    pub end: usize,
}

pub fn syntax_error(text: &str, at: usize, message: impl Into<String>) -> SqlError {
    SqlError { position: Some(text[..at].chars().count() + 1), ..SqlError::new("42601", message) }
}

pub fn tokens(text: &str) -> Result<Vec<Token>> {
    let mut lexer = Lexer { text, at: 0 };
    let mut tokens = Vec::new();
    while let Some(first) = lexer.skip_space()? {
        let start = lexer.at;
        let (kind, text) = lexer.token(first)?;
        tokens.push(Token { kind, text, start, end: lexer.at });
        if tokens.len() > SQL_TOKENS_MAX {
            return too_complex();
        }
    }
    Ok(tokens)
}

fn is_letter(letter: char) -> bool {
    letter.is_ascii_alphabetic() || letter == '_' || !letter.is_ascii()
}

fn is_operator(letter: char) -> bool {
    "+-*/<>=~!@#%^&|`?".contains(letter)
}

struct Lexer<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Lexer<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn error(&self, message: &str) -> SqlError {
        syntax_error(self.text, self.at, message)
    }

    fn take(&mut self, bytes: usize) -> &'a str {
        self.at += bytes;
        &self.text[self.at - bytes..self.at]
    }

    fn take_while(&mut self, fits: fn(char) -> bool) -> &'a str {
        self.take(self.rest().find(|letter| !fits(letter)).unwrap_or(self.rest().len()))
    }

    fn eat(&mut self, text: &str) -> bool {
        self.rest().starts_with(text) && !self.take(text.len()).is_empty()
    }

    fn next(&mut self) -> Option<char> {
        self.rest().chars().next().inspect(|letter| self.at += letter.len_utf8())
    }

    fn skip_space(&mut self) -> Result<Option<char>> {
        loop {
            self.take_while(|letter| letter.is_ascii_whitespace());
            if self.eat("--") {
                self.take_while(|letter| letter != '\n' && letter != '\r');
            } else if self.eat("/*") {
                self.skip_comment()?;
            } else {
                return Ok(self.rest().chars().next());
            }
        }
    }

    fn skip_comment(&mut self) -> Result {
        let mut depth = 1_usize;
        while depth > 0 {
            if self.eat("/*") {
                depth += 1;
            } else if self.eat("*/") {
                depth -= 1;
            } else if self.next().is_none() {
                return Err(self.error("unterminated /* comment"));
            }
        }
        Ok(())
    }

    fn token(&mut self, first: char) -> Result<(Kind, String)> {
        let second = self.rest().chars().nth(1).unwrap_or(' ');
        Ok(match (first, second) {
            ('\'', _) => (Kind::String, self.quoted("'")?),
            ('"', _) => match self.quoted("\"")? {
                name if name.is_empty() => return Err(self.error("zero-length delimited identifier")),
                name => (Kind::Quoted, truncated(&name).to_owned()),
            },
            ('e' | 'E', '\'') => (Kind::String, self.escaped()?),
            ('b' | 'B' | 'x' | 'X' | 'n' | 'N', '\'') => return refuse(format_args!("constants like {first}'…'")),
            ('u' | 'U', '&') if self.rest()[2..].starts_with(['\'', '"']) => return refuse("U& before quotes"),
            ('$', '0'..='9') => {
                self.take(1);
                (Kind::Parameter, self.take_while(|letter| letter.is_ascii_digit()).to_owned())
            }
            ('$', _) => (Kind::String, self.dollar_quoted()?),
            ('0'..='9', _) | ('.', '0'..='9') => (Kind::Number, self.number()?),
            (':', ':') => (Kind::Punctuation, self.take(2).to_owned()),
            _ if is_letter(first) => {
                let word = self.take_while(|letter| is_letter(letter) || letter.is_ascii_digit() || letter == '$');
                (Kind::Word, truncated(word).to_ascii_lowercase())
            }
            _ if is_operator(first) => (Kind::Operator, self.operator()?),
            _ => (Kind::Punctuation, self.take(1).to_owned()),
        })
    }

    fn quoted(&mut self, quote: &str) -> Result<String> {
        let mut content = String::new();
        self.take(1);
        loop {
            let length = self.rest().find(quote).ok_or_else(|| self.error("unterminated quoted string"))?;
            content.push_str(self.take(length));
            self.take(1);
            if !self.eat(quote) {
                return Ok(content);
            }
            content.push_str(quote);
        }
    }

    fn dollar_quoted(&mut self) -> Result<String> {
        let start = self.at;
        self.take(1);
        self.take_while(|letter| is_letter(letter) || letter.is_ascii_digit());
        if !self.eat("$") {
            return Err(syntax_error(self.text, start, "syntax error at or near \"$\""));
        }
        let tag = &self.text[start..self.at];
        let length = self.rest().find(tag).ok_or_else(|| self.error("unterminated dollar-quoted string"))?;
        Ok(self.take(length + tag.len())[..length].to_owned())
    }

    fn escaped(&mut self) -> Result<String> {
        let mut content = Vec::new();
        self.take(2);
        loop {
            match self.next().ok_or_else(|| self.error("unterminated quoted string"))? {
                '\'' if !self.eat("'") => break,
                '\\' => self.escape(&mut content)?,
                letter => content.extend(letter.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        let content = String::from_utf8(content).ok().filter(|content| !content.contains('\0'));
        content.ok_or_else(|| SqlError::new("22021", "invalid byte sequence for encoding \"UTF8\""))
    }

    fn escape(&mut self, content: &mut Vec<u8>) -> Result {
        if let Some(byte) = self.digits(8, 1, 3) {
            content.push(byte as u8);
            return Ok(());
        }
        let letter = match self.next().unwrap_or('\\') {
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'x' => {
                content.push(self.digits(16, 1, 2).map_or(b'x', |byte| byte as u8));
                return Ok(());
            }
            size @ ('u' | 'U') => {
                let digits = if size == 'u' { 4 } else { 8 };
                let letter = self.digits(16, digits, digits).and_then(char::from_u32);
                letter.ok_or_else(|| self.error("invalid Unicode escape"))?
            }
            letter => letter,
        };
        content.extend(letter.encode_utf8(&mut [0; 4]).bytes());
        Ok(())
    }

    fn digits(&mut self, radix: u32, least: usize, most: usize) -> Option<u32> {
        let count = self.rest().chars().take(most).take_while(|digit| digit.is_digit(radix)).count();
        if count < least { None } else { u32::from_str_radix(self.take(count), radix).ok() }
    }

    fn number(&mut self) -> Result<String> {
        let (start, is_digit) = (self.at, |letter: char| letter.is_ascii_digit());
        self.take_while(is_digit);
        if self.eat(".") {
            self.take_while(is_digit);
        }
        let has_exponent = self.eat("e") || self.eat("E");
        let _signed = has_exponent && (self.eat("+") || self.eat("-"));
        if (has_exponent && self.take_while(is_digit).is_empty()) || self.rest().starts_with(is_letter) {
            return Err(syntax_error(self.text, start, "trailing junk after numeric literal"));
        }
        Ok(self.text[start..self.at].to_owned())
    }

    fn operator(&mut self) -> Result<String> {
        let length = self.rest().chars().take(64).take_while(|letter| is_operator(*letter)).count();
        let mut operator = &self.rest()[..length];
        for comment in ["--", "/*"] {
            operator = operator.split(comment).next().unwrap_or(operator);
        }
        if operator.len() == 64 {
            return Err(self.error("operator too long"));
        }
        // `a=-1` is `a = -1`.
        while operator.len() > 1 && operator.ends_with(['+', '-']) && !operator.contains(|it| "~!@#%^&|`?".contains(it))
        {
            operator = &operator[..operator.len() - 1];
        }
        self.take(operator.len());
        Ok(if operator == "!=" { "<>" } else { operator }.to_owned())
    }
}
