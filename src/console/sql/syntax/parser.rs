//! The parser's cursor over the tokens, and the parsing of names and type names. It never
//! backtracks far, so it runs in linear time.

use super::keywords::is_reserved;
use super::lexemes::{Lexeme, lexemes};
use super::{Name, Parsed, Term, TypeName};
use crate::error::{Result, SqlError};
use crate::sql::errors::{excerpt, too_complex, unsupported};
use crate::statement::lexer::{Class, syntax_error};

/// Parses a statement, and also returns whether `EXPLAIN` precedes it.
pub fn parse_statement(text: &str, depth_max: usize) -> Result<(Parsed, bool)> {
    Parser::parse_all(text, depth_max, |parser| {
        parser.explain().and_then(|is_explained| Ok((parser.statement()?, is_explained)))
    })
}

pub fn parse_expression(text: &str, depth_max: usize) -> Result<Term> {
    Parser::parse_all(text, depth_max, Parser::term)
}

pub fn parse_name(text: &str) -> Result<Name> {
    Parser::parse_all(text, 1, |parser| {
        Ok(Name { parts: parser.separated(".", Parser::label)?, offset: 0 })
    })
}

pub fn parse_type(text: &str) -> Result<TypeName> {
    Parser::parse_all(text, 1, Parser::type_name)
}

pub(super) struct Parser<'a> {
    pub text: &'a str,
    pub tokens: Vec<Lexeme>,
    pub next: usize,
    depth_max: usize,
    /// The parser's recursion depth.
    depth: usize,
    /// The height of the tree that is being parsed: `a + b + c` makes it grow without recursion.
    height: usize,
}

impl<'a> Parser<'a> {
    fn parse_all<T>(
        text: &'a str,
        depth_max: usize,
        read: fn(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut parser =
            Self { text, tokens: lexemes(text)?, next: 0, depth_max, depth: 0, height: 0 };
        let parsed = read(&mut parser)?;
        while parser.eat(";") {}
        if parser.next < parser.tokens.len() { Err(parser.unexpected()) } else { Ok(parsed) }
    }

    pub fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.depth += 1;
        if self.depth > self.depth_max {
            return too_complex();
        }
        let siblings = std::mem::take(&mut self.height);
        let inner = read(self)?;
        self.grow()?;
        self.height = self.height.max(siblings);
        self.depth -= 1;
        Ok(inner)
    }

    pub fn grow(&mut self) -> Result {
        self.height += 1;
        if self.height > self.depth_max { too_complex() } else { Ok(()) }
    }

    pub fn position(&self) -> usize {
        self.tokens.get(self.next).map_or(self.text.len(), |token| token.start)
    }

    pub fn error(&self, message: impl Into<String>) -> SqlError {
        syntax_error(self.text, self.position(), message)
    }

    pub fn unexpected(&self) -> SqlError {
        self.error(match self.tokens.get(self.next) {
            Some(token) => format!(
                "syntax error at or near \"{}\"",
                excerpt(&self.text[token.start..token.end])
            ),
            None => "syntax error at end of input".to_owned(),
        })
    }

    pub fn class(&self, ahead: usize) -> Option<Class> {
        self.tokens.get(self.next + ahead).map(|token| token.class)
    }

    /// Returns the keyword, operator or punctuation `ahead` tokens on, or an empty string for any
    /// other token.
    pub fn peek(&self, ahead: usize) -> &str {
        match self.tokens.get(self.next + ahead) {
            Some(Lexeme {
                class: Class::Word | Class::Operator | Class::Punctuation,
                text,
                ..
            }) => text,
            _ => "",
        }
    }

    pub fn take(&mut self) -> String {
        self.next += 1;
        self.tokens.get(self.next - 1).map(|token| token.text.clone()).unwrap_or_default()
    }

    /// Returns whether these space-separated words come next.
    pub fn is_at(&self, words: &str) -> bool {
        words.split(' ').enumerate().all(|(ahead, word)| self.peek(ahead) == word)
    }

    pub fn eat(&mut self, words: &str) -> bool {
        let is_match = self.is_at(words);
        if is_match {
            self.next += words.split(' ').count();
        }
        is_match
    }

    pub fn expect(&mut self, words: &str) -> Result {
        if self.eat(words) { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Fails with an error that names the clause if one of these unsupported clauses comes next.
    pub fn reject_clauses(&self, clauses: &[&str]) -> Result {
        clauses
            .iter()
            .find(|clause| self.is_at(clause))
            .map_or(Ok(()), |clause| unsupported(clause.to_uppercase()))
    }

    pub fn after<T>(&mut self, words: &str, read: fn(&mut Self) -> Result<T>) -> Result<Option<T>> {
        if self.eat(words) { read(self).map(Some) } else { Ok(None) }
    }

    pub fn separated<T>(
        &mut self,
        separator: &str,
        read: fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut items = vec![read(self)?];
        while self.eat(separator) {
            items.push(read(self)?);
        }
        Ok(items)
    }

    pub fn list_after<T>(
        &mut self,
        words: &str,
        read: fn(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        if self.eat(words) { self.separated(",", read) } else { Ok(Vec::new()) }
    }

    pub fn enclosed<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.expect("(")?;
        let inner = read(self)?;
        self.expect(")")?;
        Ok(inner)
    }

    pub fn enclosed_list<T>(&mut self, read: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        self.enclosed(|parser| parser.separated(",", read))
    }

    pub fn is_at_identifier(&self) -> bool {
        self.class(0) == Some(Class::Quoted)
            || (self.class(0) == Some(Class::Word) && !is_reserved(self.peek(0)))
    }

    pub fn identifier(&mut self) -> Result<String> {
        if self.is_at_identifier() { Ok(self.take()) } else { Err(self.unexpected()) }
    }

    /// Parses a name in a position where reserved keywords are allowed too.
    pub fn label(&mut self) -> Result<String> {
        if matches!(self.class(0), Some(Class::Word | Class::Quoted)) {
            Ok(self.take())
        } else {
            Err(self.unexpected())
        }
    }

    pub fn name(&mut self) -> Result<Name> {
        let mut name = Name { offset: self.position(), parts: vec![self.identifier()?] };
        while !self.is_at(". *") && self.eat(".") {
            name.parts.push(self.label()?);
        }
        Ok(name)
    }

    pub fn column_names(&mut self) -> Result<Vec<String>> {
        if self.is_at("(") { self.enclosed_list(Self::identifier) } else { Ok(Vec::new()) }
    }

    pub fn integer(&mut self) -> Result<i32> {
        let sign = if self.eat("-") { -1 } else { 1 };
        let number = self.tokens.get(self.next).filter(|token| token.class == Class::Number);
        let number = number
            .and_then(|token| token.text.parse::<i32>().ok())
            .ok_or_else(|| self.unexpected())?;
        self.next += 1;
        Ok(sign * number)
    }

    pub fn type_name(&mut self) -> Result<TypeName> {
        let spelled = SPELLINGS.iter().find(|(words, _)| self.eat(words)).map(|(_, name)| *name);
        let mut name = match spelled {
            Some(name) => name.to_owned(),
            None => self.name()?.last().to_owned(),
        };
        let mut modifiers =
            if self.is_at("(") { self.enclosed_list(Self::integer)? } else { Vec::new() };
        match spelled {
            Some("bpchar") if modifiers.is_empty() => modifiers.push(1),
            Some("float8") if modifiers.pop().is_some_and(|bits| bits <= 24) => {
                name = "float4".into()
            }
            Some("time" | "timestamp")
                if !self.eat("without time zone") && self.eat("with time zone") =>
            {
                name += "tz"
            }
            _ => {}
        }
        let mut is_array = self.eat("array");
        while self.eat("[") {
            self.next += usize::from(self.class(0) == Some(Class::Number));
            self.expect("]")?;
            is_array = true;
        }
        Ok(TypeName { name, modifiers, is_array })
    }
}

/// The SQL standard's type names, each listed before its own prefixes.
const SPELLINGS: [(&str, &str); 18] = [
    ("bigint", "int8"),
    ("bit varying", "varbit"),
    ("boolean", "bool"),
    ("char varying", "varchar"),
    ("char", "bpchar"),
    ("character varying", "varchar"),
    ("character", "bpchar"),
    ("dec", "numeric"),
    ("decimal", "numeric"),
    ("double precision", "float8"),
    ("float", "float8"),
    ("int", "int4"),
    ("integer", "int4"),
    ("nchar", "bpchar"),
    ("real", "float4"),
    ("smallint", "int2"),
    ("time", "time"),
    ("timestamp", "timestamp"),
];
