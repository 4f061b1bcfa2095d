//! Certificates, private keys and CAs, reloaded from their files.
//!
//! The files are read for every new connection and every metrics scrape: three small files cost far
//! less than a handshake, and no change can be missed. Unusable new files are logged once and the
//! old ones stay in use, because a rotation writes the certificate and its key one after the other.
//! Added and removed CAs take effect even then: established connections check once a second whether
//! the peer's certificate is still trusted.

use crate::limits::CA_POLL_MS;
use crate::metrics::{CERTIFICATE, CERTIFICATE_EXPIRY};
use parking_lot::{Mutex, MutexGuard};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::time::sleep;
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// How often established connections check the files for changes.
const RECHECK_INTERVAL: Duration = Duration::from_millis(CA_POLL_MS);
/// The ALPN protocols for gRPC and browsers, in order of preference.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// A listener's TLS files, in PEM format.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerFiles {
    /// The dotted key of the configuration section that names the files, for messages.
    pub section: String,
    /// The server certificate, followed by its intermediate certificates.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The CAs that client certificates must be issued by.
    pub client_ca: PathBuf,
    /// Whether clients may give a password instead of a certificate. If so, `client_ca` may be
    /// empty.
    pub has_passwords: bool,
}

/// A client's TLS files, in PEM format.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientFiles {
    /// The dotted key of the configuration section that names the files, for messages.
    pub section: String,
    /// The CAs that the server's certificate must be issued by.
    pub ca: PathBuf,
    /// The client certificate.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The name that the server's certificate must have, if it differs from the URL's host.
    pub server_name: Option<String>,
}

/// A TLS file that is unreadable or invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {reason}", .file.display())]
pub struct KeyError {
    pub file: PathBuf,
    /// What is wrong with the file.
    pub reason: String,
}

impl KeyError {
    pub(super) fn of(file: &Path) -> impl Fn(&dyn Display) -> Self {
        move |reason| Self { file: file.to_owned(), reason: reason.to_string() }
    }
}

/// The contents of the TLS files.
#[derive(Clone, PartialEq)]
struct Pem {
    cert: Vec<u8>,
    key: Vec<u8>,
    ca: Vec<u8>,
}

/// The TLS files of one end of a connection, and how to build a configuration from them.
trait Files: Send + Sync + 'static {
    type Config: Send + Sync;
    fn section(&self) -> &str;
    /// Returns the paths of the certificate, key and CA files.
    fn paths(&self) -> [&Path; 3];
    /// The configuration keys, within the section, of the two files that can expire.
    const EXPIRING_FILES: [&'static str; 2];
    fn build(&self, pem: &Pem) -> Result<Self::Config, KeyError>;

    fn read(&self) -> Result<Pem, KeyError> {
        let [cert, key, ca] = self.paths();
        let read = |path: &Path| std::fs::read(path).map_err(|error| KeyError::of(path)(&error));
        Ok(Pem {
            cert: read(cert)?,
            key: read(key)?,
            ca: if self.has_ca() { read(ca)? } else { Vec::new() },
        })
    }

    fn has_ca(&self) -> bool {
        true
    }
}

/// The TLS configuration built from a listener's files.
pub struct ServerTlsConfig {
    /// The configuration for handshakes.
    pub config: Arc<ServerConfig>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

/// The TLS configuration built from a client's files.
pub struct ClientTlsConfig {
    /// The configuration for handshakes.
    pub config: Arc<ClientConfig>,
    server_verifier: Arc<WebPkiServerVerifier>,
}

impl Files for ServerFiles {
    type Config = ServerTlsConfig;
    const EXPIRING_FILES: [&'static str; 2] = ["cert", "client_ca"];

    fn section(&self) -> &str {
        &self.section
    }

    fn paths(&self) -> [&Path; 3] {
        [&self.cert, &self.key, &self.client_ca]
    }

    fn has_ca(&self) -> bool {
        !self.has_passwords || !self.client_ca.as_os_str().is_empty()
    }

    fn build(&self, pem: &Pem) -> Result<ServerTlsConfig, KeyError> {
        let provider = Arc::new(default_provider());
        let verifier = self.client_verifier(&pem.ca, &provider)?;
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13]);
        let builder = builder
            .map_err(|error| KeyError::of(&self.cert)(&error))?
            .with_client_cert_verifier(Arc::clone(&verifier));
        let chain = certificates(&self.cert, &pem.cert)?;
        let key = private_key(&self.key, &pem.key)?;
        let built = builder.with_single_cert(chain, key);
        let mut config = built.map_err(|error| KeyError::of(&self.cert)(&error))?;
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        // Resumed sessions are not verified again, so a certificate that has since expired would
        // still be accepted.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(ServerTlsConfig { config: Arc::new(config), client_verifier: verifier })
    }
}

impl Files for ClientFiles {
    type Config = ClientTlsConfig;
    const EXPIRING_FILES: [&'static str; 2] = ["cert", "ca"];

    fn section(&self) -> &str {
        &self.section
    }

    fn paths(&self) -> [&Path; 3] {
        [&self.cert, &self.key, &self.ca]
    }

    fn build(&self, pem: &Pem) -> Result<ClientTlsConfig, KeyError> {
        let provider: Arc<CryptoProvider> = Arc::new(default_provider());
        let roots = Arc::new(roots(&self.ca, &pem.ca)?);
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build();
        let server_verifier = server_verifier.map_err(|error| KeyError::of(&self.ca)(&error))?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13]);
        let builder = builder.map_err(|error| KeyError::of(&self.cert)(&error))?;
        let chain = certificates(&self.cert, &pem.cert)?;
        let key = private_key(&self.key, &pem.key)?;
        let built = builder.with_root_certificates(roots).with_client_auth_cert(chain, key);
        let mut config = built.map_err(|error| KeyError::of(&self.cert)(&error))?;
        config.alpn_protocols = vec![PROTOCOLS[0].to_vec()];
        config.resumption = Resumption::disabled();
        Ok(ClientTlsConfig { config: Arc::new(config), server_verifier })
    }
}

impl ServerFiles {
    fn client_verifier(
        &self,
        ca_pem: &[u8],
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ClientCertVerifier>, KeyError> {
        if !self.has_ca() {
            return Ok(WebPkiClientVerifier::no_client_auth());
        }
        let roots = Arc::new(roots(&self.client_ca, ca_pem)?);
        let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider));
        let builder = if self.has_passwords { builder.allow_unauthenticated() } else { builder };
        builder.build().map_err(|error| KeyError::of(&self.client_ca)(&error))
    }

    /// Checks that the files currently form a valid TLS configuration.
    ///
    /// # Errors
    /// Names the first unusable file.
    pub fn check(&self) -> Result<(), KeyError> {
        self.build(&self.read()?).map(|_| ())
    }
}

impl ClientFiles {
    /// Checks that the files currently form a valid TLS configuration.
    ///
    /// # Errors
    /// Names the first unusable file.
    pub fn check(&self) -> Result<(), KeyError> {
        self.build(&self.read()?).map(|_| ())
    }
}

pub(super) fn certificates(
    file: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, KeyError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|error| KeyError::of(file)(&error))?;
    if found.is_empty() {
        return Err(KeyError::of(file)(&"contains no PEM certificate"));
    }
    Ok(found)
}

pub(super) fn private_key(file: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, KeyError> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| KeyError::of(file)(&"contains no PEM private key"))
}

pub(super) fn roots(file: &Path, pem: &[u8]) -> Result<RootCertStore, KeyError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file, pem)? {
        roots.add(certificate).map_err(|error| KeyError::of(file)(&error))?;
    }
    Ok(roots)
}

/// Returns the earliest expiry of these certificates, as time since the Unix epoch.
fn expiry<'a>(certificates: impl Iterator<Item = &'a CertificateDer<'a>>) -> Option<Duration> {
    let expiries = certificates.filter_map(|certificate| {
        let certificate = Certificate::from_der(certificate).ok()?;
        Some(certificate.tbs_certificate().validity().not_after.to_unix_duration())
    });
    expiries.min()
}

/// A configuration that is built from files, and rebuilt when they change.
struct Reloadable<F: Files> {
    files: F,
    state: Mutex<KeyFilesState<F::Config>>,
}

struct KeyFilesState<C> {
    pem: Pem,
    config: Arc<C>,
    /// The contents of the files, or the read error, when they were last found unusable.
    rejected: Option<Result<Pem, KeyError>>,
    /// When the files were last read.
    last_read: Instant,
}

impl<F: Files> Reloadable<F> {
    fn load(files: F) -> Result<Self, KeyError> {
        let pem = files.read()?;
        let config = Arc::new(files.build(&pem)?);
        let state =
            Mutex::new(KeyFilesState { pem, config, rejected: None, last_read: Instant::now() });
        Ok(Self { files, state })
    }

    /// Rereads the files and returns their configuration, or the last usable one.
    fn current(&self) -> Arc<F::Config> {
        // Read under the lock, so that an earlier read cannot overwrite the result of a later one.
        self.reload(&mut self.state())
    }

    /// Like [`Self::current`], but reuses a recent read, so that many polling connections share one
    /// read of the files.
    fn recent(&self) -> Arc<F::Config> {
        let mut state = self.state();
        if state.last_read.elapsed() < RECHECK_INTERVAL {
            Arc::clone(&state.config)
        } else {
            self.reload(&mut state)
        }
    }

    fn state(&self) -> MutexGuard<'_, KeyFilesState<F::Config>> {
        self.state.lock()
    }

    fn reload(&self, state: &mut KeyFilesState<F::Config>) -> Arc<F::Config> {
        state.last_read = Instant::now();
        let read = self.files.read();
        let changed = !matches!(&read, Ok(pem) if *pem == state.pem);
        if !changed {
            state.rejected = None;
        } else if state.rejected.as_ref() != Some(&read) {
            let built = read.clone().and_then(|pem| Ok((self.files.build(&pem)?, pem)));
            match built {
                Ok((config, pem)) => {
                    (state.config, state.pem, state.rejected) = (Arc::new(config), pem, None);
                    tracing::info!(section = self.files.section(), "reloaded the certificates");
                }
                Err(error) => {
                    let section = self.files.section();
                    tracing::warn!(
                        section,
                        %error,
                        "could not load the new certificates; keeping the old ones"
                    );
                    // A certificate whose key has not been written yet must not delay trusting the
                    // peers' new CA.
                    if let Ok(Pem { ca, .. }) = &read {
                        let old = Pem { ca: ca.clone(), ..state.pem.clone() };
                        if let Ok(config) = self.files.build(&old) {
                            (state.config, state.pem) = (Arc::new(config), old);
                        }
                    }
                    state.rejected = Some(read);
                }
            }
        }
        Arc::clone(&state.config)
    }

    fn set_gauges(&self) {
        self.current();
        let state = self.state();
        for (config_key, pem) in F::EXPIRING_FILES.iter().zip([&state.pem.cert, &state.pem.ca]) {
            set_expiry_gauge(format!("{}.{config_key}", self.files.section()), pem);
        }
    }
}

fn set_expiry_gauge(certificate: String, pem: &[u8]) {
    let found: Vec<_> = CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
    if let Some(at) = expiry(found.iter()) {
        ::metrics::gauge!(CERTIFICATE_EXPIRY, CERTIFICATE => certificate).set(at.as_secs_f64());
    }
}

/// Waits until a certificate in the peer's `chain` expires, or until `verify` rejects the chain
/// under a reloaded configuration. Returns the reason.
async fn until_distrusted<C>(
    chain: &[CertificateDer<'_>],
    recent_config: impl Fn() -> Arc<C>,
    verify: impl Fn(&C) -> Result<(), String>,
) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let expired = async {
        match expiry(chain.iter()) {
            Some(at) => sleep(at.saturating_sub(now)).await,
            None => std::future::pending().await,
        }
        "it has expired".to_owned()
    };
    let rejected = async {
        let mut verified = None;
        loop {
            let config = recent_config();
            if !verified.is_some_and(|seen| Arc::ptr_eq(&seen, &config))
                && let Err(error) = verify(&config)
            {
                return error;
            }
            verified = Some(config);
            sleep(RECHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        reason = expired => reason,
        reason = rejected => reason,
    }
}

/// A listener's TLS keys, reloaded when their files change.
pub struct ServerKeys(Reloadable<ServerFiles>);

impl ServerKeys {
    /// Loads the keys from their files.
    pub fn load(files: ServerFiles) -> Result<Self, KeyError> {
        Reloadable::load(files).map(Self)
    }

    /// Returns the configuration for the next handshake.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.current().config)
    }

    /// Waits until a client's certificate chain is no longer trusted, and returns the reason.
    pub async fn until_distrusted(&self, chain: &[CertificateDer<'_>]) -> String {
        let [leaf, intermediates @ ..] = chain else { return "none was presented".into() };
        let verify = |tls: &ServerTlsConfig| match tls.client_verifier.verify_client_cert(
            leaf,
            intermediates,
            UnixTime::now(),
        ) {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        until_distrusted(chain, || self.0.recent(), verify).await
    }
}

/// A client's TLS keys, reloaded when their files change.
pub struct ClientKeys(Reloadable<ClientFiles>);

impl ClientKeys {
    /// Loads the keys from their files.
    pub fn load(files: ClientFiles) -> Result<Self, KeyError> {
        Reloadable::load(files).map(Self)
    }

    /// Returns the configuration for the next handshake.
    #[must_use]
    pub fn current(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.current().config)
    }

    /// Waits until a server's certificate chain is no longer trusted for `name`, and returns the
    /// reason.
    pub async fn until_distrusted(
        &self,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) -> String {
        let [leaf, intermediates @ ..] = chain else { return "none was presented".into() };
        let verify = |tls: &ClientTlsConfig| match tls.server_verifier.verify_server_cert(
            leaf,
            intermediates,
            name,
            &[],
            UnixTime::now(),
        ) {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        until_distrusted(chain, || self.0.recent(), verify).await
    }

    /// Returns the name that the server's certificate must have, if it differs from the URL's host.
    #[must_use]
    pub fn server_name(&self) -> Option<&str> {
        self.0.files.server_name.as_deref()
    }
}

impl std::fmt::Debug for ClientKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ClientKeys").field(&self.0.files.section).finish()
    }
}

/// All TLS keys of a process, collected so that metrics can report when they expire.
#[derive(Clone, Default)]
pub struct Keyring {
    servers: Vec<Arc<ServerKeys>>,
    clients: Vec<Arc<ClientKeys>>,
    /// Certificate files that other code loads, each with its configuration key.
    watched: Vec<(String, PathBuf)>,
}

impl Keyring {
    /// Loads a listener's keys and adds them to the keyring.
    pub fn server(&mut self, files: ServerFiles) -> Result<Arc<ServerKeys>, KeyError> {
        let keys = Arc::new(ServerKeys::load(files)?);
        self.servers.push(Arc::clone(&keys));
        Ok(keys)
    }

    /// Loads a client's keys and adds them to the keyring.
    pub fn client(&mut self, files: ClientFiles) -> Result<Arc<ClientKeys>, KeyError> {
        let keys = Arc::new(ClientKeys::load(files)?);
        self.clients.push(Arc::clone(&keys));
        Ok(keys)
    }

    /// Adds a certificate file whose expiry is reported under this configuration key.
    pub fn watch(&mut self, key: String, file: &Path) {
        self.watched.push((key, file.to_owned()));
    }

    /// Updates the certificate expiry gauges. Called on every metrics scrape.
    pub fn set_gauges(&self) {
        self.servers.iter().for_each(|keys| keys.0.set_gauges());
        self.clients.iter().for_each(|keys| keys.0.set_gauges());
        for (key, file) in &self.watched {
            set_expiry_gauge(key.clone(), &std::fs::read(file).unwrap_or_default());
        }
    }
}
