//! A cursor that parses one statement's tokens from left to right.

use super::lexer::{Class, Lexer, Token};
use super::{Query, TableName};
use crate::error::{Result, SqlError, SqlState};

pub struct Parser<'a> {
    text: &'a str,
    /// The offset of `text` in the client's query string, in characters.
    offset: usize,
    tokens: Vec<Token<'a>>,
    next: usize,
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str, offset: usize) -> Result<Self> {
        Ok(Self { text, offset, tokens: Lexer::new(text).collect::<Result<_>>()?, next: 0 })
    }

    pub fn peek(&self) -> Option<Token<'a>> {
        self.tokens.get(self.next).copied()
    }

    pub const fn remaining(&self) -> usize {
        self.tokens.len() - self.next
    }

    /// Returns whether these space-separated keywords or punctuation tokens come next.
    pub fn is_at(&self, words: &str) -> bool {
        let mut tokens = self.tokens[self.next..].iter();
        words.split(' ').all(|word| tokens.next().is_some_and(|token| token.is(word)))
    }

    /// Consumes these tokens if they come next, and returns whether they did.
    pub fn eat(&mut self, words: &str) -> bool {
        let is_match = self.is_at(words);
        if is_match {
            self.next += words.split(' ').count();
        }
        is_match
    }

    pub fn eat_any(&mut self, choices: &[&'static str]) -> Option<&'static str> {
        choices.iter().copied().find(|words| self.eat(words))
    }

    pub fn expect(&mut self, words: &str) -> Result {
        if self.eat(words) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub fn end(&self) -> Result {
        if self.remaining() == 0 { Ok(()) } else { Err(self.unexpected()) }
    }

    pub fn unexpected(&self) -> SqlError {
        let (at, message) = match self.peek() {
            Some(token) => (token.start, format!("syntax error at or near \"{:.64}\"", token.raw)),
            None => (self.text.len(), "syntax error at end of input".into()),
        };
        SqlError {
            position: Some(self.characters_before(at) + 1),
            ..SqlError::new(SqlState::SYNTAX_ERROR, message)
        }
    }

    fn characters_before(&self, at: usize) -> usize {
        self.offset + self.text[..at].chars().count()
    }

    /// Consumes a token of one of these classes, and returns its value.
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

    /// Parses a word, a string or an optionally signed number.
    pub fn value(&mut self) -> Result<String> {
        match self.eat_any(&["-", "+"]) {
            Some(sign) => {
                Ok(format!("{}{}", sign.trim_start_matches('+'), self.take(&[Class::Number])?))
            }
            None => self.take(&[Class::Word, Class::Quoted, Class::Text, Class::Number]),
        }
    }

    /// Parses a comma-separated list.
    pub fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.eat(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Parses a comma-separated list in parentheses. Returns an empty list if no parenthesis comes
    /// next.
    pub fn enclosed_list<T>(&mut self, item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        if !self.eat("(") {
            return Ok(Vec::new());
        }
        let items = self.list(item)?;
        self.expect(")")?;
        Ok(items)
    }

    /// Parses `(name [=] value, name, …)`. A name without a value means `true`.
    pub fn options(&mut self) -> Result<Vec<(String, String)>> {
        self.enclosed_list(|parser| {
            let name = parser.name()?;
            let has_value = parser.eat("=") || !(parser.is_at(",") || parser.is_at(")"));
            Ok((name, if has_value { parser.value()? } else { "true".into() }))
        })
    }

    /// Consumes all remaining tokens, and returns them as a query.
    pub fn rest(&mut self) -> Result<Query> {
        self.up_to(self.tokens.len())
    }

    /// After an opening parenthesis: consumes the tokens up to and including the matching closing
    /// one, and returns the enclosed query.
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
        let query = Query {
            text: self.text[first.start..last.end()].into(),
            offset: Some(self.characters_before(first.start)),
        };
        self.next = end;
        Ok(query)
    }
}
