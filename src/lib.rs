//! untorn replicates a set of source servers into one replica and never exposes a torn transaction:
//! a transaction that wrote to many tablets becomes visible on the replica atomically, or not at
//! all.
//!
//! **Owns** the program's entry point. It also exports the command line ([`cli`]), the Rust client for
//! local tables, [`admin::local::LocalClient`], and the modules that define the types in the client's
//! signatures. It has no other code, because every commit recompiles it.
//!
//! **Uses** every other crate. `docs/internals/architecture.md` describes them, with the rules, the
//! terminology and the path of one record.

pub use untorn_api::{access, tablet};
pub use untorn_cli as cli;
pub use untorn_control::admin;
pub use untorn_core::{local, record};
