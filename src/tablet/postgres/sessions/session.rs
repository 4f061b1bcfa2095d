//! The session that writes to the server.

use super::citus::CitusSession;
use super::method_trial::{Trial, WriteMethod};
use super::release;
use super::take_over::{EARLY, LOCK_TIMEOUT, Leftovers, Owner, ProgressRow, number, settings, take_over, unsigned};
use crate::postgres::{Failure, Sql, Target, literal};
use crate::problem::Server;
use crate::record::{LogPosition, SourceTabletId, TableId, TableSchema};
use crate::tablet::TabletError;
use crate::tablet::postgres::error::{ReplicaError, tablet_error};
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, Statement};

/// How often it is looked whether triggers or rules were added.
const LOOKS_EVERY: Duration = Duration::from_secs(2);
/// How long such a session waits for a lock: less than the second after which the server looks for deadlocks, so that it is
/// never the owner's own that is ended for one.
const EARLY_LOCK_TIMEOUT: &str = "500ms";
pub struct ReplicaSession {
    pub(crate) sql: Sql,
    label: Server,
    role: String,
    /// What the gids of its prepared transactions begin with.
    pub(crate) gids: String,
    statements: HashMap<String, Statement>,
    /// How ways that do not suit all rows fared, by table.
    pub(crate) trials: HashMap<(TableId, WriteMethod), Trial>,
    /// `untorn.writers`, once it was read; forgotten when a transaction is rolled back.
    writers: Option<BTreeSet<(TableId, SourceTabletId)>>,
    /// `untorn.key_overlaps` has not changed since it was read.
    pub(crate) are_overlaps_known: bool,
    /// Its transaction is written early: what it wrote stands before it is said how far that moves the server.
    pub(crate) is_early: bool,
    /// How many savepoints that one has had.
    pub(crate) savepoints: u32,
    /// Tables that are known to stand in `untorn.relations`; forgotten when a transaction is rolled back.
    pub(crate) relations: BTreeSet<TableId>,
    /// When it was looked which triggers and rules fire, and a hash of them.
    acts: Option<(Instant, i64)>,
    citus: Option<CitusSession>,
}

/// Statements kept prepared. Patches have one a set of columns; beyond this all are prepared anew.
const STATEMENTS_KEPT: usize = 256;

impl ReplicaSession {
    /// Opens a session as this owner: ends the backends of owners before it, and of this one's lost sessions, takes the
    /// progress row, and says how far the server is. What was committed before is durable then.
    ///
    /// # Errors
    /// The server cannot be reached, lacks rights, belongs to another log, or has seen a higher epoch.
    pub async fn open(
        target: &Target,
        owner: &Owner,
        durable: bool,
        leftovers: Option<Leftovers>,
    ) -> Result<(Self, ProgressRow), TabletError> {
        let label = target.label();
        let gids = release::gid_prefix(&owner.log_id, target.name());
        let lost = |failure: Failure| tablet_error(&failure, &label, target.user());
        let mut sql = target.sql().await.map_err(lost)?;
        let taken = take_over(&mut sql, owner, &label, leftovers.map(|left| (left, &gids[..]))).await;
        let progress = taken.map_err(|error| match error {
            ReplicaError::Tablet(error) => error,
            ReplicaError::Server(refusal) => lost(refusal.failure),
            ReplicaError::ProgressMoved | ReplicaError::Copy(..) => {
                TabletError::Indeterminate(format!("{label}: another owner was quicker").into())
            }
        })?;
        let synchronous = if durable { "on" } else { "off" };
        let settings = format!("SET synchronous_commit = {synchronous}");
        sql.text(&settings).await.map_err(lost)?;
        let citus = CitusSession::set_up(&mut sql).await.map_err(lost)?;
        Ok((Self { citus, ..Self::new(sql, target, gids) }, progress))
    }

    fn new(sql: Sql, target: &Target, gids: String) -> Self {
        Self {
            sql,
            label: target.label(),
            role: target.user().to_owned(),
            gids,
            statements: HashMap::new(),
            trials: HashMap::new(),
            writers: None,
            are_overlaps_known: false,
            is_early: false,
            savepoints: 0,
            relations: BTreeSet::new(),
            acts: None,
            citus: None,
        }
    }

    /// Whether other triggers or rules fire than when it was looked last, which is done now and then.
    pub async fn have_triggers_changed(&mut self) -> Result<bool, Failure> {
        let acts = "SELECT pg_catalog.hashtextextended(coalesce(pg_catalog.string_agg(acts, ',' ORDER BY acts), ''), 0)
                    FROM (SELECT tgrelid::text || tgenabled::text || tgtype::text FROM pg_catalog.pg_trigger
                          WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal
                          UNION ALL SELECT ev_class::text || ev_enabled::text || ev_type::text FROM pg_catalog.pg_rewrite
                          WHERE ev_type <> '1') AS t (acts)";
        if self.acts.is_some_and(|(looked, _)| looked.elapsed() < LOOKS_EVERY) {
            return Ok(false);
        }
        let now = self.query(acts, &[]).await?.first().map_or(0, |row| row.get(0));
        let before = self.acts.replace((Instant::now(), now));
        Ok(before.is_none_or(|(_, before)| before != now))
    }

    /// Opens a session beside this owner's, in which a transaction has begun that nobody waits for; `None` where another has
    /// taken the server over.
    pub async fn open_beside(target: &Target, owner: &Owner, durable: bool) -> Result<Option<Self>, Failure> {
        let mut sql = target.sql().await?;
        let settings = settings(EARLY_LOCK_TIMEOUT, durable);
        sql.text(&format!("SET application_name = '{EARLY}'; {settings}")).await?;
        // It prepares nothing.
        let mut session = Self { is_early: true, ..Self::new(sql, target, String::new()) };
        let is_owned = session.is_owned(owner).await?;
        // Each statement sees what was committed before it.
        session.sql.text("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        Ok(is_owned.then_some(session))
    }

    /// Whether somebody at the server waits for a lock that this session's transaction holds.
    pub async fn is_waited_for(&mut self) -> Result<bool, Failure> {
        let waits = "SELECT EXISTS (SELECT FROM pg_catalog.pg_locks WHERE NOT granted
                         AND pg_catalog.pg_backend_pid() = ANY (pg_catalog.pg_blocking_pids(pid)))";
        Ok(self.query(waits, &[]).await?.first().is_some_and(|row| row.get(0)))
    }

    /// The server as messages name it.
    #[must_use]
    pub fn label(&self) -> &Server {
        &self.label
    }

    /// Who logs in there.
    #[must_use]
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Begins a transaction that moves the progress row on from where it is known to be; `false` when it is elsewhere or
    /// somebody else's, and nothing may be written. `source_progress` says how far the source servers that move are shown then.
    pub async fn begin(
        &mut self,
        owner: &Owner,
        from: ProgressRow,
        to: LogPosition,
        source_progress: &str,
    ) -> Result<bool, Failure> {
        let begin = if std::mem::take(&mut self.is_early) {
            self.forget_known_tables();
            format!("SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'; ")
        } else {
            "BEGIN; ".to_owned()
        };
        // One message, one answer: on a busy machine each way there and back costs more than planning this anew.
        let moved = format!(
            "{begin}UPDATE untorn.progress SET position = {}, started = true, streams = streams || {}
             WHERE log_id = {} AND epoch = {} AND position = {} AND started = {} RETURNING true",
            number(to.0),
            literal(source_progress),
            literal(&owner.log_id),
            number(owner.epoch.0),
            number(from.position.0),
            from.started
        );
        let is_moved = self.sql.text(&moved).await?.is_some();
        self.ready_workers().await?;
        Ok(is_moved)
    }

    /// See [`CitusSession::begun`].
    pub(crate) async fn ready_workers(&mut self) -> Result<(), Failure> {
        let Some(citus) = &mut self.citus else { return Ok(()) };
        citus.begun(&mut self.sql, LOCK_TIMEOUT).await
    }

    /// Commits, after what is deferred has been checked: a refusal is then certain, and not the answer to COMMIT, which the
    /// server does not come to after one.
    ///
    /// # Errors
    /// What the server said; without an answer to COMMIT the outcome is unknown.
    pub async fn commit(&mut self) -> Result<(), Failure> {
        if self.citus.is_some() {
            return CitusSession::commit(&mut self.sql).await;
        }
        self.sql.text("SET CONSTRAINTS ALL IMMEDIATE; COMMIT").await.map(|_| ())
    }

    /// Makes everything committed so far durable, where commits do not wait for the disk.
    pub async fn barrier(&mut self) -> Result<(), Failure> {
        let barrier =
            "BEGIN; SET LOCAL synchronous_commit = on; UPDATE untorn.progress SET position = position; COMMIT";
        self.sql.text(barrier).await.map(|_| ())
    }

    /// How far the server's WAL is on disk, and how far it is written: what is committed by now is durable once it is on
    /// disk so far.
    pub async fn wal(&mut self) -> Result<(u64, u64), Failure> {
        let asked = "SELECT (pg_catalog.pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::int8,
                            (pg_catalog.pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::int8";
        let rows = self.query(asked, &[]).await?;
        Ok(rows.first().map_or((0, u64::MAX), |row| (unsigned(row.get(0)), unsigned(row.get(1)))))
    }

    /// Rolls back what is open, if anything is.
    ///
    /// # Errors
    /// The session is lost.
    pub async fn roll_back(&mut self) -> Result<(), Failure> {
        self.forget_known_tables();
        self.sql.text("ROLLBACK").await.map(|_| ())
    }

    /// Another session may have changed `untorn.writers` or `untorn.key_overlaps`.
    pub fn forget_known_tables(&mut self) {
        self.writers = None;
        self.are_overlaps_known = false;
        self.relations.clear();
    }

    /// Whether a stream is known to write to a table.
    pub async fn is_writer(&mut self, table: TableId, stream: SourceTabletId) -> Result<bool, Failure> {
        if let Some(writers) = &self.writers {
            return Ok(writers.contains(&(table, stream)));
        }
        let rows = self.query("SELECT table_id, stream FROM untorn.writers", &[]).await?;
        let known = rows.iter().filter_map(|row| {
            let (table, stream) = (u32::try_from(row.get::<_, i64>(0)), u32::try_from(row.get::<_, i64>(1)));
            Some((TableId(table.ok()?), SourceTabletId(stream.ok()?)))
        });
        Ok(self.writers.insert(known.collect()).contains(&(table, stream)))
    }

    /// Keeps that a stream writes to a table, with the transaction that is open.
    pub async fn add_writer(&mut self, table: TableId, stream: SourceTabletId) -> Result<(), Failure> {
        let keep = "INSERT INTO untorn.writers (table_id, stream) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        self.execute(keep, &[&i64::from(table.0), &i64::from(stream.0)]).await?;
        self.writers.get_or_insert_default().insert((table, stream));
        Ok(())
    }

    /// Keeps how a table is sharded, with the transaction that is open.
    pub async fn keep_rule(&mut self, schema: &TableSchema, rule: &str) -> Result<(), Failure> {
        let keep = "INSERT INTO untorn.sharded (table_id, name, rule) VALUES ($1, $2, $3)
                    ON CONFLICT (table_id) DO UPDATE SET name = excluded.name, rule = excluded.rule";
        self.execute(keep, &[&i64::from(schema.table.0), &schema.name, &rule]).await.map(|_| ())
    }

    /// How a table is sharded that has rows here; `None` where all of it is here.
    pub async fn rule(&mut self, table: TableId) -> Result<Option<String>, Failure> {
        let rows = self.query("SELECT rule FROM untorn.sharded WHERE table_id = $1", &[&i64::from(table.0)]).await?;
        Ok(rows.first().map(|row| row.get(0)))
    }

    /// Whether any stream is known to write to a table here.
    pub async fn writers_of_table(&mut self, table: TableId) -> Result<bool, Failure> {
        self.is_writer(table, SourceTabletId(u32::MAX)).await?;
        Ok(self.writers_of(table) > 0)
    }

    /// The streams that have written to a table.
    pub async fn all_writers_of(&mut self, table: TableId) -> Result<Vec<SourceTabletId>, Failure> {
        self.is_writer(table, SourceTabletId(u32::MAX)).await?;
        let all = (table, SourceTabletId(0))..=(table, SourceTabletId(u32::MAX));
        Ok(self.writers.iter().flat_map(|writers| writers.range(all.clone())).map(|(_, stream)| *stream).collect())
    }

    /// Nothing of what was written to a table is there any more, with the transaction that is open.
    pub async fn forget_writers_of(&mut self, table: TableId) -> Result<(), Failure> {
        self.execute("DELETE FROM untorn.writers WHERE table_id = $1", &[&i64::from(table.0)]).await?;
        self.execute("DELETE FROM untorn.sharded WHERE table_id = $1", &[&i64::from(table.0)]).await?;
        self.execute("DELETE FROM untorn.unlogged WHERE table_id = $1", &[&i64::from(table.0)]).await?;
        self.execute("DELETE FROM untorn.key_overlaps WHERE table_id = $1", &[&i64::from(table.0)]).await?;
        self.are_overlaps_known = false;
        self.writers.iter_mut().for_each(|writers| writers.retain(|(of, _)| *of != table));
        Ok(())
    }

    /// How many streams write to a table, as far as was asked.
    #[must_use]
    pub fn writers_of(&self, table: TableId) -> usize {
        let all = (table, SourceTabletId(0))..=(table, SourceTabletId(u32::MAX));
        self.writers.as_ref().map_or(0, |writers| writers.range(all).count())
    }

    /// Whether the progress row is still this owner's.
    pub async fn is_owned(&mut self, owner: &Owner) -> Result<bool, Failure> {
        let held = "SELECT FROM untorn.progress WHERE log_id = $1 AND epoch = $2";
        Ok(!self.query(held, &[&owner.log_id, &number(owner.epoch.0)]).await?.is_empty())
    }

    /// Who holds locks on the replicated tables, for people.
    pub async fn lock_holders(&mut self) -> Result<String, Failure> {
        let held =
            "WITH locks AS (
                 SELECT * FROM pg_catalog.pg_locks
                 WHERE granted AND locktype = 'relation' AND mode <> 'AccessShareLock'
                   AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()))
             SELECT format('process %s (user %s, application %L, %s) holds locks on %s', a.pid, a.usename,
                           a.application_name, a.state, l.relation::regclass)
             FROM locks l JOIN pg_catalog.pg_stat_activity a USING (pid) WHERE a.pid <> pg_catalog.pg_backend_pid()
             UNION SELECT format('the prepared transaction %L of user %s holds locks on %s until it is committed or rolled back',
                                 p.gid, p.owner, l.relation::regclass)
             FROM locks l JOIN pg_catalog.pg_locks x USING (virtualtransaction)
             JOIN pg_catalog.pg_prepared_xacts p ON p.transaction = x.transactionid WHERE l.pid IS NULL
             LIMIT 3";
        let rows = self.query(held, &[]).await?;
        let names: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
        Ok(names.join("; "))
    }

    /// Runs a statement, prepared once.
    pub async fn execute(&mut self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<u64, Failure> {
        let statement = self.prepared(sql).await?;
        self.sql.execute(&statement, parameters).await
    }

    /// Rows of a statement, prepared once.
    pub async fn query(&mut self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, Failure> {
        let statement = self.prepared(sql).await?;
        self.sql.query(&statement, parameters).await
    }

    pub(crate) async fn prepared(&mut self, sql: &str) -> Result<Statement, Failure> {
        if let Some(statement) = self.statements.get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.sql.prepare(sql).await?;
        if self.statements.len() >= STATEMENTS_KEPT {
            self.statements.clear();
        }
        self.statements.insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }
}
