//! The read-only sessions of one server, and the queue of their lookups.
//!
//! Each session is a task. One is started whenever a lookup would have to wait, and ends after an
//! idle time. A lookup is a transaction of its own, which waits for no lock, so it delays a
//! migration by at most its few reads.

use super::lookup::{Lookup, TableIndexes};
use crate::limits::{INDEXES_READ_EVERY, PREFETCH_IDLE_MAX, PREFETCH_PAUSE, PREFETCH_STATEMENTS};
use crate::sessions::allowance::Allowance;
use crate::sessions::statement_cache::StatementCache;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::{OnceCell, Semaphore};
use tokio_postgres::Statement;
use tracing::debug;
use untorn_core::record::TableId;
use untorn_pg_client::{Failure, Sql, Target};

pub(super) const APPLICATION_NAME: &str = "untorn prefetch";

/// Only plain index scans descend to a page without reading any others.
const SETTINGS: [(&str, &str); 10] = [
    ("application_name", APPLICATION_NAME),
    ("default_transaction_read_only", "on"),
    ("lock_timeout", "1ms"),
    ("statement_timeout", "2s"),
    ("row_security", "off"),
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("max_parallel_workers_per_gather", "0"),
    ("jit", "off"),
];

pub(super) struct Pool {
    target: Target,
    /// `replica.prefetch_sessions`.
    sessions_max: usize,
    state: Mutex<State>,
    /// Has a permit for each lookup that was queued.
    queued: Semaphore,
}

#[derive(Default)]
struct State {
    /// The lookups, each with the token of its slice.
    queue: VecDeque<(Lookup, Weak<()>)>,
    sessions: usize,
    /// The sessions that are running a lookup.
    busy: usize,
    /// How many sessions there may be.
    limit: usize,
    /// When `limit` is determined again.
    limit_expires_at: Option<Instant>,
    cached_pages: u64,
    tables: HashMap<TableId, KnownTable>,
}

/// What the sessions know about a table.
struct KnownTable {
    /// The first session that needs the indexes reads them. `None` stands for a table whose lookups
    /// have failed, and are skipped.
    indexes: Option<Arc<OnceCell<TableIndexes>>>,
    expires_at: Instant,
}

impl Pool {
    pub(super) fn new(target: &Target, sessions_max: usize) -> Arc<Self> {
        let target = target.optional();
        Arc::new(Self { target, sessions_max, state: Mutex::default(), queued: Semaphore::new(0) })
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.sessions_max > 0
    }

    pub(super) fn cached_pages(&self) -> u64 {
        self.state.lock().cached_pages
    }

    pub(super) async fn connect(&self) -> Result<Sql, Failure> {
        self.target.sql_with(&SETTINGS).await
    }

    /// Ends the sessions.
    pub(super) fn close(&self) {
        self.queued.close();
    }

    /// Fits the pool to the server's free connections, unless that was done recently.
    pub(super) async fn update_limit(&self, sql: &Sql) -> Result<(), Failure> {
        if self.state.lock().limit_expires_at.is_some_and(|time| Instant::now() < time) {
            return Ok(());
        }
        let allowance = Allowance::read(sql).await?;
        let mut state = self.state.lock();
        state.limit = allowance.with_own(state.sessions).min(self.sessions_max);
        state.limit_expires_at = Some(Instant::now() + PREFETCH_PAUSE);
        state.cached_pages = allowance.cached_pages;
        Ok(())
    }

    /// Queues lookups, which are skipped once `wanted` has been dropped.
    pub(super) fn queue(self: &Arc<Self>, lookups: Vec<Lookup>, wanted: &Arc<()>) {
        if lookups.is_empty() {
            return;
        }
        let mut state = self.state.lock();

        // Without sessions, nobody else would remove the outdated lookups.
        state.queue.retain(|(_, wanted)| wanted.strong_count() > 0);
        state.queue.extend(lookups.into_iter().map(|lookup| (lookup, Arc::downgrade(wanted))));
        self.queued.add_permits(state.queue.len().saturating_sub(self.queued.available_permits()));
        while state.sessions < state.limit.min(state.busy + state.queue.len()) {
            state.sessions += 1;
            tokio::spawn(Arc::clone(self).run_session());
        }
    }

    async fn run_session(self: Arc<Self>) {
        let result = self.serve().await;
        let mut state = self.state.lock();
        state.sessions -= 1;
        if let Err(failure) = result {
            debug!(cause = failure.message, "a session that prefetches pages has failed");
            // The server may be full, so the session is replaced only after a pause.
            state.limit = state.limit.min(state.sessions);
            state.limit_expires_at = Some(Instant::now() + PREFETCH_PAUSE);
        }
    }

    /// Runs lookups in a new session, until that is idle or lost.
    async fn serve(&self) -> Result<(), Failure> {
        let mut sql = self.connect().await?;
        let mut statements = StatementCache::new(PREFETCH_STATEMENTS);
        while let Ok(Ok(permit)) =
            tokio::time::timeout(PREFETCH_IDLE_MAX, self.queued.acquire()).await
        {
            permit.forget();
            while let Some((lookup, indexes)) = self.take_lookup() {
                let result = run(&mut sql, &mut statements, &lookup, &indexes).await;
                let mut state = self.state.lock();
                state.busy -= 1;
                let Err(failure) = result else { continue };
                if !sql.is_alive() {
                    return Err(failure);
                }

                // The table may be locked, or be changing.
                let table = &lookup.info().schema;
                debug!(table = table.name, cause = failure.message, "could not prefetch pages");
                let expires_at = Instant::now() + PREFETCH_PAUSE / 10;
                state.tables.insert(table.table, KnownTable { indexes: None, expires_at });
                statements.retain(|_| false);
            }
        }
        Ok(())
    }

    /// Takes the next lookup that is still useful, and counts the caller as busy.
    fn take_lookup(&self) -> Option<(Lookup, Arc<OnceCell<TableIndexes>>)> {
        let state = &mut *self.state.lock();
        let now = Instant::now();
        while let Some((lookup, wanted)) = state.queue.pop_front() {
            let unknown = || KnownTable {
                indexes: Some(Arc::default()),
                expires_at: now + INDEXES_READ_EVERY,
            };
            let table = state.tables.entry(lookup.info().schema.table).or_insert_with(unknown);
            if table.expires_at <= now {
                *table = unknown();
            }
            if wanted.strong_count() > 0
                && let Some(indexes) = &table.indexes
            {
                state.busy += 1;
                return Some((lookup, Arc::clone(indexes)));
            }
        }
        None
    }
}

async fn run(
    sql: &mut Sql,
    statements: &mut StatementCache<Statement>,
    lookup: &Lookup,
    indexes: &OnceCell<TableIndexes>,
) -> Result<(), Failure> {
    let indexes = indexes.get_or_try_init(|| TableIndexes::read(sql, lookup.info())).await?;
    let Some((text, parameters)) = lookup.statement(indexes) else { return Ok(()) };
    let statement = match statements.get(&text) {
        Some(statement) => statement.clone(),
        None => {
            let statement = sql.prepare(&text).await?;
            statements.insert(&text, statement.clone());
            statement
        }
    };
    sql.execute(&statement, &parameters).await.map(drop)
}
