//! A statement's tokens, with their decoded values.

use crate::error::{Result, SqlError, SqlState};
use crate::limits::SQL_TOKENS_MAX;
use crate::sql::errors::{too_complex, unsupported};
use crate::statement::lexer::{Class, Lexer, Token, syntax_error};

#[derive(Debug)]
pub struct Lexeme {
    pub class: Class,
    /// The token's value. Unquoted words are in lowercase.
    pub text: String,
    pub start: usize,
    pub end: usize,
}

pub fn lexemes(text: &str) -> Result<Vec<Lexeme>> {
    let mut lexemes = Vec::new();
    for token in Lexer::new(text) {
        let token = token?;
        lexemes.push(Lexeme {
            class: token.class,
            text: value(text, token)?,
            start: token.start,
            end: token.end(),
        });
        if lexemes.len() > SQL_TOKENS_MAX {
            return too_complex();
        }
    }
    Ok(lexemes)
}

fn value(text: &str, token: Token<'_>) -> Result<String> {
    let value = token.value().ok_or_else(|| {
        SqlError::new(
            SqlState::CHARACTER_NOT_IN_REPERTOIRE,
            "invalid byte sequence for encoding \"UTF8\"",
        )
    })?;
    match (token.class, value.as_str(), &text.as_bytes()[token.end()..]) {
        (Class::Word, "b" | "x" | "n", [b'\'', ..]) => {
            unsupported(format_args!("constants like {}'…'", token.raw))
        }
        (Class::Word, "u", [b'&', b'\'' | b'"', ..]) => unsupported("U& strings and identifiers"),
        (Class::Quoted, "", _) => {
            Err(syntax_error(text, token.start, "zero-length delimited identifier"))
        }
        _ => Ok(value),
    }
}
