//! A published table as its source defines it now. The replica is compared with this.

use super::column_types::ColumnType;
use crate::record::Column;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableDefinition {
    /// `schema.table`, as the replica calls it.
    pub name: String,
    pub columns: Vec<ColumnDefinition>,
    pub partition: Option<Partition>,
    /// Its UNLOGGED partitions, as SQL takes them: their changes are not sent.
    pub unlogged: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColumnDefinition {
    /// As the transaction log describes it.
    pub column: Column,
    pub exact: ColumnType,
    /// The statement that creates its type, unless that is built in.
    pub create_type: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Partition {
    /// The partitioned table, as the replica calls it.
    pub parent: String,
    /// `FOR VALUES …` or `DEFAULT`.
    pub bound: String,
}

impl TableDefinition {
    pub fn logged_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().map(|defined| &defined.column)
    }
}
