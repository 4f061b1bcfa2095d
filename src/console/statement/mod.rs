//! A client's string as statements. The session's own are read here; every other goes to the engine as it is written.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod lexer;
mod operators;
pub mod parser;
mod rows;
mod session;
#[cfg(test)]
mod tests;

use super::error::{Result, SqlError};
use crate::limits::{CONSOLE_STATEMENT_BYTES_MAX, CONSOLE_STATEMENTS_MAX};
use crate::postgres::quote;
use lexer::Lexer;
use parser::Parser;
use std::time::Duration;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Statement {
    Empty,
    /// The engine's.
    Query(Query),
    Begin {
        tag: &'static str,
        modes: Vec<Assignment>,
    },
    Commit {
        is_chained: bool,
    },
    Rollback {
        is_chained: bool,
    },
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    Set {
        tag: &'static str,
        assignments: Vec<Assignment>,
        is_local: bool,
    },
    ResetAll,
    /// A setting, or all.
    Show(Option<String>),
    ShowView(&'static str),
    DiscardAll,
    /// It drops what no session has here, and answers this tag.
    Vacuous(&'static str),
    Prepare {
        name: String,
        types: Vec<String>,
        inner: Box<Statement>,
    },
    Execute {
        name: String,
        arguments: Vec<Option<String>>,
    },
    /// One, or all.
    Deallocate(Option<String>),
    Declare {
        name: String,
        inner: Box<Statement>,
    },
    Fetch(Fetch),
    /// One, or all.
    Close(Option<String>),
    Copy {
        inner: Box<Statement>,
        format: CopyFormat,
    },
    CopyFrom(CopyFrom),
    Subscribe(Subscribe),
    ExplainTransaction(String),
    Command(Command),
    /// PostgreSQL has it. It is refused when its turn comes, as no syntax error is.
    Unsupported(SqlError),
}

/// A statement for the engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    pub text: String,
    /// Characters of the client's string before it; `None` where the client did not write it.
    pub before: Option<usize>,
}

impl Query {
    /// Makes an error's position one in the client's string.
    #[must_use]
    pub fn place(&self, error: SqlError) -> SqlError {
        SqlError { position: error.position.zip(self.before).map(|(within, before)| before + within), ..error }
    }
}

/// A setting's name and its value; `None` is the default.
pub type Assignment = (String, Option<String>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableName {
    pub schema: Option<String>,
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    pub cursor: String,
    pub count: u64,
    /// `MOVE`: the rows are only counted.
    pub is_move: bool,
    /// How long a subscription's rows are waited for.
    pub timeout: Option<Duration>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subscribe {
    pub table: TableName,
    pub with_rows: bool,
    pub with_progress: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyFrom {
    /// As SQL writes it.
    pub table: String,
    /// It selects the columns that are filled.
    pub columns: Query,
    pub format: CopyFormat,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CopyFormat {
    Lines { csv: Option<Quoting>, has_header: bool, delimiter: u8, null: String },
    Binary,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quoting {
    pub quote: u8,
    /// Within quotes it stands before a quote, and before itself.
    pub escape: u8,
}

impl Quoting {
    pub const USUAL: Self = Self { quote: b'"', escape: b'"' };

    #[must_use]
    pub const fn escapes(self, byte: u8) -> bool {
        byte == self.quote || byte == self.escape
    }
}

/// What an operator asks of the daemon.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    Retry,
    Skip(String),
    Recopy { server: Option<String>, table: Option<String> },
    Trim,
}

impl Statement {
    /// What the engine gets of it.
    #[must_use]
    pub fn query(&self) -> Option<&Query> {
        match self {
            Self::Query(query) | Self::CopyFrom(CopyFrom { columns: query, .. }) => Some(query),
            Self::Prepare { inner, .. } | Self::Declare { inner, .. } | Self::Copy { inner, .. } => inner.query(),
            _ => None,
        }
    }

    /// Whether a failed transaction takes it.
    #[must_use]
    pub const fn is_exit(&self) -> bool {
        matches!(self, Self::Commit { .. } | Self::Rollback { .. } | Self::RollbackTo(_) | Self::Empty)
    }
}

/// The statements of a string, without the empty ones.
///
/// # Errors
/// A syntax error in one of the session's own, or a limit.
pub fn parse(text: &str) -> Result<Vec<Statement>> {
    let (mut statements, mut counted, mut before) = (Vec::new(), 0, 0);
    let mut tokens = Lexer::new(text).peekable();
    while let Some(first) = tokens.next().transpose()? {
        if first.is(";") {
            continue;
        }
        let mut end = first.end();
        while let Some(token) = tokens.next_if(|token| !token.as_ref().is_ok_and(|token| token.is(";"))) {
            end = token?.end();
            if end - first.at > CONSOLE_STATEMENT_BYTES_MAX {
                break;
            }
        }
        within_limits(end - first.at, statements.len())?;
        before += text[counted..first.at].chars().count();
        counted = first.at;
        statements.push(statement(first.raw, Query { text: text[first.at..end].into(), before: Some(before) })?);
    }
    Ok(statements)
}

fn within_limits(bytes: usize, earlier: usize) -> Result {
    if bytes > CONSOLE_STATEMENT_BYTES_MAX {
        let message = format!("a statement is longer than {CONSOLE_STATEMENT_BYTES_MAX} bytes");
        return Err(
            SqlError::new("54000", message).with_hint("Send large values as parameters, and many rows in parts.")
        );
    }
    if earlier >= CONSOLE_STATEMENTS_MAX {
        let message = format!("a string has more than {CONSOLE_STATEMENTS_MAX} statements");
        return Err(SqlError::new("54000", message).with_hint("Send it in parts."));
    }
    Ok(())
}

/// Reads what follows a statement's first word.
type Reader = fn(&mut Parser<'_>) -> Result<Statement>;

const READERS: &[(&str, Reader)] = &[
    ("abort", session::rollback),
    ("begin", session::begin),
    ("close", rows::close),
    ("commit", session::commit),
    ("copy", rows::copy),
    ("deallocate", session::deallocate),
    ("declare", rows::declare),
    ("discard", session::discard),
    ("end", session::commit),
    ("execute", session::execute),
    ("explain transaction", operators::explain),
    ("fetch", |parser| rows::fetch(parser, false)),
    ("move", |parser| rows::fetch(parser, true)),
    ("prepare", session::prepare),
    ("recopy", operators::recopy),
    ("release", session::release),
    ("reset", session::reset),
    ("retry", |_| Ok(Statement::Command(Command::Retry))),
    ("rollback", session::rollback),
    ("savepoint", session::savepoint),
    ("set", session::set),
    ("show", session::show),
    ("skip", operators::skip),
    ("start transaction", session::start),
    ("subscribe", rows::subscribe),
    ("trim", operators::trim),
    ("unlisten", |parser| parser.rest().map(|_| Statement::Vacuous("UNLISTEN"))),
];

fn statement(first: &str, query: Query) -> Result<Statement> {
    let begins = |words: &str| words.split(' ').next().is_some_and(|word| word.eq_ignore_ascii_case(first));
    let Some((words, read)) = READERS.iter().find(|(words, _)| begins(words)) else {
        return Ok(Statement::Query(query));
    };
    let mut parser = Parser::new(&query.text, query.before.unwrap_or_default())?;
    if !parser.eat(words) {
        return Ok(Statement::Query(query));
    }
    match read(&mut parser) {
        Ok(statement) => parser.end().map(|()| statement),
        Err(error) if error.code == "0A000" => Ok(Statement::Unsupported(error)),
        Err(error) => Err(error),
    }
}

/// A statement within another: one that holds no third.
fn inner(query: Query) -> Result<Box<Statement>> {
    let first = Lexer::new(&query.text).next().transpose()?;
    let own = ["subscribe", "show", "explain"].into_iter().find(|word| first.is_some_and(|first| first.is(word)));
    statement(own.unwrap_or_default(), query).map(Box::new)
}

fn unsupported(what: &str, hint: &str) -> SqlError {
    SqlError::new("0A000", format!("{what} is not supported")).with_hint(hint)
}

/// A name as SQL must write it.
#[must_use]
pub fn quoted(name: &str) -> String {
    let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    if is_plain && name.starts_with(|first: char| !first.is_ascii_digit()) { name.to_owned() } else { quote(name) }
}
