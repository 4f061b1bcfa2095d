//! Who comes in, and with which role: by a certificate, by a password, or anybody where neither is asked for.

use super::error::{Result, SqlError};
use crate::access::{self, Grant, KeyError, Keyring, Peer, Secured, ServerKeys, Verifier, audit};
use crate::config::ConsoleConfig;
use crate::metrics::CONSOLE_REFUSED;
use pgwire::api::auth::sasl::scram::{SCRAM_ITERATIONS, ScramSecret, gen_salted_password};
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio_util::either::Either;

pub type Connection = Either<TcpStream, Box<Secured>>;

/// By default it is open.
#[derive(Default)]
pub struct Door {
    keys: Option<Arc<ServerKeys>>,
    grants: Vec<Grant>,
    users_file: Option<PathBuf>,
    /// What the salts of users that there are not are made from.
    seed: [u8; 32],
}

impl Door {
    /// # Errors
    /// The certificates cannot be loaded.
    pub fn new(config: &ConsoleConfig, keyring: &mut Keyring) -> Result<Self, KeyError> {
        let keys = config.tls.clone().map(|files| keyring.server(files)).transpose()?;
        Ok(Self { keys, grants: config.grants.clone(), users_file: config.users_file.clone(), seed: super::random() })
    }

    pub(super) const fn has_tls(&self) -> bool {
        self.keys.is_some()
    }

    pub(super) const fn is_open(&self) -> bool {
        self.keys.is_none() && self.users_file.is_none()
    }

    /// A connection without TLS, and who calls as far as that says.
    pub(super) fn plain(&self, tcp: TcpStream, address: SocketAddr) -> (Connection, Peer) {
        (Either::Left(tcp), if self.is_open() { Peer::anyone(address) } else { Peer::unknown(address) })
    }

    /// The same with TLS; `None` where the handshake fails.
    pub(super) async fn secure(
        &self,
        tcp: TcpStream,
        address: SocketAddr,
        protocol: &str,
    ) -> Option<(Connection, Peer)> {
        let (tls, peer) =
            access::shake_hands(tcp, address, Arc::clone(self.keys.as_ref()?), &self.grants, Some(protocol)).await?;
        Some((Either::Right(Box::new(tls)), peer))
    }

    /// Whether it has to give a password.
    pub(super) fn asks_password(&self, peer: &Peer) -> Result<bool> {
        match peer.role {
            Some(_) => Ok(false),
            None if self.users_file.is_some() => Ok(true),
            None => Err(refused(peer, "", without_role(peer))),
        }
    }

    /// The file is read for each login, so that it can change. A user that it lacks looks like any other, and no password fits.
    pub(super) async fn verifier(&self, user: &str) -> Verifier {
        let file = self.users_file.clone().unwrap_or_default();
        let users =
            spawn_blocking(move || access::read_users(&file)).await.map_err(|error| error.to_string()).flatten();
        let users =
            users.inspect_err(|error| tracing::warn!(error, "console.users_file cannot be used; no password fits"));
        users.unwrap_or_default().remove(user).unwrap_or_else(|| Verifier {
            iterations: SCRAM_ITERATIONS,
            salt: Sha256::digest([&self.seed, user.as_bytes()].concat())[..16].into(),
            stored_key: super::random(),
            server_key: super::random(),
        })
    }

    /// Who has shown that he knows this user's password, or has not.
    pub(super) fn after_password(&self, peer: &Peer, user: &str, fits: bool) -> Result<Peer> {
        if !fits {
            let error = SqlError::new("28P01", format!("password authentication failed for user \"{user}\""));
            return Err(refused(peer, user, error));
        }
        let peer = Peer::named(peer.address, vec![user.into()], &self.grants);
        if peer.role.is_some() { Ok(peer) } else { Err(refused(&peer, user, without_role(&peer))) }
    }

    /// For HTTP, where the password itself is sent.
    pub(super) async fn by_password(&self, peer: &Peer, user: &str, password: String) -> Result<Peer> {
        let Verifier { iterations, salt, stored_key, .. } = self.verifier(user).await;
        let derived = spawn_blocking(move || {
            let salted = gen_salted_password(&password, &salt, iterations);
            ScramSecret::verifier_from_salted_password(salt, salted, iterations)
        });
        // Hashes are compared, so the time that it takes tells nothing of the key.
        let is_same = |key: &[u8]| Sha256::digest(key) == Sha256::digest(stored_key);
        let fits = matches!(derived.await, Ok(ScramSecret::Verifier { stored_key, .. }) if is_same(&stored_key));
        self.after_password(peer, user, fits)
    }
}

fn without_role(peer: &Peer) -> SqlError {
    SqlError::new("28000", format!("{peer} has no role here")).with_hint("Grant one in [[console.access]].")
}

fn refused(peer: &Peer, user: &str, error: SqlError) -> SqlError {
    ::metrics::counter!(CONSOLE_REFUSED).increment(1);
    audit(Some(peer), "login", user, &Err::<(), _>(&error));
    error
}
