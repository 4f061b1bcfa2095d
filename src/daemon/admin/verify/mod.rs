//! Compares the source with the replica, table by table, while writes continue.
//!
//! # Method
//!
//! 1. **Checksums.** Each server's rows are read in one statement, and so from one snapshot. The
//!    replica is read at one read point, the first at which everything in those snapshots is
//!    visible. Both sides are added, in any order, to keyed checksums of ranges ([`digest`]), so
//!    memory use does not grow with the table.
//! 2. **Narrowing.** If ranges differ, both sides are read again to find the keys that differ. Only
//!    the rows of those ranges are retained, a bounded number at a time.
//! 3. **Settling.** Under load, most of these rows were simply written between the two snapshots.
//!    Each is evaluated against its own history in a window around one more read of its server,
//!    repeatedly, until it matches or has differed twice. [`settle`] explains why this never raises
//!    a false alarm and never misses a persistent difference.
//!
//! The third step is correct on its own, so the first two need a common cut only to leave little to
//! settle, not for correctness: a row that persistently differs does so in each of them. That is
//! why a table may take longer to read than tablets retain old versions: its next page is simply
//! read at a newer read point.
//!
//! Rows of tables without a key have no history of their own. They are compared as a multiset, by
//! how often each row occurs, allowing for the rows inserted and deleted in the meantime
//! (`keyless`).
//!
//! A CDC service needs no settling, because it can be read as of any time (`common_clock`).

mod bound;
mod common_clock;
pub mod digest;
mod error;
mod events;
mod keyless;
pub mod report;
mod rows;
pub mod settle;
mod table;
mod verifier;
mod window;
mod wire;

pub use error::VerifyError;
pub use verifier::Verifier;

use settle::DifferenceKind;
use untorn_core::record::HybridTime;

/// An event from the running verification of one table.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// A progress update.
    Progress(Progress),
    /// A row that differs.
    Difference(Difference),
    /// The result, which is always the last event.
    Finished(TableResult),
}

/// The progress of a table's verification.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// A human-readable description of the current phase.
    pub phase: String,
    /// Rows read from the servers in this phase.
    pub source_rows: u64,
    /// Rows read from the replica in this phase.
    pub replica_rows: u64,
    /// The estimated total number of rows on the servers, if known.
    pub total: Option<u64>,
}

/// A row that differs.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Difference {
    pub kind: DifferenceKind,
    /// The row's key as (column, value) pairs, or all its values if the table has no key.
    pub key: Vec<(String, String)>,
    /// The source tablets that have the row.
    pub servers: Vec<String>,
    /// For a changed row, the columns whose values differ.
    pub columns: Vec<String>,
}

/// The result of comparing one table.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct TableResult {
    /// The number of rows on the source servers.
    pub source_rows: u64,
    /// The number of rows on the replica.
    pub replica_rows: u64,
    /// The number of differing rows that were found.
    pub differing: u64,
    /// Whether there are more differences than were reported.
    pub more: bool,
    /// The rows that could not be settled, each with the reason.
    pub unsettled: Vec<String>,
    /// The hybrid time at which the replica was read.
    pub at: HybridTime,
}

impl TableResult {
    /// Whether source and replica were found equal.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.differing == 0 && !self.more && self.unsettled.is_empty()
    }
}
