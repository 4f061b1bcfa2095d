//! Verification of the certificates that webpki cannot handle: their signatures, their names, and
//! their chain to a CA. Anything that this module does not understand is rejected.
//!
//! `certificate` falls back to this module, mainly for X.509 version 1 and self-signed
//! certificates, which libpq accepts.

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::{CertificateError, Error};
use sha2::{Digest, Sha256, Sha384, Sha512};
use std::net::IpAddr;
use x509_cert::certificate::Version;
use x509_cert::der::asn1::{AnyRef, PrintableStringRef, TeletexStringRef, Utf8StringRef};
use x509_cert::der::{Decode, Encode, Reader, SliceReader};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};
use x509_cert::spki::{AlgorithmIdentifierOwned, ObjectIdentifier};
use x509_cert::{Certificate, der};

/// The maximum number of intermediate CAs between a server certificate and a trusted root.
const INTERMEDIATES_MAX: usize = 8;

/// X.520's commonName.
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
const ANY_EXTENDED_KEY_USAGE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37.0");
/// The extensions that may be critical: basic constraints, key usage, extended key usage and
/// subject alternative names.
const SUPPORTED_EXTENSIONS: [ObjectIdentifier; 4] = [
    ObjectIdentifier::new_unwrap("2.5.29.19"),
    ObjectIdentifier::new_unwrap("2.5.29.15"),
    ObjectIdentifier::new_unwrap("2.5.29.37"),
    ObjectIdentifier::new_unwrap("2.5.29.17"),
];

/// Checks that a certificate chains to one of `roots`, or is one of them.
pub fn verify(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    now: UnixTime,
    provider: &CryptoProvider,
) -> Result<(), Error> {
    let mut current = ParsedCertificate::new(certificate)?;
    current.check_validity(now)?;
    if roots.contains(certificate) {
        return Ok(());
    }

    current.check_server_usage()?;
    let roots: Vec<ParsedCertificate> =
        roots.iter().filter_map(|root| ParsedCertificate::new(root).ok()).collect();
    let mut intermediates: Vec<ParsedCertificate> =
        intermediates.iter().filter_map(|one| ParsedCertificate::new(one).ok()).collect();

    // Walk from the server's certificate toward a root. `depth` counts the intermediates passed.
    for depth in 0..=INTERMEDIATES_MAX {
        let is_issuer = |by: &ParsedCertificate| {
            by.parsed.tbs_certificate().subject() == current.parsed.tbs_certificate().issuer()
        };
        let mut issuers = roots.iter().filter(|root| {
            is_issuer(root) && root.check_validity(now).is_ok() && root.check_extensions().is_ok()
        });
        if issuers.any(|root| root.verify_issued(&current, provider).is_ok()) {
            return Ok(());
        }

        let next = intermediates.iter().position(|one| {
            is_issuer(one)
                && one.check_intermediate(depth).is_ok()
                && one.check_validity(now).is_ok()
                && one.verify_issued(&current, provider).is_ok()
        });
        match next {
            // Each intermediate is used only once, so the chain cannot loop.
            Some(next) => current = intermediates.swap_remove(next),
            None => break,
        }
    }
    Err(CertificateError::UnknownIssuer.into())
}

/// Returns the channel binding data (RFC 5929, `tls-server-end-point`): the server's certificate,
/// hashed with the hash function of its signature algorithm. `None` if that algorithm has no known
/// hash function.
#[must_use]
pub fn server_end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let algorithm = ParsedCertificate::new(certificate).ok()?.parsed.signature_algorithm().oid;
    match algorithm.to_string().as_str() {
        // RSA and ECDSA, each with SHA-1 (which counts as SHA-256) and SHA-256.
        "1.2.840.113549.1.1.5"
        | "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.1"
        | "1.2.840.10045.4.3.2" => Some(Sha256::digest(certificate).to_vec()),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => {
            Some(Sha384::digest(certificate).to_vec())
        }
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => {
            Some(Sha512::digest(certificate).to_vec())
        }
        _ => None,
    }
}

/// A certificate of any version.
pub struct ParsedCertificate {
    parsed: Certificate,
    /// The bytes that the certificate's signature covers.
    signed_bytes: Vec<u8>,
}

impl ParsedCertificate {
    /// Parses a DER-encoded certificate.
    pub fn new(certificate: &CertificateDer<'_>) -> Result<Self, Error> {
        let read = || -> der::Result<Self> {
            let parsed = Certificate::from_der(certificate)?;
            let mut reader = SliceReader::new(certificate)?;
            // A certificate is a sequence of the signed part, the algorithm and the signature. The
            // signed part is kept verbatim. The others are read only to finish the sequence.
            let signed_bytes = reader.sequence(|inside| {
                let signed_bytes = inside.tlv_bytes()?.to_vec();
                inside.tlv_bytes()?;
                inside.tlv_bytes()?;
                der::Result::Ok(signed_bytes)
            })?;
            Ok(Self { parsed, signed_bytes })
        };
        read().map_err(|_| CertificateError::BadEncoding.into())
    }

    /// Returns the public key in the form that rustls expects.
    ///
    /// # Errors
    /// The key cannot be re-encoded.
    pub fn public_key(&self) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
        let key = self.parsed.tbs_certificate().subject_public_key_info().to_der();
        Ok(key.map_err(|_| CertificateError::BadEncoding)?.into())
    }

    /// Checks that this certificate's key signed `message` with one of `algorithms`.
    pub fn verify_signature(
        &self,
        algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), Error> {
        let key = self.parsed.tbs_certificate().subject_public_key_info();
        let key_algorithm = algorithm_id(&key.algorithm);
        let mut candidates =
            algorithms.filter(|algorithm| *algorithm.public_key_alg_id() == *key_algorithm);
        let is_verified = candidates.any(|algorithm| {
            algorithm
                .verify_signature(key.subject_public_key.raw_bytes(), message, signature)
                .is_ok()
        });
        if is_verified { Ok(()) } else { Err(CertificateError::BadSignature.into()) }
    }

    /// Checks that this certificate's key signed `other`.
    fn verify_issued(&self, other: &Self, provider: &CryptoProvider) -> Result<(), Error> {
        let signature_algorithm = algorithm_id(other.parsed.signature_algorithm());
        let algorithms = provider.signature_verification_algorithms.all.iter().copied();
        let candidates =
            algorithms.filter(|algorithm| *algorithm.signature_alg_id() == *signature_algorithm);
        self.verify_signature(candidates, &other.signed_bytes, other.parsed.signature().raw_bytes())
    }

    /// Checks that `now` is within the certificate's validity period.
    fn check_validity(&self, now: UnixTime) -> Result<(), Error> {
        let validity = self.parsed.tbs_certificate().validity();
        if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired.into());
        }
        Ok(())
    }

    /// Checks that the certificate may be used as a server certificate.
    fn check_server_usage(&self) -> Result<(), Error> {
        self.check_extensions()?;
        if let Some(ExtendedKeyUsage(purposes)) = self.extension()?
            && !purposes.contains(&SERVER_AUTH)
            && !purposes.contains(&ANY_EXTENDED_KEY_USAGE)
        {
            return Err(CertificateError::InvalidPurpose.into());
        }
        Ok(())
    }

    /// Checks that the certificate may be an intermediate CA with `depth` other intermediates below
    /// it.
    fn check_intermediate(&self, depth: usize) -> Result<(), Error> {
        self.check_extensions()?;
        let ca = self.extension::<BasicConstraints>()?.filter(|constraints| constraints.ca);
        let allows_depth =
            ca.is_some_and(|ca| ca.path_len_constraint.is_none_or(|max| depth <= usize::from(max)));
        let may_sign = self.extension::<KeyUsage>()?.is_none_or(|usage| usage.key_cert_sign());
        if self.parsed.tbs_certificate().version() == Version::V3 && allows_depth && may_sign {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    /// Rejects a certificate with an extension that must be enforced, and that this module does not
    /// implement.
    fn check_extensions(&self) -> Result<(), Error> {
        let extensions = self.parsed.tbs_certificate().extensions().into_iter().flatten();
        // Name constraints are binding even if they are not marked critical.
        let name_constraints = ObjectIdentifier::new_unwrap("2.5.29.30");
        let is_unsupported = |oid: &ObjectIdentifier, critical| {
            *oid == name_constraints || critical && !SUPPORTED_EXTENSIONS.contains(oid)
        };
        for extension in extensions {
            if is_unsupported(&extension.extn_id, extension.critical) {
                return Err(CertificateError::UnhandledCriticalExtension.into());
            }
        }
        Ok(())
    }

    /// Decodes the extension of type `T`, if the certificate has it.
    fn extension<'a, T: Decode<'a> + der::oid::AssociatedOid>(
        &'a self,
    ) -> Result<Option<T>, Error> {
        let found = self
            .parsed
            .tbs_certificate()
            .get_extension::<T>()
            .map_err(|_| CertificateError::BadEncoding)?;
        Ok(found.map(|(_, value)| value))
    }

    /// Checks the host name as libpq does: the common name is used only if there is no subject
    /// alternative name of the same kind (DNS name or IP address) as the server's name.
    ///
    /// # Errors
    /// No name matches. The error lists the certificate's names.
    pub fn verify_hostname(&self, server: &ServerName<'_>) -> Result<(), Error> {
        let text = server.to_str();
        let address = text.parse::<IpAddr>().ok();
        let mut names = Vec::new();
        let mut use_common_name = true;
        for name in self.extension::<SubjectAltName>()?.map(|names| names.0).unwrap_or_default() {
            match name {
                GeneralName::DnsName(name) => {
                    use_common_name &= address.is_some();
                    names.push(name.to_string());
                }
                GeneralName::IpAddress(bytes) => {
                    use_common_name &= address.is_none();
                    let ipv4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                    let found =
                        ipv4.or_else(|_| <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from));
                    if found.is_ok() && found.ok() == address {
                        return Ok(());
                    }
                    names.extend(found.ok().map(|address| address.to_string()));
                }
                _ => {}
            }
        }

        if use_common_name {
            names.extend(self.common_name());
        }
        if names.iter().any(|name| name_matches(name, &text)) {
            return Ok(());
        }
        let expected = server.to_owned();
        Err(CertificateError::NotValidForNameContext { expected, presented: names }.into())
    }

    /// Returns the subject's first common name, which may have any of three ASN.1 string types.
    fn common_name(&self) -> Option<String> {
        let attributes = self.parsed.tbs_certificate().subject().iter();
        let mut common = attributes
            .filter(|attribute| attribute.oid == COMMON_NAME)
            .map(|attribute| &attribute.value);
        let value = common.next()?;
        let utf8 = value.decode_as::<Utf8StringRef<'_>>().map(|text| text.as_str().to_owned());
        utf8.or_else(|_| {
            value.decode_as::<PrintableStringRef<'_>>().map(|text| text.as_str().to_owned())
        })
        .or_else(|_| value.decode_as::<TeletexStringRef<'_>>().map(|text| text.as_str().to_owned()))
        .ok()
    }
}

/// Whether a certificate's name matches a server's name. `*.` matches one label.
fn name_matches(name: &str, server: &str) -> bool {
    let server = server.trim_end_matches('.');
    let is_subdomain_of = |domain: &str| {
        server.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
    };
    name.eq_ignore_ascii_case(server)
        || name.strip_prefix("*.").is_some_and(|domain| {
            domain.contains('.') && server.parse::<IpAddr>().is_err() && is_subdomain_of(domain)
        })
}

/// Encodes an algorithm identifier as rustls compares it: without the outer DER tag and length.
fn algorithm_id(algorithm: &AlgorithmIdentifierOwned) -> Vec<u8> {
    let encoded = algorithm.to_der().unwrap_or_default();
    AnyRef::from_der(&encoded).map(|any| any.value().to_vec()).unwrap_or_default()
}
