//! libpq's password files.

use super::parameters::{HostAddress, SOCKET_DIRS};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tokio_postgres::config::Host;

/// The result of looking up a login in a password file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PasswordLookup {
    Password(Vec<u8>),
    /// No password was found. Contains the human-readable reason.
    None(String),
}

/// Looks up a password. As in libpq, a file that other users can access is ignored.
pub async fn find(
    path: &Path,
    address: &HostAddress,
    database: &str,
    user: &str,
) -> PasswordLookup {
    let display_path = path.display();
    let (text, mode) = match (tokio::fs::read(path).await, tokio::fs::metadata(path).await) {
        (Ok(text), Ok(metadata)) => (text, metadata.permissions().mode()),
        (Err(error), _) | (_, Err(error)) => {
            return PasswordLookup::None(format!("{display_path}: {error}"));
        }
    };
    if mode & 0o077 != 0 {
        return PasswordLookup::None(format!(
            "{display_path} is ignored because other users can access it; run: chmod 600 \
             {display_path}"
        ));
    }
    let host = match &address.host {
        Host::Unix(dir) if SOCKET_DIRS.iter().any(|default| dir == Path::new(default)) => {
            "localhost".into()
        }
        Host::Unix(dir) => dir.to_string_lossy(),
        Host::Tcp(host) => host.into(),
    };
    let port = address.port.to_string();
    let login = [&*host, &port, database, user].map(str::as_bytes);
    let not_found = || {
        PasswordLookup::None(format!(
            "{display_path} has no line for {host}:{port}:{database}:{user}"
        ))
    };
    first_match(&text, login).map_or_else(not_found, PasswordLookup::Password)
}

/// Returns the password of the first line that matches host, port, database and user.
fn first_match(text: &[u8], login: [&[u8]; 4]) -> Option<Vec<u8>> {
    let lines =
        text.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    lines.filter(|line| !line.starts_with(b"#")).find_map(|line| {
        let mut fields = vec![Vec::new()];
        let mut bytes = line.iter().copied();
        while let Some(byte) = bytes.next() {
            match byte {
                b'\\' => fields.last_mut()?.extend(bytes.next()),
                // Anything after the password field is ignored.
                b':' if fields.len() == 5 => break,
                b':' => fields.push(Vec::new()),
                other => fields.last_mut()?.push(other),
            }
        }
        let is_match = fields.len() == 5
            && fields.iter().zip(login).all(|(field, wanted)| field == b"*" || field == wanted);
        is_match.then(|| fields.pop()).flatten()
    })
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
