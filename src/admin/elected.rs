//! A daemon on a shared log as its admin interface shows it: its applier while it leads, and always who else is there.

use super::explain::Explanation;
use super::inspected::Inspected;
use super::scan::{Scan, ScanAt, ScanError};
use super::status::{DaemonRole, Status, TransactionCounts};
use super::verify::{Event, VerifyError};
use super::{Inspect, RecopyError, gauges};
use crate::applier::local::LocalTables;
use crate::applier::{Inspector, Retried, Skipped};
use crate::local::{LocalError, Reason};
use crate::standby::CandidateView;
use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};

/// A daemon that leads or stands by, to be asked by people.
pub struct Elected {
    view: CandidateView,
    lsn: bool,
    gauges: gauges::Gauges,
}

impl Elected {
    /// `lsn` says that positions are PostgreSQL's.
    #[must_use]
    pub fn new(view: CandidateView, lsn: bool) -> Self {
        Self { view, lsn, gauges: gauges::Gauges::default() }
    }

    /// Its applier, or whom to ask instead.
    fn leading(&self) -> Result<Inspected, String> {
        self.applier().map(|inspector| Inspected::new(inspector, self.lsn))
    }

    /// For readers: what they see never goes back, also when they come from the successor.
    fn surely_leading(&self) -> Result<Inspected, String> {
        let applier = self.leading()?;
        if !self.view.is_up_to_date() {
            return Err("this daemon does not know whether it still leads; try again".into());
        }
        Ok(applier)
    }
}

#[async_trait]
impl Inspect for Elected {
    async fn status(&self) -> Status {
        let leadership = Some(self.view.roster());
        match self.leading() {
            Ok(applier) => Status { leadership, ..applier.status().await },
            Err(_) => Status {
                ready: false,
                role: DaemonRole::Standby,
                epoch: self.view.epoch(),
                safe_time: None,
                safe_time_lag_seconds: 0.0,
                held_by: None,
                streams: Vec::new(),
                transactions: TransactionCounts::default(),
                warnings: Vec::new(),
                problems: Vec::new(),
                leadership,
            },
        }
    }

    /// A standby is ready when it could take over: a rolling upgrade waits for that before it stops the leader.
    async fn readiness(&self) -> Result<String, String> {
        if let Ok(applier) = self.leading() {
            return applier.readiness().await;
        }
        let roster = self.view.roster();
        match roster.own_obstacle() {
            Some(obstacle) => Err(format!("not ready: it could not take over: {obstacle}\n")),
            None if roster.other_leads() => Ok(format!("ready: it stands by; {}\n", roster.who_leads())),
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

    fn elsewhere(&self) -> Option<String> {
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
        self.surely_leading().map_err(ScanError::NotReady)?.scan(table, at).await
    }

    fn local_tables(&self) -> Result<LocalTables, LocalError> {
        self.surely_leading().map_err(|why| Reason::Unavailable.error(why))?.local_tables()
    }

    fn applier(&self) -> Result<Inspector, String> {
        self.view.inspector().ok_or_else(|| format!("this is a standby, and {}", self.view.roster().who_leads()))
    }

    async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        self.leading()?.skip(transaction).await
    }

    async fn retry(&self) -> Retried {
        let Ok(applier) = self.leading() else { return Retried::default() };
        applier.retry().await
    }

    async fn recopy(&self, tablet: Option<&str>, table: Option<&str>) -> Result<Vec<(String, String)>, RecopyError> {
        self.leading().map_err(RecopyError::NotHere)?.recopy(tablet, table).await
    }

    async fn verify_tables(&self) -> Result<Vec<String>, VerifyError> {
        self.leading().map_err(VerifyError::NotReady)?.verify_tables().await
    }

    fn verify(&self, table: &str) -> BoxStream<'static, Result<Event, VerifyError>> {
        match self.leading() {
            Ok(applier) => applier.verify(table),
            Err(elsewhere) => stream::iter([Err(VerifyError::NotReady(elsewhere))]).boxed(),
        }
    }
}
