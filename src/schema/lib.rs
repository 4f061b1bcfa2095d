//! Makes a PostgreSQL replica's schema follow those of its sources.
//!
//! **Owns** the description of a schema, the rules that merge several, and the DDL that leads from
//! one to another. It compares definitions, and never sees a source's statements.
//!
//! **Uses** `untorn-pg-client`. It knows nothing about rows: the caller says at which [`Stage`]
//! they are.
//!
//! 1. `describe` reads each server's catalog into a [`Schema`].
//! 2. `names` gives the sources' schemas the replica's names, and `merge` combines them.
//! 3. `goal` chooses how much of that the replica may have now. A catalog is read later than the
//!    rows that are being applied, so this is everything only once the replica has caught up.
//! 4. `steps` writes the statements that lead to the goal, and `migrate` runs them.
//!
//! `merge`, `goal` and `steps` are pure. The `ledger` records which of the replica's objects came
//! from a source.

mod describe;
mod differences;
pub mod extensions;
mod goal;
mod ledger;
mod merge;
mod migrate;
mod names;
mod object;
mod partitions;
mod renames;
mod steps;
mod tokens;

pub use describe::Watch;
pub use differences::{Difference, differences};
pub use goal::{CopiedTable, Published, PublishedTable, Stage};
pub use ledger::{PROVISIONAL_COMMENT, PROVISIONAL_PREFIX};
pub use merge::SourceSchemas;
pub use migrate::{GiveWay, Outcome, adopt, build, migrate};
pub use names::{Bound, OtherNames, Renaming, bind};
pub use object::Schema;
pub use partitions::lock_before_attaching;
pub use steps::Build;
