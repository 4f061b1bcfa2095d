//! What a replica's table was made of when it was last compared. A migration that is run here after untorn has followed it
//! at the source changes rows that were right: names are swapped back, or a `USING` expression is applied twice.

use crate::postgres::column_types::ColumnTypes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Layout {
    pub(crate) oid: u32,
    /// `relfilenode`; of a partitioned table that of its oldest partition.
    pub(crate) file: u32,
    pub(crate) types: ColumnTypes,
    pub(crate) columns: BTreeMap<String, Attribute>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Attribute {
    pub(crate) number: i16,
    /// The transaction that last altered it.
    pub(crate) xmin: i64,
}

impl Layout {
    /// Whether this column may hold other values than untorn wrote to it under the layout `before`.
    pub(crate) fn has_replaced(&self, before: &Self, column: &str) -> bool {
        let (Some(now), Some(then)) = (self.columns.get(column), before.columns.get(column)) else { return false };
        // VACUUM FULL changes only the file, and SET NOT NULL only the attribute.
        self.oid != before.oid || now.number != then.number || self.file != before.file && now.xmin != then.xmin
    }
}
