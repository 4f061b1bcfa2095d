//! The continuous check, online repairs and backfills, which the leader runs in the background.
//!
//! All make *passes* over a table, one range at a time. The replica stores how far each pass has
//! come, so it continues after a restart. `candidates` says which tables can be compared, `schedule`
//! chooses the next one, and `pass` compares a range. Backfills and repairs come first, and run at
//! full speed. The check reports what differs, and changes no row.

mod backfill;
mod candidates;
mod pass;
mod schedule;

use super::error::VerifyError;
use super::verifier::Verifier;
use super::window::ComparedServers;
use crate::admin::Inspect;
use crate::limits::{
    CHECK_IDLE_INTERVAL, CHECK_LAG_MAX, CHECK_PLAN_TIME, CHECK_POLL_INTERVAL, CHECK_REST_ROWS,
    CHECK_VISIT_ROWS, REPAIR_RETRY_INTERVAL,
};
use crate::status::notices::Notices;
use pass::{Interruption, Outcome, Pass};
use schedule::Schedule;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use untorn_api::comparisons::{Backfill, Comparison, Comparisons};
use untorn_api::leader::StreamState;
use untorn_applier::Inspector;
use untorn_core::problem::Kind;
use untorn_core::record::{SourceTabletId, TableId};

/// Requests an online repair of a table, and returns its parts as pairs of a server and a name.
/// Returns `None` if the table must be copied instead.
pub async fn request_repair(inspector: &Inspector, name: &str) -> Option<Vec<(String, String)>> {
    let servers = Verifier::new(inspector.clone()).servers().ok()?;
    let replica = servers.reader.comparisons()?;
    let schema = servers.reader.table(name)?;
    let candidate = candidates::find(&servers, schema.table).await.ok()??;
    let problem_kind = inspector.row_findings().problems.get(&schema.name).map(|found| found.kind);
    let is_valid = candidate.obstacle.is_none()
        && inspector.apply_failures().is_empty()
        && problem_kind.is_none_or(|kind| matches!(kind, Kind::RowMissing | Kind::RowsDiffer));
    if !is_valid {
        return None;
    }
    let cause =
        replica.request_repair(&schema).await.unwrap_or_else(|error| Some(error.to_string()));
    if let Some(cause) = cause {
        debug!(table = schema.name, cause, "a table is copied, and not repaired online");
        return None;
    }
    Some(candidate.servers.into_iter().map(|server| (server, schema.name.clone())).collect())
}

/// The task that compares and repairs tables while its daemon is the leader.
pub struct BackgroundComparisons {
    /// The rows that the continuous check compares in a second. It is off at zero.
    rate: u64,
    notices: Notices,
    schedule: Schedule,
    /// When the schedule must be read again.
    replan_at: Instant,
    /// When the check may compare its next range.
    check_at: Instant,
    /// When a repair may continue. After its failure, the check gets a turn.
    repair_at: Instant,
    /// When each backfill may continue. They take turns in this order.
    backfill_at: BTreeMap<(TableId, SourceTabletId), Instant>,
}

impl BackgroundComparisons {
    #[must_use]
    pub fn new(rate: u64, notices: Notices) -> Self {
        let now = Instant::now();
        let mut task = Self {
            rate,
            notices,
            schedule: Schedule::default(),
            replan_at: now,
            check_at: now,
            repair_at: now,
            backfill_at: BTreeMap::new(),
        };
        // After a start, the servers have more urgent work.
        task.check_at += task.time_of(CHECK_REST_ROWS / 2);
        task
    }

    /// Returns how long the check may take for this many rows.
    fn time_of(&self, rows: u64) -> Duration {
        Duration::from_secs_f64(rows as f64 / self.rate.max(1) as f64)
    }

    pub async fn run(mut self, inspect: Arc<dyn Inspect>) {
        loop {
            let servers = inspect.applier().ok().map(|applier| Verifier::new(applier).servers());
            let pause = match servers.and_then(Result::ok) {
                Some(servers) => Box::pin(self.work(&servers)).await.unwrap_or_else(|error| {
                    debug!(%error, "the comparisons are interrupted");
                    self.replan_at = Instant::now();
                    REPAIR_RETRY_INTERVAL
                }),
                None => {
                    self.notices.set_coverage(None);
                    self.replan_at = Instant::now();
                    CHECK_POLL_INTERVAL
                }
            };
            match inspect.applier() {
                Ok(applier) => applier.pause(pause, self.idle_pause(pause)).await,
                Err(_) => sleep(pause).await,
            }
        }
    }

    /// Returns how long to pause while nothing is replicated. New backfills and repairs come with
    /// replicated work, so only those that have begun and the next check matter.
    fn idle_pause(&self, pause: Duration) -> Duration {
        if pause.is_zero() || !self.backfill_at.is_empty() || self.schedule.count_repairs() > 0 {
            return pause;
        }
        let until_check = match self.rate {
            0 => CHECK_IDLE_INTERVAL,
            _ => self.check_at.saturating_duration_since(Instant::now()),
        };
        until_check.min(CHECK_IDLE_INTERVAL).max(pause)
    }

    /// Does the work that is due, and returns how long to pause.
    async fn work(&mut self, servers: &ComparedServers) -> Result<Duration, VerifyError> {
        let replica = servers.reader.comparisons();
        let has_tables = servers.sources.iter().all(|source| source.tables().is_some());
        let Some(replica) = replica.filter(|_| has_tables) else { return Ok(CHECK_PLAN_TIME) };

        let findings = servers.inspector.row_findings();
        if let Some(backfill) = self.next_backfill(&findings.backfills) {
            self.backfill(servers, replica, backfill.clone()).await?;
            return Ok(Duration::ZERO);
        }

        let requested = findings.repairs.len();
        let is_check_due = self.rate > 0 && Instant::now() >= self.check_at && is_calm(servers);
        if requested == 0 && !is_check_due {
            return Ok(CHECK_POLL_INTERVAL.min(self.time_of(CHECK_VISIT_ROWS)));
        }
        if Instant::now() >= self.replan_at || requested != self.schedule.count_repairs() {
            let candidates = candidates::all(servers).await?;
            self.schedule.update(candidates, replica.load().await?, SystemTime::now());
            self.replan_at = Instant::now() + CHECK_PLAN_TIME.min(self.time_of(CHECK_REST_ROWS));
        }

        let is_repair_due = Instant::now() >= self.repair_at;
        let repair = if is_repair_due { self.schedule.next_repair() } else { None };
        let mut pause = Duration::ZERO;
        match repair {
            Some(record) => self.repair(servers, replica, record).await?,
            None if is_check_due => self.check(servers, replica).await?,
            None => pause = CHECK_POLL_INTERVAL,
        }
        if self.rate > 0 {
            self.notices.set_coverage(Some(self.schedule.coverage()));
        }
        Ok(pause)
    }

    fn next_backfill<'a>(&mut self, backfills: &'a [Backfill]) -> Option<&'a Backfill> {
        let part = |backfill: &Backfill| (backfill.table, backfill.stream);
        self.backfill_at.retain(|known, _| backfills.iter().any(|it| part(it) == *known));
        let due_at = |backfill: &Backfill| self.backfill_at.get(&part(backfill)).copied();
        let next = backfills.iter().min_by_key(|backfill| due_at(backfill))?;
        (due_at(next) <= Some(Instant::now())).then_some(next)
    }

    /// Gives the next range of a table its values in new columns.
    async fn backfill(
        &mut self,
        servers: &ComparedServers,
        replica: &dyn Comparisons,
        mut backfill: Backfill,
    ) -> Result<(), VerifyError> {
        let outcome = Box::pin(backfill::fill_next_range(servers, replica, &mut backfill)).await;
        let outcome = outcome.or_else(Interruption::into_outcome);
        let is_waiting = matches!(outcome, Ok(Outcome::Obstructed(_)) | Err(_));
        let pause = if is_waiting { REPAIR_RETRY_INTERVAL } else { Duration::ZERO };
        self.backfill_at.insert((backfill.table, backfill.stream), Instant::now() + pause);

        let table = backfill.name.clone();
        match outcome {
            Ok(Outcome::Continues) => {}
            Ok(Outcome::Finished { rows, found }) => {
                // Giving the columns their names waits for the table's readers.
                if let Err(error) = replica.save_backfill(&backfill, true).await {
                    let retry_at = Instant::now() + REPAIR_RETRY_INTERVAL;
                    self.backfill_at.insert((backfill.table, backfill.stream), retry_at);
                    backfill.note = Some(format!("its end waits: {error}"));
                    return Ok(replica.save_backfill(&backfill, false).await?);
                }
                info!(table, columns = ?backfill.columns, rows, written = found, "finished a backfill");
                servers.inspector.request_check();
                return Ok(());
            }
            Ok(Outcome::Obstructed(cause)) => {
                info!(table, cause, "a new column cannot be backfilled, and its table is copied");
                // The backfill stays until that copy is visible.
                let requested = servers.inspector.copy_instead_of_backfill(backfill.stream, table);
                return requested.await.map_err(|error| VerifyError::NotReady(error.to_string()));
            }
            Err(error) => backfill.note = Some(format!("that waits: {error}")),
        }
        Ok(replica.save_backfill(&backfill, false).await?)
    }

    /// Compares the next range for the continuous check, if one is due.
    async fn check(
        &mut self,
        servers: &ComparedServers,
        replica: &dyn Comparisons,
    ) -> Result<(), VerifyError> {
        let rest = self.time_of(CHECK_REST_ROWS);
        let Some(mut record) = self.schedule.next_check(SystemTime::now(), rest) else {
            // All tables are resting, but one may be added or copied at any time.
            self.check_at = Instant::now() + CHECK_IDLE_INTERVAL.min(rest / 20);
            return Ok(());
        };
        let known = record.differing;
        let mut pass = Pass::new(servers, replica, &mut record, self.rate);
        let outcome = Box::pin(pass.compare_next_range()).await;
        let rows = pass.cost() + CHECK_VISIT_ROWS * (servers.sources.len() as u64 + 1);
        self.check_at = Instant::now() + self.time_of(rows);

        match outcome {
            Ok(Outcome::Continues) => {}
            Ok(Outcome::Finished { .. }) => self.schedule.rest(record.table, SystemTime::now()),
            Ok(Outcome::Obstructed(obstacle)) => {
                self.schedule.rest(record.table, SystemTime::now());
                record.resume = None;
                record.note = Some(obstacle);
            }
            Err(error) => {
                // The other tables go on, and this one's comparison keeps getting older.
                debug!(table = record.name, %error, "the continuous check is interrupted");
                self.schedule.rest(record.table, SystemTime::now());
                return Ok(());
            }
        }
        if self.save(replica, &record).await? && record.differing > known {
            let examples = record.examples.join("; ");
            warn!(table = record.name, examples, "the continuous check has found rows that differ");
        }
        Ok(())
    }

    /// Repairs the next range of a table.
    async fn repair(
        &mut self,
        servers: &ComparedServers,
        replica: &dyn Comparisons,
        mut record: Comparison,
    ) -> Result<(), VerifyError> {
        let mut pass = Pass::new(servers, replica, &mut record, self.rate);
        let outcome = Box::pin(pass.compare_next_range()).await;
        let table = record.name.clone();
        match outcome {
            Ok(Outcome::Continues) => {}
            Ok(Outcome::Finished { rows, found }) => {
                info!(table, rows, repaired = found, "finished repairing a table");
                record.needs_repair = false;
            }
            Ok(Outcome::Obstructed(cause)) => {
                info!(table, cause, "a table cannot be repaired online, and is copied");
                // The copy is durably requested before the repair is forgotten.
                let requested = servers.inspector.copy_instead_of_repair(&record.name).await;
                if let Err(refusal) =
                    requested.map_err(|it| VerifyError::NotReady(it.to_string()))?
                {
                    warn!(table, refusal, "a table is neither repaired nor copied");
                }
                record = Comparison { needs_repair: false, resume: None, note: None, ..record };
            }
            Err(error) => {
                record.note = Some(format!("its repair waits: {error}"));
                self.repair_at = Instant::now() + REPAIR_RETRY_INTERVAL;
            }
        }
        self.save(replica, &record).await.map(drop)
    }

    /// Stores a table's row. Returns `false` if a copy or an operator has outdated it.
    async fn save(
        &mut self,
        replica: &dyn Comparisons,
        record: &Comparison,
    ) -> Result<bool, VerifyError> {
        let is_saved = replica.save(record).await?;
        if is_saved {
            self.schedule.replace(record.clone());
        } else {
            self.replan_at = Instant::now();
        }
        Ok(is_saved)
    }
}

/// Whether replication has time to spare for the check.
fn is_calm(ComparedServers { inspector, sources, .. }: &ComparedServers) -> bool {
    let is_waiting = |(_, progress): (String, untorn_applier::StreamProgress)| {
        !matches!(progress.state, StreamState::Running | StreamState::NotPolled)
    };
    !inspector.all_progress().any(is_waiting)
        && sources.iter().all(|source| inspector.source_lag(source.name()) < CHECK_LAG_MAX)
        && inspector.apply_failures().is_empty()
        && !inspector.is_reversing()
}
