//! Reading one statement's tokens from left to right.

use super::lexer::{Class, Lexer, Token};
use super::{Query, TableName};
use crate::console::error::{Result, SqlError};

pub struct Parser<'a> {
    text: &'a str,
    /// Characters of the client's string before `text`.
    before: usize,
    tokens: Vec<Token<'a>>,
    next: usize,
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str, before: usize) -> Result<Self> {
        Ok(Self { text, before, tokens: Lexer::new(text).collect::<Result<_>>()?, next: 0 })
    }

    pub fn peek(&self) -> Option<Token<'a>> {
        self.tokens.get(self.next).copied()
    }

    pub const fn left(&self) -> usize {
        self.tokens.len() - self.next
    }

    /// Whether these keywords or signs come next, written with spaces between them.
    pub fn sees(&self, words: &str) -> bool {
        let mut tokens = self.tokens[self.next..].iter();
        words.split(' ').all(|word| tokens.next().is_some_and(|token| token.is(word)))
    }

    /// Takes them if they do.
    pub fn eat(&mut self, words: &str) -> bool {
        let sees = self.sees(words);
        if sees {
            self.next += words.split(' ').count();
        }
        sees
    }

    pub fn eat_any(&mut self, choices: &[&'static str]) -> Option<&'static str> {
        choices.iter().copied().find(|words| self.eat(words))
    }

    pub fn expect(&mut self, words: &str) -> Result {
        if self.eat(words) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub fn end(&self) -> Result {
        if self.left() == 0 { Ok(()) } else { Err(self.unexpected()) }
    }

    pub fn unexpected(&self) -> SqlError {
        let (at, message) = match self.peek() {
            Some(token) => (token.at, format!("syntax error at or near \"{:.64}\"", token.raw)),
            None => (self.text.len(), "syntax error at end of input".into()),
        };
        SqlError { position: Some(self.characters_before(at) + 1), ..SqlError::new("42601", message) }
    }

    fn characters_before(&self, at: usize) -> usize {
        self.before + self.text[..at].chars().count()
    }

    /// The value of a token of one of these classes.
    pub fn take(&mut self, classes: &[Class]) -> Result<String> {
        let token = self.peek().filter(|token| classes.contains(&token.class));
        let value = token.and_then(|token| token.value()).ok_or_else(|| self.unexpected())?;
        self.next += 1;
        Ok(value)
    }

    pub fn name(&mut self) -> Result<String> {
        self.take(&[Class::Word, Class::Quoted])
    }

    pub fn table_name(&mut self) -> Result<TableName> {
        let first = self.name()?;
        Ok(if self.eat(".") {
            TableName { schema: Some(first), name: self.name()? }
        } else {
            TableName { schema: None, name: first }
        })
    }

    /// A word, a string or a number with its sign.
    pub fn value(&mut self) -> Result<String> {
        match self.eat_any(&["-", "+"]) {
            Some(sign) => Ok(format!("{}{}", sign.trim_start_matches('+'), self.take(&[Class::Number])?)),
            None => self.take(&[Class::Word, Class::Quoted, Class::Text, Class::Number]),
        }
    }

    /// Items with commas between them.
    pub fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.eat(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// The same in parentheses; none where none opens.
    pub fn enclosed_list<T>(&mut self, item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        if !self.eat("(") {
            return Ok(Vec::new());
        }
        let items = self.list(item)?;
        self.expect(")")?;
        Ok(items)
    }

    /// `(name [=] value, name, …)`; a name alone is `true`.
    pub fn options(&mut self) -> Result<Vec<(String, String)>> {
        self.enclosed_list(|parser| {
            let name = parser.name()?;
            let has_value = parser.eat("=") || !(parser.sees(",") || parser.sees(")"));
            Ok((name, if has_value { parser.value()? } else { "true".into() }))
        })
    }

    /// All that is left.
    pub fn rest(&mut self) -> Result<Query> {
        self.up_to(self.tokens.len())
    }

    /// What stands before the parenthesis that closes the one just taken; takes that, too.
    pub fn enclosed(&mut self) -> Result<Query> {
        let mut depth = 1_usize;
        let length = self.tokens[self.next..].iter().position(|token| {
            depth = depth + usize::from(token.is("(")) - usize::from(token.is(")"));
            depth == 0
        });
        let query = self.up_to(length.map_or(self.tokens.len(), |length| self.next + length))?;
        self.expect(")")?;
        Ok(query)
    }

    fn up_to(&mut self, end: usize) -> Result<Query> {
        let tokens = &self.tokens[self.next..end];
        let (first, last) = tokens.first().zip(tokens.last()).ok_or_else(|| self.unexpected())?;
        let query =
            Query { text: self.text[first.at..last.end()].into(), before: Some(self.characters_before(first.at)) };
        self.next = end;
        Ok(query)
    }
}
