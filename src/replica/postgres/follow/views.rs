//! Refreshes the materialized views that a source has refreshed, in a session of its own.
//!
//! No stream carries their rows, so they are computed from the replica's tables. Rows and
//! migrations continue meanwhile, and cancel a refresh that blocks them.
//!
//! A view's *version* at a source is the XID that last wrote its `pg_class` row, which every
//! refresh does. `untorn.refreshed_views` records the versions for which the replica's view was
//! last refreshed. A *round* refreshes all views whose versions differ.

use super::FollowedServer;
use super::Follower;
use crate::comparisons::backfills::load_backfills;
use crate::limits::VIEW_RETRY_AFTER;
use crate::locks::{DETECT_DEADLOCKS_FIRST, LockWait};
use crate::sessions::citus;
use crate::sessions::take_over::FORMAT;
use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::Notify;
use tokio_postgres::error::SqlState;
use tracing::{debug, info, warn};
use untorn_pg_client::limits::BRIEF_LOCK_TIMEOUT_MS;
use untorn_pg_client::login::Session;
use untorn_pg_client::source_settings::Work;
use untorn_pg_client::{Failure, Sql, citus_version, quote};
use untorn_schema::unreadable::{self, IS_REFRESH};
use untorn_schema::{Catalog, ViewVersions, Watch};

/// Records the version $2 of view $1, and forgets the views that no longer exist.
const RECORD: &str = "
    WITH dropped AS (
        DELETE FROM untorn.refreshed_views
        WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = relation))
    INSERT INTO untorn.refreshed_views VALUES ($1, $2)
    ON CONFLICT (relation) DO UPDATE SET version = excluded.version";

/// Finds a user's table that the open transaction has written to. A function in a view's query may
/// write rows, which must not be committed, because the source has already sent them.
const WRITTEN_TABLE: &str = "
    SELECT c.oid::regclass FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class c ON c.oid = relation
    WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'RowExclusiveLock' AND c.oid >= 16384
        AND relkind IN ('r', 'p', 'f') AND relpersistence <> 't'";

/// Returns a row if the ledger has the index $2 of the view $1. Both names are quoted.
const IS_FOLLOWED: &str = "
    SELECT FROM untorn.schema_ledger, pg_catalog.jsonb_array_elements(entries::jsonb) AS entry
    WHERE digest = pg_catalog.sha256(pg_catalog.convert_to($1, 'UTF8'))
        AND entry -> 0 ->> 'name' = $2";

/// Maps each view's quoted name to its versions, one for each source at which it is populated.
type Wanted = BTreeMap<String, Vec<i64>>;

/// Why the views are refreshed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Occasion {
    /// The replica is following its sources.
    Replication,
    /// The replica has been promoted, and its views have been refreshed until then.
    Promotion,
    /// The replica has been promoted, and untorn does not refresh its views. Only unpopulated views
    /// are filled.
    FirstUse,
}

/// The state of the refreshes on one of the replica's servers.
#[derive(Default)]
pub(super) struct Views {
    state: Mutex<State>,
    /// Held during a round.
    turn: tokio::sync::Mutex<()>,
    canceled: Notify,
}

#[derive(Default)]
struct State {
    /// The versions of each source's views, by the source's name.
    sources: BTreeMap<String, Arc<ViewVersions>>,
    /// The versions and the replica's schema with which the last complete round began. While they
    /// are unchanged, no round is needed.
    done: Option<(Wanted, Arc<Catalog>)>,
    failures: BTreeMap<String, FailedRefresh>,
    /// The backend of the current round.
    process: Option<i32>,
}

#[derive(Clone)]
struct FailedRefresh {
    version: Vec<i64>,
    at: Instant,
    message: String,
}

/// A materialized view that needs a refresh.
struct View {
    oid: u32,
    name: String,
    version: Vec<i64>,
    is_populated: bool,
    /// Whether the view is populated and has a unique index, as a concurrent refresh requires.
    has_key: bool,
}

impl Views {
    /// Records the versions from a source's last reading.
    pub(super) fn observe(&self, watch: &Watch) {
        if let Some(versions) = watch.views() {
            self.state.lock().sources.insert(watch.target.name().to_owned(), versions);
        }
    }

    /// Cancels the current refresh if `work` waits for one of its locks.
    pub(super) fn give_way_to(&self, work: &LockWait) {
        if self.state.lock().process.is_some_and(|process| work.waits_for(process)) {
            self.canceled.notify_waiters();
        }
    }

    /// Describes the views whose last refresh has failed.
    pub(super) fn failures(&self) -> Vec<String> {
        let describe = |(name, failed): (&String, &FailedRefresh)| {
            format!("materialized view {name} could not be refreshed: {}", failed.message)
        };
        self.state.lock().failures.iter().map(describe).collect()
    }
}

impl Follower {
    /// Returns the views that are populated at a source, or `None` until every source has been
    /// read.
    fn wanted_views(&self) -> Option<Wanted> {
        let state = self.first().views.state.lock();
        let mut wanted = Wanted::new();
        for (name, version) in state.sources.values().flat_map(|views| views.iter()) {
            wanted.entry(name.clone()).or_default().push(*version);
        }
        (state.sources.len() == self.source_targets.len()).then_some(wanted)
    }

    pub(crate) fn cancel_refresh(&self) {
        for server in &self.servers {
            server.views.canceled.notify_waiters();
        }
    }

    /// Refreshes the outdated views on all servers, once `caught_up` has completed. See
    /// [`untorn_api::promotion::Promotable::refresh_views`].
    pub(crate) async fn follow_views(&self, caught_up: impl Future<Output = ()>) {
        let Some(wanted) = self.wanted_views() else { return };
        let caught_up = caught_up.shared();
        join_all(
            self.servers
                .iter()
                .map(|server| server.follow_views(wanted.clone(), caught_up.clone())),
        )
        .await;
    }

    /// Brings the views of a promoted replica up to date. Returns warnings.
    pub(crate) async fn finish_views(
        &self,
        server: &FollowedServer,
        occasion: Occasion,
    ) -> Vec<String> {
        let wanted = self.wanted_views();
        if wanted.as_ref().is_some_and(Wanted::is_empty) {
            return Vec::new();
        }
        match server.refresh_round(wanted.as_ref(), occasion).await {
            Ok(()) => Vec::new(),
            Err(failure) => vec![format!(
                "not all materialized views were refreshed ({}); run this command again",
                failure.message
            )],
        }
    }
}

impl FollowedServer {
    /// Runs a round on this server, unless nothing has changed and no retry is due.
    async fn follow_views(&self, wanted: Wanted, caught_up: impl Future<Output = ()>) {
        let replica = Arc::clone(self.describer().catalog());
        {
            let mut state = self.views.state.lock();
            state.failures.retain(|name, _| wanted.contains_key(name));
            let is_done = state
                .done
                .as_ref()
                .is_some_and(|(done, catalog)| *done == wanted && Arc::ptr_eq(catalog, &replica));
            let is_retry_due =
                state.failures.values().any(|failed| failed.at.elapsed() >= VIEW_RETRY_AFTER);
            if wanted.is_empty() || is_done && !is_retry_due {
                return;
            }
        }

        // Wait for the rows from which the sources have computed their views.
        caught_up.await;
        let result = tokio::select! {
            result = self.refresh_round(Some(&wanted), Occasion::Replication) => result,
            () = self.views.canceled.notified() => Err(Failure::connection("it was canceled")),
        };
        match result {
            Ok(()) => self.views.state.lock().done = Some((wanted, replica)),
            Err(failure) => {
                debug!(cause = failure.message, "the refresh of a view will be repeated")
            }
        }
    }

    /// Refreshes the outdated views in a new session, and records the failures. If `wanted` is
    /// `None`, the sources' versions are unknown, and only unpopulated views are refreshed.
    async fn refresh_round(
        &self,
        wanted: Option<&Wanted>,
        occasion: Occasion,
    ) -> Result<(), Failure> {
        let _turn = self.views.turn.lock().await;
        let lock_timeout = BRIEF_LOCK_TIMEOUT_MS.to_string();
        let mut sql = self.target.sql_with(&[("lock_timeout", &lock_timeout)]).await?;
        self.views.state.lock().process = Some(sql.backend_pid());

        // Stop following the sources once the server has been promoted.
        let is_replica = format!("SELECT true FROM untorn.progress WHERE format = {FORMAT}");
        if occasion == Occasion::Replication && sql.text(&is_replica).await?.is_none() {
            return Ok(());
        }

        sql.text(&format!("SET {IS_REFRESH} = on; {DETECT_DEADLOCKS_FIRST}")).await?;
        let mut pending = outdated_views(&mut sql, wanted, occasion).await?;

        // A view that has just failed is left alone until its source refreshes it again, or the
        // retry is due.
        let mut failures = self.views.state.lock().failures.clone();
        failures.retain(|name, failed| {
            let is_unchanged =
                pending.iter().any(|view| view.name == *name && view.version == failed.version);
            is_unchanged
                && occasion == Occasion::Replication
                && failed.at.elapsed() < VIEW_RETRY_AFTER
        });
        pending.retain(|view| !failures.contains_key(&view.name));

        let has_backfills =
            occasion == Occasion::Replication && !load_backfills(&sql).await?.is_empty();
        let mut result = Ok(());
        for (view, failure) in refresh_all(&mut sql, pending).await? {
            // The view's rows are outdated, and the replica cannot compute newer ones.
            let is_unreadable = failure.code == unreadable::CODE;
            if is_unreadable && view.is_populated {
                sql.text(&format!("REFRESH MATERIALIZED VIEW {} WITH NO DATA", view.name)).await?;
            }
            // These errors are temporary. They fail the round, so that it is repeated, but are not
            // reported for the view.
            if failure.is_lock_conflict()
                || failure.is_undefined_table()
                || is_unreadable && has_backfills
            {
                result = Err(failure);
                continue;
            }
            warn!(
                parent: None,
                view = view.name,
                cause = failure.message,
                "could not refresh a materialized view"
            );
            failures.insert(
                view.name,
                FailedRefresh {
                    version: view.version,
                    at: Instant::now(),
                    message: failure.message,
                },
            );
        }
        self.views.state.lock().failures = failures;
        result
    }
}

/// Returns the views that need a refresh. They are in the order in which the sources have refreshed
/// them, because one may read another.
async fn outdated_views(
    sql: &mut Sql,
    wanted: Option<&Wanted>,
    occasion: Occasion,
) -> Result<Vec<View>, Failure> {
    let names = wanted.map(|wanted| Vec::from_iter(wanted.keys()));
    let mut views = Vec::new();
    for row in sql.query(include_str!("views.sql"), &[&names]).await? {
        let name: String = row.try_get("name")?;
        let known: Option<Vec<i64>> = row.try_get("version")?;
        let version = wanted.and_then(|wanted| wanted.get(&name));
        let is_stale =
            occasion != Occasion::FirstUse && version.is_some() && version != known.as_ref();
        let is_populated: bool = row.try_get("is_populated")?;
        if is_stale || !is_populated {
            let version = version.cloned().unwrap_or_default();
            views.push(View {
                oid: row.try_get("oid")?,
                name,
                version,
                is_populated,
                has_key: row.try_get("has_key")?,
            });
        }
    }
    views.sort_by(|one, other| one.version.cmp(&other.version));
    Ok(views)
}

/// Refreshes these views, and returns those that have failed. A view fails while it reads one that
/// is not populated yet, so failures are retried for as long as any other view succeeds.
async fn refresh_all(
    sql: &mut Sql,
    mut pending: Vec<View>,
) -> Result<Vec<(View, Failure)>, Failure> {
    loop {
        let count = pending.len();
        let mut failed = Vec::new();
        for view in pending {
            if let Err(failure) = refresh(sql, &view).await {
                sql.text("ROLLBACK").await?;
                failed.push((view, failure));
            }
        }
        if failed.is_empty() || failed.len() == count {
            return Ok(failed);
        }
        pending = failed.into_iter().map(|(view, _)| view).collect();
    }
}

/// Drops a source's unique index that has made a refresh fail, and returns any other failure.
///
/// Values may be unique at each source, and not at the replica. The next migration cannot create
/// the index again, and so gives it its weak form (rule "weak forms").
async fn drop_violated_index(sql: &mut Sql, view: &str, failure: Failure) -> Result<(), Failure> {
    let index = quote(&failure.origin.constraint);
    if failure.code != SqlState::UNIQUE_VIOLATION.code()
        || sql.query(IS_FOLLOWED, &[&view, &index]).await?.is_empty()
    {
        return Err(failure);
    }
    sql.text(&format!("DROP INDEX {}.{index}", quote(&failure.origin.schema))).await.map(drop)
}

/// Refreshes a view and records its version, in one transaction. The caller rolls back after an
/// error.
async fn refresh(
    sql: &mut Sql,
    View { oid, name, version, has_key, .. }: &View,
) -> Result<(), Failure> {
    sql.text("BEGIN").await?;
    if citus_version(sql).await?.is_some() {
        // Citus has no snapshot across its nodes, so the view could store half a transaction.
        citus::block_commits_in_transaction(sql).await?;
        sql.text(unreadable::REQUIRE_READABLE).await?;
    }
    let switch = sql.source_switch(name, Work::Refresh);
    // A concurrent refresh blocks no reader, but cannot compare the values of every type.
    let concurrently = switch.around(&format!("REFRESH MATERIALIZED VIEW CONCURRENTLY {name}"));
    if !has_key || sql.attempt(&concurrently).await?.is_err() {
        let refresh = switch.around(&format!("REFRESH MATERIALIZED VIEW {name}"));
        while let Err(failure) = sql.attempt(&refresh).await? {
            drop_violated_index(sql, name, failure).await?;
        }
    }
    if let Some(table) = sql.text(WRITTEN_TABLE).await? {
        return Err(Failure::connection(format!("its query writes to table {table}")));
    }
    sql.query(RECORD, &[oid, version]).await?;
    sql.text("COMMIT").await?;
    info!(parent: None, view = name, "refreshed a materialized view");
    Ok(())
}
