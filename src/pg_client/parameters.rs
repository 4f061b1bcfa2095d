//! libpq's connection parameters, taken from the URL, then from the service that it names, then
//! from the environment. Both configuration validation and the connection itself use them.

use super::require_auth::RequireAuth;
use super::service::{self, EnvLookup};
use std::collections::BTreeMap;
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
const BAD_PORT: &str = "has a port that is not a number up to 65535";
/// The error for a misplaced `@`. It quotes nothing from the URL, because any part of it may belong
/// to the password.
const MISPLACED_AT: &str = "has a misplaced @; write the characters @ / ? : # % of a password as \
    %40 %2F %3F %3A %23 %25, or use password_file";

/// The resolved parameters of a connection.
#[derive(Clone, Default)]
pub struct Parameters {
    /// The values from the URL, the service and the environment, and the paths of libpq's default
    /// files. All except the password are UTF-8.
    values: BTreeMap<&'static str, Vec<u8>>,
    /// Whether the password is in the URL, in which case no other password source is consulted.
    pub password_in_url: bool,
}

/// One of the hosts to try.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostAddress {
    /// The name that is matched against the certificate and the password file.
    pub host: Host,
    /// The address to connect to, unless the host name must be resolved.
    pub address: Option<IpAddr>,
    pub port: u16,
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
    /// Parses a URL and fills in the values from its service and the environment.
    ///
    /// # Errors
    /// The message is the end of a sentence about the URL: "has …". It never contains part of a
    /// password.
    pub fn from_url(url: &str, env: EnvLookup<'_>) -> Result<Self, String> {
        let mut parameters = Self::default();
        parameters.read_url(url)?;
        parameters.password_in_url = parameters.values.contains_key("password");
        let service = parameters.text("service").map(str::to_owned).or_else(|| env("PGSERVICE"));
        if let Some(service) = service {
            for (name, value) in service::read(&service, env)? {
                let known = known(&name).ok_or_else(|| {
                    format!(
                        "specifies service {service:?}, which has the unsupported parameter {name}"
                    )
                })?;
                parameters.values.entry(known).or_insert(value.into_bytes());
            }
        }
        for (name, env_name) in SUPPORTED.iter().filter(|(_, variable)| !variable.is_empty()) {
            if let Some(value) = env(env_name).filter(|value| !value.is_empty()) {
                parameters.values.entry(name).or_insert(value.into_bytes());
            }
        }
        let home = env("HOME").map(PathBuf::from);
        let in_home =
            |name: &str| home.as_ref().map(|home| home.join(name)).filter(|path| path.exists());
        for (name, file) in [
            ("passfile", ".pgpass"),
            ("sslrootcert", ".postgresql/root.crt"),
            ("sslcert", ".postgresql/postgresql.crt"),
            ("sslkey", ".postgresql/postgresql.key"),
        ] {
            if let Some(path) =
                in_home(file).and_then(|path| path.into_os_string().into_string().ok())
            {
                parameters.values.entry(name).or_insert(path.into_bytes());
            }
        }
        if let Some(user) = system_user().filter(|_| !parameters.has("user")) {
            parameters.values.insert("user", user.into_bytes());
        }
        parameters.check()?;
        Ok(parameters)
    }

    /// Parses a URL as libpq does.
    fn read_url(&mut self, url: &str) -> Result<(), String> {
        let rest = url.strip_prefix("postgres://").or_else(|| url.strip_prefix("postgresql://"));
        let rest = rest.ok_or("does not begin with postgres://")?;
        let before_path = &rest[..rest.find('/').unwrap_or(rest.len())];
        let rest = match before_path.split_once('@') {
            Some((user, _)) => {
                let (name, password) = user.split_once(':').unwrap_or((user, ""));
                self.put("user", name)?;
                self.put("password", password)?;
                &rest[user.len() + 1..]
            }
            None => rest,
        };
        let (hosts, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (database, query) = rest.split_once('?').unwrap_or((rest, ""));
        let database = database.strip_prefix('/').unwrap_or(database);
        if hosts.contains('@') || database.contains('@') {
            return Err(MISPLACED_AT.into());
        }
        self.read_hosts(hosts)?;
        self.put("dbname", database)?;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or("has a parameter without a value")?;
            match known(name) {
                Some(name) => self.put(name, value)?,
                // The JDBC spelling.
                None if (name, value) == ("ssl", "true") => self.put("sslmode", "require")?,
                None if query.contains('@') => return Err(MISPLACED_AT.into()),
                None => return Err(format!("has the unsupported parameter {name}")),
            }
        }
        Ok(())
    }

    fn read_hosts(&mut self, text: &str) -> Result<(), String> {
        let mut hosts = Vec::new();
        let mut ports = Vec::new();
        for entry in text.split(',') {
            let (host, port) = match entry.strip_prefix('[') {
                Some(address) => {
                    let (address, port) = address.split_once(']').ok_or("has an unmatched [")?;
                    (
                        address,
                        port.strip_prefix(':').or(port.is_empty().then_some("")).ok_or(BAD_PORT)?,
                    )
                }
                None => entry.split_once(':').unwrap_or((entry, "")),
            };
            hosts.push(host);
            ports.push(port);
        }
        let join_list = |list: Vec<&str>| {
            if list.iter().all(|one| one.is_empty()) { String::new() } else { list.join(",") }
        };
        self.put("host", &join_list(hosts))?;
        self.put("port", &join_list(ports))
    }

    /// Decodes and stores a value from the URL. An empty value counts as not set.
    fn put(&mut self, name: &'static str, encoded: &str) -> Result<(), String> {
        if encoded.is_empty() {
            return Ok(());
        }
        let value = decode(encoded).ok_or("has a % without two hexadecimal digits after it")?;
        if name != "password" && std::str::from_utf8(&value).is_err() {
            return Err(format!("has a {name} that is not UTF-8"));
        }
        self.values.insert(name, value);
        Ok(())
    }

    /// Validates everything that can be validated without connecting.
    fn check(&self) -> Result<(), String> {
        self.host_addresses()?;
        let one_of = |name: &str, allowed: &[&str]| match self.text(name) {
            Some(value) if !allowed.contains(&value) => {
                // A value that is not a plain word may be part of something else, such as the
                // password.
                let is_word = value
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
                let value = if is_word { value } else { "…" };
                Err(format!(
                    "has {name}={value}, which is not supported; use one of {}",
                    allowed.join(", ")
                ))
            }
            _ => Ok(()),
        };
        one_of("sslmode", &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])?;
        one_of("target_session_attrs", &["any", "primary", "read-write"])?;
        one_of("channel_binding", &["disable", "prefer", "require"])?;
        one_of("sslnegotiation", &["postgres", "direct"])?;
        one_of("sslcertmode", &["disable", "allow", "require"])?;
        one_of("gssencmode", &["disable", "prefer"])?;
        one_of("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"])?;
        one_of("ssl_max_protocol_version", &["TLSv1.2", "TLSv1.3"])?;
        self.text("require_auth").map_or(Ok(()), |text| RequireAuth::parse(text).map(|_| ()))?;
        let mode = self.text("sslmode").unwrap_or("verify-full");
        if self.text("sslrootcert") == Some("system") && mode != "verify-full" {
            return Err(format!(
                "has sslmode={mode} with sslrootcert=system: anyone can get a certificate from \
                 those CAs; use verify-full"
            ));
        }
        if self.text("sslnegotiation") == Some("direct")
            && ["disable", "allow", "prefer"].contains(&self.ssl_mode())
        {
            return Err(
                "has sslnegotiation=direct, which requires sslmode=require or stricter".into()
            );
        }
        Ok(())
    }

    /// A parameter's value, if it has one.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        self.values.get(name).and_then(|value| std::str::from_utf8(value).ok())
    }

    /// Whether a parameter is set.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// A parameter's value as a path.
    #[must_use]
    pub fn file(&self, name: &str) -> Option<&Path> {
        self.text(name).map(Path::new)
    }

    /// The password from the URL, its service or the environment.
    #[must_use]
    pub fn password(&self) -> Option<&[u8]> {
        self.values.get("password").map(Vec::as_slice)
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
    ///
    /// # Errors
    /// The message has the same form as for [`Self::from_url`].
    pub fn host_addresses(&self) -> Result<Vec<HostAddress>, String> {
        let list = |name: &str| {
            self.text(name).map(|text| text.split(',').collect::<Vec<_>>()).unwrap_or_default()
        };
        let hosts = list("host");
        let addresses = list("hostaddr");
        let ports = list("port");
        let count = hosts.len().max(addresses.len()).max(1);
        let has_valid_len = |list: &[&str]| list.is_empty() || list.len() == count;
        if !has_valid_len(&hosts)
            || !has_valid_len(&addresses)
            || !(has_valid_len(&ports) || ports.len() == 1)
        {
            return Err("has different numbers of hosts, addresses and ports".into());
        }
        let host_at = |i: usize| {
            let item = |list: &[&str]| list.get(i).copied().unwrap_or_default().to_owned();
            let port = ports.get(i).or(ports.first()).copied().unwrap_or_default();
            let port = if port.is_empty() { Ok(DEFAULT_PORT) } else { port.parse() };
            let host = item(&hosts);
            let address = item(&addresses);
            let address = Some(address).filter(|address| !address.is_empty());
            let address = address.map(|address| {
                address.parse().map_err(|_| "has a hostaddr that is not an IP address")
            });
            let address: Option<IpAddr> = address.transpose()?;
            let host = match (host, address) {
                (host, Some(address)) if host.is_empty() => Host::Tcp(address.to_string()),
                (host, _) if host.is_empty() => Host::Unix(default_socket_dir()),
                (host, None) if host.starts_with('/') => Host::Unix(host.into()),
                (host, _) => Host::Tcp(host),
            };
            Ok(HostAddress { host, address, port: port.map_err(|_| BAD_PORT)? })
        };
        (0..count).map(host_at).collect()
    }
}

fn known(name: &str) -> Option<&'static str> {
    SUPPORTED.iter().map(|(known, _)| *known).chain(IGNORED).find(|known| *known == name)
}

/// Returns the name of the operating system user that this process runs as, if it has one.
fn system_user() -> Option<String> {
    let uid = std::fs::metadata("/proc/self").ok()?.uid().to_string();
    let users = std::fs::read_to_string("/etc/passwd").ok()?;
    let mut fields = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let found = fields.find(|fields| fields.get(2) == Some(&&uid[..]))?;
    found.first().map(|name| (*name).to_owned())
}

fn default_socket_dir() -> PathBuf {
    let existing = SOCKET_DIRS.iter().find(|dir| Path::new(dir).is_dir());
    PathBuf::from(existing.unwrap_or(&SOCKET_DIRS[0]))
}

/// Decodes percent-encoding.
fn decode(text: &str) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let digits = [bytes.next()?, bytes.next()?];
        if !digits.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
        let byte = u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?;
        // Neither the protocol nor a file name can contain a NUL byte.
        out.push(Some(byte).filter(|byte| *byte != 0)?);
    }
    Some(out)
}

#[cfg(test)]
mod tests;
