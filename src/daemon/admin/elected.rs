//! The admin view of a daemon on a shared transaction log: its applier while it is the leader, and
//! at all times the other daemons.

use super::explain::Explanation;
use super::inspected::InspectedApplier;
use super::notices::Notices;
use super::scan::{Scan, ScanAt, ScanError};
use super::status::{DaemonRole, Status, TransactionCounts};
use super::verify::{Event, VerifyError};
use super::{Inspect, RecopyError, gauges};
use crate::standby::CandidateView;
use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use untorn_applier::local::LocalTables;
use untorn_applier::{Inspector, Retried, Skipped};
use untorn_core::local::{LocalError, Reason};

/// The admin view of a daemon that is either the leader or a standby.
pub struct ElectedDaemon {
    view: CandidateView,
    uses_lsn: bool,
    gauges: gauges::Gauges,
    notices: Notices,
}

impl ElectedDaemon {
    /// `uses_lsn` is whether stream positions are PostgreSQL LSNs.
    #[must_use]
    pub fn new(view: CandidateView, uses_lsn: bool, notices: Notices) -> Self {
        Self { view, uses_lsn, notices, gauges: gauges::Gauges::default() }
    }

    /// Returns this daemon's applier, or a message that names the leader.
    fn leading(&self) -> Result<InspectedApplier, String> {
        let applier = InspectedApplier::new(self.applier()?, self.uses_lsn);
        Ok(applier.with_notices(self.notices.clone()))
    }

    /// Like `leading`, but fails unless leadership is confirmed. Used for reads, which must never
    /// go back in time, even for a client that has already read from a successor.
    fn confirmed_leading(&self) -> Result<InspectedApplier, String> {
        let applier = self.leading()?;
        if !self.view.is_up_to_date() {
            return Err("this daemon cannot confirm that it is still the leader; try again".into());
        }
        Ok(applier)
    }
}

#[async_trait]
impl Inspect for ElectedDaemon {
    async fn status(&self) -> Status {
        let leadership = Some(self.view.roster());
        let log_warnings = self.view.log_warnings();
        match self.leading() {
            Ok(applier) => Status { leadership, log_warnings, ..applier.status().await },
            Err(_) => Status {
                ready: false,
                role: DaemonRole::Standby,
                epoch: self.view.epoch(),
                safe_time: None,
                hold: None,
                failover: None,
                safe_time_lag_seconds: 0.0,
                held_by: None,
                streams: Vec::new(),
                transactions: TransactionCounts::default(),
                warnings: Vec::new(),
                log_warnings,
                problems: self.notices.all(),
                leadership,
            },
        }
    }

    /// A standby is ready when it is able to take over. A rolling upgrade waits for that before it
    /// stops the leader.
    async fn readiness(&self) -> Result<String, String> {
        if let Ok(applier) = self.leading() {
            return applier.readiness().await;
        }
        let roster = self.view.roster();
        match roster.own_obstacle() {
            Some(obstacle) => Err(format!("not ready: unable to take over: {obstacle}\n")),
            None if roster.other_leads() => {
                Ok(format!("ready: running as a standby; {}\n", roster.who_leads()))
            }
            None => Err(format!("not ready: {}\n", roster.who_leads())),
        }
    }

    async fn set_gauges(&self) {
        self.gauges.set(&self.status().await);
        match self.view.inspector() {
            Some(applier) => applier.set_gauges().await,
            None => gauges::clear_applier(),
        }
    }

    fn wal_retained(&self) -> Vec<(String, u64)> {
        self.leading().map(|applier| applier.wal_retained()).unwrap_or_default()
    }

    fn redirect(&self) -> Option<String> {
        self.applier().err()
    }

    async fn explain(&self, transaction: &str) -> Vec<Explanation> {
        let Ok(applier) = self.leading() else { return Vec::new() };
        applier.explain(transaction).await
    }

    async fn waiting(&self) -> Vec<Explanation> {
        let Ok(applier) = self.leading() else { return Vec::new() };
        applier.waiting().await
    }

    async fn scan(&self, table: &str, at: ScanAt) -> Result<Scan, ScanError> {
        self.confirmed_leading().map_err(ScanError::NotReady)?.scan(table, at).await
    }

    fn local_tables(&self) -> Result<LocalTables, LocalError> {
        self.confirmed_leading().map_err(|reason| Reason::Unavailable.error(reason))?.local_tables()
    }

    fn applier(&self) -> Result<Inspector, String> {
        self.view
            .inspector()
            .ok_or_else(|| format!("this is a standby, and {}", self.view.roster().who_leads()))
    }

    async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        self.leading()?.skip(transaction).await
    }

    async fn retry(&self) -> Retried {
        let Ok(applier) = self.leading() else { return Retried::default() };
        applier.retry().await
    }

    async fn recopy(
        &self,
        tablet: Option<&str>,
        table: Option<&str>,
    ) -> Result<Vec<(String, String)>, RecopyError> {
        self.leading().map_err(RecopyError::NotLeader)?.recopy(tablet, table).await
    }

    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError> {
        self.leading().map_err(VerifyError::NotReady)?.verify_tables().await
    }

    fn verify(&self, table: &str) -> BoxStream<'static, Result<Event, VerifyError>> {
        match self.leading() {
            Ok(applier) => applier.verify(table),
            Err(redirect) => stream::iter([Err(VerifyError::NotReady(redirect))]).boxed(),
        }
    }
}
