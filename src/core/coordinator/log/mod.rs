//! The contents of the transaction log: facts and decisions, IDs, counts, tablets and times, but
//! never rows.

mod binding;
mod cdc;
mod distribution;
mod entry;
mod fact;
mod hold;
mod incident;
mod labels;
mod local;
mod published;
mod scope;
mod traces;

pub use binding::{
    Alteration, BindingItem, Bindings, ChangedKey, ColumnHistory, DropNote, Fill, KeptKeys,
    LaggingName, ReusedName, Step,
};
pub use cdc::{Adoption, CdcItem, Dispute};
pub use distribution::Distribution;
pub use entry::{
    CommitOrder, CopyState, Entry, FORMAT_VERSION, Fence, Item, JointCommitId, MappedTablet,
    Outcome, TabletMap,
};
pub use fact::{ApplyingFact, Fact, InvolvedStream, Involvement, Report};
pub use hold::{Awaited, HoldItem, RemovalItem};
pub use incident::IncidentItem;
pub use labels::{Labels, Shape};
pub use local::LocalItem;
pub use published::{
    ColumnDetails, OldValue, PassedDrops, PublishedColumn, PublishedTable, RelationInfo,
};
pub(crate) use scope::REWRITTEN;
pub use scope::{GENERATED, KEY, NAMES, NOW, RENAMES, Scope};
pub use traces::Traces;
