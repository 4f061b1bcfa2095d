//! A file of users and what their passwords are checked against, written as PgBouncer's `auth_file`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::collections::BTreeMap;
use std::path::Path;

/// What PostgreSQL keeps of a password in `pg_authid`. Nobody can log in with it.
pub struct Verifier {
    pub iterations: usize,
    pub salt: Vec<u8>,
    pub stored_key: [u8; 32],
    pub server_key: [u8; 32],
}

impl Verifier {
    /// From `SCRAM-SHA-256$4096:salt$stored:server`.
    fn read(text: &str) -> Option<Self> {
        let (hashing, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let ((iterations, salt), (stored, server)) = (hashing.split_once(':')?, keys.split_once(':')?);
        let key = |text: &str| STANDARD.decode(text).ok()?.try_into().ok();
        Some(Self {
            iterations: iterations.parse::<std::num::NonZeroU32>().ok()?.get() as usize,
            salt: STANDARD.decode(salt).ok()?,
            stored_key: key(stored)?,
            server_key: key(server)?,
        })
    }
}

/// The verifiers by user.
///
/// # Errors
/// What is wrong with the file, without a word of it: a line may hold a password.
pub fn read_users(file: &Path) -> Result<BTreeMap<String, Verifier>, String> {
    let text = std::fs::read_to_string(file).map_err(|error| format!("{} cannot be read: {error}", file.display()))?;
    users(&text).map_err(|line| format!("line {line} of {} is not a new user and a SCRAM verifier", file.display()))
}

/// An error is the number of a line.
fn users(text: &str) -> Result<BTreeMap<String, Verifier>, usize> {
    let unquoted = |text: &str| {
        let within = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        within.map_or_else(|| text.to_owned(), |within| within.replace("\"\"", "\""))
    };
    let mut users = BTreeMap::new();
    for (line, number) in text.lines().map(str::trim).zip(1_usize..) {
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        let (user, verifier) = line.rsplit_once([' ', '\t']).ok_or(number)?;
        let verifier = Verifier::read(&unquoted(verifier)).ok_or(number)?;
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
    fn only_verifiers_are_taken_and_each_user_once() {
        let verifier = postgres_protocol::password::scram_sha_256(b"secret");
        let read = users(&format!("# ours\n\"a \"\"b\"\"\"  \"{verifier}\"\n\nc\t{verifier}\n")).unwrap();
        assert_eq!(read.keys().collect::<Vec<_>>(), ["a \"b\"", "c"]);
        assert_eq!(read["c"].iterations, 4096);
        assert_eq!(users("\n\"a\" \"secret\"").err(), Some(2));
        assert_eq!(users(&format!("a {verifier}\na {verifier}")).err(), Some(2));
    }
}
