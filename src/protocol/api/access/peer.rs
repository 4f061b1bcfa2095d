//! The identity of a connected client.
//!
//! The listener creates a `Peer` for each connection, by matching the names in the client's
//! certificate with the configured grants. The peer is used to authorize requests, and appears in
//! the audit log.

use super::role::{Grant, Role};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::asn1::{PrintableStringRef, Utf8StringRef};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::spki::ObjectIdentifier;

/// X.520's commonName.
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// The client at the other end of a connection, and its role. Every request carries one in its
/// extensions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The client's address.
    pub address: SocketAddr,
    /// The names in the client's certificate, or the user that it logged in as. `None` if it has
    /// not authenticated.
    pub names: Option<Arc<[String]>>,
    /// The client's role. With `None`, nothing is allowed.
    pub role: Option<Role>,
}

impl Peer {
    /// Creates the peer for an open listener, which allows everything.
    #[must_use]
    pub fn anonymous_admin(address: SocketAddr) -> Self {
        Self { address, names: None, role: Some(Role::Admin) }
    }

    /// Creates a peer that has presented the process's token, or the key of the status page.
    #[must_use]
    pub fn with_token(address: SocketAddr, role: Role) -> Self {
        Self { address, names: Some(["the token's holder".to_owned()].into()), role: Some(role) }
    }

    /// Creates the peer for a verified certificate. It gets the highest role granted to any of the
    /// certificate's names.
    #[must_use]
    pub fn from_certificate(address: SocketAddr, certificate: &[u8], grants: &[Grant]) -> Self {
        Self::authenticated(address, names(certificate), grants)
    }

    /// Creates a peer that has not authenticated yet, and so may do nothing.
    #[must_use]
    pub const fn unauthenticated(address: SocketAddr) -> Self {
        Self { address, names: None, role: None }
    }

    /// Creates a peer that has proved that it owns these names.
    #[must_use]
    pub fn authenticated(address: SocketAddr, names: Vec<String>, grants: &[Grant]) -> Self {
        let role = grants
            .iter()
            .filter(|grant| names.contains(&grant.identity))
            .map(|grant| grant.role)
            .max();
        Self { address, names: Some(names.into()), role }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.names.as_deref() {
            None => write!(f, "anyone at {}", self.address),
            Some([]) => write!(f, "a certificate without a name at {}", self.address),
            Some(names) => write!(f, "{} at {}", names.join(", "), self.address),
        }
    }
}

/// Returns a certificate's textual subject alternative names or, if there are none, its common
/// name.
fn names(certificate: &[u8]) -> Vec<String> {
    let Ok(certificate) = Certificate::from_der(certificate) else { return Vec::new() };
    let names = alternative_names(&certificate);
    if names.is_empty() { common_names(&certificate) } else { names }
}

fn alternative_names(certificate: &Certificate) -> Vec<String> {
    let extension = certificate.tbs_certificate().get_extension::<SubjectAltName>();
    let Ok(Some((_is_critical, SubjectAltName(names)))) = extension else { return Vec::new() };
    let text = |name: GeneralName| match name {
        GeneralName::DnsName(name)
        | GeneralName::UniformResourceIdentifier(name)
        | GeneralName::Rfc822Name(name) => Some(name.to_string()),
        _ => None,
    };
    names.into_iter().filter_map(text).collect()
}

fn common_names(certificate: &Certificate) -> Vec<String> {
    let mut names = Vec::new();
    for attribute in certificate.tbs_certificate().subject().iter() {
        if attribute.oid != COMMON_NAME {
            continue;
        }
        // RFC 5280 lets a CA choose between these two encodings.
        if let Ok(name) = attribute.value.decode_as::<Utf8StringRef<'_>>() {
            names.push(name.as_str().to_owned());
        } else if let Ok(name) = attribute.value.decode_as::<PrintableStringRef<'_>>() {
            names.push(name.as_str().to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    fn peer(names: Vec<SanType>, common: &str) -> Peer {
        let mut parameters = CertificateParams::default();
        parameters.subject_alt_names = names;
        parameters.distinguished_name.push(DnType::CommonName, common);
        let certificate = parameters.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let grant = |identity: &str, role| Grant { identity: identity.into(), role };
        let grants = [
            grant("grafana", Role::Viewer),
            grant("spiffe://here/ns/db/sa/untorn", Role::Admin),
            grant("applier.example", Role::Viewer),
            grant("applier.example", Role::Operator),
        ];
        Peer::from_certificate(([10, 0, 0, 1], 7).into(), certificate.der(), &grants)
    }

    #[test]
    fn a_certificate_has_the_highest_role_of_its_names() {
        let dns = |name: &str| SanType::DnsName(name.try_into().unwrap());
        let uri = SanType::URI("spiffe://here/ns/db/sa/untorn".try_into().unwrap());
        assert_eq!(peer(vec![], "grafana").role, Some(Role::Viewer));
        assert_eq!(peer(vec![dns("applier.example")], "x").role, Some(Role::Operator));
        assert_eq!(peer(vec![dns("applier.example"), uri], "x").role, Some(Role::Admin));
        let other = peer(vec![dns("other.example")], "grafana");
        assert_eq!(other.role, None, "the common name is ignored if there are alternative names");
        assert_eq!(other.to_string(), "other.example at 10.0.0.1:7");
        assert_eq!(peer(vec![], "GRAFANA").role, None);
        assert!(
            Peer::from_certificate(([10, 0, 0, 1], 7).into(), b"no certificate", &[])
                .role
                .is_none()
        );
    }
}
