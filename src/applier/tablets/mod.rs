//! The replica tablets as the applier's tasks see them: the list of tablets (`tablet`), and for
//! each one an [`ApplyQueue`] of decisions that the leader fills and an [`Executor`] that drains
//! it.

mod executor;
mod queue;
mod tablet;

pub(crate) use executor::Executor;
pub use queue::ApplyFailure;
pub(crate) use queue::{ApplyQueue, QueuedDecisions};
pub(crate) use tablet::Tablet;
pub use tablet::{NamedTablet, Tablets};
