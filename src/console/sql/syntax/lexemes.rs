//! A statement's tokens with what they stand for.

use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{refuse, too_complex};
use crate::console::statement::lexer::{Class, Lexer, Token, syntax_error};
use crate::limits::SQL_TOKENS_MAX;

#[derive(Debug)]
pub struct Lexeme {
    pub class: Class,
    /// A word's is in lower case.
    pub text: String,
    pub start: usize,
    pub end: usize,
}

pub fn lexemes(text: &str) -> Result<Vec<Lexeme>> {
    let mut lexemes = Vec::new();
    for token in Lexer::new(text) {
        let token = token?;
        lexemes.push(Lexeme { class: token.class, text: value(text, token)?, start: token.at, end: token.end() });
        if lexemes.len() > SQL_TOKENS_MAX {
            return too_complex();
        }
    }
    Ok(lexemes)
}

fn value(text: &str, token: Token<'_>) -> Result<String> {
    let value = token.value().ok_or_else(|| SqlError::new("22021", "invalid byte sequence for encoding \"UTF8\""))?;
    match (token.class, value.as_str(), &text.as_bytes()[token.end()..]) {
        (Class::Word, "b" | "x" | "n", [b'\'', ..]) => refuse(format_args!("constants like {}'…'", token.raw)),
        (Class::Word, "u", [b'&', b'\'' | b'"', ..]) => refuse("U& before quotes"),
        (Class::Quoted, "", _) => Err(syntax_error(text, token.at, "zero-length delimited identifier")),
        _ => Ok(value),
    }
}
