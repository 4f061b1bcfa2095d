//! Promotes the servers. One transaction on each fences every untorn out and moves the [`sequences`].
//! The first server's also stores the [`missing`] transactions and the report. It commits last, so an
//! interrupted promotion is simply repeated.
//!
//! It uses sessions of its own, because it must also work if the server belongs to a transaction log
//! that is lost.

mod guard;
pub(crate) mod jobs;
mod missing;
mod next_value;
pub(crate) mod sequences;
pub mod side;
mod statement;
pub mod steps;
pub mod way_back;

use crate::dump_roles;
use crate::error::{ReplicaError, problem};
use crate::follow::{Follower, Occasion};
use crate::options::ReplicaOptions;
use crate::servers::Servers;
use crate::sessions::take_over::{
    FORMAT, LOCK_TIMEOUT, OWNER_BACKEND, PROMOTED_FORMAT, create_tables, from_bigint,
};
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::connection::Connection;
use crate::state::large_transactions::LargeTransactions;
use crate::state::sources::KnownSources;
use crate::statements::row_index;
use crate::tables::catalog_watch::CatalogWatches;
use crate::tables::create::CREATED_COMMENT;
use async_trait::async_trait;
use futures::future::BoxFuture;
use prost::Message;
use sequences::{Promotion, Readings};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use untorn_api::promotion::{
    Gap, Promotable, PromoteAction, PromoteRequest, Received, Report, SequenceValue,
};
use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_pg_client::{Failure, Sql, Target};
use untorn_schema::roles::{lock_out, undo_lock_out};
use untorn_store::staging::Staging;

/// What the applications may expect of a server and not find. $2 is whether untorn refreshes the views.
const WARNINGS: &str = "
    SELECT pg_catalog.format(text, pg_catalog.count(*), pg_catalog.min(c.oid::regclass::text))
    FROM pg_catalog.pg_class c, LATERAL (VALUES
        (relkind = 'm' AND NOT $2, 'materialized views need a refresh: %s, such as %s'),
        (relkind = 'r' AND relpersistence = 'u', 'unlogged tables may be empty: %s, such as %s'),
        (relkind = 'r' AND NOT relispartition AND pg_catalog.obj_description(c.oid, 'pg_class') = $1,
            'tables that untorn created lack defaults, constraints and indexes: %s, such as %s')
    ) AS w (applies, text)
    WHERE applies AND relnamespace <> 'untorn'::regnamespace GROUP BY text ORDER BY text";

/// Returns a row if changes are missing from a table that the replica does not have.
const MISSES_UNKNOWN_TABLE: &str = "SELECT table_name FROM untorn.missing EXCEPT SELECT schemaname || '.' || tablename FROM pg_catalog.pg_tables";

/// A session on one server.
struct Session<'a> {
    target: &'a Target,
    sql: Sql,
}

/// A server's `untorn.progress`.
#[derive(PartialEq)]
struct Progress {
    log_id: String,
    /// `None` before the first cut, also that of a rebuild.
    position: Option<LogPosition>,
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

    async fn stored_report(&mut self) -> Result<Option<Report>, Problem> {
        if self.text("SELECT pg_catalog.to_regclass('untorn.promotion')").await?.is_none() {
            return Ok(None);
        }
        let rows = self.sql.query("SELECT report FROM untorn.promotion", &[]).await;
        let report = self.check(rows)?.first().map(|row| Report::decode(row.get::<_, &[u8]>(0)));
        report.transpose().map_err(|error| {
            self.target
                .label()
                .problem(Kind::Other, format!("untorn.promotion is damaged: {error}"))
        })
    }
}

/// Starts a transaction, during which nothing is applied.
async fn lock_progress(sql: &mut Sql) -> Result<Progress, ReplicaError> {
    create_tables(sql).await?;
    sql.text("BEGIN").await?;
    let query = "SELECT log_id, started, position, streams::text FROM untorn.progress FOR UPDATE";
    let row = sql.query(query, &[]).await?.pop().ok_or(ReplicaError::ProgressMoved)?;
    let position = row.get::<_, bool>(1).then(|| LogPosition(from_bigint(row.get(2))));
    Ok(Progress {
        log_id: row.get(0),
        position,
        streams: serde_json::from_str(row.get(3)).unwrap_or_default(),
    })
}

/// Starts a transaction that blocks a promotion, but not replication. Returns whether the server has
/// not been promoted.
pub(crate) async fn begin_before_promotion(sql: &mut Sql) -> Result<bool, Failure> {
    let lock =
        format!("BEGIN; SELECT true FROM untorn.progress WHERE format = {FORMAT} FOR KEY SHARE");
    Ok(sql.text(&lock).await?.is_some())
}

/// Lets the application connect and write, and its jobs run, in the open transaction. Returns warnings.
async fn open_for_writes(sql: &mut Sql) -> Result<Vec<String>, Failure> {
    if let Some(switch) = guard::switch_sql(sql, false).await? {
        sql.text(&switch).await?;
    }
    let mut warnings = Vec::from_iter(jobs::resume(sql).await?);
    warnings.extend(lock_out::lift(sql, true).await?);
    Ok(warnings)
}

/// Removes what only a replica needs, in the open transaction. Returns warnings about what is left.
async fn hand_over(sql: &mut Sql, request: PromoteRequest) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    if !request.is_switchover {
        warnings = open_for_writes(sql).await?;
    }
    warnings.extend(undo_lock_out(sql).await?);
    // A switchover updates the missing transactions once the application can write again.
    if !(request.is_switchover && request.action() == PromoteAction::WithoutLoss) {
        warnings.extend(dump_roles::update(sql).await?);
    }
    warnings.extend(row_index::drop_all(sql).await?);
    Ok(warnings)
}

async fn store_report(sql: &mut Sql, report: &Report) -> Result<(), Failure> {
    sql.text("DELETE FROM untorn.promotion; DELETE FROM untorn.missing_sources").await?;
    for source in &report.sources {
        let insert =
            "INSERT INTO untorn.missing_sources VALUES ($1, NULLIF($2::text, '0/0')::pg_lsn, $3)";
        let through = lsn(source.complete_through);
        sql.query(insert, &[&source.name, &through, &source.is_read_to_end]).await?;
    }
    let insert = "INSERT INTO untorn.promotion VALUES ($1::text::timestamptz, $2)";
    sql.query(insert, &[&report.promoted_at, &report.encode_to_vec()]).await.map(drop)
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
            options: shared.options,
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            large_transactions: Arc::clone(&shared.large_transactions),
            catalogs: Arc::clone(catalogs),
            connection: Arc::clone(connection),
        }
    }

    /// Returns a session for each server, of which there is at least one, and their common progress.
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

    /// Returns the servers' position, if everything after it is still staged here.
    async fn listed_after(
        &self,
        first: &mut Session<'_>,
        progress: &Progress,
    ) -> Result<Option<LogPosition>, Problem> {
        let binding = first.check(self.staging.binding().await)?;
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
        self.follower.iter().for_each(|follower| follower.sequences_changed.notify_one());
        Ok(())
    }

    fn waive_access(&self, duration: Duration) {
        self.follower.iter().for_each(|follower| follower.waive_access(duration));
    }

    async fn promotion(&self) -> Result<Option<Report>, Problem> {
        let Some(first) = self.servers.targets().next() else { return Ok(None) };
        Session::open(first).await?.stored_report().await
    }

    async fn finish(&self, report: &mut Report) -> Result<(), Problem> {
        for (index, target) in self.servers.targets().enumerate() {
            let mut session = Session::open(target).await?;
            // An interrupted switchover has left it closed.
            session.text("BEGIN").await?;
            let warnings = open_for_writes(&mut session.sql).await;
            report.warnings.extend(session.check(warnings)?);
            session.text("COMMIT").await?;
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

    async fn update_gaps(&self) {
        let Some(follower) = &self.follower else { return };
        for server in &follower.servers {
            if let Err(failure) = follower.update_gaps(server, &*self.staging).await {
                // `untorn promote --check` reports a lasting cause.
                tracing::debug!(cause = failure.message, "could not look for gaps");
            }
        }
    }

    fn known_gaps(&self) -> Option<Arc<[Gap]>> {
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
        let mut server = self.connection.lock().await;
        let (mut sessions, progress) = self.lock_servers().await?;
        let first = &mut sessions[0];
        let earlier = first.stored_report().await?;
        let Received { transactions, sources, last_copy, mut report } = received.await?;
        report.log_id.clone_from(&progress.log_id);
        let listed_after = self.listed_after(first, &progress).await?;
        match (earlier, listed_after) {
            (None, _) => {}
            (Some(earlier), Some(_)) if action == PromoteAction::UpdateMissing => {
                (report.promoted_at, report.sequences) = (earlier.promoted_at, earlier.sequences);
            }
            (Some(_), None) if action == PromoteAction::UpdateMissing => {
                return Err(UNLISTED.into());
            }
            (Some(earlier), _) => return Ok(earlier),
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
            for source in &mut report.sources {
                let applied = progress.streams.get(&source.name).and_then(|at| parse_lsn(at));
                (source.complete_through, source.is_read_to_end) = (applied.unwrap_or(0), false);
            }
        }
        let refreshes_views = self.follower.is_some() && self.options.refreshes_views;
        if action != PromoteAction::UpdateMissing
            && !prepare(
                &mut sessions,
                request,
                refreshes_views,
                self.servers.distribution().is_some(),
                &self.sequence_readings,
                &mut report,
            )
            .await?
        {
            return Ok(report);
        }
        let first = &mut sessions[0];
        first.text(include_str!("tables.sql")).await?;
        if let Some(missing) = &missing {
            let stored = missing.store(&mut first.sql).await;
            first.check(stored)?;
        }
        let has_unknown_table = first.text(MISSES_UNKNOWN_TABLE).await?.is_some();
        let hidden = dump_roles::hide_values(&mut first.sql, has_unknown_table).await;
        first.check(hidden)?;
        for session in &mut sessions {
            let warnings = hand_over(&mut session.sql, request).await;
            report.warnings.extend(session.check(warnings)?);
        }
        let first = &mut sessions[0];
        let stored = store_report(&mut first.sql, &report).await;
        first.check(stored)?;
        // The next announcement finds out whether the commits took effect.
        *server = ServerState::default();
        self.large_transactions.clear();
        let fence = format!(
            "UPDATE untorn.progress SET format = {PROMOTED_FORMAT}, epoch = {}; COMMIT",
            i64::MAX
        );
        for session in sessions.iter_mut().rev() {
            session.text(&fence).await?;
        }
        // Its transaction would delay the slot of the way back.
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

/// Completes the report. If the promotion goes ahead, moves the sequences and returns true.
async fn prepare(
    sessions: &mut [Session<'_>],
    request: PromoteRequest,
    refreshes_views: bool,
    may_interleave: bool,
    readings: &Readings,
    report: &mut Report,
) -> Result<bool, Problem> {
    let action = request.action();
    let is_shard = sessions.len() > 1;
    let is_urgent = request.is_switchover && action != PromoteAction::Check;
    if let [session] = sessions
        && is_urgent
        && report.is_lossless()
    {
        let is_set = sequences::set_exactly(&mut session.sql).await;
        if session.check(is_set)? {
            report.promoted_at = session.text("SELECT pg_catalog.now()").await?.unwrap_or_default();
            return Ok(true);
        }
    }
    let mut plans = Vec::new();
    for session in &mut *sessions {
        if !is_urgent {
            let warnings = session.sql.query(WARNINGS, &[&CREATED_COMMENT, &refreshes_views]).await;
            report
                .warnings
                .extend(session.check(warnings)?.iter().map(|row| row.get::<_, String>(0)));
        }
        let promotion = Promotion { report, margin: request.sequence_margin, is_shard, is_urgent };
        let plan = sequences::plan(&mut session.sql, session.target, readings, promotion).await;
        plans.push(session.check(plan)?);
    }
    if may_interleave {
        let note = sequences::interleave(&mut plans);
        if !is_urgent {
            report.warnings.extend(note);
        }
    }
    let mut all = Vec::from_iter(plans.iter().flatten());
    all.sort_by_key(|planned| (&planned.sequence.name, planned.sequence.value));
    let collides = |at: &usize| {
        all[at + 1..].iter().take(plans.len()).any(|other| all[*at].collides_with(other))
    };
    let shared =
        BTreeSet::from_iter((0..all.len()).filter(collides).map(|at| &*all[at].sequence.name));
    if !shared.is_empty() {
        let message = format!(
            "these sequences would return the same values on several servers: {}; give each server \
             its own MINVALUE and MAXVALUE, or its own remainder of INCREMENT",
            Vec::from_iter(shared).join(", ")
        );
        if action != PromoteAction::AcceptLoss {
            return Err(message.into());
        }
        report.warnings.push(message);
    }
    report.sequences = all.iter().map(|planned| planned.sequence.clone()).collect();
    report.sequences.dedup();
    report.warnings.dedup();
    if action == PromoteAction::Check
        || action == PromoteAction::WithoutLoss && !report.is_lossless()
    {
        return Ok(false);
    }
    for (session, plan) in sessions.iter_mut().zip(plans) {
        let moved = sequences::set(&mut session.sql, &plan).await;
        session.check(moved)?;
        report.promoted_at = session.text("SELECT pg_catalog.now()").await?.unwrap_or_default();
    }
    Ok(true)
}
