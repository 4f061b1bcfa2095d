//! Setting untorn up on PostgreSQL servers, and removing it.

mod abandoned_statements;
mod check_connect;
mod check_folder;
mod connections;
mod impact;
pub mod init;
mod pgdog;
mod slot_life;
pub mod slot_ownership;
pub mod uninstall;
