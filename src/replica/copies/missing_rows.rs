//! Rows that the source changes but has never sent, because they came with an attached partition or
//! a row filter was widened. Their table is recopied automatically. Until that copy is visible,
//! changes are applied only to the rows that exist.

use crate::state::PostgresReplica;
use untorn_core::record::{SourceTabletId, TableId};

impl PostgresReplica {
    /// Records that copies of these parts were requested because rows are missing.
    pub(crate) fn await_rows(&self, parts: &[(TableId, SourceTabletId)]) {
        self.incomplete
            .add_lacking_rows(parts.iter().map(|(table, _)| *table), || self.clear_table_cache());
    }
}
