//! The transaction leader's interface.
//!
//! `contract` defines the trait and its types. `handle` is the channel to this process's leader; it
//! implements [`TransactionLeader`] (`in_process`) and decides joint commits (`joint_commits`).
//! [`grpc`] carries the trait between processes.

mod contract;
pub mod grpc;
mod handle;
mod in_process;
mod joint_commits;

pub use contract::{
    CopyFinished, CreatedSlot, Directives, LeaderError, LeftOut, OpenStreamRequest, PullerId,
    Reported, StreamOpened, StreamState, TransactionLeader,
};
pub use handle::LeaderHandle;
pub(crate) use handle::{LeaderCommand, Reply};
