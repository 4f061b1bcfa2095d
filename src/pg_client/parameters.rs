//! libpq's connection parameters, taken from the connection string, then from the service that it
//! names, then from the environment. Both configuration validation and the connection itself use
//! them.

mod connection_string;
mod error;
mod keywords;
mod url;

pub use super::service::EnvLookup;
pub use connection_string::ConnectionString;
pub use error::UrlError;

use super::require_auth::RequireAuth;
use std::fmt;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tokio_postgres::config::Host;

/// The parameters that have the same effect as in libpq, each with its environment variable, if
/// any. libpq parameters that are neither here nor in [`IGNORED`] are rejected with an explicit
/// error, because accepting them would suggest that they take effect.
const SUPPORTED: [(&str, &str); 23] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("service", ""),
    ("options", "PGOPTIONS"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("require_auth", "PGREQUIREAUTH"),
    ("target_session_attrs", ""),
    ("gssencmode", ""),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
];

/// Parameters that are accepted but have no effect, because untorn uses its own value or supports
/// only one behavior.
const IGNORED: [&str; 18] = [
    "application_name",
    "fallback_application_name",
    "client_encoding",
    "load_balance_hosts",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "keepalives_count",
    "tcp_user_timeout",
    "sslcompression",
    "requiressl",
    "krbsrvname",
    "gsslib",
    "gssdelegation",
    "min_protocol_version",
    "max_protocol_version",
    "replication",
];

const DEFAULT_PORT: u16 = 5432;
/// The default Unix socket directories: Debian's and PostgreSQL's own.
pub const SOCKET_DIRS: [&str; 2] = ["/var/run/postgresql", "/tmp"];
/// libpq's default files, relative to the home directory, by the parameter that overrides each.
const DEFAULT_FILES: [(&str, &str); 4] = [
    ("passfile", ".pgpass"),
    ("sslrootcert", ".postgresql/root.crt"),
    ("sslcert", ".postgresql/postgresql.crt"),
    ("sslkey", ".postgresql/postgresql.key"),
];

/// The parameters that accept only certain words.
const CHOICES: [(&str, &[&str]); 8] = [
    ("sslmode", &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
    ("target_session_attrs", &["any", "primary", "read-write"]),
    ("channel_binding", &["disable", "prefer", "require"]),
    ("sslnegotiation", &["postgres", "direct"]),
    ("sslcertmode", &["disable", "allow", "require"]),
    ("gssencmode", &["disable", "prefer"]),
    ("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"]),
    ("ssl_max_protocol_version", &["TLSv1.2", "TLSv1.3"]),
];

/// The resolved parameters of a connection.
#[derive(Clone, Default)]
pub struct Parameters {
    /// The values from the connection string, the service and the environment, and the paths of
    /// libpq's default files.
    values: ConnectionString,
    /// Whether the password is in the connection string, in which case no other password source is
    /// consulted.
    pub password_in_url: bool,
}

/// One of the hosts to try.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostAddress {
    /// The name that is matched against the certificate and the password file.
    pub host: Host,
    /// The value of `hostaddr`, or `None` if the host name must be resolved.
    pub address: Option<IpAddr>,
    pub port: u16,
}

impl HostAddress {
    /// Parses one item each of `host`, `hostaddr` and `port`. An empty one gets its default.
    fn parse(host: &str, address: &str, port: &str) -> Result<Self, UrlError> {
        let address: Option<IpAddr> = match address {
            "" => None,
            text => Some(text.parse().map_err(|_| UrlError::HostAddress)?),
        };
        let port = match port {
            "" => DEFAULT_PORT,
            text => text.parse().map_err(|_| UrlError::Port)?,
        };
        let host = match (host, address) {
            ("", Some(address)) => Host::Tcp(address.to_string()),
            ("", None) => Host::Unix(default_socket_dir()),
            (directory, None) if directory.starts_with('/') => Host::Unix(directory.into()),
            (name, _) => Host::Tcp(name.to_owned()),
        };
        Ok(Self { host, address, port })
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Tcp(host) => write!(f, "{host}:{}", self.port),
            Host::Unix(dir) => write!(f, "{}:{}", dir.display(), self.port),
        }
    }
}

impl Parameters {
    /// Parses a connection string, and fills in the values from its service and the environment.
    pub fn parse(text: &str, env: EnvLookup<'_>) -> Result<Self, UrlError> {
        Self::resolve(ConnectionString::parse(text)?, env)
    }

    /// Fills in what a connection string leaves unset, and validates the result.
    pub fn resolve(stated: ConnectionString, env: EnvLookup<'_>) -> Result<Self, UrlError> {
        let password_in_url = stated.bytes("password").is_some();
        let mut parameters = Self { values: stated.completed(env)?, password_in_url };
        parameters.add_default_files(env);
        if let Some(user) = system_user() {
            parameters.set_default("user", &user);
        }

        parameters.check()?;
        Ok(parameters)
    }

    fn set_default(&mut self, name: &'static str, value: &str) {
        if !self.has(name) {
            self.values.set(name, value);
        }
    }

    /// Uses libpq's files in the home directory for the unset parameters, if those files exist.
    fn add_default_files(&mut self, env: EnvLookup<'_>) {
        let Some(home) = env("HOME") else { return };
        for (name, file) in DEFAULT_FILES {
            let path = Path::new(&home).join(file);
            if path.exists()
                && let Some(path) = path.to_str()
            {
                self.set_default(name, path);
            }
        }
    }

    /// Validates everything that can be validated without connecting.
    fn check(&self) -> Result<(), UrlError> {
        self.host_addresses()?;

        for (name, allowed) in CHOICES {
            if let Some(value) = self.text(name)
                && !allowed.contains(&value)
            {
                // A value that is not a plain word may be part of something else, such as the
                // password.
                let is_word = value
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
                let shown = if is_word { value } else { "…" };
                return Err(UrlError::UnsupportedValue { name, value: shown.to_owned(), allowed });
            }
        }

        if let Some(methods) = self.text("require_auth") {
            RequireAuth::parse(methods)?;
        }

        let mode = self.ssl_mode();
        if self.text("sslrootcert") == Some("system") && mode != "verify-full" {
            return Err(UrlError::WeakModeForSystemCas { mode: mode.to_owned() });
        }
        let allows_plaintext = matches!(mode, "disable" | "allow" | "prefer");
        if self.text("sslnegotiation") == Some("direct") && allows_plaintext {
            return Err(UrlError::WeakModeForDirectTls);
        }
        Ok(())
    }

    /// A parameter's value, if it has one.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        self.values.text(name)
    }

    /// Whether a parameter is set.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.values.bytes(name).is_some()
    }

    /// A parameter's value as a path.
    #[must_use]
    pub fn file(&self, name: &str) -> Option<&Path> {
        self.text(name).map(Path::new)
    }

    /// The password from the connection string, its service or the environment.
    #[must_use]
    pub fn password(&self) -> Option<&[u8]> {
        self.values.bytes("password")
    }

    /// `sslmode`, or libpq's default if it is not set.
    #[must_use]
    pub fn ssl_mode(&self) -> &str {
        let is_system = self.text("sslrootcert") == Some("system");
        self.text("sslmode").unwrap_or(if is_system { "verify-full" } else { "prefer" })
    }

    /// Whether the server's certificate must chain to an explicitly configured CA, or match the
    /// host name.
    #[must_use]
    pub fn verifies_certificate(&self) -> bool {
        match self.ssl_mode() {
            "verify-full" => true,
            "verify-ca" | "require" => self.file("sslrootcert").is_some(),
            _ => false,
        }
    }

    /// Returns the hosts in the order in which they are tried.
    pub fn host_addresses(&self) -> Result<Vec<HostAddress>, UrlError> {
        let hosts = self.list("host");
        let addresses = self.list("hostaddr");
        let mut ports = self.list("port");
        let count = hosts.len().max(addresses.len()).max(1);
        // A single port applies to all hosts.
        if let [port] = ports[..] {
            ports = vec![port; count];
        }

        for list in [&hosts, &addresses, &ports] {
            if !list.is_empty() && list.len() != count {
                return Err(UrlError::ListLengths);
            }
        }

        let mut parsed = Vec::new();
        for index in 0..count {
            let host = hosts.get(index).unwrap_or(&"");
            let address = addresses.get(index).unwrap_or(&"");
            let port = ports.get(index).unwrap_or(&"");
            parsed.push(HostAddress::parse(host, address, port)?);
        }
        Ok(parsed)
    }

    /// A parameter's comma-separated values.
    fn list(&self, name: &str) -> Vec<&str> {
        self.text(name).map(|text| text.split(',').collect()).unwrap_or_default()
    }
}

/// Looks up a name among the supported and the ignored parameters.
fn known(name: &str) -> Option<&'static str> {
    SUPPORTED.iter().map(|(known, _)| *known).chain(IGNORED).find(|known| *known == name)
}

/// Returns the name of the operating system user that this process runs as, if it has one.
fn system_user() -> Option<String> {
    // The directory `/proc/self` belongs to the process's effective user.
    let uid = std::fs::metadata("/proc/self").ok()?.uid().to_string();
    let users = std::fs::read_to_string("/etc/passwd").ok()?;
    for line in users.lines() {
        let fields: Vec<&str> = line.split(':').collect();
        if let [name, _password, id, ..] = fields[..]
            && id == uid
        {
            return Some(name.to_owned());
        }
    }
    None
}

fn default_socket_dir() -> PathBuf {
    let existing = SOCKET_DIRS.iter().find(|dir| Path::new(dir).is_dir());
    PathBuf::from(existing.unwrap_or(&SOCKET_DIRS[0]))
}

#[cfg(test)]
mod tests;
