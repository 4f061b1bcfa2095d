//! The physical identity and columns of a replica table when it was last compared. If a migration
//! is run on the replica after untorn has replicated its effects, it corrupts correct rows: names
//! are swapped back, or a `USING` expression is applied twice.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use untorn_core::definition::column_types::ColumnTypes;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Layout {
    pub(crate) oid: u32,
    /// The `relfilenode`. For a partitioned table, that of its oldest partition.
    pub(crate) file: u32,
    pub(crate) types: ColumnTypes,
    pub(crate) columns: BTreeMap<String, Attribute>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Attribute {
    pub(crate) number: i16,
    /// The transaction that last altered the column.
    pub(crate) xmin: i64,
}

impl Layout {
    /// Whether this column may contain values other than those that untorn wrote under the layout
    /// `before`.
    pub(crate) fn is_column_replaced(&self, before: &Self, column: &str) -> bool {
        let (Some(now), Some(then)) = (self.columns.get(column), before.columns.get(column)) else {
            return false;
        };
        // VACUUM FULL changes only the file, and SET NOT NULL only the attribute.
        self.oid != before.oid
            || now.number != then.number
            || self.file != before.file && now.xmin != then.xmin
    }
}
