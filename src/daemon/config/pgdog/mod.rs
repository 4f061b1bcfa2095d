//! Generates a configuration from PgDog's. Only reads files, and never copies a password.

mod files;
mod generate;
mod shards;
mod tables;
mod users;

pub use generate::{Imported, import, string};
