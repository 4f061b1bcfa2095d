//! Authentication and role assignment: by client certificate, by a user's password, or else by the
//! daemon's token, which is then the password of every user name.
//!
//! Both listeners use the same `Authenticator`. A `Peer` is a client's identity, with the role that
//! `[[console.access]]` grants it. A peer that has no role after connecting must log in with a
//! password.

use super::error::{Result, SqlError, SqlState};
use crate::limits::CONSOLE_FAILED_LOGIN_DELAY;
use pgwire::api::auth::sasl::scram::{SCRAM_ITERATIONS, ScramSecret, gen_salted_password};
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio_util::either::Either;
use untorn_api::access::{
    self, Grant, KeyError, Keyring, Peer, Role, ServerKeys, TlsConnection, Token, Verifier, audit,
};
use untorn_api::metrics::CONSOLE_REFUSED;
use untorn_control::config::ConsoleConfig;

/// A client's connection, without or with TLS.
pub type Connection = Either<TcpStream, Box<TlsConnection>>;

/// Authenticates the console's clients. The default value admits everyone.
#[derive(Default)]
pub struct Authenticator {
    /// The TLS certificates, or `None` if the console does not use TLS.
    keys: Option<Arc<ServerKeys>>,
    grants: Vec<Grant>,
    /// The file with the users' SCRAM verifiers, or `None` if passwords are not accepted.
    users_file: Option<PathBuf>,
    /// The verifier of the daemon's token, if that is every user's password.
    token: Option<Verifier>,
    /// The secret from which salts for nonexistent users are derived.
    seed: [u8; 32],
}

impl Authenticator {
    /// # Errors
    /// Fails if the certificates cannot be loaded.
    pub fn new(config: &ConsoleConfig, keyring: &mut Keyring) -> Result<Self, KeyError> {
        let keys = config.tls.clone().map(|files| keyring.server(files)).transpose()?;
        Ok(Self {
            keys,
            grants: config.grants.clone(),
            users_file: config.users_file.clone(),
            token: None,
            seed: super::random(),
        })
    }

    /// Returns an authenticator that makes everyone who knows the token an administrator.
    #[must_use]
    pub fn with_token(token: &Token) -> Self {
        let salt = Vec::from(super::random::<[u8; 16]>());
        let verifier = derive_verifier(token.secret().expose(), salt.clone(), SCRAM_ITERATIONS);
        Self { token: Some(verifier.unwrap_or_else(|| mock_verifier(salt))), ..Self::default() }
    }

    pub(super) const fn has_tls(&self) -> bool {
        self.keys.is_some()
    }

    /// Returns whether authentication is off, so that every client is an administrator.
    pub(super) const fn is_open(&self) -> bool {
        self.keys.is_none() && self.users_file.is_none() && self.token.is_none()
    }

    /// Wraps a connection without TLS, and returns it with the peer's identity as far as it is
    /// known yet.
    pub(super) fn accept_plain(&self, tcp: TcpStream, address: SocketAddr) -> (Connection, Peer) {
        let peer = if self.is_open() {
            Peer::anonymous_admin(address)
        } else {
            Peer::unauthenticated(address)
        };
        (Either::Left(tcp), peer)
    }

    /// Performs the TLS handshake, and returns the connection with the peer's identity, or `None`
    /// if the handshake fails.
    pub(super) async fn accept_tls(
        &self,
        tcp: TcpStream,
        address: SocketAddr,
        protocol: &str,
    ) -> Option<(Connection, Peer)> {
        let keys = Arc::clone(self.keys.as_ref()?);
        let (tls, peer) =
            access::accept_tls(tcp, address, keys, &self.grants, Some(protocol)).await?;
        Some((Either::Right(Box::new(tls)), peer))
    }

    /// Returns whether the peer must send a password. Fails if it has no role and no passwords are
    /// configured.
    pub(super) fn requires_password(&self, peer: &Peer) -> Result<bool> {
        match peer.role {
            Some(_) => Ok(false),
            None if self.users_file.is_some() || self.token.is_some() => Ok(true),
            None => Err(record_refusal(peer, "", no_role_error(peer))),
        }
    }

    /// Returns a user's SCRAM verifier. The users file is read on every login, so that edits take
    /// effect. An unknown user gets a mock verifier that looks like a real one but matches no
    /// password.
    pub(super) async fn verifier(&self, user: &str) -> Verifier {
        if let Some(verifier) = &self.token {
            return verifier.clone();
        }
        let file = self.users_file.clone().unwrap_or_default();
        let users = match spawn_blocking(move || access::read_users(&file)).await {
            Ok(read) => read.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let users = users.inspect_err(|error| {
            tracing::warn!(error, "could not read console.users_file; rejecting all passwords")
        });

        // A mock salt must be the same at every attempt, as a real one is. Otherwise a client could
        // tell which users exist.
        users.unwrap_or_default().remove(user).unwrap_or_else(|| {
            mock_verifier(Sha256::digest([&self.seed, user.as_bytes()].concat())[..16].into())
        })
    }

    /// Completes a password login: returns the authenticated peer, or an error if the password was
    /// wrong or the user has no role.
    pub(super) async fn finish_password_login(
        &self,
        peer: &Peer,
        user: &str,
        is_valid: bool,
    ) -> Result<Peer> {
        if !is_valid {
            let mut error = SqlError::new(
                SqlState::INVALID_PASSWORD,
                format!("password authentication failed for user \"{user}\""),
            );
            if self.token.is_some() {
                error = error.with_hint("`untorn token` prints the password.");
            }
            let error = record_refusal(peer, user, error);

            // The delay slows down password guessing.
            tokio::time::sleep(CONSOLE_FAILED_LOGIN_DELAY).await;
            return Err(error);
        }
        if self.token.is_some() {
            return Ok(Peer::with_token(peer.address, Role::Admin));
        }
        let peer = Peer::authenticated(peer.address, vec![user.into()], &self.grants);
        if peer.role.is_some() {
            Ok(peer)
        } else {
            Err(record_refusal(&peer, user, no_role_error(&peer)))
        }
    }

    /// Authenticates with a cleartext password, as HTTP clients send it.
    pub(super) async fn check_password(
        &self,
        peer: &Peer,
        user: &str,
        password: String,
    ) -> Result<Peer> {
        let Verifier { iterations, salt, stored_key, .. } = self.verifier(user).await;
        // Hashing a password is slow by design, so it must not run on the runtime's worker threads.
        let derived = spawn_blocking(move || derive_verifier(&password, salt, iterations));
        // Compare hashes of the keys, so that timing reveals nothing about the stored key.
        let is_same = |key: &[u8]| Sha256::digest(key) == Sha256::digest(stored_key);
        let is_valid = match derived.await {
            Ok(Some(Verifier { stored_key, .. })) => is_same(&stored_key),
            _ => false,
        };
        self.finish_password_login(peer, user, is_valid).await
    }
}

fn derive_verifier(password: &str, salt: Vec<u8>, iterations: usize) -> Option<Verifier> {
    let salted = gen_salted_password(password, &salt, iterations).ok()?;
    match ScramSecret::verifier_from_salted_password(salt, salted, iterations) {
        ScramSecret::Verifier { salt, iterations, stored_key, server_key } => Some(Verifier {
            iterations,
            salt,
            stored_key: stored_key.try_into().ok()?,
            server_key: server_key.try_into().ok()?,
        }),
        _ => None,
    }
}

/// Returns a verifier that matches no password.
fn mock_verifier(salt: Vec<u8>) -> Verifier {
    Verifier {
        iterations: SCRAM_ITERATIONS,
        salt,
        stored_key: super::random(),
        server_key: super::random(),
    }
}

fn no_role_error(peer: &Peer) -> SqlError {
    SqlError::new(
        SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
        format!("{peer} has not been granted a role"),
    )
    .with_hint("Grant one in [[console.access]].")
}

/// Records a refused login in the metrics and the audit log, and returns the error unchanged.
fn record_refusal(peer: &Peer, user: &str, error: SqlError) -> SqlError {
    ::metrics::counter!(CONSOLE_REFUSED).increment(1);
    audit(Some(peer), "login", user, &Err::<(), _>(&error));
    error
}
