//! The keys of the sections that have a listener, and those of TLS.

use super::conditions::{LOCAL_LEADER, REMOTE_LEADER};
use crate::config::keys::{Size, Word, sections};
use crate::limits::CONSOLE_QUERY_MEMORY;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use untorn_api::access::Role;
use untorn_store::limits::{HISTORY_RETENTION, READ_CACHE_BYTES, TABLET_WAL_BYTES};

sections! {
    /// `[leader]`.
    pub struct Leader {
        /// `host:port` on which the transaction leader serves remote pullers
        #[key(otherwise = "off", example = "127.0.0.1:7150")]
        pub listen: Option<SocketAddr>,
        /// Makes this process a puller for the leader at `http://host:port` or
        /// `https://host:port`. Append any standbys, comma-separated
        #[key(otherwise = "in this process", example = "http://127.0.0.1:7150")]
        pub url: Option<String>,
        /// Without TLS: allows a non-loopback address, and requires no
        /// [token](../guides/security.md#the-token)
        pub insecure: bool,
        /// Turns on TLS
        pub tls: Option<LeaderTls>,
        /// The clients that may connect with TLS
        pub access: Vec<Access>,
    }

    /// `[admin]`.
    pub struct Admin {
        /// Address for gRPC commands and HTTP
        pub listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7100)),
        /// Without TLS: allows a non-loopback address, and requires no
        /// [token](../guides/security.md#the-token)
        pub insecure: bool,
        /// Turns on TLS
        pub tls: Option<ServerTls>,
        /// The clients that may connect with TLS
        pub access: Vec<Access>,
    }

    /// `[metrics]`.
    pub struct Metrics {
        /// Address for `/metrics`, `/livez` and `/readyz`; required for a tablet server
        pub listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 9464)),
        /// Allows unencrypted, unauthenticated non-loopback connections
        pub insecure: bool,
        /// Turns on TLS
        pub tls: Option<ServerTls>,
        /// The clients that may connect with TLS
        pub access: Vec<Access>,
    }

    /// `[console]`.
    pub struct Console {
        /// `host:port` for PostgreSQL clients
        #[key(otherwise = "off", example = "127.0.0.1:5433")]
        pub listen: Option<SocketAddr>,
        /// `host:port` for `POST /sql` and `/ws`
        #[key(otherwise = "off", example = "127.0.0.1:8080")]
        pub http: Option<SocketAddr>,
        /// File containing user names and their SCRAM verifiers, reread for each login
        #[key(otherwise = "the token is the password", example = "/etc/untorn/users")]
        pub users_file: Option<PathBuf>,
        /// Memory limit for all queries, separate from `memory_budget`
        pub query_memory: Size = Size(CONSOLE_QUERY_MEMORY),
        /// Without TLS: allows a non-loopback address, and requires no
        /// [token](../guides/security.md#the-token)
        pub insecure: bool,
        /// Turns on TLS
        pub tls: Option<ConsoleTls>,
        /// The clients that may connect. An identity may also be a user in `users_file`
        pub access: Vec<Access>,
    }

    /// `[tablet]`.
    pub struct Tablet {
        /// `host:port` on which the tablet server serves TabletService and CdcService
        #[key(required, example = "127.0.0.1:7300")]
        pub listen: Option<SocketAddr>,
        /// Tablets that this server stores
        #[key(required, example = "r0,r1")]
        pub names: Vec<String>,
        /// Maximum amount of WAL that each tablet retains for lagging downstream readers
        pub wal_retention: Size = Size(TABLET_WAL_BYTES),
        /// How long old versions of replicated rows remain readable
        pub history: Duration = HISTORY_RETENTION,
        /// Cache size for local tables
        pub read_cache: Size = Size(READ_CACHE_BYTES),
        /// Without TLS: allows a non-loopback address, and requires no
        /// [token](../guides/security.md#the-token)
        pub insecure: bool,
        /// Turns on TLS
        pub tls: Option<ServerTls>,
        /// The clients that may connect with TLS
        pub access: Vec<Access>,
    }

    /// An entry of a listener's `access`.
    pub struct Access {
        /// DNS name, URI or email address in the client's certificate, or else its common name
        #[key(required, example = "ops.example")]
        pub identity: String,
        /// What it may do
        #[key(required, example = "operator")]
        pub role: Option<Role>,
    }

    /// A listener's `tls`.
    pub struct ServerTls {
        /// Server certificate file, including any intermediates; reloaded when changed
        #[key(required, example = "/etc/untorn/tls/tls.crt")]
        pub cert: PathBuf,
        /// Private key file
        #[key(required, example = "/etc/untorn/tls/tls.key")]
        pub key: PathBuf,
        /// CA file for verifying clients, all of which must present a valid certificate
        #[key(required, example = "/etc/untorn/tls/ca.crt")]
        pub client_ca: PathBuf,
    }

    /// The `tls` of an entry that connects to another of untorn's processes.
    pub struct ClientTls {
        /// CA file for verifying the server
        #[key(required, example = "/etc/untorn/tls/ca.crt")]
        pub ca: PathBuf,
        /// Client certificate file
        #[key(required, example = "/etc/untorn/tls/tls.crt")]
        pub cert: PathBuf,
        /// Private key file
        #[key(required, example = "/etc/untorn/tls/tls.key")]
        pub key: PathBuf,
        /// Name expected in the server's certificate
        #[key(otherwise = "the URL's host", example = "tablets.example")]
        pub server_name: Option<String>,
    }

    /// `[leader.tls]`, which configures either a server or a client.
    pub struct LeaderTls {
        /// Server certificate with `leader.listen`, client certificate with `leader.url`
        #[key(required, example = "/etc/untorn/tls/tls.crt")]
        pub cert: PathBuf,
        /// Private key file
        #[key(required, example = "/etc/untorn/tls/tls.key")]
        pub key: PathBuf,
        /// CA file for verifying the pullers' certificates
        #[key(required, requires = LOCAL_LEADER, example = "/etc/untorn/tls/ca.crt")]
        pub client_ca: PathBuf,
        /// CA file for verifying the leader's certificate
        #[key(required, requires = REMOTE_LEADER, example = "/etc/untorn/tls/ca.crt")]
        pub ca: PathBuf,
        /// Name expected in the leader's certificate
        #[key(requires = REMOTE_LEADER, otherwise = "the URL's host", example = "leader.example")]
        pub server_name: Option<String>,
    }

    /// `[console.tls]`, whose clients need no certificate if they have a password.
    pub struct ConsoleTls {
        /// Server certificate file, including any intermediates; reloaded when changed
        #[key(required, example = "/etc/untorn/tls/tls.crt")]
        pub cert: PathBuf,
        /// Private key file
        #[key(required, example = "/etc/untorn/tls/tls.key")]
        pub key: PathBuf,
        /// CA file for verifying the certificates that clients present
        #[key(otherwise = "required without `users_file`", example = "/etc/untorn/tls/ca.crt")]
        pub client_ca: PathBuf,
    }
}

impl LeaderTls {
    pub(in crate::config) fn as_server(&self) -> ServerTls {
        ServerTls {
            cert: self.cert.clone(),
            key: self.key.clone(),
            client_ca: self.client_ca.clone(),
        }
    }

    pub(in crate::config) fn as_client(&self) -> ClientTls {
        ClientTls {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
            server_name: self.server_name.clone(),
        }
    }
}

impl Word for Role {
    const WORDS: &[(&str, Self)] = &[
        ("viewer", Self::Viewer),
        ("reader", Self::Reader),
        ("operator", Self::Operator),
        ("admin", Self::Admin),
    ];
    const NOUN: &str = "role";
}
