//! Opens a session by trying the hosts, and on each the TLS modes in the same order as libpq.
//!
//! SQL sessions and replication sessions share this code through the trait `Session`. A *transport*
//! is one way to connect, with or without TLS.

use super::connect::Target;
use super::error::{Failure, Rejection};
use super::health::Reporter;
use super::hosts::Search;
use super::limits::NEXT_HOST_AFTER;
use super::parameters::{HostAddress, Parameters};
use super::password::{self, PasswordFileError};
use super::require_auth::RequireAuth;
use super::silence::Place;
use super::socket::{AttemptError, Socket, Wire};
use super::timeline::TIMELINE;
use super::tls::{Tls, Transport};
use crate::abandon::Route;
use crate::read_gate::ReadGate;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;
use tokio_postgres::error::SqlState;

/// The credentials and options for logging in.
pub struct Login {
    pub user: String,
    pub database: String,
    /// The current password, which may change while the daemon runs, or the reason why there is
    /// none.
    pub password: Result<Vec<u8>, MissingPassword>,
    /// Command-line options for the server. Some hosted services use them to route to the database.
    pub options: Option<String>,
    /// Whether the login is bound to the server's certificate.
    pub binding: BindingMode,
    pub(crate) health: Reporter,
}

/// Why there is no password. This becomes an error only if the server asks for one.
#[derive(Debug, thiserror::Error)]
pub enum MissingPassword {
    #[error("the server requires a password, but none is configured")]
    NotConfigured,
    #[error("the server requires a password, but none is configured ({0})")]
    File(PasswordFileError),
}

/// The value of libpq's `channel_binding`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BindingMode {
    Disable,
    /// Use channel binding if possible.
    Prefer,
    Require,
}

impl Login {
    pub(super) fn binding(parameters: &Parameters) -> BindingMode {
        match parameters.text("channel_binding") {
            Some("disable") => BindingMode::Disable,
            Some("require") => BindingMode::Require,
            _ => BindingMode::Prefer,
        }
    }

    /// Returns the password for a server that requests one.
    ///
    /// # Errors
    /// No password is configured.
    pub fn password(&self) -> Result<&[u8], Failure> {
        self.password
            .as_deref()
            .map_err(|missing| Failure::new(SqlState::INVALID_PASSWORD.code(), missing.to_string()))
    }
}

/// A kind of session that can log in over a connection.
pub trait Session: Sized + Send {
    /// Whether this is a plain SQL session, as opposed to one for replication.
    const IS_ORDINARY: bool = false;

    /// Wraps a TCP connection in the socket that this kind of session reads from.
    fn wrap_tcp(tcp: TcpStream, _gate: &Arc<ReadGate>) -> Box<dyn Socket> {
        Box::new(tcp)
    }

    /// Sends the startup message and authenticates, over a connection whose TLS is already settled.
    fn log_in(wire: Wire, login: &Login) -> impl Future<Output = Result<Self, Failure>> + Send;

    /// The backend process ID that the server reported at login.
    fn backend_pid(&self) -> i32;

    /// Runs one statement and returns the first column of its row.
    fn query_value(
        &mut self,
        sql: &str,
    ) -> impl Future<Output = Result<Option<String>, Failure>> + Send;
}

/// Queries the session's backend process ID and whether the server is a standby.
const IDENTIFY_BACKEND: &str = "SELECT pg_catalog.pg_backend_pid() || CASE WHEN \
     pg_catalog.pg_is_in_recovery() THEN ' standby' ELSE '' END";

/// The message of a login that has timed out.
pub(crate) const NO_RESPONSE: &str = "the server is not responding";

/// Whether a login failed only because the server is a standby or is starting.
#[must_use]
pub fn is_not_ready(failure: &Failure) -> bool {
    failure.origin.rejection == Some(Rejection::Standby)
        || failure.code == SqlState::CANNOT_CONNECT_NOW.code()
}

/// A session that has logged in.
pub(crate) struct Opened<S> {
    pub(crate) session: S,
    /// The result of `pg_backend_pid()`. Behind a pooler, it differs from the ID reported at login.
    backend_pid: i32,
    /// Read only if there are several hosts.
    pub(crate) timeline: Option<String>,
    /// Shared with the connection's silence watch, which is inactive until this is set.
    place: Arc<OnceLock<Place>>,
}

impl Target {
    /// Opens a session with the first host that accepts one, beginning with the one that did last
    /// time. If there are several hosts, it must be the primary.
    /// Returns the session and its backend process ID.
    ///
    /// `settings` is a query with one column. It runs in the login's last round trip, but only if
    /// the returned ID is the one reported at login, which shows that there is no pooler.
    pub async fn open<S: Session>(&self, settings: Option<&str>) -> Result<(S, i32), Failure> {
        let (host, Opened { session, backend_pid, timeline, place }) =
            self.log_in(self.last_host.load(Ordering::Relaxed), settings).await?;
        self.last_host.store(host, Ordering::Relaxed);

        // This activates the silence watch.
        let opened_at = tokio::time::Instant::now();
        place.get_or_init(|| Place {
            target: self.clone(),
            host,
            timeline,
            backend_pid,
            opened_at,
        });
        Ok((session, backend_pid))
    }

    /// Like [`Self::search`], and reports the result to the server's health record.
    pub(crate) async fn log_in<S: Session>(
        &self,
        first: usize,
        settings: Option<&str>,
    ) -> Result<(usize, Opened<S>), Failure> {
        let password = async {
            Sha256::digest(self.password(&self.hosts[first]).await.unwrap_or_default()).into()
        };
        let login = async {
            self.search(first, settings).await.map_err(|failures| self.combine_failures(failures))
        };
        Reporter::of::<S>(self).log_in(Box::pin(password), Box::pin(login)).await
    }

    /// Returns a session with the index of its host, or the failure of each host.
    pub(crate) async fn search<S: Session>(
        &self,
        first: usize,
        settings: Option<&str>,
    ) -> Result<(usize, Opened<S>), BTreeMap<usize, Failure>> {
        let tls = self.tls();
        let count = self.hosts.len();
        let repeat_for = self.connect_timeout;
        let search = Search { count, first, next_after: NEXT_HOST_AFTER, repeat_for };
        search.run(|index| self.open_host(&self.hosts[index], &tls, settings), is_not_ready).await
    }

    /// Tries the transports that `sslmode` allows. A failure has the messages of all attempts.
    async fn open_host<S: Session>(
        &self,
        host: &HostAddress,
        tls: &Tls,
        settings: Option<&str>,
    ) -> Result<Opened<S>, Failure> {
        let login = self.login::<S>(host).await;
        let mut first: Option<Failure> = None;
        for transport in tls.transports.iter() {
            let connecting = self.attempt(host, *transport, tls, settings, &login);
            let result = tokio::time::timeout(self.connect_timeout, connecting).await;
            let AttemptError { failure, try_next_transport } = match result {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(error)) => error,
                Err(_) => Failure::connection(NO_RESPONSE).into(),
            };
            // Keep the first failure's SQLSTATE, and append the later messages.
            match &mut first {
                Some(first) => {
                    let then =
                        if *transport == Transport::Plain { "without TLS" } else { "over TLS" };
                    first.message = format!("{}; {then}: {}", first.message, failure.message);
                }
                None => first = Some(failure),
            }
            if !try_next_transport {
                break;
            }
        }
        Err(first.unwrap_or_else(|| Failure::connection("sslmode allows no connection")))
    }

    /// Connects to one host over one transport, and logs in.
    async fn attempt<S: Session>(
        &self,
        host: &HostAddress,
        transport: Transport,
        tls: &Tls,
        settings: Option<&str>,
        login: &Login,
    ) -> Result<Opened<S>, AttemptError> {
        let gate = Arc::default();
        let peer = OnceLock::new();
        let wrap_tcp = |tcp: TcpStream| {
            peer.get_or_init(|| tcp.peer_addr().ok().map(|address| address.ip()));
            S::wrap_tcp(tcp, &gate)
        };
        let mut wire = Wire::connect(host, transport, tls, &wrap_tcp).await?;
        wire.gate = gate;
        wire.in_flight.set_route(Route {
            login_key: Arc::clone(&self.login_key),
            host: host.clone(),
            peer: peer.into_inner().flatten().or(host.address),
            tls: tls.clone(),
            is_encrypted: wire.encrypted,
            is_ordinary: S::IS_ORDINARY,
        });
        wire.require_auth =
            self.parameters.text("require_auth").and_then(|text| RequireAuth::parse(text).ok());

        // If the server has declined TLS, this attempt is already in plaintext, and is not
        // repeated.
        let is_requested_transport = wire.encrypted == (transport != Transport::Plain);
        let place = Arc::clone(&wire.silence.place);
        let mut session = S::log_in(wire, login).await.map_err(|failure| {
            // `pg_hba.conf` may allow the login only with the other transport.
            let is_rejected = failure.code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION.code();
            AttemptError { failure, try_next_transport: is_rejected && is_requested_transport }
        })?;

        let query = format!(
            "{IDENTIFY_BACKEND}, CASE pg_catalog.pg_backend_pid() WHEN {} THEN (
                 SELECT pg_catalog.count(value) FROM ({}) AS settings (value)) END",
            session.backend_pid(),
            settings.unwrap_or("SELECT NULL")
        );
        let backend = session.query_value(&query).await?.unwrap_or_default();
        if self.require_primary && backend.ends_with("standby") {
            let failure = Failure::connection("the server is a standby");
            return Err(failure.with_rejection(Rejection::Standby).into());
        }

        let pid = backend.split(' ').next().and_then(|pid| pid.parse().ok());
        let timeline = match self.hosts.len() {
            1 => None,
            _ => session.query_value(TIMELINE).await.ok().flatten(),
        };
        Ok(Opened { session, backend_pid: pid.unwrap_or_default(), timeline, place })
    }

    /// Merges the failures of all hosts, given by index, into one.
    fn combine_failures(&self, mut failures: BTreeMap<usize, Failure>) -> Failure {
        if failures.len() < 2 {
            return failures.pop_first().map_or_else(
                || Failure::connection("the URL does not specify a host"),
                |(_, failure)| failure,
            );
        }
        // An SQLSTATE from a server is more informative than a connection failure.
        let code = failures
            .values()
            .rev()
            .map(|failure| failure.code.clone())
            .find(|code| !code.is_empty());
        let each = failures
            .iter()
            .map(|(index, failure)| format!("{}: {}", self.hosts[*index], failure.message));
        let each: Vec<String> = each.collect();
        Failure::new(
            &code.unwrap_or_default(),
            format!("no host accepts writes ({})", each.join("; ")),
        )
    }

    async fn login<S: Session>(&self, host: &HostAddress) -> Login {
        Login {
            health: Reporter::of::<S>(self),
            user: self.user().to_owned(),
            database: self.database().to_owned(),
            password: self.password(host).await,
            options: self.parameters.text("options").map(str::to_owned),
            binding: Login::binding(&self.parameters),
        }
    }

    /// Looks up the password: first in the URL, then in the configured `password_file`, then in the
    /// service or the environment, then in libpq's password file.
    async fn password(&self, host: &HostAddress) -> Result<Vec<u8>, MissingPassword> {
        if !self.parameters.password_in_url
            && let Some(path) = &self.password_file
        {
            return password::read_plain(path).await.map_err(MissingPassword::File);
        }
        if let Some(password) = self.parameters.password() {
            return Ok(password.to_vec());
        }

        let path = self.parameters.file("passfile").ok_or(MissingPassword::NotConfigured)?;
        password::find(path, host, self.database(), self.user())
            .await
            .map_err(MissingPassword::File)
    }
}
