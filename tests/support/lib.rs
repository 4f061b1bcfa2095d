//! Real servers, daemons and disks for the integration tests and the laboratory.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "in tests, a failed call is a failed test"
)]
#![allow(clippy::new_without_default, reason = "constructors here create files and reserve ports")]

pub mod authority;
pub mod bank;
mod cache;
pub mod citus;
pub mod compare;
pub mod constellation;
pub mod daemon;
pub mod embedded_log;
pub mod ends;
pub mod installation;
pub mod legs;
pub mod local;
pub mod log_server;
pub mod loop_disk;
pub mod pace;
pub mod postgres;
pub mod power_cut;
pub mod prepared;
pub mod process;
pub mod prometheus;
pub mod python;
pub mod remedy;
pub mod replay;
pub mod replica;
pub mod schema;
pub mod script;
pub mod small_disk;
pub mod sql_file;
pub mod tables;
pub mod upstream;
pub mod warnings;

/// Returns the root directory of the repository.
pub fn repository() -> &'static std::path::Path {
    let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).expect("this package is tests/support")
}
