//! Makes the copied tables of a PostgreSQL replica reject other clients' writes.
//!
//! The table checker does that before it reports a table as replicated. A CDC source has no
//! checker, so [`guard_known_tables`] does it instead.

use super::TableChecks;
use crate::inspector::LeaderView;
use crate::limits::GUARD_RETRY_INTERVAL;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use untorn_api::tablet::schema::ReplicaSchema;
use untorn_core::problem::Problem;

/// The tables that should reject writes.
#[derive(Default)]
pub(super) struct WriteGuard {
    tables: Vec<String>,
    /// Set while one of them still accepts writes.
    retry_at: Option<Instant>,
    /// Whether the last attempt has had to leave out a table that exists.
    has_warnings: bool,
}

impl WriteGuard {
    /// Replaces the tables. After a failed attempt, the next one keeps its time, because each may
    /// wait for locks.
    pub(super) fn set_tables(&mut self, tables: Vec<String>) {
        if !self.has_warnings || tables != self.tables {
            self.retry_at = Some(Instant::now());
        }
        self.tables = tables;
    }

    /// Guards the tables if an attempt is due, and publishes which still accept writes.
    pub(super) async fn run_if_due(
        &mut self,
        replica: &dyn ReplicaSchema,
        checks: &watch::Sender<TableChecks>,
    ) -> Result<(), Problem> {
        if self.retry_at.is_none_or(|at| Instant::now() < at) {
            return Ok(());
        }
        let outcome = replica.guard(&self.tables).await?;
        self.has_warnings = !outcome.warnings.is_empty();
        let is_unfinished = self.has_warnings || outcome.lacks_table;
        self.retry_at = is_unfinished.then(|| Instant::now() + GUARD_RETRY_INTERVAL);
        checks.send_modify(|checks| checks.guard_warnings = outcome.warnings);
        Ok(())
    }
}

/// Guards every table that the transaction log knows, from the first safe point on. Returns if the
/// replica is not PostgreSQL, or the leader has exited.
pub(crate) async fn guard_known_tables(view: LeaderView, checks: watch::Sender<TableChecks>) {
    let Some(replica) = view.reader.replica_schema() else { return };
    let mut read_state = view.reader.read_state();
    let mut guard = WriteGuard::default();
    let mut known = None;
    loop {
        let schemas = view.reader.schemas();
        let is_known = known.as_ref().is_some_and(|known| Arc::ptr_eq(known, &schemas));
        if !is_known && view.reader.safe().is_ok() {
            let current = schemas.iter().filter(|schema| !schemas.is_dropped(schema.table));
            guard.set_tables(current.map(|schema| schema.name.clone()).collect());
            known = Some(schemas);
        }
        if let Err(problem) = guard.run_if_due(replica, &checks).await {
            let warning = format!("other clients may be able to write: {}", problem.sentence());
            checks.send_modify(|checks| checks.guard_warnings = vec![warning]);
        }

        if guard.retry_at.is_some() {
            sleep(GUARD_RETRY_INTERVAL).await;
        } else if read_state.changed().await.is_err() {
            return;
        }
    }
}
