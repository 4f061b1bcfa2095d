//! Implements [`Inspect`] for a running applier.
//!
//! A daemon with its own transaction log uses this type directly. On a shared log, `ElectedDaemon`
//! delegates to it while the daemon leads.

use super::inspect::{Inspect, NoApplier, Readiness, RecopyError};
use super::scan::{Scan, ScanAt, ScanError};
use super::scan_rows::{local_rows, rows, scan_error, unknown_table};
use crate::status::explain::Explanation;
use crate::status::notices::Notices;
use crate::status::{ApplierView, Status, gauges};
use crate::verify::{Event, Verifier, VerifyError, request_repair};
use async_trait::async_trait;
use futures::stream::BoxStream;
use untorn_applier::limits::COUNTED_TRANSACTIONS;
use untorn_applier::local::AnyTable;
use untorn_applier::{Inspector, Retried, Skipped, StreamProgress};
use untorn_core::coordinator::Coordinator;
use untorn_core::limits::WAITING_LISTED;
use untorn_core::record::matches_table;

/// The admin view of a running applier.
pub struct InspectedApplier {
    inspector: Inspector,
    view: ApplierView,
    gauges: gauges::Gauges,
}

impl InspectedApplier {
    /// Creates the view. `uses_lsn` is whether stream positions are PostgreSQL LSNs.
    #[must_use]
    pub fn new(inspector: Inspector, uses_lsn: bool) -> Self {
        Self {
            view: ApplierView::new(inspector.clone(), uses_lsn),
            inspector,
            gauges: gauges::Gauges::default(),
        }
    }

    /// Adds these problems to the status.
    #[must_use]
    pub fn with_notices(mut self, notices: Notices) -> Self {
        self.view.notices = notices;
        self
    }
}

#[async_trait]
impl Inspect for InspectedApplier {
    async fn set_gauges(&self) {
        self.gauges.set(&self.status().await);
        self.inspector.set_gauges().await;
    }

    async fn status(&self) -> Status {
        self.view.status().await
    }

    async fn readiness(&self) -> Readiness {
        let status = self.status().await;
        // If another process is the leader, it serves the reads. This process is then ready as long
        // as all its streams are being pulled.
        if self.inspector.epoch().is_none() && self.view.is_pulling() {
            return Readiness::ready("ready: pulling streams for a remote leader\n");
        }
        Readiness::of(&status)
    }

    fn wal_retained(&self) -> Vec<(String, u64)> {
        let retained =
            |(name, progress): (String, StreamProgress)| Some((name, progress.wal_retained?));
        self.inspector.all_progress().filter_map(retained).collect()
    }

    async fn explain(&self, transaction: &str) -> Vec<Explanation> {
        let transaction = transaction.to_owned();
        self.view.explanations(move |coordinator| coordinator.explain(&transaction)).await
    }

    async fn waiting(&self) -> Vec<Explanation> {
        let oldest = |coordinator: &Coordinator| {
            // This query occupies the transaction leader, so it explains only the oldest
            // transaction when there are very many.
            let has_few_transactions =
                coordinator.state().commits.transactions.len() <= COUNTED_TRANSACTIONS;
            coordinator.longest_waiting(if has_few_transactions { WAITING_LISTED } else { 1 })
        };
        self.view.explanations(oldest).await
    }

    async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        self.inspector.skip(transaction).await.map_err(|error| error.to_string())
    }

    fn applier(&self) -> Result<Inspector, NoApplier> {
        Ok(self.inspector.clone())
    }

    async fn retry(&self) -> Retried {
        self.inspector.retry().await
    }

    async fn recopy(
        &self,
        tablet: Option<&str>,
        table: Option<&str>,
    ) -> Result<Vec<(String, String)>, RecopyError> {
        // A repair would delete the rows of removed servers too.
        if let (None, Some(table)) = (tablet, table)
            && let Ok(None) = self.inspector.rows_deleted_by_copy(None, Some(table)).await
            && let Some(parts) = request_repair(&self.inspector, table).await
        {
            return Ok(parts);
        }
        let result = self.inspector.recopy(tablet, table).await;
        result
            .map_err(|error| RecopyError::NotLeader(error.to_string()))?
            .map_err(RecopyError::Refused)
    }

    async fn scan(&self, table: &str, at: ScanAt) -> Result<Scan, ScanError> {
        let reader = self.inspector.reader();
        let reader = reader.ok_or_else(|| {
            ScanError::NotReady("another process is the leader; connect to it instead".into())
        })?;

        // Local tables are read through a local transaction, not through the replica's reader.
        if let Ok(tables) = self.inspector.local_tables()
            && let Some(local) =
                tables.all_local().into_iter().find(|local| matches_table(table, &local.table.name))
        {
            return local_rows(&tables, AnyTable::Local(local), at);
        }
        let point = reader.point(at).map_err(scan_error)?;

        // A scan of the past may name a table that no longer exists.
        let schema = if matches!(at, ScanAt::Time(_)) {
            reader.table_ever(table)
        } else {
            reader.table(table)
        };
        let schema = schema.ok_or_else(|| unknown_table(&self.inspector, &reader, table))?;
        let point = self
            .inspector
            .readable_point(&schema.name, point, at == ScanAt::Safe)
            .await
            .map_err(scan_error)?;
        Ok(rows(reader, schema, point))
    }

    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError> {
        Verifier::new(self.inspector.clone()).tables().await
    }

    fn verify(&self, table: &str) -> BoxStream<'static, Result<Event, VerifyError>> {
        Verifier::new(self.inspector.clone()).verify(table.to_owned())
    }
}
