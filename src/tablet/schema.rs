//! Comparing the tables of a replica server with those of the sources.

use crate::postgres::definition::TableDefinition;
use crate::problem::Problem;
use crate::record::TableId;
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::sync::Arc;

/// By table name.
pub type TableProblems = BTreeMap<String, Problem>;

/// A table as one source has it.
#[derive(Clone, Copy)]
pub struct ExpectedTable<'a> {
    pub id: TableId,
    pub definition: &'a TableDefinition,
    /// Its copy is at the replica, so the table must be there, too.
    pub is_copied: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The replica's table has the source's columns, and keeps their values.
    Same,
    /// It cannot be told before the table is copied.
    Unknown,
    /// It was altered at the replica, and its rows may be wrong for this reason.
    NeedsCopy(&'static str),
    Different(Problem),
}

#[async_trait]
pub trait ReplicaSchema: Send + Sync {
    /// Reads the catalog again if it has changed, and returns whether it has.
    async fn refresh(&self) -> Result<bool, Problem>;

    /// One verdict for each table, by the catalog of the last [`Self::refresh`]. Adds missing columns where that is wanted.
    async fn compare(&self, tables: &[ExpectedTable<'_>]) -> Result<Vec<Verdict>, Problem>;

    /// Stores the layouts that were compared. Call it once every [`Verdict::NeedsCopy`] has been acted on.
    async fn remember_layouts(&self) -> Result<(), Problem>;

    /// The problem of a table that no source has any more, if the replica still has it.
    async fn leftover(&self, table: &str) -> Result<Option<Problem>, Problem>;

    /// The tables in which two source servers had the same key.
    fn overlaps(&self) -> Arc<TableProblems>;

    /// For each server by name, the SQL after which a new data directory can copy to it.
    fn reset_sql(&self) -> Vec<(String, String)>;
}
