//! Reads passwords from files: libpq's `.pgpass`, and the `password_file` of the configuration.
//!
//! The files are read at every login, so a password can be changed while the daemon runs.

use super::parameters::{HostAddress, SOCKET_DIRS};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tokio_postgres::config::Host;

/// Why a file has not supplied a password.
#[derive(Debug, thiserror::Error)]
pub enum PasswordFileError {
    #[error("{}: {cause}", path.display())]
    Unreadable { path: PathBuf, cause: io::Error },
    #[error("{0} is ignored because other users can access it; run: chmod 600 {0}", path.display())]
    NotPrivate { path: PathBuf },
    #[error("{} has no line for {login}", path.display())]
    NoLine { path: PathBuf, login: String },
}

/// Reads a file that contains nothing but a password. Trailing line breaks are removed.
pub async fn read_plain(path: &Path) -> Result<Vec<u8>, PasswordFileError> {
    let mut contents = tokio::fs::read(path)
        .await
        .map_err(|cause| PasswordFileError::Unreadable { path: path.to_owned(), cause })?;
    while matches!(contents.last(), Some(b'\r' | b'\n')) {
        contents.pop();
    }
    Ok(contents)
}

/// Looks up a password in a file with lines of the form `host:port:database:user:password`. As in
/// libpq, a file that other users can access is ignored.
pub async fn find(
    path: &Path,
    address: &HostAddress,
    database: &str,
    user: &str,
) -> Result<Vec<u8>, PasswordFileError> {
    let unreadable = |cause| PasswordFileError::Unreadable { path: path.to_owned(), cause };
    let text = tokio::fs::read(path).await.map_err(unreadable)?;
    let metadata = tokio::fs::metadata(path).await.map_err(unreadable)?;
    if metadata.permissions().mode() & 0o077 != 0 {
        return Err(PasswordFileError::NotPrivate { path: path.to_owned() });
    }

    // libpq looks up its default socket directory under the name `localhost`.
    let host = match &address.host {
        Host::Unix(dir) if SOCKET_DIRS.iter().any(|default| dir == Path::new(default)) => {
            "localhost".into()
        }
        Host::Unix(dir) => dir.to_string_lossy(),
        Host::Tcp(host) => host.into(),
    };
    let port = address.port.to_string();
    let login = [&*host, &port, database, user];
    first_match(&text, login.map(str::as_bytes))
        .ok_or_else(|| PasswordFileError::NoLine { path: path.to_owned(), login: login.join(":") })
}

/// Returns the password of the first line that matches host, port, database and user.
fn first_match(text: &[u8], login: [&[u8]; 4]) -> Option<Vec<u8>> {
    for line in text.split(|byte| *byte == b'\n') {
        if line.starts_with(b"#") {
            continue;
        }
        let fields = split_fields(line.strip_suffix(b"\r").unwrap_or(line));
        let is_match =
            fields.iter().zip(login).all(|(field, wanted)| field == b"*" || field == wanted);
        // The password follows those fields, and anything after it is ignored.
        if is_match && let Some(password) = fields.get(login.len()) {
            return Some(password.clone());
        }
    }
    None
}

/// Splits a line at its colons. A backslash escapes the next character.
fn split_fields(line: &[u8]) -> Vec<Vec<u8>> {
    let mut fields = Vec::new();
    let mut field = Vec::new();
    let mut bytes = line.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => field.extend(bytes.next()),
            b':' => fields.push(std::mem::take(&mut field)),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_of_a_password_file_wins() {
        let text = b"# mine\nother:5432:app:u:no\n*:5432:app:u:a\\:b\\\\c:d\r\n*:*:*:*:l\xe4st\n";
        let found = |login: [&str; 4]| first_match(text, login.map(str::as_bytes));
        assert_eq!(found(["h", "5432", "app", "u"]).as_deref(), Some(&b"a:b\\c"[..]));
        assert_eq!(found(["h", "5433", "app", "u"]).as_deref(), Some(&b"l\xe4st"[..]));
        assert_eq!(first_match(b"short:line\n", [b"short", b"line", b"", b""]), None);
    }
}
