//! Helpers that the integration tests and the laboratory share.

pub mod authority;
pub mod compare;
pub mod constellation;
pub mod daemon;
#[allow(dead_code, reason = "the laboratory uses the rest")]
pub mod ends;
pub mod local;
#[cfg(feature = "full")]
pub mod log_server;
pub mod pace;
pub mod postgres;
pub mod process;
pub mod prometheus;
pub mod python;
#[allow(dead_code, reason = "the laboratory uses the rest")]
pub mod remedy;
pub mod replay;
#[allow(dead_code, reason = "the laboratory uses the rest")]
pub mod script;
pub mod small_disk;
pub mod tables;
pub mod upstream;
