//! `require_auth`: the authentication methods that a server may request. A server that requests
//! another one may be an impostor, and gets no response.
//!
//! tokio-postgres does not implement this libpq parameter. So `Wire` passes the received bytes
//! through `RequireAuth::inspect` before the login sees them.

use crate::parameters::UrlError;
use std::io;

/// The authentication methods, each with its code in the protocol's authentication request.
const METHODS: [(&str, u32); 6] =
    [("none", 0), ("password", 3), ("md5", 5), ("gss", 7), ("sspi", 9), ("scram-sha-256", 10)];

/// The length of an authentication request's header: message type, length and method code.
const REQUEST_HEADER_BYTES: usize = 9;

/// Lists the methods for an error message.
pub(crate) fn method_names() -> String {
    METHODS.map(|(name, _)| name).join(", ")
}

/// The allowed subset of [`METHODS`], and the first bytes received from the server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequireAuth {
    allowed: Vec<u32>,
    received: Vec<u8>,
}

impl RequireAuth {
    /// Parses a list such as `md5,scram-sha-256` or `!password,!none`.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        // As in libpq, either all methods are negated or none is.
        let is_negated = text.trim_start().starts_with('!');
        let mut listed = Vec::new();
        for word in text.split(',').map(str::trim) {
            let name = if is_negated {
                word.strip_prefix('!').ok_or(UrlError::RequireAuth)?
            } else {
                word
            };
            let (_, code) = METHODS
                .into_iter()
                .find(|(known, _)| *known == name)
                .ok_or(UrlError::RequireAuth)?;
            listed.push(code);
        }

        let allowed = if is_negated {
            METHODS
                .into_iter()
                .map(|(_, code)| code)
                .filter(|code| !listed.contains(code))
                .collect()
        } else {
            listed
        };
        Ok(Self { allowed, received: Vec::new() })
    }

    /// Inspects the first bytes that the server sends.
    ///
    /// # Errors
    /// The server requests an authentication method that is not allowed.
    pub fn inspect(&mut self, bytes: &[u8]) -> io::Result<()> {
        let missing = REQUEST_HEADER_BYTES.saturating_sub(self.received.len());
        // Only the server's first message is checked, because it selects the method.
        if missing == 0 {
            return Ok(());
        }
        self.received.extend(bytes.iter().take(missing));
        // The header may arrive in pieces, and an error message may take the request's place.
        let [b'R', _, _, _, _, method @ ..] = &self.received[..] else { return Ok(()) };
        let Ok(method) = method.try_into().map(u32::from_be_bytes) else { return Ok(()) };
        if self.allowed.contains(&method) {
            return Ok(());
        }

        let method = METHODS
            .iter()
            .find(|(_, code)| *code == method)
            .map_or("another method", |(known, _)| known);
        let why = format!(
            "the server requested authentication method {method:?}, which require_auth does \
                 not allow"
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_methods_are_accepted() {
        let request = |method: u8| [b'R', 0, 0, 0, 8, 0, 0, 0, method, b'x'];
        for (text, allowed) in [
            ("scram-sha-256", &[10][..]),
            ("md5, none", &[0, 5]),
            ("!password,!none", &[5, 7, 9, 10]),
        ] {
            let methods = RequireAuth::parse(text).unwrap();
            for method in [0, 3, 5, 7, 9, 10, 12] {
                let request = request(method);
                let accepts = |at: usize| {
                    let mut methods = methods.clone();
                    methods
                        .inspect(&request[..at])
                        .and_then(|()| methods.inspect(&request[at..]))
                        .is_ok()
                };
                assert!(
                    (0..request.len()).all(|at| accepts(at) == allowed.contains(&method)),
                    "{text} {method}"
                );
            }
        }
        assert!(
            RequireAuth::parse("md5").unwrap().inspect(b"E123456789").is_ok(),
            "an error message is passed through"
        );
        assert!(
            RequireAuth::parse("md5,!none").is_err()
                && RequireAuth::parse("").is_err()
                && RequireAuth::parse("oauth").is_err()
        );
    }
}
