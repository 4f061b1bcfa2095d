//! The session that writes to the server.
//!
//! `ReplicaSession` wraps a connection with its prepared statements and caches of untorn's own
//! tables. This file opens it and controls its transactions. The methods that write rows are in
//! `statements`.
//!
//! The *owner's* session takes the server over. An *early* session writes a large transaction
//! before it is decided, and an *assistant* writes a group of a backlog. A table's *writers* are
//! the streams that have rows in it, as recorded in `untorn.writers`.

use super::advance::Advance;
use super::citus::CitusSession;
use super::joint_commit;
use super::records::Records;
use super::statement_cache::StatementCache;
use super::take_over::{
    ASSISTANT_APPLICATION_NAME, EARLY_APPLICATION_NAME, Leftovers, Owner, ProgressRow, from_bigint,
    settings, take_over, to_bigint,
};
use crate::error::{ReplicaError, tablet_error};
use crate::limits::{AHEAD_LOCK_TIMEOUT_MS, STATEMENTS_MIN, WRITE_LOCK_TIMEOUT_MS};
use crate::statements::pipeline;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, Statement};
use untorn_api::tablet::TabletError;
use untorn_core::problem::Server;
use untorn_core::record::{SourceTabletId, TableId, TableSchema};
use untorn_pg_client::limits::BRIEF_LOCK_TIMEOUT_MS;
use untorn_pg_client::login::Session;
use untorn_pg_client::settings::DDL_LOCK_TIMEOUT;
use untorn_pg_client::{Failure, Sql, Target};

/// How often to check whether triggers or rules have changed.
const TRIGGER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The lock timeout of an early session. It gives up before the owner's session does.
const EARLY_LOCK_TIMEOUT: &str = "500ms";

/// How a session's transaction relates to the groups that it applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TransactionMode {
    /// Each group begins and commits a transaction of its own.
    PerGroup,
    /// The open transaction writes rows before they are decided. It updates the progress row only
    /// when their group begins, and is an ordinary one from then on.
    Early,
    /// The open transaction writes rows of a group before that group's turn (`apply::ahead`).
    Ahead,
    /// One transaction stays open across groups, which end at the savepoint `done`.
    Nested,
}

/// A session that writes to one of the replica's servers.
pub struct ReplicaSession {
    pub(crate) sql: Sql,
    label: Server,
    role: String,
    /// The prefix of the gids of this session's prepared transactions.
    pub(crate) gid_prefix: String,
    statements: StatementCache<Statement>,
    pub(crate) records: Records,
    pub(super) mode: TransactionMode,
    /// Whether the last transaction was rolled back. The next group is then written statement by
    /// statement, so that an error says which one has failed.
    has_rolled_back: bool,
    /// Whether the open transaction has written rows in a pipeline, which assumes the usual case.
    pub(crate) has_pipelined: bool,
    /// Whether copied rows are written with COPY FREEZE, so that older snapshots see them too.
    pub(crate) freezes: bool,
    /// The number of tables that the open transaction has compared with their copies.
    pub(crate) compared_tables: usize,
    /// The tables in which the open transaction has replaced one source's row with another's, each
    /// with its name and such a key.
    pub(crate) lost_rows: BTreeMap<TableId, (String, String)>,
    /// The tables that have received copied rows in this group, and so must not be emptied.
    pub(crate) filled: BTreeSet<TableId>,
    /// The number of savepoints that the early transaction has used.
    pub(crate) savepoints: u32,
    /// `None` unless this is the owner's session on a Citus coordinator.
    citus: Option<CitusSession>,
    /// The tables for which [`Self::may_be_new`] has guessed wrong.
    pub(crate) updated_tables: BTreeSet<TableId>,
    /// The value of [`DDL_LOCK_TIMEOUT`].
    pub(crate) ddl_lock_timeout_ms: u64,
    /// Whether a migration locks all tables in advance, because the expected ones did not suffice.
    pub(crate) locks_all_tables: bool,
}

impl ReplicaSession {
    /// Opens a session as this owner: terminates the backends of previous owners and of this
    /// owner's lost sessions, takes over the progress row, and returns the server's progress. All
    /// earlier commits are durable afterward.
    ///
    /// `durable` selects synchronous commits, and `citus_table_locks` is the key of that name.
    /// `leftovers` is set if the replica has several servers.
    ///
    /// # Errors
    /// The server is unreachable, denies a privilege, belongs to another log, or has seen a higher
    /// epoch.
    pub async fn open(
        target: &Target,
        owner: &Owner,
        durable: bool,
        citus_table_locks: bool,
        leftovers: Option<Leftovers>,
    ) -> Result<(Self, ProgressRow), TabletError> {
        let label = target.label();
        let gid_prefix = joint_commit::gid_prefix(&owner.log_id, target.name());
        let to_error = |failure: Failure| tablet_error(&failure, &label, target.user());
        let mut sql = target.sql().await.map_err(to_error)?;
        let taken =
            take_over(&mut sql, owner, &label, leftovers.map(|left| (left, &gid_prefix[..]))).await;
        let progress = taken.map_err(|error| match error {
            ReplicaError::Tablet(error) => error,
            ReplicaError::Server(refusal) => to_error(refusal.failure),
            ReplicaError::ProgressMoved | ReplicaError::Copy(..) => TabletError::Indeterminate(
                format!("{label}: another owner took the server over first").into(),
            ),
        })?;

        // The takeover has used a synchronous commit and a longer lock timeout.
        let synchronous = if durable { "on" } else { "off" };
        let settings = format!(
            "SET synchronous_commit = {synchronous}; SET lock_timeout = {WRITE_LOCK_TIMEOUT_MS}"
        );
        sql.text(&settings).await.map_err(to_error)?;
        let citus =
            CitusSession::set_up(&mut sql, target, citus_table_locks).await.map_err(to_error)?;
        Ok((Self { citus, ..Self::new(sql, target, gid_prefix) }, progress))
    }

    fn new(sql: Sql, target: &Target, gid_prefix: String) -> Self {
        Self {
            sql,
            label: target.label(),
            role: target.user().to_owned(),
            gid_prefix,
            statements: StatementCache::new(STATEMENTS_MIN),
            records: Records::default(),
            mode: TransactionMode::PerGroup,
            has_rolled_back: false,
            has_pipelined: false,
            freezes: false,
            compared_tables: 0,
            lost_rows: BTreeMap::new(),
            filled: BTreeSet::new(),
            savepoints: 0,
            citus: None,
            updated_tables: BTreeSet::new(),
            ddl_lock_timeout_ms: BRIEF_LOCK_TIMEOUT_MS,
            locks_all_tables: false,
        }
    }

    /// Whether the active triggers or rules have changed since the last check. The server is
    /// queried only periodically.
    pub async fn have_triggers_changed(&mut self) -> Result<bool, Failure> {
        if let Some((checked_at, _)) = self.records.triggers_checked
            && checked_at.elapsed() < TRIGGER_POLL_INTERVAL
        {
            return Ok(false);
        }
        let rows = self.query(include_str!("triggers_hash.sql"), &[]).await?;
        let hash = rows.first().map_or(0, |row| row.get("hash"));
        let before = self.records.triggers_checked.replace((Instant::now(), hash));

        // The first check counts as a change, because tables may have been cached before this
        // session.
        Ok(before.is_none_or(|(_, before)| before != hash))
    }

    /// Opens an early session alongside the owner's, and starts its transaction. Returns `None` if
    /// another owner has taken the server over.
    pub async fn open_early(
        target: &Target,
        owner: &Owner,
        durable: bool,
    ) -> Result<Option<Self>, Failure> {
        let mut sql = target.sql().await?;
        let settings = settings(EARLY_LOCK_TIMEOUT, durable);
        sql.text(&format!("SET application_name = '{EARLY_APPLICATION_NAME}'; {settings}")).await?;
        // An early session never prepares a transaction, so it needs no gid prefix.
        let mut session =
            Self { mode: TransactionMode::Early, ..Self::new(sql, target, String::new()) };
        let is_owned = session.is_owned(owner).await?;
        // Each statement sees what was committed before it.
        session.sql.text("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        Ok(is_owned.then_some(session))
    }

    /// Opens one of the [assistants](super::assistants).
    pub(super) async fn open_assistant(target: &Target, durable: bool) -> Result<Self, Failure> {
        let name = [("application_name", ASSISTANT_APPLICATION_NAME)];
        let mut sql = target.optional().sql_with(&name).await?;
        sql.text(&settings(&WRITE_LOCK_TIMEOUT_MS.to_string(), durable)).await?;
        Ok(Self::new(sql, target, String::new()))
    }

    /// Sets how long DDL waits for a lock. It must be called outside of a transaction.
    pub(crate) async fn set_ddl_lock_timeout(&mut self, milliseconds: u64) -> Result<(), Failure> {
        if self.ddl_lock_timeout_ms != milliseconds {
            self.sql.text(&format!("SET {DDL_LOCK_TIMEOUT} = {milliseconds}")).await?;
            self.ddl_lock_timeout_ms = milliseconds;
        }
        Ok(())
    }

    /// Whether another session is waiting for a lock that this session's transaction holds.
    pub async fn is_blocking_others(&mut self) -> Result<bool, Failure> {
        let waits = "SELECT EXISTS (SELECT FROM pg_catalog.pg_locks WHERE NOT granted
                         AND pg_catalog.pg_backend_pid() = ANY (pg_catalog.pg_blocking_pids(pid))
                     ) AS is_blocking";
        Ok(self.query(waits, &[]).await?.first().is_some_and(|row| row.get("is_blocking")))
    }

    /// The server's label for messages.
    #[must_use]
    pub fn label(&self) -> &Server {
        &self.label
    }

    /// The role that the session logged in as.
    #[must_use]
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Starts a transaction and advances the progress row. Returns `false` if the row has another
    /// position or owner, in which case nothing may be written.
    pub(crate) async fn begin(&mut self, advance: &Advance) -> Result<bool, Failure> {
        // Use a single round trip: on a busy machine, another one costs more than planning this
        // statement again.
        let statements = format!("{}; {} RETURNING true", self.begin_group(), advance.to_sql());
        let has_advanced = self.sql.text(&statements).await?.is_some();
        self.set_up_workers().await?;
        Ok(has_advanced)
    }

    /// Notes that a group begins, and returns the statements that must precede its progress row.
    pub(crate) fn begin_group(&mut self) -> String {
        self.filled.clear();
        match self.mode {
            TransactionMode::Early | TransactionMode::Ahead => {
                // The owner's session may have changed the tables that an early one has cached.
                if self.is_early() {
                    self.clear_caches();
                }
                self.mode = TransactionMode::PerGroup;
                format!("SET LOCAL lock_timeout = {WRITE_LOCK_TIMEOUT_MS}")
            }
            TransactionMode::Nested => String::new(),
            TransactionMode::PerGroup => {
                self.compared_tables = 0;
                self.lost_rows.clear();
                self.has_pipelined = false;
                pipeline::BEGIN.to_owned()
            }
        }
    }

    /// Begins the transaction of a group before its turn.
    pub(crate) async fn begin_ahead(&mut self) -> Result<(), Failure> {
        let begin = self.begin_group();
        self.mode = TransactionMode::Ahead;
        let statements = format!("{begin}; SET LOCAL lock_timeout = {AHEAD_LOCK_TIMEOUT_MS}");
        self.sql.text(&statements).await.map(drop)
    }

    pub(crate) fn is_ahead(&self) -> bool {
        self.mode == TransactionMode::Ahead
    }

    /// Rolls back what has been written ahead, if anything. That has changed nothing that is cached.
    pub(crate) async fn give_way(&mut self) -> Result<(), Failure> {
        if self.is_ahead() {
            self.mode = TransactionMode::PerGroup;
            self.sql.text("ROLLBACK").await?;
        }
        Ok(())
    }

    /// The process ID of the session's backend.
    pub(crate) fn backend(&self) -> i32 {
        self.sql.backend_pid()
    }

    /// Whether a backend is waiting for a lock that this session's transaction holds.
    pub(crate) async fn is_blocking(&mut self, backend: i32) -> Result<bool, Failure> {
        let query =
            "SELECT WHERE pg_catalog.pg_backend_pid() = ANY (pg_catalog.pg_blocking_pids($1))";
        Ok(self.execute(query, &[&backend]).await? > 0)
    }

    /// Whether the open transaction writes rows before they are decided.
    pub(crate) fn is_early(&self) -> bool {
        self.mode == TransactionMode::Early
    }

    /// Whether the open transaction spans several groups.
    pub(crate) fn is_nested(&self) -> bool {
        self.mode == TransactionMode::Nested
    }

    /// Whether the last transaction has committed, and a plain COMMIT ends the next one.
    pub(crate) fn may_pipeline(&self) -> bool {
        matches!(self.mode, TransactionMode::PerGroup | TransactionMode::Ahead)
            && self.citus.is_none()
            && !self.has_rolled_back
    }

    /// See [`CitusSession::on_begin`].
    pub(crate) async fn set_up_workers(&mut self) -> Result<(), Failure> {
        let Some(citus) = &mut self.citus else { return Ok(()) };
        citus.on_begin(&mut self.sql, &WRITE_LOCK_TIMEOUT_MS.to_string()).await
    }

    /// Checks deferred constraints and then commits. A violation is thus a definite failure,
    /// because the server never reaches the COMMIT.
    ///
    /// # Errors
    /// If there is no response to COMMIT, the outcome is unknown.
    pub async fn commit(&mut self) -> Result<(), Failure> {
        self.has_rolled_back = false;
        if let Some(citus) = &mut self.citus {
            return citus.commit(&mut self.sql, self.ddl_lock_timeout_ms).await;
        }
        self.sql.text("SET CONSTRAINTS ALL IMMEDIATE; COMMIT").await.map(|_| ())
    }

    /// Makes all earlier commits durable. Needed when commits are asynchronous.
    pub async fn sync(&mut self) -> Result<(), Failure> {
        // A commit flushes the WAL only if its transaction has written something.
        let statement = "BEGIN; SET LOCAL synchronous_commit = on; \
                         UPDATE untorn.progress SET position = position; COMMIT";
        self.sql.text(statement).await.map(|_| ())
    }

    /// Returns the server's WAL flush and insert positions. Everything committed so far is durable
    /// once the WAL is flushed up to that insert position.
    pub async fn wal_positions(&mut self) -> Result<(u64, u64), Failure> {
        let query =
            "SELECT (pg_catalog.pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::int8 AS flushed,
                    (pg_catalog.pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::int8 AS written";
        let rows = self.query(query, &[]).await?;

        // Without a result, return positions by which nothing counts as durable.
        let Some(row) = rows.first() else { return Ok((0, u64::MAX)) };
        Ok((from_bigint(row.get("flushed")), from_bigint(row.get("written"))))
    }

    /// Rolls back the open transaction, if any.
    ///
    /// # Errors
    /// The session is lost.
    pub async fn roll_back(&mut self) -> Result<(), Failure> {
        self.clear_caches();
        self.has_rolled_back = true;
        self.has_pipelined = false;
        if self.is_ahead() {
            self.mode = TransactionMode::PerGroup;
        }
        let statement = if self.is_nested() { "ROLLBACK TO done" } else { "ROLLBACK" };
        self.sql.text(statement).await?;
        Ok(())
    }

    /// Drops the cached statements, except those of pipelines.
    ///
    /// A prepared statement fails once the types of its columns have changed. A pipeline's
    /// statements specify all their types, so the server can plan them again by itself.
    pub(crate) fn forget_statements(&mut self) {
        self.statements.retain(|sql| sql.starts_with(pipeline::PREFIX));
    }

    /// Makes room for the statements of this many tables.
    pub(crate) fn reserve_statements(&mut self, tables: usize) {
        self.statements.reserve_tables(tables);
    }

    /// Clears the cached contents of untorn's own tables, because a rollback or another session may
    /// have changed them.
    pub fn clear_caches(&mut self) {
        self.records.forget();
    }

    /// Whether a stream is known to write to a table.
    pub async fn is_writer(
        &mut self,
        table: TableId,
        stream: SourceTabletId,
    ) -> Result<bool, Failure> {
        self.load_writers().await?;
        Ok(self.records.writers.as_ref().is_some_and(|writers| writers.contains(&(table, stream))))
    }

    /// Reads `untorn.writers`, unless it is cached.
    async fn load_writers(&mut self) -> Result<(), Failure> {
        if self.records.writers.is_some() {
            return Ok(());
        }
        let rows = self.query("SELECT table_id, stream FROM untorn.writers", &[]).await?;
        let known = rows.iter().filter_map(|row| {
            let table = u32::try_from(row.get::<_, i64>("table_id")).ok()?;
            let stream = u32::try_from(row.get::<_, i64>("stream")).ok()?;
            Some((TableId(table), SourceTabletId(stream)))
        });
        self.records.writers = Some(known.collect());
        Ok(())
    }

    /// Records that a stream writes to a table, in the open transaction.
    pub async fn add_writer(
        &mut self,
        table: TableId,
        stream: SourceTabletId,
    ) -> Result<(), Failure> {
        let insert =
            "INSERT INTO untorn.writers (table_id, stream) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        self.execute(insert, &[&i64::from(table.0), &i64::from(stream.0)]).await?;
        self.records.writers.get_or_insert_default().insert((table, stream));
        Ok(())
    }

    /// Records that a table has no rows of a stream any more, in the open transaction.
    pub async fn remove_writer(
        &mut self,
        table: TableId,
        stream: SourceTabletId,
    ) -> Result<(), Failure> {
        let delete = "DELETE FROM untorn.writers WHERE table_id = $1 AND stream = $2";
        self.execute(delete, &[&i64::from(table.0), &i64::from(stream.0)]).await?;
        if let Some(writers) = &mut self.records.writers {
            writers.remove(&(table, stream));
        }
        Ok(())
    }

    /// Records a table's sharding rule, in the open transaction.
    pub async fn store_shard_rule(
        &mut self,
        schema: &TableSchema,
        rule: &str,
    ) -> Result<(), Failure> {
        let upsert = "INSERT INTO untorn.sharded (table_id, name, rule) VALUES ($1, $2, $3)
                    ON CONFLICT (table_id) DO UPDATE
                    SET name = excluded.name, rule = excluded.rule";
        self.execute(upsert, &[&i64::from(schema.table.0), &schema.name, &rule]).await.map(|_| ())
    }

    /// Returns the recorded sharding rule of a table that has rows on this server, or `None` if it
    /// is not sharded.
    pub async fn shard_rule(&mut self, table: TableId) -> Result<Option<String>, Failure> {
        let rows = self
            .query("SELECT rule FROM untorn.sharded WHERE table_id = $1", &[&i64::from(table.0)])
            .await?;
        Ok(rows.first().map(|row| row.get("rule")))
    }

    /// Whether any stream has written to a table on this server.
    pub async fn has_writers(&mut self, table: TableId) -> Result<bool, Failure> {
        self.load_writers().await?;
        Ok(self.writer_count(table) > 0)
    }

    /// The streams that have written to a table.
    pub async fn all_writers_of(&mut self, table: TableId) -> Result<Vec<SourceTabletId>, Failure> {
        self.load_writers().await?;
        let all = (table, SourceTabletId(0))..=(table, SourceTabletId(u32::MAX));
        let Some(writers) = &self.records.writers else { return Ok(Vec::new()) };
        Ok(writers.range(all).map(|(_, stream)| *stream).collect())
    }

    /// Deletes the bookkeeping for a table whose rows have all been removed, in the open
    /// transaction.
    pub async fn clear_writers_of(&mut self, table: TableId) -> Result<(), Failure> {
        let id = i64::from(table.0);
        self.execute("DELETE FROM untorn.writers WHERE table_id = $1", &[&id]).await?;
        self.execute("DELETE FROM untorn.sharded WHERE table_id = $1", &[&id]).await?;
        self.execute("DELETE FROM untorn.unlogged WHERE table_id = $1", &[&id]).await?;
        let forget_overlaps = "WITH holders AS (DELETE FROM untorn.key_holders WHERE table_id = $1)
            DELETE FROM untorn.key_overlaps WHERE table_id = $1";
        self.execute(forget_overlaps, &[&id]).await?;
        self.lost_rows.remove(&table);

        self.records.are_findings_known = false;
        if let Some(writers) = &mut self.records.writers {
            writers.retain(|(written, _)| *written != table);
        }
        Ok(())
    }

    /// The number of streams that write to a table, according to the cache. This is 0 until a
    /// method such as `has_writers` has loaded the cache.
    #[must_use]
    pub fn writer_count(&self, table: TableId) -> usize {
        let all = (table, SourceTabletId(0))..=(table, SourceTabletId(u32::MAX));
        self.records.writers.as_ref().map_or(0, |writers| writers.range(all).count())
    }

    /// Whether the progress row still belongs to this owner.
    pub async fn is_owned(&mut self, owner: &Owner) -> Result<bool, Failure> {
        let query = "SELECT FROM untorn.progress WHERE log_id = $1 AND epoch = $2";
        Ok(!self.query(query, &[&owner.log_id, &to_bigint(owner.epoch.0)]).await?.is_empty())
    }

    /// Executes a statement, which is prepared on first use.
    pub async fn execute(
        &mut self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, Failure> {
        let statement = self.prepared(sql).await?;
        self.sql.execute(&statement, parameters).await
    }

    /// Runs a query, which is prepared on first use, and returns its rows.
    pub async fn query(
        &mut self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        let statement = self.prepared(sql).await?;
        self.sql.query(&statement, parameters).await
    }

    /// Returns the cached statement with this text, preparing it if necessary.
    pub(crate) async fn prepared(&mut self, sql: &str) -> Result<Statement, Failure> {
        if let Some(statement) = self.statements.get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.sql.prepare(sql).await?;
        self.statements.insert(sql, statement.clone());
        Ok(statement)
    }
}
