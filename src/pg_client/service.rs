//! libpq's connection service files: named sets of parameters for clients on this machine.

use std::path::{Path, PathBuf};

/// Looks up an environment variable.
pub type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Debian's path of the system-wide file. PostgreSQL's own default depends on where it was
/// installed.
const SYSTEM_FILE: &str = "/etc/postgresql-common/pg_service.conf";

/// Reads the parameters of a service. The user's file takes precedence over the system-wide one.
///
/// # Errors
/// The message is the end of a sentence about the URL: "specifies …".
pub fn read(service: &str, env: EnvLookup<'_>) -> Result<Vec<(String, String)>, String> {
    let user_file = env("PGSERVICEFILE").map(PathBuf::from);
    let user_file =
        user_file.or_else(|| env("HOME").map(|home| Path::new(&home).join(".pg_service.conf")));
    let system_file = env("PGSYSCONFDIR").map(|dir| Path::new(&dir).join("pg_service.conf"));
    let files = [user_file, Some(system_file.unwrap_or_else(|| SYSTEM_FILE.into()))];
    for file in files.iter().flatten() {
        // As in libpq, an unreadable file counts as missing.
        let Ok(text) = std::fs::read_to_string(file) else { continue };
        if let Some(found) = parse_service(&text, service) {
            return found.map_err(|line| {
                format!(
                    "specifies service {service:?}, which has a syntax error at line {line} of {}",
                    file.display()
                )
            });
        }
    }
    let files: Vec<String> =
        files.iter().flatten().map(|file| file.display().to_string()).collect();
    Err(format!("specifies service {service:?}, which was not found in {}", files.join(", ")))
}

/// Parses a service's section of a file. `Err` contains the number of a line that is not
/// `name=value`.
fn parse_service(text: &str, service: &str) -> Option<Result<Vec<(String, String)>, usize>> {
    let lines = text.lines().map(str::trim).enumerate();
    let mut lines = lines.skip_while(|(_, line)| {
        line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) != Some(service)
    });
    lines.next()?;
    let entries = lines
        .take_while(|(_, line)| !line.starts_with('['))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let pair = |(number, line): (usize, &str)| {
        let (name, value) = line.split_once('=').ok_or(number + 1)?;
        Ok((name.trim().to_owned(), value.trim().to_owned()))
    };
    Some(entries.map(pair).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_ends_where_the_next_begins() {
        let text = "# ours\n[a]\nhost=h1\n\n# its port\nport = 5433\n\
                    [b]\nhost=h2\npassword=a=b #c\n[c]\nldap://x\n";
        let pairs = |list: &[(&str, &str)]| {
            Some(Ok(list
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect()))
        };
        assert_eq!(parse_service(text, "a"), pairs(&[("host", "h1"), ("port", "5433")]));
        assert_eq!(parse_service(text, "b"), pairs(&[("host", "h2"), ("password", "a=b #c")]));
        assert_eq!(parse_service(text, "c"), Some(Err(11)));
        assert_eq!(parse_service(text, "d"), None);
    }
}
