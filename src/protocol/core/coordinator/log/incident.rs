//! Log items about incidents; see `transactions/state/incidents.rs`.

use crate::record::SourceTabletId;
use serde::{Deserialize, Serialize};

/// Opens or closes an incident: a problem that the log retains, because it could not be detected
/// again after a restart.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum IncidentItem {
    /// The stream's server has lost part of the history that was read from it.
    Rewound { stream: SourceTabletId, message: String },
    /// An operator has requested that the server's history be checked again.
    Resumed { stream: SourceTabletId },
    /// An operator has skipped a transaction that wrote to these tables.
    Skipped { transaction: String, tables: Vec<String> },
    /// The incident for a stream's part of a table needs no more attention.
    TableClosed { stream: SourceTabletId, table: String },
    /// An operator accepted all partially visible transactions. It is only read.
    PartialClosed,
    /// A partially visible transaction needs no more attention.
    PartialAccepted { transaction: String },
    /// A stream's server has a table that it cannot send, and that other servers send.
    Unsent { stream: SourceTabletId, table: String },
}
