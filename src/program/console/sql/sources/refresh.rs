//! Decides when the sources' catalogs are read again, and whether a statement waits for that.
//!
//! There is no timer: statements trigger reads by calling `Sources::current`. Catalogs older than
//! `SQL_CATALOG_REFRESH` are still used while they are read again in the background. A statement
//! waits if they are older than `SQL_CATALOG_AGE_MAX`, or do not meet its `Need`. After a failed
//! read, no statement waits, so an unreachable source does not stall every query.
//!
//! Once a statement has needed the catalogs, they are also read whenever the applier's poll finds a
//! change. So they are as current as the replica's own tables, also when a source fails afterwards.

use super::{SourceCatalog, read};
use crate::daemon::wrong_state;
use crate::engine::Context;
use crate::error::Result;
use crate::limits::{SQL_CATALOG_AGE_MAX, SQL_CATALOG_REFRESH, SQL_CATALOG_TIMEOUT};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use untorn_control::config::PostgresTabletConfig;
use untorn_core::record::{HybridTime, TableId};

/// The cache of the sources' catalogs, which all sessions share.
#[derive(Default)]
pub struct Sources {
    servers: Vec<PostgresTabletConfig>,
    state: Mutex<State>,
    /// Held while the catalogs are being read, so that only one read runs at a time.
    reading: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    catalog: Arc<SourceCatalog>,
    /// When the last finished attempt began.
    read_at: Option<Instant>,
    /// The replica's tables when the last successful attempt began.
    tables: BTreeSet<TableId>,
    /// Why the last attempt failed, or `None` if it succeeded.
    failure: Option<String>,
    /// The task that reads the catalogs after each change. It ends with the leader.
    follower: Option<JoinHandle<()>>,
}

/// How current a statement needs the catalogs.
#[derive(Clone, Copy)]
pub enum Need<'a> {
    /// The catalogs must have been read after these tables appeared on the replica.
    Tables(&'a [TableId]),
    /// Like `Tables`, for all replicated tables. The statement reads a parent, and any new table
    /// may be one of its children.
    AllTables,
    /// The catalogs must not be due for a refresh, because the statement has failed to compile with
    /// the cached ones.
    Latest,
}

impl Sources {
    pub fn new(servers: Vec<PostgresTabletConfig>) -> Self {
        let unread = servers.iter().map(|server| (server.name.clone(), None)).collect();
        let catalog = SourceCatalog { by_server: unread, ..SourceCatalog::default() };
        let state = State { catalog: Arc::new(catalog), ..State::default() };
        Self { servers, state: state.into(), reading: Default::default() }
    }

    /// Returns the cached catalogs, however old they are.
    pub fn known(&self) -> Arc<SourceCatalog> {
        self.state.lock().catalog.clone()
    }

    /// Returns catalogs that are as current as `need` asks, unless a source cannot be read. The
    /// result is the same `Arc` for as long as nothing has changed.
    pub async fn current(
        self: &Arc<Self>,
        context: &Arc<dyn Context>,
        need: Need<'_>,
    ) -> Result<Arc<SourceCatalog>> {
        if self.servers.is_empty() {
            return Ok(self.known());
        }

        let all = if matches!(need, Need::AllTables) { table_ids(&**context) } else { Vec::new() };
        let tables = if let Need::Tables(tables) = need { tables } else { &all };
        let lacks_tables = |state: &State| tables.iter().any(|id| !state.tables.contains(id));
        let (is_due, waits) = {
            let state = self.state.lock();
            let is_older = |age| state.read_at.is_none_or(|at| at.elapsed() > age);
            let is_due = is_older(SQL_CATALOG_REFRESH);
            let is_unfit = is_older(SQL_CATALOG_AGE_MAX)
                || lacks_tables(&state)
                || (is_due && matches!(need, Need::Latest));
            (is_due, is_unfit && state.failure.is_none())
        };

        // `try_lock` only tests whether a read is running. If two statements both start a task, the
        // second task finds the work done.
        if waits || (is_due && self.reading.try_lock().is_ok()) {
            // The read has its own task, so that a canceled statement does not abandon it.
            let task = tokio::spawn(self.clone().refresh(context.clone(), Instant::now()));
            if waits {
                task.await.ok();
            }
        }

        let state = self.state.lock();
        match &state.failure {
            // Old catalogs are usually acceptable, but an unknown child's rows would silently be
            // missing from the result.
            Some(failure) if matches!(need, Need::AllTables) && lacks_tables(&state) => {
                Err(wrong_state(format!("the children of a table are not known: {failure}"))
                    .with_hint("Query the children, or use ONLY."))
            }
            _ => Ok(state.catalog.clone()),
        }
    }

    /// Reads all catalogs, unless another task has just done so.
    async fn refresh(self: Arc<Self>, context: Arc<dyn Context>, asked_at: Instant) {
        // The tables are listed before the read, so the catalogs are at least as new as this list.
        let tables = table_ids(&*context);
        let changes = context.database().ok().map(|database| database.catalog_changes());
        let changed_at = changes.as_ref().map_or(HybridTime::MAX, |changes| *changes.borrow());
        drop(context);

        // Another task may finish a read while this one waits for the lock.
        let _reading = self.reading.lock().await;
        {
            let mut state = self.state.lock();
            if let Some(changes) = changes
                && state.follower.as_ref().is_none_or(JoinHandle::is_finished)
            {
                state.follower = Some(tokio::spawn(follow(Arc::downgrade(&self), changes)));
            }
            let is_covered =
                state.failure.is_some() || tables.iter().all(|id| state.tables.contains(id));
            if is_covered && state.read_at.is_some_and(|at| at + SQL_CATALOG_REFRESH > asked_at) {
                return;
            }
        }
        self.read_all(Some(tables), changed_at).await;
    }

    /// Reads all catalogs. A server that fails keeps its last one. The caller must hold `reading`.
    ///
    /// `tables` are the replica's, and `changed_at` is when the applier last found a change.
    async fn read_all(&self, tables: Option<Vec<TableId>>, changed_at: HybridTime) {
        let began = Instant::now();
        let old = self.known();
        let reads =
            self.servers.iter().map(|server| timeout(SQL_CATALOG_TIMEOUT, read::server(server)));
        let mut new = old.by_server.clone();
        let mut failure = None;
        for ((name, server), read) in new.iter_mut().zip(futures::future::join_all(reads).await) {
            match read.unwrap_or_else(|_| Err(read::ReadError::TimedOut)) {
                Ok(read) => *server = Some(Arc::new(read)),
                Err(error) => {
                    failure = Some(format!("could not read the catalog of {name}: {error}"))
                }
            }
        }

        let mut state = self.state.lock();
        match &failure {
            None => {
                if let Some(tables) = tables {
                    state.tables = tables.into_iter().collect();
                }
            }
            // Only the first of consecutive failures is logged.
            Some(failure) if state.failure.is_none() => tracing::warn!("the console {failure}"),
            Some(_) => {}
        }

        // Plans compare this `Arc` by address, so replacing it makes them compile again.
        if new != old.by_server {
            let mut new = SourceCatalog { by_server: new, relatives_since: old.relatives_since };
            if old.unread().is_some() {
                // A first reading also holds for the time since the last change.
                new.relatives_since = changed_at.min(now());
            } else if !new.has_same_relatives(&old) {
                new.relatives_since = now();
                tracing::info!("the console has found changed partitions or inheritance");
            }
            state.catalog = Arc::new(new);
        }
        state.read_at = Some(began);
        state.failure = failure;
    }
}

/// Reads the catalogs after each change.
async fn follow(sources: Weak<Sources>, mut changes: watch::Receiver<HybridTime>) {
    while changes.changed().await.is_ok() {
        let Some(sources) = sources.upgrade() else { return };
        let changed_at = *changes.borrow();
        let _reading = sources.reading.lock().await;
        sources.read_all(None, changed_at).await;
    }
}

fn now() -> HybridTime {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    HybridTime::from_micros(elapsed.as_micros() as u64)
}

fn table_ids(context: &dyn Context) -> Vec<TableId> {
    let tables = context.database().map(|database| database.tables()).unwrap_or_default();
    tables.iter().filter(|table| !table.is_local).map(|table| table.id).collect()
}
