//! The transaction leader of this process at work.
//!
//! `start` takes the log over (`recovery`, `fold`, `seal`) and starts `task`, which owns the coordinator; `log_thread`, which owns the log;
//! and an executor for each replica tablet. `probes` asks the source's servers what the coordinator wants to know.

mod fold;
mod local;
mod log_stall;
mod log_thread;
mod marker_faults;
mod open_context;
mod probes;
mod recovery;
mod seal;
mod snapshots;
mod start;
mod task;
mod wait_meter;

pub use fold::{LogFold, RecoveryError};
pub(crate) use log_stall::LogStall;
pub use recovery::Succession;
pub(crate) use start::LocalLeader;
pub use start::StartError;
#[cfg(feature = "surfaces")]
pub(crate) use {recovery::recover, seal::Seal};
