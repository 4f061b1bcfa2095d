//! The transaction leader over gRPC, for pullers in separate processes: the service that serves a
//! [`TransactionLeader`](untorn_api::leader::TransactionLeader), and the client that implements
//! one.

mod addresses;
mod client;
mod error;
mod order;
mod service;
#[cfg(test)]
mod tests;

pub use client::GrpcLeader;
pub use order::ReportOrder;
pub use service::{CurrentLeader, current_leader_service, transaction_service};
