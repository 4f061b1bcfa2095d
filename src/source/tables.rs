//! What a source says about its tables, so that the replica can be checked against it.

use super::SourceError;
use crate::postgres::definition::TableDefinition;
use crate::problem::Problem;
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Why a table that was replicated is not published now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Absence {
    /// The server has no table of that name.
    Dropped,
    /// The configuration excludes it, or its rows are sent under another name, such as that of its partitioned table.
    Intended,
    Unpublished(Problem),
}

#[async_trait]
pub trait SourceTables: Send + Sync {
    /// The published tables as they are now. The same `Arc` is returned while nothing changes.
    async fn definitions(&self) -> Result<Arc<[TableDefinition]>, SourceError>;

    /// The last answer of [`Self::definitions`] or [`super::Source::publication`], without asking the server.
    fn last_definitions(&self) -> Option<Arc<[TableDefinition]>>;

    /// How long ago a table was last seen with changed columns, in the stream or in those definitions.
    fn altered_ago(&self) -> Option<Duration>;

    /// What has become of these tables, which have left the publication.
    async fn absences(&self, names: &[String]) -> Result<BTreeMap<String, Absence>, SourceError>;

    /// The problem of a publication that has stopped sending some kinds of changes.
    fn restricted(&self) -> Problem;
}
