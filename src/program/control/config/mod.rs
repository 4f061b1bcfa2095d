//! The configuration: a TOML file, in which every key can also be set in the environment as
//! `UNTORN__SECTION__KEY`.
//!
//! A configuration has two forms. The structs in [`mod@file`] are what users write, and the only
//! place that declares a key. [`Configuration`] is what the program uses, and needs no further
//! validation. Types in files are strict and unknown keys are errors. All errors are reported
//! together, each with its key, its line or variable, and a remedy ([`ConfigErrors`]).

mod error;
pub mod file;
pub mod inventory;
pub mod keys;
mod listen;
mod load;
mod location;
pub mod pgdog;
mod process;
mod replica;
mod resolve;
mod settings;
mod source;
mod text;
pub mod value;
mod way_back;

pub use error::{ConfigError, ConfigErrors};
pub use listen::{ConsoleConfig, Listen, ListenTls};
pub use load::process_vars;
pub use process::{
    Configuration, DaemonConfig, LeaderConfig, TabletServerConfig, TracingConfig, WayBackConfig,
};
pub use replica::{
    CommitOrderConfig, GrpcTabletConfig, PostgresReplicaConfig, PostgresServerConfig, ReplicaConfig,
};
pub use source::{
    CdcSourceError, CdcTabletConfig, PostgresSourceConfig, PostgresTabletConfig, SourceConfig,
};
pub use untorn_api::access::Secret;
pub use value::Vars;
pub use way_back::WayBackError;

#[cfg(test)]
mod tests;
