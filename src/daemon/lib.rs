//! What surrounds the applier in a running daemon.
//!
//! **Owns** the configuration ([`config`]), the election of a leader among daemons ([`standby`]),
//! the admin API with its client ([`admin`]), and logging ([`telemetry`]).
//!
//! **Uses** the applier, and the crates of the sources, replicas and transaction log. No record
//! passes through this crate on its way to the replica.

pub mod admin;
pub mod config;
pub mod limits;
pub mod standby;
pub mod telemetry;
