//! Pulls the source streams.
//!
//! A [`Puller`] opens and reopens its stream (`sessions`) and pulls it while it is open. `stream`
//! has the main loop, `work` the writes in flight to the replica tablets, and `pacing` the delays.
//!
//! A [`Copier`] copies the stream's tables concurrently (`snapshot_copy`), and tells the leader
//! which tables are published (`publication`, `noted_tables`). The two tasks share the stream's
//! [`StreamContext`].

mod backlog;
mod budget;
mod catalog;
mod context;
mod copier;
mod direct_copy;
mod heartbeat;
mod noted_tables;
mod notes;
mod pacing;
mod progress;
mod publication;
mod puller;
mod retention;
mod rules;
mod sessions;
mod slot;
mod small_tables;
mod snapshot_copy;
mod source_queries;
mod stepwise_copy;
mod stream;
mod streams;
mod volatile;
mod work;

pub(crate) use backlog::ApplyBacklog;
pub(crate) use budget::SharedBudget;
pub(crate) use context::StreamContext;
pub(crate) use copier::Copier;
pub use copier::CopyOptions;
pub use progress::{CopyProgress, StreamProgress};
pub(crate) use puller::{Puller, drain_requested};
pub use retention::RetentionGauges;
pub(crate) use source_queries::{probe_source, with_probe_timeout};
pub(crate) use streams::Streams;
