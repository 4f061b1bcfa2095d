//! Describes and merges the sources' schemas, and plans the statements that migrate the replica's.
//!
//! **Owns** the description of a schema, the rules that merge several, and the DDL that leads from
//! one to another. It compares definitions, and never sees a source's statements.
//!
//! **Uses** `untorn-core`, `untorn-capture` and `untorn-pg-client`. It knows nothing about rows:
//! the caller says at which [`Stage`] they are.
//!
//! 1. `describe` keeps a [`Catalog`] of each server, and reads only the objects that have changed.
//!    A [`SourceSchema`] adds the notes, and so has the catalog at the stream's position.
//!    A [`translation`] moves it to schemas of its own, and removes its excluded columns.
//! 2. `scope` selects the objects that may differ at the replica. The other steps see only those.
//! 3. `names`, `type_names` and `constraint_names` give the sources' objects the replica's names,
//!    `union` adds the views over all tenants, and `merge` combines them. `replaced_columns`
//!    suspends a view that would read the wrong column for some source's rows.
//! 4. `goal` chooses how much of that the replica may have now. A catalog is read later than the
//!    rows that are being applied, so this is everything only once the replica has caught up.
//! 5. `steps` chooses the statements (`ddl`) that lead to the goal, and `migrate` runs them.
//! 6. `access` takes away what a role could do beyond the sources' rules. [`roles`] follow on their
//!    own.
//!
//! `source_schema`, `scope`, `merge`, `goal` and `steps` are pure. The `ledger` records which of
//! the replica's objects came from a source. `first_build` takes the same steps for `untorn init`,
//! and an `outline` for a table that only a stream describes. [`alterations`] makes the changes
//! that the transaction leader has chosen instead of a copy, and [`repairs`] those that let a table
//! accept rejected rows. [`additions`] has what untorn adds to a table for its own use.
//! [`own`] keeps the objects that the replica's users have created, and `weak_forms` has what takes
//! the place of a violated constraint. [`settings`] has those that a source's expressions depend on.
//! [`unreadable`] makes the queries of a table fail while the replica lacks its rows.
//! `backfills` hides a column that lacks values, and `suspended` makes a view or policy fail.
//! [`failover`] covers what differs on purpose between a primary and a replica.

mod access;
pub mod additions;
mod backfills;
mod builds;
mod catalog;
mod citus;
mod citus_nodes;
mod constraint_names;
mod ddl;
mod describe;
mod differences;
mod displaced;
pub mod distribution;
mod exact_casts;
pub mod extensions;
pub mod failover;
mod first_build;
mod focus;
mod goal;
mod inheritance;
mod ledger;
mod merge;
mod migrate;
mod moved_rows;
mod names;
pub mod placement;

pub mod alterations;
mod object;
mod older_rows;
mod order;
mod outline;
pub mod own;
mod partitions;
mod positional;
mod printing;
mod renames;
pub mod repairs;
mod replaced_columns;
pub mod roles;
mod scope;
mod selection;
pub mod settings;
mod source_schema;
mod steps;
mod suspended;
mod swap;
mod tokens;
pub mod translation;
mod type_names;
mod union;
mod unit_id;
pub mod unreadable;
mod watch;
mod weak_forms;

pub use access::{Access, Exposure};
pub use backfills::{Backfills, UNFILLED_PREFIX, real_name};
pub use builds::{GiveWay, build};
pub use catalog::{Catalog, SourceCatalogs, StoredUnit};
pub use describe::{Describer, trigger_queries};
pub use differences::{Comparison, Difference, compare_changed, differences};
pub use first_build::{Blueprint, Preview, SourceDescriptions};
pub use goal::{ArrivingTable, CopiedTable, Published, Stage, Timing, UnpublishedColumns};
pub use ledger::{
    History, PROVISIONAL_COMMENT, PROVISIONAL_PREFIX, adopt, never_arrived, vanished_tables,
};
pub use migrate::{Outcome, Waiting, attempt, migrate};
pub use moved_rows::{MovedRows, moved_rows};
pub use names::{BoundColumn, OtherNames};
pub use object::Schema;
pub use outline::{Outline, Runner};

pub use replaced_columns::DifferingReaders;
pub use scope::{Baseline, Extent, SchemaInputs, affected_names};
pub use selection::Selection;
pub use source_schema::{Effect, Past, SourceSchema};
pub use steps::Build;
pub use swap::Swap;
pub use watch::{Reading, RulesReading, ViewVersions, Watch};
pub use weak_forms::{Probe, Probed, may_reject_first_copy};
