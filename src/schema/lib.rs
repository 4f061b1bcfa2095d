//! Makes a PostgreSQL replica's schema follow those of its sources.
//!
//! **Owns** the description of a schema, the rules that merge several, and the DDL that leads from
//! one to another. It compares definitions, and never sees a source's statements.
//!
//! **Uses** `untorn-core` and `untorn-pg-client`. It knows nothing about rows: the caller says at which [`Stage`]
//! they are.
//!
//! 1. `describe` keeps a [`Catalog`] of each server, and reads only the objects that have changed.
//!    A `timeline` adds the `note`s of the stream, and so has the catalog at the stream's position.
//! 2. `scope` selects the objects that may differ at the replica. The other steps see only those.
//! 3. `names` gives the sources' objects the replica's names, and `merge` combines them.
//! 4. `goal` chooses how much of that the replica may have now. A catalog is read later than the
//!    rows that are being applied, so this is everything only once the replica has caught up.
//! 5. `steps` writes the statements that lead to the goal, and `migrate` runs them.
//!
//! `timeline`, `scope`, `merge`, `goal` and `steps` are pure. The `ledger` records which of the replica's
//! objects came from a source.

mod builds;
mod catalog;
mod describe;
mod differences;
pub mod extensions;
mod goal;
mod ledger;
mod merge;
mod migrate;
mod names;
mod note;
mod object;
mod partitions;
mod renames;
mod renaming;
mod scope;
mod steps;
mod timeline;
mod tokens;

pub use builds::{GiveWay, build};
pub use catalog::{Catalog, SourceCatalogs};
pub use describe::{Describer, Reading, Watch};
pub use differences::{Comparison, Difference, compare_changed, differences};
pub use goal::{CopiedTable, Published, PublishedTable, Stage};
pub use ledger::{PROVISIONAL_COMMENT, PROVISIONAL_PREFIX, adopt};
pub use migrate::{Outcome, migrate};
pub use names::OtherNames;
pub use note::describe_query;
pub use object::Schema;
pub use partitions::lock_before_attaching;
pub use renaming::Renaming;
pub use scope::{Baseline, Extent, Sources};
pub use steps::Build;
pub use timeline::{Effect, Timeline};
