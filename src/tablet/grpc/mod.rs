//! Tablets over gRPC: a service that serves [`TabletLeader`](super::TabletLeader)s by name, and a
//! client that implements that trait. A tablet's responses, including its errors, are the same on
//! both sides of the connection. A lost connection or an expired deadline is
//! [`TabletError::Indeterminate`](super::TabletError::Indeterminate).

mod changes;
mod client;
mod convert;
mod error;
mod local;
mod service;
#[cfg(test)]
mod tests;

pub use client::GrpcTablet;
pub use service::{ServedTablets, tablet_service};
