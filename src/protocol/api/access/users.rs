//! The file of users and their password verifiers, in the format of PgBouncer's `auth_file`.
//!
//! Each line has the form `"user" "SCRAM-SHA-256$…"`. The quotes are optional, and plaintext
//! passwords are not accepted.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A SCRAM verifier, as PostgreSQL stores it in `pg_authid`. It cannot be used to log in.
#[derive(Clone)]
pub struct Verifier {
    pub iterations: usize,
    pub salt: Vec<u8>,
    /// Used to check the client's proof that it knows the password.
    pub stored_key: [u8; 32],
    /// Used to prove to the client that the server has this verifier.
    pub server_key: [u8; 32],
}

impl Verifier {
    /// Parses `SCRAM-SHA-256$4096:salt$stored:server`.
    fn parse(text: &str) -> Option<Self> {
        let (hashing, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let (iterations, salt) = hashing.split_once(':')?;
        let (stored, server) = keys.split_once(':')?;
        let key = |text: &str| STANDARD.decode(text).ok()?.try_into().ok();
        Some(Self {
            iterations: iterations.parse::<std::num::NonZeroU32>().ok()?.get() as usize,
            salt: STANDARD.decode(salt).ok()?,
            stored_key: key(stored)?,
            server_key: key(server)?,
        })
    }
}

/// Why the file of users is unusable. It never quotes the file, because a line may contain a
/// password.
#[derive(Debug, thiserror::Error)]
pub enum UsersFileError {
    #[error("could not read {}: {error}", .file.display())]
    Unreadable { file: PathBuf, error: std::io::Error },
    #[error(
        "line {line} of {} is invalid: expected a unique user name and a SCRAM verifier",
        .file.display()
    )]
    InvalidLine { file: PathBuf, line: usize },
}

/// Reads the verifiers, keyed by user.
pub fn read_users(file: &Path) -> Result<BTreeMap<String, Verifier>, UsersFileError> {
    let text = std::fs::read_to_string(file)
        .map_err(|error| UsersFileError::Unreadable { file: file.to_owned(), error })?;
    parse_users(&text).map_err(|line| UsersFileError::InvalidLine { file: file.to_owned(), line })
}

/// Parses the file's contents. The error is the number of the first invalid line.
fn parse_users(text: &str) -> Result<BTreeMap<String, Verifier>, usize> {
    let unquoted = |text: &str| {
        let inner = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        inner.map_or_else(|| text.to_owned(), |inner| inner.replace("\"\"", "\""))
    };
    let mut users = BTreeMap::new();
    for (line, number) in text.lines().map(str::trim).zip(1_usize..) {
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        // A user's name may contain spaces, but a verifier cannot.
        let (user, verifier) = line.rsplit_once([' ', '\t']).ok_or(number)?;
        let verifier = Verifier::parse(&unquoted(verifier)).ok_or(number)?;
        if users.insert(unquoted(user.trim_end()), verifier).is_some() {
            return Err(number);
        }
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_plain_passwords_and_duplicate_users() {
        let verifier = postgres_protocol::password::scram_sha_256(b"secret");
        let read =
            parse_users(&format!("# ours\n\"a \"\"b\"\"\"  \"{verifier}\"\n\nc\t{verifier}\n"))
                .unwrap();
        assert_eq!(read.keys().collect::<Vec<_>>(), ["a \"b\"", "c"]);
        assert_eq!(read["c"].iterations, 4096);
        assert_eq!(parse_users("\n\"a\" \"secret\"").err(), Some(2));
        assert_eq!(parse_users(&format!("a {verifier}\na {verifier}")).err(), Some(2));
    }
}
