//! Log items about holds (`parts/state/hold.rs`) and removed source servers
//! (`parts/state/removal.rs`).

use crate::record::SourceTabletId;
use serde::{Deserialize, Serialize};

/// Something that must be visible before the replica is consistent again.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub enum Awaited {
    /// The source server of this name, until it has joined.
    Server(String),
    /// A table, until the copies of all its parts are visible, and the transactions that altered
    /// it are decided.
    Table(String),
    /// The sources' new definitions, until the replica can apply them.
    Schema,
    /// The other parts of the transactions that were decided without proof, because memory was
    /// full.
    Parts,
}

/// A log item about a hold: a period during which the leader keeps deciding, but readers stay at
/// the last consistent point.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum HoldItem {
    /// Readers see nothing from this entry on, until the hold ends. It is the entry's first item.
    Began {
        /// Whether clients read the replica directly, so that it must enforce the hold itself.
        read_directly: bool,
    },
    /// Transactions that are decided from now on may be incomplete until this is visible.
    Awaits(Awaited),
    /// Every stream has just rejoined, and the new copies replace all that the replica contains.
    Rebuild,
    /// Nothing is awaited any more, and the hold ends if there is one.
    Ended,
}

/// A log item about a removed source server, or about the rows that it leaves behind.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum RemovalItem {
    /// The stream's server is no longer configured.
    Began {
        stream: SourceTabletId,
        /// Whether its rows stay on the replica after it has left.
        keeps_rows: bool,
    },
    /// An operator allows the next copy of a table to delete the rows of removed servers.
    MayDelete { table: String },
    /// Whether the rows record their source server, from the next first cut on.
    SourceColumn(bool),
}
