//! Verification of server certificates. It trusts the same certificates as libpq.
//!
//! webpki does the verification where it can. It cannot parse the version 1 certificates that
//! PostgreSQL's manual creates, rejects a CA certificate as a server certificate, and ignores
//! common names. Those cases are handled here.

use super::chain::{self, ParsedCertificate};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Why certificates cannot serve as trusted roots.
#[derive(Debug, thiserror::Error)]
pub enum RootsError {
    #[error("no usable CA certificate ({unparsable} could not be parsed)")]
    NoneUsable { unparsable: usize },
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
}

/// Verifies a server certificate as strictly as the `sslmode` requires.
#[derive(Debug)]
pub struct CertificateVerifier {
    /// `None` if any certificate is accepted.
    trusted: Option<TrustRoots>,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug)]
struct TrustRoots {
    webpki: Arc<WebPkiServerVerifier>,
    /// The certificates that `webpki` trusts, kept for the fallback in `chain`.
    roots: Vec<CertificateDer<'static>>,
    check_hostname: bool,
}

impl CertificateVerifier {
    /// Creates a verifier that accepts any certificate.
    #[must_use]
    pub fn accept_any(provider: Arc<CryptoProvider>) -> Self {
        Self { trusted: None, provider }
    }

    /// Creates a verifier that requires the server's certificate to chain to one of `roots`, or to
    /// be one of them. With `check_hostname`, it must also match the server's host name.
    ///
    /// # Errors
    /// None of `roots` is usable as a trust anchor.
    pub fn new(
        roots: Vec<CertificateDer<'static>>,
        check_hostname: bool,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, RootsError> {
        let mut store = RootCertStore::empty();
        let (_, unparsable) = store.add_parsable_certificates(roots.iter().cloned());
        if store.is_empty() {
            return Err(RootsError::NoneUsable { unparsable });
        }

        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider.clone())
            .build()?;
        Ok(Self { trusted: Some(TrustRoots { webpki, roots, check_hostname }), provider })
    }
}

impl TrustRoots {
    /// Verifies a certificate with webpki, and falls back to libpq's rules where those allow more.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        now: UnixTime,
        provider: &CryptoProvider,
    ) -> Result<(), Error> {
        let result = self
            .webpki
            .verify_server_cert(certificate, intermediates, server, &[], now)
            .map(|_| ());
        match result {
            Ok(()) => return Ok(()),
            // The name is checked last, so a certificate with a name mismatch has passed all other
            // checks.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            // These errors may only mean that webpki does not support a certificate in the chain.
            Err(Error::InvalidCertificate(
                CertificateError::Other(_)
                | CertificateError::BadEncoding
                | CertificateError::UnknownIssuer,
            )) => chain::verify(certificate, intermediates, &self.roots, now, provider)?,
            other => return other,
        }

        if self.check_hostname {
            ParsedCertificate::new(certificate)?.verify_hostname(server)
        } else {
            Ok(())
        }
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trusted) = &self.trusted {
            trusted.verify(certificate, intermediates, server, now, &self.provider)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match verify_tls12_signature(message, certificate, signature, algorithms) {
            // webpki cannot parse the certificate. The server must still prove that it has the
            // private key, so check the signature with the algorithms of its scheme.
            Err(Error::InvalidCertificate(
                CertificateError::Other(_) | CertificateError::BadEncoding,
            )) => {
                let by_scheme =
                    algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
                let candidates = by_scheme.flat_map(|(_, algorithms)| algorithms.iter().copied());
                ParsedCertificate::new(certificate)?.verify_signature(
                    candidates,
                    message,
                    signature.signature(),
                )?;
                Ok(HandshakeSignatureValid::assertion())
            }
            other => other,
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match verify_tls13_signature(message, certificate, signature, algorithms) {
            // webpki cannot parse the certificate, so check the signature with its bare public key.
            Err(Error::InvalidCertificate(
                CertificateError::Other(_) | CertificateError::BadEncoding,
            )) => {
                let key = ParsedCertificate::new(certificate)?.public_key()?;
                verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
            }
            other => other,
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
