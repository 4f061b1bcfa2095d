//! The implementations of [`untorn_api::leader::TransactionLeader`].
//!
//! `handle` is the channel to this process's leader; it implements the trait (`in_process`) and
//! decides joint commits (`joint_commits`).
//! [`grpc`] carries the trait between processes.

pub mod grpc;
pub(crate) mod handle;
mod in_process;
mod joint_commits;

pub use handle::LeaderHandle;
pub(crate) use handle::{LeaderCommand, RecopyResult, Reply};
