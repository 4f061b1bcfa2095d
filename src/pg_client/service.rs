//! libpq's connection service files: named sets of parameters for clients on this machine.
//!
//! A URL's `service` parameter or `PGSERVICE` selects a `[name]` section, whose values fill in what
//! the URL leaves unset.

use crate::parameters::UrlError;
use std::path::{Path, PathBuf};

/// Looks up an environment variable.
pub type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Debian's path of the system-wide file. PostgreSQL's own default depends on where it was
/// installed.
const SYSTEM_FILE: &str = "/etc/postgresql-common/pg_service.conf";

/// Reads the parameters of a service from the first file that has it.
pub fn read(service: &str, env: EnvLookup<'_>) -> Result<Vec<(String, String)>, UrlError> {
    let files = service_files(env);
    for file in &files {
        // As in libpq, an unreadable file counts as missing.
        let Ok(text) = std::fs::read_to_string(file) else { continue };
        if let Some(found) = parse_service(&text, service) {
            return found.map_err(|line| UrlError::ServiceSyntax {
                service: service.to_owned(),
                file: file.clone(),
                line,
            });
        }
    }
    Err(UrlError::ServiceNotFound {
        service: service.to_owned(),
        files: files.iter().map(|file| file.display().to_string()).collect(),
    })
}

/// Returns the user's file, followed by the system-wide one.
fn service_files(env: EnvLookup<'_>) -> Vec<PathBuf> {
    let mut files = Vec::new();
    if let Some(file) = env("PGSERVICEFILE") {
        files.push(file.into());
    } else if let Some(home) = env("HOME") {
        files.push(Path::new(&home).join(".pg_service.conf"));
    }
    files.push(match env("PGSYSCONFDIR") {
        Some(directory) => Path::new(&directory).join("pg_service.conf"),
        None => SYSTEM_FILE.into(),
    });
    files
}

/// Returns the names and values in a service's section, or `None` if the file has no such section.
/// `Err` contains the number of a line that is not `name=value`.
fn parse_service(text: &str, service: &str) -> Option<Result<Vec<(String, String)>, usize>> {
    let header = format!("[{service}]");
    let mut lines = text.lines().map(str::trim).enumerate();
    lines.find(|(_, line)| *line == header)?;

    let mut parameters = Vec::new();
    for (index, line) in lines {
        if line.starts_with('[') {
            break;
        }
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.split_once('=') else { return Some(Err(index + 1)) };
        parameters.push((name.trim().to_owned(), value.trim().to_owned()));
    }
    Some(Ok(parameters))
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
