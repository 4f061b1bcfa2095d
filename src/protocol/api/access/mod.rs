//! Access control: TLS at both ends of a connection, the peer's identity, what its role allows, and
//! an audit log of operator actions.
//!
//! A listener without TLS requires its process's [`Token`], and binds only to loopback, unless the
//! configuration opens it. With TLS, every client presents a certificate issued by the listener's
//! CA, and the names in that certificate map to roles; a client without a role is rejected
//! ([`Role`]).
//!
//! Certificates, keys and CAs are reloaded for every new connection ([`ServerKeys`],
//! [`ClientKeys`]), so rotation needs no signal. Established connections stay open until the peer's
//! certificate expires or its CA is removed.

mod audit;
mod channel;
mod connect;
mod key_files;
mod keys;
mod listener;
mod peer;
mod provider;
mod role;
mod secret;
mod serve;
mod third_party;
mod token;
mod trusted;
mod users;

pub use audit::audit;
pub use channel::Channel;
pub use connect::{Address, BadAddress, ConnectError};
pub use key_files::{ClientFiles, KeyError, ServerFiles};
pub use keys::{ClientKeys, Keyring, ServerKeys};
pub use listener::{AcceptedConnection, Listener, TlsConnection, accept_tls};
pub use peer::Peer;
pub use provider::crypto_provider;
pub use role::{Grant, Role};
pub use secret::Secret;
pub use serve::serve;
pub use third_party::ThirdPartyTls;
pub use token::{PAGE_KEY_HEADER, Token};
pub use users::{UsersFileError, Verifier, read_users};
