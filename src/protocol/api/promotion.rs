//! Promotion: ending replication for good, so that applications can write to the replica.
//!
//! The PostgreSQL replica implements `Promotable`. The sources may be lost by the time of a
//! promotion, so some methods run beforehand, during replication. A *gap* is something that the
//! sources have and a promoted replica would lack.

pub use crate::proto::admin::{
    Gap, PromoteAction, PromoteRequest, PromoteResponse as Report, PromotedSequence,
    PromotedSource, RemainingStep,
};
use crate::tablet::Sources;
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use untorn_core::coordinator::Transaction;
use untorn_core::problem::Problem;
use untorn_core::record::LogPosition;

/// A report carries an application's problems on the replica as gaps. A problem that a step of the
/// promotion fixes is not an error.
impl From<Problem> for Gap {
    fn from(problem: Problem) -> Self {
        Self {
            description: problem.description(),
            remedy: problem.remedy.clone().unwrap_or_default(),
            sql: problem.sql.clone().unwrap_or_default(),
            has_step: !problem.is_error(),
        }
    }
}

/// A sequence on a source server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SequenceValue {
    /// `schema.name`, as the replica calls it.
    pub name: String,
    /// The value that precedes the sequence's next value. `None` if untorn may not read it.
    pub last: Option<i64>,
    /// Whether untorn's role has the privileges to read the sequence.
    pub is_readable: bool,
}

/// The data of a source server that its stream cannot send. A promotion copies it.
#[derive(Clone, Debug)]
pub struct UnsentData {
    pub server: String,
    /// The unlogged tables that the configuration selects, as `schema.name`.
    pub unlogged_tables: Vec<String>,
    pub has_large_objects: bool,
}

/// What the transaction leader has received. A promotion uses it to list the transactions that the
/// replica lacks.
pub struct Received {
    /// The transactions that are neither aborted nor known to be applied.
    pub transactions: Vec<Transaction>,
    pub sources: Sources,
    /// The entry that made the last copy visible, and its table.
    pub last_copy: Option<(LogPosition, String)>,
    /// An entry for each PostgreSQL server that responds.
    pub unsent: Vec<UnsentData>,
    /// The report so far, with the sources, risks and warnings filled in.
    pub report: Report,
}

impl Report {
    /// Whether the replica provably has everything that the sources committed.
    #[must_use]
    pub fn is_lossless(&self) -> bool {
        self.missing_committed + self.missing_prepared == 0 && self.risks.is_empty()
    }
}

/// A replica that can take over from its sources.
#[async_trait]
pub trait Promotable: Send + Sync {
    /// Stores the values of a source server's sequences, so that a promotion can use them if the
    /// server is unreachable. Sequences that are not listed keep their stored values.
    async fn record_sequences(&self, source: &str, values: &[SequenceValue])
    -> Result<(), Problem>;

    /// Applies rows for this long even if the replica grants more access than the sources. A
    /// promotion would lose any rows that are held back for that reason.
    fn waive_access(&self, duration: Duration);

    /// Returns the report of the promotion, if there has been one.
    async fn promotion(&self) -> Result<Option<Report>, Problem>;

    /// Carries out a promotion request. `received` is awaited once the replica has stopped applying
    /// transactions.
    async fn promote(
        &self,
        request: PromoteRequest,
        received: BoxFuture<'_, Result<Received, Problem>>,
    ) -> Result<Report, Problem>;

    /// Does the work that was postponed to keep the promotion short, and adds the remaining steps
    /// to the report. It may be called repeatedly.
    async fn finish(&self, report: &mut Report) -> Result<(), Problem>;

    /// Compares the replica with the last known state of its sources, and adds the gaps to a
    /// report.
    async fn find_gaps(&self, report: &mut Report);

    /// Fails if the replica was set up for reading only.
    fn check_purpose(&self) -> Result<(), Problem>;

    /// Names the removed source servers whose rows remain, and whose last commits are unknown.
    fn note_removed_servers(&self, servers: Vec<String>);

    /// Returns what [`Self::update_gaps`] has found wrong with the workers of a Citus replica.
    fn cluster_problems(&self) -> Vec<Problem>;

    /// Returns a warning if the recorded sequences give out the same keys at several sources.
    fn sequence_warning(&self) -> Option<String>;

    /// Updates [`Self::known_gaps`] if anything has changed.
    async fn update_gaps(&self);

    /// Returns what the replica would lack if it were promoted. `None` if the schema does not
    /// follow, or has not been compared yet.
    fn known_gaps(&self) -> Option<Arc<[Problem]>>;

    /// Refreshes the materialized views that the sources have refreshed. If there are any, it first
    /// awaits `caught_up`, which must wait until the sources' commits up to then are visible.
    async fn refresh_views(&self, caught_up: BoxFuture<'_, ()>);
}
