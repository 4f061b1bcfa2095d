//! `require_auth`: the authentication methods that a server may request. A server that requests
//! another one may be an impostor, and gets no response.

use std::io;

/// The authentication methods, each with its code in the protocol's authentication request.
const METHODS: [(&str, u32); 6] =
    [("none", 0), ("password", 3), ("md5", 5), ("gss", 7), ("sspi", 9), ("scram-sha-256", 10)];

/// The length of an authentication request's header: message type, length and method code.
const REQUEST_HEADER_BYTES: usize = 9;

/// The allowed subset of [`METHODS`], and the first bytes received from the server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequireAuth {
    allowed: Vec<u32>,
    received: Vec<u8>,
}

impl RequireAuth {
    /// Parses a list such as `md5,scram-sha-256` or `!password,!none`.
    ///
    /// # Errors
    /// The message is the end of a sentence about the URL: "has …".
    pub fn parse(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split(',').map(str::trim).collect();
        let excluded: Vec<&str> = words.iter().filter_map(|word| word.strip_prefix('!')).collect();
        let named = if excluded.is_empty() { &words } else { &excluded };
        if named.len() != words.len()
            || named.iter().any(|word| METHODS.iter().all(|(known, _)| known != word))
        {
            let known = METHODS.map(|(known, _)| known).join(", ");
            return Err(format!(
                "has a require_auth that is not a list of {known}, or of these with a ! before \
                 each"
            ));
        }
        let is_allowed = |(known, _): &&(&str, u32)| named.contains(known) == excluded.is_empty();
        Ok(Self {
            allowed: METHODS.iter().filter(is_allowed).map(|(_, code)| *code).collect(),
            received: Vec::new(),
        })
    }

    /// Inspects the first bytes that the server sends.
    ///
    /// # Errors
    /// The server requests an authentication method that is not allowed.
    pub fn inspect(&mut self, bytes: &[u8]) -> io::Result<()> {
        let missing = REQUEST_HEADER_BYTES.saturating_sub(self.received.len());
        if missing == 0 {
            return Ok(());
        }
        self.received.extend(bytes.iter().take(missing));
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
