//! The interfaces through which the applier compares a PostgreSQL replica's tables with those of
//! the sources ([`ReplicaSchema`]), and migrates them ([`SchemaFollower`]).
//!
//! A note is a logical message with which a source's event trigger marks a schema change, or gives
//! its new definitions (rule "notes").
//!
//! A *hold* keeps readers at the last consistent point while transactions continue to be decided
//! (rule "hold"). The replica's transaction that ends the hold can also apply a migration, so
//! readers see the new schema together with its rows.

use super::TabletError;
use crate::source::SchemaChange;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_core::coordinator::SourcePositions;
use untorn_core::definition::TableDefinition;
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, LogPosition, TableId};
use untorn_follow::{Input, Output, Pace, Wait};

pub use untorn_follow::{Freshness, NotedChange, Readiness};

/// Problems by table name.
pub type TableProblems = BTreeMap<String, Problem>;

/// A table as one source defines it.
#[derive(Clone, Copy)]
pub struct ExpectedTable<'a> {
    pub id: TableId,
    pub definition: &'a TableDefinition,
    /// Whether the table has been copied to the replica, and so must exist there.
    pub is_copied: bool,
}

/// The result of comparing a replica's table with a source's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SchemaComparison {
    /// The replica's table has the source's columns, and preserves their values.
    Same,
    /// The result cannot be determined until the table is copied.
    Unknown,
    /// The table was altered at the replica, and its rows may be wrong for the given reason.
    NeedsCopy(&'static str),
    /// The tables differ, as the problem describes.
    Different(Problem),
}

/// The result of [`ReplicaSchema::guard`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GuardOutcome {
    /// Which tables still accept writes, and why.
    pub warnings: Vec<String>,
    /// Whether a table does not exist yet.
    pub lacks_table: bool,
}

/// The table definitions of a replica that has its own catalog.
#[async_trait]
pub trait ReplicaSchema: Send + Sync {
    /// Reads the catalog again if it has changed, and returns whether it has.
    async fn refresh(&self) -> Result<bool, Problem>;

    /// Compares each table with the catalog as of the last [`Self::refresh`], and returns the
    /// results in the same order. Depending on the configuration, it also adds missing columns.
    async fn compare(&self, tables: &[ExpectedTable<'_>])
    -> Result<Vec<SchemaComparison>, Problem>;

    /// Makes these tables reject other clients' writes until a promotion, unless the configuration
    /// allows those.
    async fn guard(&self, tables: &[String]) -> Result<GuardOutcome, Problem>;

    /// Stores the layouts that were compared. Call it once every [`SchemaComparison::NeedsCopy`]
    /// has been acted on.
    async fn save_layouts(&self) -> Result<(), Problem>;

    /// Returns the problem for a table that no source publishes any more, if the replica still has
    /// it. An empty table is no problem if the replica's schema follows, and a source still has
    /// that table without publishing it.
    async fn leftover(&self, table: &str) -> Result<Option<Problem>, Problem>;

    /// Returns the problem for the rows of a source that has dropped a table, if the replica still
    /// has any. The rows must record their source server.
    async fn leftover_rows(&self, table: &str, source: &str) -> Result<Option<Problem>, Problem>;

    /// Describes the progress of a long transaction that makes copies visible.
    fn install_progress(&self) -> Option<String>;

    /// What the replica has found out about its rows while it wrote them.
    fn row_findings(&self) -> Arc<RowFindings>;

    /// Returns the tables for which readers are held, because several sources have different rows
    /// with one key.
    fn conflicts(&self) -> TableProblems;

    /// Forgets that rows of these tables are missing or differ, at an operator's request.
    async fn accept_differing_rows(&self, tables: &[String]) -> Result<(), TabletError>;

    /// Tells the replica how a source defines these tables, in case it has to create them.
    fn define(&self, tables: &[TableDefinition]);

    /// Returns the interface for migrations, if the replica's schema follows the sources'.
    fn follower(&self) -> Option<&dyn SchemaFollower>;
}

/// Which of the sources' transactions have been decided at one position of the transaction log.
pub struct DecidedRows {
    pub position: LogPosition,
    /// Each server's commits up to its position are decided.
    pub reached: SourcePositions,
    /// The tables that are being copied.
    pub copying: Vec<String>,
}

/// One of the maps that are stored for a source server. The discriminants are stored, and never
/// change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// The published tables, as saved for `Publication::restore`.
    Publication = 1,
    /// This kind and the following ones belong to the replica; see its module `follow::stored`.
    Header = 2,
    Unit = 3,
    PublishedTable = 4,
    DueSchemas = 5,
    /// The server's roles, which are still needed after the server is lost.
    Roles = 6,
    /// The description of the replica's own schema.
    ReplicaUnit = 7,
}

/// Applies the sources' schema changes to the replica. The new definitions come from the notes in
/// the streams, or else from readings of the sources' catalogs.
#[async_trait]
pub trait SchemaFollower: Send + Sync {
    /// Feeds the machine that decides when to migrate, and returns what to do next.
    fn decide(&self, now: HybridTime, input: Input) -> Output;

    /// Returns how long that machine has been busy, and whether its attempts fail.
    fn pace(&self) -> Pace;

    /// Changes records atomically and durably, in the staging store. `None` deletes one. The
    /// records of a server are deleted when it is removed from the configuration.
    async fn save_records(
        &self,
        server: &str,
        kind: RecordKind,
        changes: Vec<(u64, Option<Bytes>)>,
    ) -> Result<(), TabletError>;

    /// Returns what [`Self::save_records`] has stored. Both calls work while the replica's server
    /// is unreachable.
    async fn load_records(
        &self,
        server: &str,
        kind: RecordKind,
    ) -> Result<BTreeMap<u64, Bytes>, TabletError>;

    /// Records that a server's stream is being opened, and will send the transactions after this
    /// WAL position. Returns what earlier transactions have changed, if their definitions are not
    /// yet [`Readiness::Due`].
    async fn restart_notes(
        &self,
        server: &str,
        after: u64,
    ) -> Result<Option<NotedChange>, TabletError>;

    /// Durably forgets a server's schema, because its stream is about to skip transactions.
    async fn forget_notes(&self, server: &str, cause: &str) -> Result<(), TabletError>;

    /// Records that the stream is open, and its server is the expected one. Unless the stream's
    /// notes `are_reliable`, the server's stored schema is forgotten.
    async fn resume_notes(&self, server: &str, are_reliable: bool) -> Result<(), TabletError>;

    /// Passes on the definitions of transactions that a stream is about to report. They are decided
    /// at or after `position`. [`Self::save_notes`] must complete before that report.
    fn add_notes(
        &self,
        server: &str,
        position: LogPosition,
        changes: &[SchemaChange],
    ) -> NotedChange;

    /// Makes the definitions durable. May be canceled and repeated.
    async fn save_notes(&self) -> Result<(), TabletError>;

    /// Reads a server's access rules, if anybody can use its roles at the replica. Its stream is
    /// about to report the transactions up to this WAL position, of which `xids` have committed,
    /// and `prepared` may be committed by another server's part (rule "rules first").
    async fn read_rules(
        &self,
        server: &str,
        upto: u64,
        xids: &[u32],
        prepared: &[u32],
    ) -> Result<(), Problem>;

    /// Records how far these open streams are durably decided, while no schema change is awaited.
    async fn advance_notes(&self, reached: &SourcePositions) -> Result<(), TabletError>;

    /// Like [`Self::catch_up_with_rows`], with the definitions of [`Self::add_notes`]. The position
    /// must be durable. `published` is `None` until every publication has been read.
    async fn catch_up_with_notes(
        &self,
        decided: &DecidedRows,
        published: Option<&[Arc<[TableDefinition]>]>,
    ) -> Readiness;

    /// Polls the sources' schemas. Returns their version, and whether the replica has been migrated
    /// to that version.
    async fn version(&self, freshness: Freshness) -> Result<(u64, bool), Problem>;

    /// Whether a known schema change at a source has removed or moved rows or values. Readers would
    /// see only a part of its transaction if the rows were applied without that change.
    async fn has_moved_rows(&self) -> Result<bool, Problem>;

    /// The number of indexes and constraints that are being built.
    fn builds(&self) -> usize;

    /// Schedules a migration like that of [`Self::catch_up`], for the transaction that ends a hold
    /// at or after `position`. If that is impossible, returns why the hold must last.
    fn catch_up_with_rows(
        &self,
        position: LogPosition,
        version: u64,
        published: &[Arc<[TableDefinition]>],
    ) -> Result<(), Wait>;

    /// Migrates the replica. Does nothing during a hold, or if the sources have changed since
    /// `version`. Every row that was committed before that version was returned must be visible,
    /// and no copy may be due.
    async fn catch_up(
        &self,
        version: u64,
        published: &[Arc<[TableDefinition]>],
    ) -> Result<(), Problem>;

    /// Returns a problem that says whose lock a migration or a build waits for. Rows continue to be
    /// applied meanwhile.
    fn lock_conflict(&self) -> Option<Problem>;

    /// Returns the reason why a role's access to an object differs between the replica and the
    /// sources.
    fn access_problem(&self) -> Option<Problem>;

    /// Returns the reason why a migration is missing, unless untorn will complete it by itself.
    fn migration_problem(&self) -> Option<Problem>;

    /// Summarizes how the replica's schema still differs from the sources'.
    fn warning(&self) -> Option<String>;
}

#[derive(Default)]
pub struct RowFindings {
    /// The tables that lacked a row, in which the continuous check has found differences, or in
    /// which two source servers had different rows with one key.
    pub problems: TableProblems,
    /// The tables that are being repaired online, each with a description of its progress.
    pub repairs: BTreeMap<String, String>,
    pub backfills: Vec<crate::comparisons::Backfill>,
    /// The rule of each table in which several source servers have the same key.
    pub rules: BTreeMap<TableId, VersionRule>,
}

/// Which differences between the source servers' versions of a key are no problem.
pub struct VersionRule {
    /// The server whose version counts, if it has one.
    pub preferred_server: Option<String>,
    pub ignored_columns: Vec<String>,
}
