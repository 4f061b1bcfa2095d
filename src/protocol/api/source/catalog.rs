//! The calls that a stream makes to the applier, to look up tables and announce schema changes.
//!
//! The applier passes a `LoggedCatalog` to `Source::open`, and forwards most calls to the
//! transaction leader. A *note* is a message that an event trigger writes into the stream to mark a
//! schema change.

use super::SourceError;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeSet;
use untorn_core::coordinator::CopiedRelation;
use untorn_core::coordinator::{DropNote, RelationInfo, RewriteNote};
use untorn_core::problem::Problem;
use untorn_core::record::{Column, OpId, TableId, TableSchema};

/// A committed transaction that changed the schema.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SchemaChange {
    pub xid: u32,
    /// The position at which the transaction ends in the WAL.
    pub end: u64,
    /// The new definitions that each statement produced. `None` if any statement's are missing.
    pub definitions: Option<Vec<Bytes>>,
}

/// The table catalog in the transaction log. A stream consults it before it yields the first write
/// under a new schema.
#[async_trait]
pub trait LoggedCatalog: Send + Sync {
    /// Returns the ID and version of a table with these columns, which the transaction log assigns
    /// if they are new. `relation_info` is the stream's description of the table if it is about to
    /// send changes, and `None` for a copy.
    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        relation_info: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError>;

    /// Like [`Self::table`], for a copy that knows the attribute numbers of its columns.
    async fn copied_table(
        &self,
        name: &str,
        columns: Vec<Column>,
        _copied: CopiedRelation,
    ) -> Result<TableSchema, SourceError> {
        self.table(name, columns, None).await
    }

    /// Waits for the source's current tables to be reported to the transaction leader. The caller
    /// is not told whether that succeeded.
    async fn refresh(&self) {}

    /// Announces that the changes which follow belong to a committed transaction that changes the
    /// schema. [`Self::schema_changed`] follows at its end.
    async fn schema_changing(&self) -> Result<(), SourceError> {
        Ok(())
    }

    /// Announces the commits in the next batch that changed the schema.
    ///
    /// `is_changing` means that another such transaction has begun to arrive. `are_visible` means
    /// that queries of the source's catalog are known to see the changes.
    ///
    /// Returns false if the catalog must be read, but `are_visible` is false. The caller must then
    /// wait until the changes are visible, and repeat the call.
    async fn schema_changed(
        &self,
        _changes: &[SchemaChange],
        _is_changing: bool,
        _are_visible: bool,
    ) -> Result<bool, SourceError> {
        Ok(true)
    }

    /// Waits until the table changes that notes have described are reported to the transaction
    /// leader, or the attempt is abandoned.
    async fn tables_noted(&self) {}

    /// Whether the replica's schema follows the sources'.
    fn follows_schema(&self) -> bool {
        false
    }

    /// Passes on the notes about dropped columns, from transactions that the stream is about to
    /// deliver (rule "attribute numbers").
    async fn dropped_columns(&self, _notes: &[DropNote]) -> Result<(), SourceError> {
        Ok(())
    }

    /// Announces that the next batch has a transaction that truncates these tables.
    async fn truncated(&self, _tables: &[TableId]) -> Result<(), SourceError> {
        Ok(())
    }

    /// Announces that the next batch has a transaction that changes the rows of these tables
    /// without sending them, as a table rewrite does. `is_committed` is false if the transaction
    /// has not committed yet.
    async fn rewritten(
        &self,
        _relations: &BTreeSet<RewriteNote>,
        _is_committed: bool,
    ) -> Result<(), SourceError> {
        Ok(())
    }

    /// Announces that the next batch has a committed transaction that writes to former partitions
    /// of these tables, under the tables' names. No reading of the publication shows their loss.
    async fn lost_partitions(&self, _roots: &BTreeSet<RewriteNote>) -> Result<(), SourceError> {
        Ok(())
    }

    /// Requests permission to omit unreplicable changes of a table. Their transaction ends at
    /// `end`, or is only prepared (`None`). They may be omitted if a copy that includes them has
    /// been requested, or is requested by this call (`requests_copy`). The table is then hidden
    /// until that copy completes.
    async fn leave_out(
        &self,
        _table: &str,
        _end: Option<OpId>,
        (cause, _requests_copy): (&Problem, bool),
    ) -> Result<(), SourceError> {
        Err(SourceError::Stop(cause.clone()))
    }
}
