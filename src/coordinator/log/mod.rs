//! What the transaction log holds: facts and decisions, ids, counts, tablets and times, never rows.

mod cdc;
mod distribution;
mod entry;
mod fact;
mod incident;
mod local;
mod published;
mod scope;
mod traces;

pub use cdc::{Adoption, CdcItem, Dispute};
pub use distribution::Distribution;
pub use entry::{
    CommitOrder, CopyState, Entry, FORMAT_VERSION, Fence, Item, MappedTablet, Outcome, ReleaseId, TabletMap,
};
pub use fact::{ApplyingFact, Fact, InvolvedStream, Involvement, Report};
pub use incident::IncidentItem;
pub use local::LocalItem;
pub use published::{PublishedColumn, PublishedTable, Spoken};
pub use scope::{KEY, NAMES, NOW, RENAMES, Scope};
pub use traces::Traces;
