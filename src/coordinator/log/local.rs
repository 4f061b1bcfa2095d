//! What the log says of tables of one's own. Replica tablets are told the same items.

use crate::record::{HybridTime, LocalHorizon, LocalTable, LocalTransactionId, ReplicaTabletId, TableId};
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum LocalItem {
    Created(LocalTable),
    /// From this time on the table has no rows, and no name.
    Dropped {
        table: TableId,
        time: HybridTime,
        /// All of the map: their WALs carry it as one transaction.
        tablets: Vec<ReplicaTabletId>,
    },
    /// The decision to commit.
    Committed {
        transaction: LocalTransactionId,
        time: HybridTime,
        /// How many provisional records each tablet holds of it, durably.
        records: Vec<(ReplicaTabletId, u32)>,
    },
    Horizon(LocalHorizon),
}

impl LocalItem {
    /// Whether a replica tablet is to hear of it.
    #[must_use]
    pub fn concerns(&self, tablet: ReplicaTabletId) -> bool {
        match self {
            Self::Committed { records, .. } => records.iter().any(|(at, _)| *at == tablet),
            Self::Created(_) | Self::Dropped { .. } | Self::Horizon(_) => true,
        }
    }
}
