//! Splits a script for psql into its statements.
//!
//! Of psql's own commands, `\connect` starts a new session in the same database, and `\g` and its
//! relatives end a statement. The others are ignored, and variables are not replaced.

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Plain,
    /// `COPY … FROM STDIN`, with its data.
    CopyIn(String),
    /// `COPY … TO STDOUT`.
    CopyOut,
    /// `\connect`.
    Connect,
}

#[derive(Clone, Debug)]
pub struct Statement {
    /// The line on which it begins, from 1.
    pub line: usize,
    pub sql: String,
    pub kind: Kind,
}

impl Statement {
    /// Whether it may write rows in several transactions.
    pub fn may_commit_midway(&self) -> bool {
        let sql = self.sql.to_lowercase();
        sql.starts_with("call") || sql.starts_with("do") && sql.contains("commit")
    }
}

pub fn parse(text: &str) -> Vec<Statement> {
    let mut parser = Parser { rest: text.trim_start_matches('\u{feff}'), line: 1 };
    let mut statements = Vec::new();
    while !parser.rest.is_empty() {
        let statement = parser.statement();
        if !statement.sql.is_empty() {
            statements.push(statement);
        }
    }
    statements
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
}

impl<'a> Parser<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        self.line += taken.matches('\n').count();
        taken
    }

    fn statement(&mut self) -> Statement {
        let mut statement = Statement { line: self.line, sql: String::new(), kind: Kind::Plain };
        // The lowercase words outside of parentheses.
        let mut words: Vec<String> = Vec::new();
        let mut parentheses = 0;
        // The open BEGIN ATOMIC and CASE of a function's body, in which a semicolon ends nothing.
        let mut blocks = 0;
        while !self.rest.is_empty() {
            let line = self.line;
            let token = self.take(token_length(self.rest));
            if let Some(command) = token.strip_prefix('\\') {
                match command.split_whitespace().next() {
                    Some("c" | "connect") => {
                        return Statement {
                            line,
                            sql: token.trim().to_owned(),
                            kind: Kind::Connect,
                        };
                    }
                    Some(";" | "g" | "gx" | "gset" | "gexec" | "gdesc" | "crosstabview") => break,
                    _ => continue,
                }
            }

            if statement.sql.is_empty() {
                if token.trim().is_empty() || token.starts_with("--") || token.starts_with("/*") {
                    continue;
                }
                statement.line = line;
            }

            let word = token.to_lowercase();
            match word.as_str() {
                ";" if parentheses == 0 && blocks == 0 => break,
                "(" => parentheses += 1,
                ")" if parentheses > 0 => parentheses -= 1,
                "atomic" if words.last().is_some_and(|last| last == "begin") => blocks += 1,
                "case" if blocks > 0 => blocks += 1,
                "end" if blocks > 0 => blocks -= 1,
                _ if parentheses == 0 && word.starts_with(is_in_word) => words.push(word),
                _ => {}
            }
            statement.sql += token;
        }

        if words.first().is_some_and(|first| first == "copy") {
            // The server treats STDIN and STDOUT alike, so only FROM or TO gives the direction.
            match words.windows(2).find(|pair| pair[1] == "stdin" || pair[1] == "stdout") {
                Some(pair) if pair[0] == "from" => statement.kind = Kind::CopyIn(self.copy_data()),
                Some(_) => statement.kind = Kind::CopyOut,
                None => {}
            }
        }
        statement
    }

    /// Takes the lines up to `\.`. A COPY that is meant to fail has no data, so the search for that
    /// marker ends at the next COPY.
    fn copy_data(&mut self) -> String {
        let start = line_length(self.rest);
        let mut end = start;
        for line in self.rest[start..].split_inclusive('\n') {
            if line.trim_end() == "\\." {
                return self.take(end + line.len())[start..end].to_owned();
            }
            let lowercase = line.to_lowercase();
            if lowercase.starts_with("copy ") && lowercase.contains(" from stdin") {
                break;
            }
            end += line.len();
        }
        String::new()
    }
}

fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii()
}

fn line_length(text: &str) -> usize {
    text.find('\n').map_or(text.len(), |at| at + 1)
}

/// Returns the length of the first token. An unterminated one extends to the end of the text.
fn token_length(text: &str) -> usize {
    let length = match text.as_bytes() {
        [b'\\', b';', ..] => Some(2),
        [b'\\', ..] | [b'-', b'-', ..] => Some(line_length(text)),
        [b'/', b'*', ..] => comment_length(text.as_bytes()),
        [b'e' | b'E', b'\'', ..] => escape_string_length(text.as_bytes()),
        // A doubled quote reads as two adjacent tokens.
        [b'\'' | b'"', ..] => quoted_length(text, 1),
        [b'$', ..] => match text[1..].trim_start_matches(is_in_word).strip_prefix('$') {
            Some(body) => quoted_length(text, text.len() - body.len()),
            None => Some(1),
        },
        _ if text.starts_with(is_in_word) => text.find(|c| !is_in_word(c) && c != '$'),
        _ => Some(1),
    };
    length.unwrap_or(text.len())
}

/// Returns the length of a token that ends with the same `quote_length` bytes with which it begins,
/// such as `'` or `$body$`.
fn quoted_length(text: &str, quote_length: usize) -> Option<usize> {
    let (quote, rest) = text.split_at(quote_length);
    Some(rest.find(quote)? + 2 * quote_length)
}

/// Returns the length of an `E'…'` string, in which a backslash can escape a quote.
fn escape_string_length(text: &[u8]) -> Option<usize> {
    let mut at = 2;
    loop {
        match text.get(at..)? {
            [b'\\', ..] | [b'\'', b'\'', ..] => at += 2,
            [b'\'', ..] => return Some(at + 1),
            _ => at += 1,
        }
    }
}

/// Returns the length of a block comment. In PostgreSQL, such comments nest.
fn comment_length(text: &[u8]) -> Option<usize> {
    let mut depth = 1;
    let mut at = 2;
    while depth > 0 {
        let change = match text.get(at..at + 2)? {
            b"/*" => 1,
            b"*/" => -1,
            _ => 0,
        };
        depth += change;
        at += if change == 0 { 1 } else { 2 };
    }
    Some(at)
}
