//! Tables of one's own, and the transactions that write to them. [`crate::local`] has the protocol.

use super::{BranchId, Column, Epoch, HybridTime, OpId, SourceTabletId, TableId, TableSchema};
use byteview::ByteView;
use serde::{Deserialize, Serialize};

impl TableId {
    /// Tables of one's own are numbered from here on, so their versions stand behind those of all replicated tables.
    pub const FIRST_LOCAL: Self = Self(1 << 31);

    #[must_use]
    pub const fn is_local(self) -> bool {
        self.0 >= Self::FIRST_LOCAL.0
    }
}

impl SourceTabletId {
    /// What all local writes carry in the place of a stream. The log has no stream of this number.
    pub const LOCAL: Self = Self(u32::MAX);
}

/// Ids rise with their time, also from one owner of the log to the next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct LocalTransactionId {
    pub time: HybridTime,
    /// The owner of the log that gave it. No other commits it.
    pub node: Epoch,
}

impl LocalTransactionId {
    /// What a tablet keeps its provisional records under.
    #[must_use]
    pub const fn branch(self) -> BranchId {
        BranchId { stream: SourceTabletId::LOCAL, opened: OpId::new(self.node.0, self.time.to_u64()) }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct LocalTable {
    /// Never given twice, also to a later table of the same name.
    pub id: TableId,
    /// `schema.table`.
    pub name: String,
    pub columns: Vec<LocalColumn>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct LocalColumn {
    pub name: String,
    /// PostgreSQL's name of the type, with its modifier: `int8`, `numeric(12,2)`, `_text`.
    pub type_name: String,
    pub key: bool,
    pub not_null: bool,
    /// An expression in SQL, for the console.
    pub default: Option<String>,
}

impl LocalTable {
    /// The version that its rows carry. A next replica tells two tables of one name apart by it.
    #[must_use]
    pub const fn version(&self) -> u32 {
        (self.id.0 - TableId::FIRST_LOCAL.0).saturating_add(1)
    }

    /// As a source would describe it.
    #[must_use]
    pub fn schema(&self) -> TableSchema {
        let column = |column: &LocalColumn| Column {
            name: column.name.clone(),
            type_name: column.type_name.split('(').next().unwrap_or_default().to_owned(),
            key: column.key,
        };
        let columns = self.columns.iter().map(column).collect();
        TableSchema { table: self.id, name: self.name.clone(), version: self.version(), columns }
    }
}

/// What the leader knows of all local transactions at one place of the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct LocalHorizon {
    /// Ids below this time may be given until the log says more. The next owner begins here.
    pub ids_below: HybridTime,
    /// The decision to abort every transaction below this one that has not committed.
    pub ended_below: LocalTransactionId,
    /// The oldest snapshot that is open, or may be taken.
    pub pinned: HybridTime,
    /// Twice the longest transaction ago: outcomes and replaced versions below it may go.
    pub aged: HybridTime,
    pub max_versions: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalWrite {
    pub table: TableId,
    /// A [`super::Key`] of bytes that sort as the columns' types do.
    pub key: ByteView,
    /// See [`super::pack_row`]. That of a delete has the key's columns only: a next replica needs their texts.
    pub row: ByteView,
    pub deletes: bool,
}

/// One provisional record of a local transaction at one tablet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalBatch {
    pub transaction: LocalTransactionId,
    /// How many records the tablet was sent before. So a repeat is harmless, and a loss is noticed.
    pub follows: u32,
    /// All of them are durable once this one is answered.
    pub last: bool,
    pub writes: Vec<LocalWrite>,
}
