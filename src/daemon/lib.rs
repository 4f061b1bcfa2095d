//! The parts of a daemon that configure, supervise and inspect the applier.
//!
//! **Owns** the configuration ([`config`]), the election of a leader among daemons ([`standby`]),
//! the admin API with its client, `untorn top` and `untorn verify` ([`admin`]), the removal of
//! slots ([`slots`]), a pod's duties ([`kubernetes`]), and logging ([`telemetry`]).
//!
//! **Uses** every crate except `untorn-console`, `untorn-tools` and the root package. No record
//! passes through this crate on its way to the replica.

pub mod admin;
pub mod config;
mod http;
pub mod kubernetes;
pub mod limits;
pub mod slots;
pub mod standby;
pub mod telemetry;
