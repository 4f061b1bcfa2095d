//! Promotes the replica's servers, so that the application can use them as its primary.
//!
//! One transaction on each server ends replication for every untorn process, and moves the
//! [`sequences`]. The first server's transaction also copies the [`unsent`] data, and stores the
//! [`missing`] transactions and the report. It commits last, so an interrupted promotion can simply
//! be repeated.
//!
//! A promotion opens its own sessions instead of taking the servers over, because it must also work
//! if their transaction log is lost.

pub mod acknowledged;
pub(crate) mod guard;
pub(crate) mod interleave;
pub(crate) mod jobs;
mod large_objects;
mod missing;
mod next_value;
pub mod pause;
mod prepare;
pub(crate) mod sequences;
mod series;
pub mod side;
mod statement;
pub mod steps;
mod unlogged;
mod unsent;
pub mod way_back;

use crate::apply::Intake;
use crate::dump_roles;
use crate::error::{ReplicaError, problem};
use crate::follow::{Follower, Occasion};
use crate::options::ReplicaOptions;
use crate::servers::Servers;
use crate::sessions::take_over::{
    FORMAT, LOCK_TIMEOUT, OWNER_BACKEND, PROMOTED_FORMAT, from_bigint,
};
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use crate::statements::row_index;
use crate::tables::catalog_watch::CatalogWatches;
use async_trait::async_trait;
use futures::future::BoxFuture;
use prost::Message;
use sequences::Readings;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::promotion::{
    Promotable, PromoteAction, PromoteRequest, Received, Report, SequenceValue,
};
use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_pg_client::own_schema::{self, Version};
use untorn_pg_client::{Failure, Sql, Target};
use untorn_schema::roles::{lock_out, undo_lock_out};
use untorn_schema::{Backfills, unreadable};
use untorn_store::staging::Staging;

/// Returns a row if changes are missing from a table that the replica does not have.
const MISSES_UNKNOWN_TABLE: &str = "SELECT table_name FROM untorn.missing
    EXCEPT SELECT schemaname || '.' || tablename FROM pg_catalog.pg_tables";

/// A session on one server.
struct Session<'a> {
    target: &'a Target,
    sql: Sql,
}

/// A server's `untorn.progress`.
#[derive(PartialEq)]
struct Progress {
    log_id: String,
    /// The applied log position. `None` until the initial copy, or the copy of a rebuild, is
    /// visible.
    position: Option<LogPosition>,
    /// The applied WAL position of each source, as text, by the source's name.
    streams: BTreeMap<String, String>,
}

fn problem_at(target: &Target, error: impl Into<ReplicaError>) -> Problem {
    match error.into() {
        ReplicaError::Tablet(error) => error.problem(target.name()),
        ReplicaError::Server(error) => problem(&error.failure, &target.label(), target.user()),
        ReplicaError::Copy(_) | ReplicaError::ProgressMoved => {
            target.label().problem(Kind::Other, "untorn has not replicated to this server")
        }
    }
}

impl<'a> Session<'a> {
    async fn open(target: &'a Target) -> Result<Self, Problem> {
        let sql = target
            .sql_with(&[
                ("lock_timeout", LOCK_TIMEOUT),
                ("synchronous_commit", "on"),
                ("row_security", "off"),
            ])
            .await;
        Ok(Self { target, sql: sql.map_err(|failure| problem_at(target, failure))? })
    }

    /// Attributes an error to this server.
    fn check<T>(&mut self, result: Result<T, impl Into<ReplicaError>>) -> Result<T, Problem> {
        result.map_err(|error| problem_at(self.target, error))
    }

    async fn text(&mut self, statements: &str) -> Result<Option<String>, Problem> {
        let result = self.sql.text(statements).await;
        self.check(result)
    }

    /// Creates the promotion's tables, and lists the missing transactions if they are known.
    async fn store_missing(
        &mut self,
        missing: Option<&missing::Missing<'_>>,
    ) -> Result<(), Problem> {
        self.text(include_str!("tables.sql")).await?;
        if let Some(missing) = missing {
            let stored = missing.store(&mut self.sql).await;
            self.check(stored)?;
        }

        // The list contains row values, which row security may hide at the source. For a table that
        // the replica lacks, that is unknown, so the values are hidden to be safe.
        let has_unknown_table = self.text(MISSES_UNKNOWN_TABLE).await?.is_some();
        let hidden = dump_roles::hide_values(&mut self.sql, has_unknown_table).await;
        self.check(hidden)?;
        Ok(())
    }

    /// Returns the report of an earlier promotion, if there was one.
    async fn stored_report(&mut self) -> Result<Option<Report>, Problem> {
        let is_promoted = own_schema::has_table(&self.sql, "promotion").await;
        if !self.check(is_promoted)? {
            return Ok(None);
        }
        let rows = self.sql.query("SELECT report FROM untorn.promotion", &[]).await;
        let report =
            self.check(rows)?.first().map(|row| Report::decode(row.get::<_, &[u8]>("report")));
        report.transpose().map_err(|error| {
            self.target
                .label()
                .problem(Kind::Other, format!("untorn.promotion is damaged: {error}"))
        })
    }
}

/// Migrates the schema `untorn` of a database that is or was the primary. No daemon watches such a
/// database, so its owners' privileges on the new tables are updated here.
async fn migrate_primary(sql: &mut Sql) -> Result<(), Failure> {
    if Version::read(sql).await? == Version::LATEST {
        return Ok(());
    }
    own_schema::migrate(sql).await?;
    sql.text("BEGIN").await?;
    dump_roles::hide_values(sql, false).await?;
    if let Some(warning) = dump_roles::update(sql).await? {
        tracing::warn!("{warning}");
    }
    sql.text("COMMIT").await.map(drop)
}

/// Starts a transaction and locks the progress row, so that nothing is applied until it ends.
async fn lock_progress(sql: &mut Sql) -> Result<Progress, ReplicaError> {
    own_schema::migrate(sql).await?;
    sql.adapt_to_citus().await?;
    sql.text("BEGIN").await?;
    let query = "SELECT log_id, started, position, streams::text AS streams
        FROM untorn.progress FOR UPDATE";
    let row = sql.query(query, &[]).await?.pop().ok_or(ReplicaError::ProgressMoved)?;
    let has_started: bool = row.get("started");
    let position = has_started.then(|| LogPosition(from_bigint(row.get("position"))));
    Ok(Progress {
        log_id: row.get("log_id"),
        position,
        streams: serde_json::from_str(row.get("streams")).unwrap_or_default(),
    })
}

/// Starts a transaction that blocks a promotion, but not replication. Returns `false` if the server
/// has already been promoted. The transaction is open in both cases.
pub(crate) async fn begin_before_promotion(sql: &mut Sql) -> Result<bool, Failure> {
    // FOR KEY SHARE conflicts with the promotion's FOR UPDATE, but not with an ordinary UPDATE.
    let lock =
        format!("BEGIN; SELECT true FROM untorn.progress WHERE format = {FORMAT} FOR KEY SHARE");
    Ok(sql.text(&lock).await?.is_some())
}

/// Lets the application connect and write, and its jobs run, in the open transaction. Returns
/// warnings.
async fn open_for_writes(sql: &mut Sql) -> Result<Vec<String>, Failure> {
    if let Some(switch) = guard::switch_sql(sql, guard::Writes::Accepted).await? {
        sql.text(&switch).await?;
    }
    let mut warnings = Vec::from_iter(jobs::resume(sql).await?);
    warnings.extend(lock_out::lift(sql, true).await?);
    pause::end(sql).await?;
    Ok(warnings)
}

/// Removes what only a replica needs, in the open transaction. Returns warnings about what is left.
async fn hand_over(sql: &mut Sql, request: PromoteRequest) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();

    // A switchover opens the server later, once the slot for the way back exists
    // (rule "one primary").
    if !request.is_switchover {
        warnings = open_for_writes(sql).await?;
    }
    warnings.extend(undo_lock_out(sql).await?);
    Box::pin(Backfills::default().hide(sql)).await?;
    unreadable::drop_marks(sql).await?;
    // The application is waiting during a switchover, so this is left to the later request that
    // updates the missing transactions.
    if !(request.is_switchover && request.action() == PromoteAction::WithoutLoss) {
        warnings.extend(dump_roles::update(sql).await?);
    }
    warnings.extend(row_index::drop_all(sql).await?);
    Ok(warnings)
}

/// Replaces the stored report, and the list of how far each source was received.
async fn store_report(sql: &mut Sql, report: &Report) -> Result<(), Failure> {
    sql.text("DELETE FROM untorn.promotion; DELETE FROM untorn.missing_sources").await?;
    for source in &report.sources {
        let insert =
            "INSERT INTO untorn.missing_sources VALUES ($1, NULLIF($2::text, '0/0')::pg_lsn, $3)";
        let through = lsn(source.complete_through);
        sql.query(insert, &[&source.name, &through, &source.is_read_to_end]).await?;
    }
    let insert = "INSERT INTO untorn.promotion VALUES ($1::text::timestamptz, $2)";
    sql.query(insert, &[&report.promoted_at, &report.encode_to_vec()]).await?;
    Ok(())
}

/// Promotes the servers, and keeps what a promotion needs up to date.
pub(crate) struct Promoter {
    sequence_readings: Readings,

    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    large_transactions: Arc<LargeTransactions>,
    intake: Arc<Intake>,
    catalogs: Arc<CatalogWatches>,
    connection: Arc<Connection>,
}

impl Promoter {
    pub(crate) fn new(
        shared: &Shared,
        catalogs: &Arc<CatalogWatches>,
        connection: &Arc<Connection>,
    ) -> Self {
        Self {
            sequence_readings: Readings::default(),
            staging: Arc::clone(&shared.staging),
            servers: Arc::clone(&shared.servers),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            large_transactions: Arc::clone(&shared.large_transactions),
            intake: Arc::clone(&shared.intake),
            catalogs: Arc::clone(catalogs),
            connection: Arc::clone(connection),
        }
    }

    /// Opens a transaction on each server, and locks its progress row. Returns the sessions, of
    /// which there is at least one, and the progress, which must be equal on all servers.
    async fn lock_servers(&self) -> Result<(Vec<Session<'_>>, Progress), Problem> {
        let mut sessions = Vec::new();
        let mut common = None;
        for target in self.servers.targets() {
            let mut session = Session::open(target).await?;
            let progress = lock_progress(&mut session.sql).await;
            let progress = session.check(progress)?;
            if common.as_ref().is_some_and(|common| *common != progress) {
                let message =
                    "it is not at the same point as the replica's other servers; see untorn status";
                return Err(target.label().problem(Kind::ReplicaLost, message));
            }
            common = Some(progress);
            sessions.push(session);
        }
        Ok((sessions, common.ok_or("the replica has no server")?))
    }

    /// Returns the position after which the missing transactions can be listed, which is the
    /// servers' position. Returns `None` if this staging store does not have everything after it.
    async fn listed_after(
        &self,
        first: &mut Session<'_>,
        progress: &Progress,
    ) -> Result<Option<LogPosition>, Problem> {
        let binding = first.check(self.staging.binding().await)?;

        // The servers belong to another transaction log. If its untorn is still connected, that
        // process knows what is missing, and should do the promotion.
        if binding.is_none_or(|binding| binding.log_id != progress.log_id) {
            let Some(pid) = first.text(OWNER_BACKEND).await? else { return Ok(None) };
            let message = format!(
                "another untorn is connected as process {pid}; promote there, or end that session \
                 if its machine is gone"
            );
            return Err(first.target.label().problem(Kind::ReplicaForeign, message));
        }

        let rebuild_at = first.check(self.staging.hold_state().await)?.rebuild_at;
        if progress.position.is_none() && rebuild_at == LogPosition(0) {
            return Err("the initial copy has not finished, so the replica has no rows".into());
        }

        // The staged records up to these positions may already be deleted.
        let applied = first.check(self.staging.applied_at_server().await)?;
        Ok(progress.position.filter(|position| *position >= applied.max(rebuild_at)))
    }

    /// Runs the follower's background work, which advances the sequences to the values that were
    /// recorded here. Returns at once if the schema does not follow.
    pub(crate) async fn run_follower(&self) {
        if let Some(follower) = &self.follower {
            Box::pin(follower.run(&self.sequence_readings)).await;
        }
    }
}

#[async_trait]
impl Promotable for Promoter {
    async fn record_sequences(
        &self,
        source: &str,
        values: &[SequenceValue],
    ) -> Result<(), Problem> {
        // There is nothing to store, but the time of the reading still limits the sequences'
        // margins.
        if values.is_empty() {
            self.sequence_readings.note(source);
            return Ok(());
        }

        for catalog in self.catalogs.lock().await.iter_mut() {
            let mut sql =
                catalog.take_session().await.map_err(|failure| catalog.problem(&failure))?;
            sequences::record(&mut sql, source, values, &self.sequence_readings)
                .await
                .map_err(|failure| catalog.problem(&failure))?;
            catalog.sql = Some(sql);
        }

        self.sequence_readings.note(source);
        if let Some(follower) = &self.follower {
            follower.sequences_changed.notify_one();
        }
        Ok(())
    }

    fn waive_access(&self, duration: Duration) {
        if let Some(follower) = &self.follower {
            follower.waive_access(duration);
        }
    }

    async fn promotion(&self) -> Result<Option<Report>, Problem> {
        let Some(first) = self.servers.targets().next() else { return Ok(None) };
        Session::open(first).await?.stored_report().await
    }

    async fn finish(&self, report: &mut Report) -> Result<(), Problem> {
        for target in self.servers.targets() {
            let mut session = Session::open(target).await?;
            let ended = side::end_read_only(&mut session.sql).await;
            report.warnings.extend(session.check(ended)?);
        }
        for (index, target) in self.servers.targets().enumerate() {
            let mut session = Session::open(target).await?;
            // An interrupted switchover may have left the server closed to writes.
            session.text("BEGIN").await?;
            let warnings = open_for_writes(&mut session.sql).await;
            report.warnings.extend(session.check(warnings)?);
            session.text("COMMIT").await?;

            // Give the objects the owners and triggers that a primary needs. Steps that fail or
            // need an administrator go into the report.
            let Some(follower) = &self.follower else { continue };
            let server = &follower.servers[index];
            match follower.promotion_steps(server, &mut session.sql).await {
                Ok(steps) => {
                    let remaining = steps::run_ordinary(&mut session.sql, &steps).await;
                    for step in session.check(remaining)? {
                        if !report.remaining_steps.contains(&step) {
                            report.remaining_steps.push(step);
                        }
                    }
                }
                Err(Failure { message, .. }) => {
                    report.warnings.push(format!(
                        "owners and triggers may not be as at the sources: {message}"
                    ));
                }
            }

            let occasion =
                if self.options.refreshes_views { Occasion::Promotion } else { Occasion::FirstUse };
            report.warnings.extend(follower.finish_views(server, occasion).await);
        }
        Ok(())
    }

    async fn find_gaps(&self, report: &mut Report) {
        match &self.follower {
            Some(follower) => {
                report.gaps.clear();
                for server in &follower.servers {
                    follower.find_gaps(server, &*self.staging, report).await;
                }
            }
            None if self.sources.current().has_common_clock => {}
            None => report
                .warnings
                .push("the schema and the roles do not follow, and were not compared".to_owned()),
        }
    }

    fn check_purpose(&self) -> Result<(), Problem> {
        if !self.follower.as_ref().is_some_and(|follower| follower.selection().is_for_reading()) {
            return Ok(());
        }
        let message = "this replica is for reading, and cannot be promoted: each source has \
                       schemas of its own here, in which no application would find its tables";
        Err(Problem::from(message).with_remedy("give the application a replica of its own"))
    }

    fn note_removed_servers(&self, servers: Vec<String>) {
        if let Some(follower) = &self.follower {
            follower.note_removed_servers(servers);
        }
    }

    fn cluster_problems(&self) -> Vec<Problem> {
        self.follower.iter().flat_map(|follower| follower.worker_problems()).collect()
    }

    fn sequence_warning(&self) -> Option<String> {
        self.follower.as_ref()?.sequence_warning()
    }

    async fn update_gaps(&self) {
        let Some(follower) = &self.follower else { return };
        if self.check_purpose().is_err() {
            return;
        }
        if let Err(failure) = follower.update_readiness(false).await {
            return tracing::debug!(cause = failure.message, "could not look for gaps");
        }
        for server in &follower.servers {
            if let Err(failure) = follower.update_gaps(server, &*self.staging).await {
                // `untorn promote --check` reports a lasting cause.
                tracing::debug!(cause = failure.message, "could not look for gaps");
            }
        }
    }

    fn known_gaps(&self) -> Option<Arc<[Problem]>> {
        self.follower.as_ref()?.known_gaps()
    }

    async fn refresh_views(&self, caught_up: BoxFuture<'_, ()>) {
        if let Some(follower) = &self.follower
            && self.options.refreshes_views
        {
            follower.follow_views(caught_up).await;
        }
    }

    async fn promote(
        &self,
        request: PromoteRequest,
        received: BoxFuture<'_, Result<Received, Problem>>,
    ) -> Result<Report, Problem> {
        let action = request.action();

        // Stop applying first, so that the position cannot change while the missing transactions
        // are listed. An early return closes the sessions, which rolls their transactions back.
        let mut server = self.connection.lock().await;
        let (mut sessions, progress) = self.lock_servers().await?;
        let first = &mut sessions[0];
        let earlier = first.stored_report().await?;
        let Received { mut transactions, sources, last_copy, unsent, mut report } =
            received.await?;
        report.log_id.clone_from(&progress.log_id);
        let listed_after = self.listed_after(first, &progress).await?;

        // A server that is already promoted keeps its report, except for the missing transactions.
        if let Some(earlier) = earlier {
            if action != PromoteAction::UpdateMissing {
                return Ok(earlier);
            }
            if listed_after.is_none() {
                return Err(UNLISTED.into());
            }
            report.promoted_at = earlier.promoted_at;
            report.sequences = earlier.sequences;
        }

        for (lost, problem) in self.intake.missing_transactions() {
            report.risks.push(format!("{}, and its rows are not listed", problem.message));
            for tracked in &mut transactions {
                tracked.branches.retain(|branch| branch.id() != lost);
            }
        }
        let missing = listed_after.map(|after| missing::Missing {
            staging: &*self.staging,
            after,
            transactions,
            sources,
        });
        if let Some(missing) = &missing {
            first.check(missing.count(&mut report).await)?;
            if let Some((_, table)) = last_copy.filter(|(at, _)| *at > missing.after) {
                report.risks.push(format!("table {table} needs a copy, whose rows are not listed"));
            }
        } else {
            report.risks.push(UNLISTED.to_owned());

            // Without the staged records, only what the servers have applied is known.
            for source in &mut report.sources {
                let applied = progress.streams.get(&source.name).and_then(|at| parse_lsn(at));
                source.complete_through = applied.unwrap_or(0);
                source.is_read_to_end = false;
            }
        }

        if action != PromoteAction::UpdateMissing {
            // The sequences are moved past the values of these rows too.
            Box::pin(self.complete_data(&mut sessions, &unsent, action, &mut report)).await?;
            let goes_ahead = self.prepare(&mut sessions, request, &mut report).await?;
            if !goes_ahead {
                return Ok(report);
            }
        }

        sessions[0].store_missing(missing.as_ref()).await?;
        for session in &mut sessions {
            let warnings = hand_over(&mut session.sql, request).await;
            report.warnings.extend(session.check(warnings)?);
        }

        let first = &mut sessions[0];
        let stored = store_report(&mut first.sql, &report).await;
        first.check(stored)?;

        // Forget the cached state before the commits, whose responses may be lost. The next
        // announcement of an owner reads the outcome from the servers.
        *server = ServerState::default();
        self.large_transactions.clear();

        // No owner can exceed this epoch, so none can write again (rule "fencing").
        let fence = format!(
            "UPDATE untorn.progress SET format = {PROMOTED_FORMAT}, epoch = {}; COMMIT",
            i64::MAX
        );

        // The first server commits last, because its report marks the promotion as complete.
        for session in sessions.iter_mut().rev() {
            session.text(&fence).await?;
        }

        // Creating the slot for the way back waits for running transactions, such as the refresh of
        // a view.
        if let Some(follower) = &self.follower
            && request.is_switchover
        {
            follower.cancel_refresh();
        }
        Ok(report)
    }
}

const UNLISTED: &str = "the missing transactions cannot be listed, because a rebuild has begun, or \
     this data directory does not continue where the replica is";
