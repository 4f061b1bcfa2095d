//! The contents of the transaction log: facts and decisions, IDs, counts, tablets and times, but
//! never rows.

mod cdc;
mod entry;
mod fact;
mod guess;
mod hold;
mod incident;
mod local;
mod part;

pub use cdc::{Adoption, CdcItem, Dispute};
pub use entry::{
    CLOCKS_UNRELATED, CommitOrder, CopyState, Entry, FORMAT_VERSION, Fence, Item, JointCommitId,
    MappedTablet, Outcome, TabletMap,
};
pub use fact::{ApplyingFact, Fact, InvolvedStream, Involvement, Report};
pub use guess::{GidRules, GuessItem};
pub use hold::{Awaited, HoldItem, RemovalItem};
pub use incident::IncidentItem;
pub use local::LocalItem;

pub use part::{KeptKeys, PartNote};
