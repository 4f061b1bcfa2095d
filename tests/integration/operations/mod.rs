//! What an operator sees and does.

mod cli;
mod credentials;
mod dashboards;
pub mod green;
mod operators;
mod page;
mod postgres_waits;
mod secrets;
mod unattended;
