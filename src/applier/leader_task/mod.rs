//! The running transaction leader of this process.
//!
//! `start` takes over the transaction log (`recovery`, `replay`, `moved_entry`). It then starts
//! `task`, which owns the coordinator; `log_thread`, which owns the log; and an executor for each
//! replica tablet. `probes` queries the source servers for the coordinator.

mod local;
mod log_stall;
mod log_thread;
mod marker_errors;
mod moved_entry;
mod open_context;
mod probes;
mod pullers;
mod recovery;
mod replay;
mod snapshots;
mod start;
mod task;
mod wait_meter;

pub(crate) use log_stall::LogStall;
pub use moved_entry::MovedEntry;
pub use recovery::{Succession, recover};
pub use replay::{RecoveryError, ReplayedLog};
pub(crate) use start::LocalLeader;
pub use start::StartError;
