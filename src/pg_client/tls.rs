//! TLS settings for a connection, from libpq's parameters.

use super::certificate::CertificateVerifier;
use super::parameters::Parameters;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use std::path::Path;
use std::sync::Arc;

/// Whether and how a connection is encrypted.
#[derive(Clone)]
pub struct Tls {
    /// The transports to try, in order.
    pub transports: &'static [Transport],
    /// The TLS client configuration, or `None` if no transport needs it.
    pub client: Option<Arc<ClientConfig>>,
    /// Whether the TLS handshake starts immediately, without an `SSLRequest`.
    pub direct: bool,
}

/// Whether one connection attempt uses TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    Plain,
    /// TLS if the server offers it, otherwise plaintext.
    TlsIfOffered,
    Encrypted,
}

impl Tls {
    /// Builds the settings from the connection parameters.
    ///
    /// # Errors
    /// A human-readable message, for example about a file that cannot be read.
    pub fn new(parameters: &Parameters) -> Result<Self, String> {
        let transports: &[Transport] = match parameters.ssl_mode() {
            "disable" => &[Transport::Plain],
            "allow" => &[Transport::Plain, Transport::Encrypted],
            "prefer" => &[Transport::TlsIfOffered, Transport::Plain],
            _ => &[Transport::Encrypted],
        };
        let client = (transports != [Transport::Plain])
            .then(|| client(parameters).map(Arc::new))
            .transpose()?;
        Ok(Self { transports, client, direct: parameters.text("sslnegotiation") == Some("direct") })
    }
}

fn client(parameters: &Parameters) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions(parameters)?)
        .map_err(|e| e.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier(parameters, provider)?))
        .with_no_client_auth();
    let sends_certificate = parameters.text("sslcertmode") != Some("disable");
    if let Some((cert, key)) =
        sends_certificate.then(|| client_certificate(parameters)).transpose()?.flatten()
    {
        let file_error = |parameter: &str, file: &Path, e: &dyn std::fmt::Display| {
            format!("{parameter} {}: {e}", file.display())
        };
        let chain =
            CertificateDer::pem_file_iter(cert).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let chain = chain.map_err(|e| file_error("sslcert", cert, &e))?;
        let private =
            PrivateKeyDer::from_pem_file(key).map_err(|e| file_error("sslkey", key, &e))?;
        let signer = config.crypto_provider().key_provider.load_private_key(private);
        let signer = signer.map_err(|e| file_error("sslkey", key, &e))?;
        let certified = rustls::sign::CertifiedKey::new(chain, signer);
        // Only a definite mismatch is an error: for a version 1 certificate, only the server can
        // check that the key matches.
        if let Err(error @ rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) =
            certified.keys_match()
        {
            return Err(file_error("sslcert", cert, &error));
        }
        config.client_auth_cert_resolver =
            Arc::new(rustls::sign::SingleCertAndKey::from(certified));
    }
    config.enable_sni = parameters.text("sslsni") != Some("0");
    if parameters.text("sslnegotiation") == Some("direct") {
        config.alpn_protocols = vec![b"postgresql".to_vec()];
    }
    Ok(config)
}

fn versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let newest_only = parameters.text("ssl_min_protocol_version") == Some("TLSv1.3");
    let older_only = parameters.text("ssl_max_protocol_version") == Some("TLSv1.2");
    match (newest_only, older_only) {
        (true, true) => Err("ssl_min_protocol_version is above ssl_max_protocol_version".into()),
        (true, false) => Ok(vec![&TLS13]),
        (false, true) => Ok(vec![&TLS12]),
        (false, false) => Ok(vec![&TLS13, &TLS12]),
    }
}

/// Returns the PEM files of the client certificate (followed by its intermediates) and of its key.
fn client_certificate(parameters: &Parameters) -> Result<Option<(&Path, &Path)>, String> {
    match (parameters.file("sslcert"), parameters.file("sslkey")) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, _) if parameters.text("sslcertmode") == Some("require") => {
            Err("sslcertmode=require requires sslcert".into())
        }
        (None, None) => Ok(None),
        _ => {
            Err("only one of sslcert and sslkey is set; a client certificate requires both".into())
        }
    }
}

/// Builds the verifier that `sslmode` requires: no verification, the CA only, or the CA and the
/// host name.
fn verifier(
    parameters: &Parameters,
    provider: Arc<CryptoProvider>,
) -> Result<CertificateVerifier, String> {
    let root = parameters.file("sslrootcert");
    let verifies = match parameters.ssl_mode() {
        "verify-ca" | "verify-full" => true,
        // As in libpq, `require` verifies the CA if root certificates are given.
        "require" => root.is_some(),
        _ => false,
    };
    if !verifies {
        return Ok(CertificateVerifier::accept_any(provider));
    }
    let check_hostname = parameters.ssl_mode() == "verify-full";
    let Some(root) = root.filter(|path| *path != Path::new("system")) else {
        // Use the system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
        let found = rustls_native_certs::load_native_certs();
        if found.certs.is_empty() {
            let errors: Vec<String> = found.errors.iter().map(ToString::to_string).collect();
            return Err(format!(
                "the system has no trusted CAs; specify a file in sslrootcert {}",
                errors.join("; ")
            ));
        }
        return CertificateVerifier::new(found.certs, check_hostname, provider)
            .map_err(|e| format!("the system's CAs: {e}"));
    };
    let file_error = |e: &dyn std::fmt::Display| format!("sslrootcert {}: {e}", root.display());
    let roots =
        CertificateDer::pem_file_iter(root).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    CertificateVerifier::new(roots.map_err(|e| file_error(&e))?, check_hostname, provider)
        .map_err(|e| file_error(&e))
}
