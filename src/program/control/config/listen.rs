//! The validated settings of a process's listeners.

use super::source::PostgresTabletConfig;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use untorn_api::access::{Grant, ServerFiles};

/// The address and the protection of one listener.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listen {
    pub address: SocketAddr,
    /// TLS and access control.
    pub tls: Option<ListenTls>,
    /// The data directory whose token clients must present. Without this and TLS, the listener
    /// accepts any client.
    pub token_dir: Option<PathBuf>,
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.address, f)
    }
}

/// A listener's TLS files and access control.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenTls {
    /// The TLS files. They were valid when the configuration was read.
    pub files: ServerFiles,
    /// The authorized clients; at least one.
    pub grants: Vec<Grant>,
}

/// The `[console]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsoleConfig {
    /// The address for the PostgreSQL protocol.
    pub listen: Option<SocketAddr>,
    /// The address for HTTP and WebSocket.
    pub http: Option<SocketAddr>,
    /// TLS for both listeners.
    pub tls: Option<ServerFiles>,
    /// The file with the names and SCRAM verifiers of the users who log in with a password.
    pub users_file: Option<PathBuf>,
    /// The roles of users and of certificate names.
    pub grants: Vec<Grant>,
    /// The data directory whose token is every user's password. Without this, TLS and users, every
    /// client has full access.
    pub token_dir: Option<PathBuf>,
    /// The memory limit, in bytes, for all queries together.
    pub query_memory: u64,
    /// Every configured key in dotted form with its value, without secrets, for `SHOW CONFIG`.
    pub keys: Vec<(String, String)>,
    /// The PostgreSQL sources, whose catalogs the console reads.
    pub sources: Vec<PostgresTabletConfig>,
}

impl Default for ConsoleConfig {
    fn default() -> Self {
        let query_memory = crate::limits::CONSOLE_QUERY_MEMORY;
        Self {
            listen: None,
            http: None,
            tls: None,
            users_file: None,
            grants: Vec::new(),
            token_dir: None,
            query_memory,
            keys: Vec::new(),
            sources: Vec::new(),
        }
    }
}

impl ConsoleConfig {
    /// Returns the listen addresses, each with its configuration key.
    pub fn addresses(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let all = [("console.listen", self.listen), ("console.http", self.http)];
        all.into_iter().filter_map(|(key, address)| Some((key, address?)))
    }
}
