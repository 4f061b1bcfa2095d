//! The connection target: a server and its database, as the configuration specifies them.
//!
//! Creating a `Target` does not connect. Its methods that open sessions are in `login` and
//! `open_sql`.

use super::parameters::{ConnectionString, HostAddress, Parameters, UrlError};
use super::tls::{Tls, TlsError};
use crate::Sql;
use crate::catalog_changes::Watcher;
use crate::idle::IdleSession;
use crate::source_settings::SourceSettings;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio_postgres::config::Host;
use untorn_core::limits::CONNECT_TIMEOUT;
use untorn_core::problem::Server;

/// A server and its database. Clones share the last working host, the text mode, the watcher, the
/// sources' settings and the spare session.
#[derive(Clone)]
pub struct Target {
    /// The server's name in the configuration.
    name: String,
    pub(super) parameters: Parameters,
    /// The parameter `user`, which a stream needs for every message.
    user: String,
    pub(super) hosts: Vec<HostAddress>,
    /// The index of the host that last accepted a session. The next attempt begins there.
    pub(super) last_host: Arc<AtomicUsize>,
    tls: Tls,
    pub(super) password_file: Option<PathBuf>,
    /// Whether only a server that accepts writes is acceptable.
    pub(super) require_primary: bool,
    /// The timeout for one connection attempt, including the login.
    pub(super) connect_timeout: Duration,
    /// Whether text is read as it is stored, without encoding conversion.
    raw: Arc<AtomicBool>,
    /// If set, new SQL sessions must be on the same WAL timeline as the first one.
    pub(super) timeline: Option<crate::timeline::PinnedTimeline>,
    watcher: Watcher,
    source_settings: SourceSettings,
    /// See [`Self::borrow_sql`].
    pub(super) spare: IdleSession<Sql>,
    /// Equal for all targets with the same hosts, database and user.
    pub(super) login_key: Arc<str>,
    /// Whether a failed login says nothing about the server, as at one of several hosts.
    pub(super) is_optional: bool,
}

/// Why a connection string does not give a usable [`Target`].
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("the connection string {0}")]
    Url(UrlError),
    #[error("the connection string does not specify a user")]
    NoUser,
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Target {
    /// Creates a target from the `name`, `url` and `password_file` of a configuration entry. The
    /// `url` may be in either of libpq's forms.
    ///
    /// # Errors
    /// The URL is invalid, or a TLS file that it names is unusable.
    pub fn parse(
        name: &str,
        url: &str,
        password_file: Option<PathBuf>,
    ) -> Result<Self, TargetError> {
        Self::new(name, ConnectionString::parse(url).map_err(TargetError::Url)?, password_file)
    }

    /// Like [`Self::parse`], for a connection string that has been parsed.
    pub fn new(
        name: &str,
        string: ConnectionString,
        password_file: Option<PathBuf>,
    ) -> Result<Self, TargetError> {
        let parameters = Parameters::resolve(string, &|name| std::env::var(name).ok())
            .map_err(TargetError::Url)?;
        let hosts = parameters.host_addresses().map_err(TargetError::Url)?;
        let user = parameters.text("user").ok_or(TargetError::NoUser)?.to_owned();

        let tls = Tls::new(&parameters)?;
        // Several hosts are a primary and its standbys: the one that accepts writes is used.
        let wants_primary =
            parameters.text("target_session_attrs").is_some_and(|wanted| wanted != "any");

        // Unlike in libpq, a timeout of zero selects the default instead of waiting forever.
        let seconds = parameters
            .text("connect_timeout")
            .and_then(|text| text.parse().ok())
            .filter(|seconds| *seconds > 0);
        let connect_timeout = seconds.map_or(CONNECT_TIMEOUT, Duration::from_secs);
        let login = (&hosts, parameters.text("dbname"), parameters.text("user"));
        Ok(Self {
            name: name.to_owned(),
            login_key: format!("{login:?}").into(),
            is_optional: false,
            require_primary: wants_primary || hosts.len() > 1,
            parameters,
            user,
            hosts,
            last_host: Arc::default(),
            tls,
            password_file,
            connect_timeout,
            raw: Arc::default(),
            timeline: None,
            watcher: Watcher::default(),
            source_settings: SourceSettings::default(),
            spare: IdleSession::default(),
        })
    }

    /// Makes opening a SQL session fail once a standby has taken over.
    #[must_use]
    pub fn on_timeline(self, timeline: Option<crate::timeline::PinnedTimeline>) -> Self {
        Self { timeline, ..self }
    }

    /// Returns this target for sessions that the caller can do without. If the server refuses them,
    /// that does not count as an outage.
    #[must_use]
    pub fn optional(&self) -> Self {
        Self { is_optional: true, ..self.clone() }
    }

    /// Shares a watcher with another target for the same database and role.
    #[must_use]
    pub fn watched_by(self, watcher: Watcher) -> Self {
        Self { watcher, ..self }
    }

    #[must_use]
    pub fn watcher(&self) -> &Watcher {
        &self.watcher
    }

    /// At a replica: the settings under which its sessions evaluate the sources' expressions.
    #[must_use]
    pub fn source_settings(&self) -> &SourceSettings {
        &self.source_settings
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the server's label for messages: `shard-a (10.0.0.1:5432/app)`.
    #[must_use]
    pub fn label(&self) -> Server {
        let servers: Vec<String> = self.hosts.iter().map(ToString::to_string).collect();
        let label = format!("{} ({}/{})", self.name, servers.join(","), self.database());
        Server { name: self.name.clone(), label }
    }

    /// The hosts of the URL, each with its port.
    pub fn servers(&self) -> impl Iterator<Item = (&Host, u16)> {
        self.hosts.iter().map(|address| (&address.host, address.port))
    }

    /// Returns each host's `host:port` with a target for only that host.
    pub fn each_host(&self) -> impl Iterator<Item = (String, Self)> {
        self.hosts.iter().map(|host| {
            let hosts = vec![host.clone()];
            let is_optional = self.hosts.len() > 1;
            (
                host.to_string(),
                Self { hosts, is_optional, last_host: Arc::default(), ..self.clone() },
            )
        })
    }

    /// Returns the TLS settings for a new connection. Certificate files are reloaded, because they
    /// may be renewed while the daemon runs. If loading fails because a file is being written, the
    /// settings from startup are used.
    #[must_use]
    pub fn tls(&self) -> Tls {
        let has_files =
            ["sslrootcert", "sslcert"].iter().any(|name| self.parameters.text(name).is_some());
        if has_files
            && self.tls.client.is_some()
            && let Ok(renewed) = Tls::new(&self.parameters)
        {
            return renewed;
        }
        self.tls.clone()
    }

    /// Whether text must be read as it is stored, because the server cannot convert some of it to
    /// UTF-8.
    #[must_use]
    pub fn reads_raw_text(&self) -> bool {
        self.raw.load(Ordering::Relaxed)
    }

    /// Switches to reading text as it is stored. Returns whether this changed the mode.
    #[must_use]
    pub fn enable_raw_text(&self) -> bool {
        !self.raw.swap(true, Ordering::Relaxed)
    }

    /// The user who logs in.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The database's name. As in libpq, it defaults to the user's name.
    #[must_use]
    pub fn database(&self) -> &str {
        self.parameters.text("dbname").unwrap_or_else(|| self.user())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_named_by_its_hosts_and_database() {
        let target = |url: &str| Target::parse("a", url, None);
        assert_eq!(
            target("postgres://u:p@10.0.0.1:5433/app?sslmode=disable").unwrap().label().label,
            "a (10.0.0.1:5433/app)"
        );
        assert_eq!(
            target("postgres://u@h1:5433,h2:5434").unwrap().label().label,
            "a (h1:5433,h2:5434/u)"
        );
        assert!(target("http://u@h/app").err().unwrap().to_string().contains("postgres://"));
    }

    #[test]
    fn errors_name_missing_files() {
        for (text, expected) in [
            ("sslmode=verify-ca&sslrootcert=/no/such.crt", "sslrootcert /no/such.crt"),
            ("sslcert=/no/such.crt&sslkey=/no/such.key", "sslcert /no/such.crt"),
            ("sslcert=/no/such.crt", "sslkey"),
        ] {
            let error =
                Target::parse("a", &format!("postgres://u@h/db?{text}"), None).err().unwrap();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
