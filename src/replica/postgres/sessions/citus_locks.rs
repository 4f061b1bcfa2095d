//! The locks that make a commit on Citus atomic for queries at the coordinator.
//!
//! A query locks its tables before it reads a shard, and Citus keeps a transaction's locks until its
//! workers have committed. So no query overlaps a commit that locks its written tables exclusively.
//!
//! The writer must never wait for one of these locks. A reader that holds that table may need one
//! that the writer has locked already, and Citus resolves even the briefest deadlock by canceling
//! the youngest transaction, which is the reader's. So a second session, the *gate*, requests a busy
//! table, and cannot get it, because the writer has a weak lock. New queries queue behind the gate,
//! and the writer takes the table once the old ones have left. Only one table has a gate at a time,
//! because two gates and two readers could form a cycle too.

use crate::limits::{
    CITUS_DRAIN_INTERVAL, CITUS_PATIENCE_MAX, CITUS_PATIENCE_MIN, LOCK_OBSERVE_INTERVAL,
    WRITE_LOCK_TIMEOUT_MS,
};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_postgres::error::SqlState;
use untorn_pg_client::login::Session;
use untorn_pg_client::{Failure, Sql, Target, literal};

/// Excludes the readers that share this lock, which keeps all tables at one cut. Its first key is
/// "unto" in ASCII.
pub(super) const ADVISORY_LOCK: &str = "SELECT pg_catalog.pg_advisory_xact_lock(1970173039, 2)";

/// Citus would otherwise send each lock to all workers, and wait for it there. The timeout frees the
/// readers if untorn hangs.
const SETTINGS: &str = "SET LOCAL citus.enable_ddl_propagation = off;
    SET LOCAL idle_in_transaction_session_timeout = '30s'";

/// The other sessions' locks on the tables `$1`, and all requests that wait.
const LOCKS: &str = "
    SELECT relation, virtualtransaction, pid, granted,
        NOT granted AND pg_catalog.pg_backend_pid() = ANY (pg_catalog.pg_blocking_pids(pid))
            AS waits_for_writer
    FROM pg_catalog.pg_locks
    WHERE pid IS DISTINCT FROM pg_catalog.pg_backend_pid() AND mode <> 'SIReadLock'
        AND (NOT granted OR relation = ANY ($1) AND database =
            (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))";

struct Table {
    oid: u32,
    name: String,
}

/// Another transaction that has a lock on a table.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    table: u32,
    transaction: String,
    /// `None` for a prepared transaction.
    process: Option<i32>,
}

/// What other sessions hold and wait for at one moment.
#[derive(Default)]
struct Others {
    holders: BTreeSet<Holder>,
    /// The processes that wait for the writer.
    blocked: BTreeSet<i32>,
}

impl Others {
    async fn read(sql: &Sql, tables: &[Table]) -> Result<Self, Failure> {
        let oids: Vec<u32> = tables.iter().map(|table| table.oid).collect();
        let mut others = Self::default();
        for row in sql.query_cached(LOCKS, &[&oids]).await? {
            let process: Option<i32> = row.try_get("pid")?;
            if row.try_get("granted")? {
                others.holders.insert(Holder {
                    table: row.try_get("relation")?,
                    transaction: row.try_get("virtualtransaction")?,
                    process,
                });
            } else if row.try_get("waits_for_writer")? {
                others.blocked.extend(process);
            }
        }
        Ok(others)
    }

    fn hold(&self, table: &Table) -> bool {
        self.holders.iter().any(|holder| holder.table == table.oid)
    }

    /// Whether a holder cannot end before the writer releases a lock.
    fn are_stuck(&self) -> bool {
        self.holders.iter().filter_map(|holder| holder.process).any(|it| self.blocked.contains(&it))
    }
}

/// Takes the locks for the commits of one session.
pub(super) struct TableLocks {
    target: Target,
    gate: Option<Sql>,
}

impl TableLocks {
    pub(super) fn new(target: &Target) -> Self {
        Self { target: target.clone(), gate: None }
    }

    /// Locks the tables that the open transaction has written. New queries wait for up to
    /// `brief_ms` at first, and longer only while the other queries are short.
    ///
    /// # Errors
    /// A lock conflict, if the tables stay in use. The transaction must then be rolled back.
    pub(super) async fn take(&mut self, sql: &Sql, brief_ms: u64) -> Result<(), Failure> {
        let mut tables = Vec::new();
        let mut age = Duration::ZERO;
        for row in sql.query_cached(include_str!("citus_written.sql"), &[]).await? {
            tables.push(Table { oid: row.try_get("oid")?, name: row.try_get("name")? });
            age = Duration::try_from_secs_f64(row.try_get("age")?).unwrap_or_default();
        }
        if tables.is_empty() {
            return Ok(());
        }
        let gate = match self.gate.take().and_then(Sql::if_alive) {
            Some(gate) => gate,
            None => Box::pin(open_gate(&self.target, sql.backend_pid())).await?,
        };
        let gate = &*self.gate.insert(gate);

        // Giving up wastes the transaction's work, but only then can the status name the readers.
        let deadline = Instant::now() + age.clamp(CITUS_PATIENCE_MIN, CITUS_PATIENCE_MAX);
        let longest = Duration::from_millis(WRITE_LOCK_TIMEOUT_MS);
        let brief = Duration::from_millis(brief_ms);
        let mut budget = brief;
        sql.shared_text("SAVEPOINT unlocked").await?;
        loop {
            let started_at = Instant::now();
            let have_ended = outlast_holders(sql, &tables, deadline).await?;
            if started_at.elapsed() > longest {
                budget = brief;
            }
            // If the holders remain, this attempt shows them to the observer of `LockWait`.
            if lock_all(sql, gate, &mut tables, budget).await? {
                return Ok(());
            }
            if !have_ended || Instant::now() >= deadline {
                return Err(in_use(&tables));
            }
            budget = longest.min(2 * budget);
        }
    }
}

fn in_use(tables: &[Table]) -> Failure {
    let name = tables.first().map_or("", |table| table.name.as_str());
    let message = format!(
        "a commit on Citus needs a moment without queries of {name} and its other tables, unless \
         replica.citus_table_locks is false"
    );
    Failure::new(SqlState::LOCK_NOT_AVAILABLE.code(), message)
}

/// The observer of `LockWait` finds a writer's gate by its name.
async fn open_gate(target: &Target, writer: i32) -> Result<Sql, Failure> {
    let mut gate = target.sql().await?;
    let settings = format!(
        "SET application_name = 'untorn gate of {writer}'; SET citus.enable_ddl_propagation = off;
         SET lock_timeout = {}",
        2 * WRITE_LOCK_TIMEOUT_MS
    );
    gate.text(&settings).await?;
    Ok(gate)
}

/// Waits for the transactions that hold the tables now, and returns whether they have ended. It
/// requests no lock, so nobody queues behind a long report. It stops early if somebody waits for the
/// writer's other locks, such as those of a migration.
async fn outlast_holders(sql: &Sql, tables: &[Table], deadline: Instant) -> Result<bool, Failure> {
    let mut remaining = Others::read(sql, tables).await?.holders;
    while !remaining.is_empty() {
        sleep(LOCK_OBSERVE_INTERVAL).await;
        let others = Others::read(sql, tables).await?;
        remaining.retain(|holder| others.holders.contains(holder));
        if Instant::now() >= deadline || !others.blocked.is_empty() {
            break;
        }
    }
    Ok(remaining.is_empty())
}

/// Takes all locks or none, and returns which. A table that could not be locked is moved to the
/// front, so that the order adapts to that of the readers.
async fn lock_all(
    sql: &Sql,
    gate: &Sql,
    tables: &mut [Table],
    budget: Duration,
) -> Result<bool, Failure> {
    let names: Vec<_> = tables.iter().map(|table| format!("ONLY {}", table.name)).collect();
    let names = names.join(", ");
    // The advisory lock comes first, as it does for its readers. The gate needs the weak lock also on
    // partitions and parents that were not written.
    let prepare = format!("{ADVISORY_LOCK}; {SETTINGS}; LOCK {names} IN ROW EXCLUSIVE MODE");
    // The block keeps the failures out of the server's log.
    let block = literal(&format!(
        "BEGIN LOCK {names} NOWAIT; SET LOCAL untorn.has_locks = on;
         EXCEPTION WHEN lock_not_available THEN NULL; END"
    ));
    let try_lock =
        format!("DO {block}; SELECT pg_catalog.current_setting('untorn.has_locks', true)");

    sql.shared_text(&prepare).await?;
    let deadline = Instant::now() + budget;
    while sql.shared_text(&try_lock).await?.as_deref() != Some("on") {
        let others = Others::read(sql, tables).await?;
        if let Some(busy) = tables.iter().position(|table| others.hold(table)) {
            if lock_behind_gate(sql, gate, &tables[busy], deadline).await? {
                continue;
            }
            tables[..=busy].rotate_right(1);
        } else if Instant::now() < deadline {
            continue;
        }
        sql.shared_text("ROLLBACK TO unlocked").await?;
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sql.shared_text(&prepare).await?;
    }
    Ok(true)
}

/// Holds new queries of a table back, and locks it once its holders have ended. Returns `false` if
/// they are still there at the deadline, or wait for the writer.
async fn lock_behind_gate(
    sql: &Sql,
    gate: &Sql,
    table: &Table,
    deadline: Instant,
) -> Result<bool, Failure> {
    let lock = format!("LOCK ONLY {}", table.name);
    let has_ended = AtomicBool::new(false);
    let request = async {
        let block =
            format!("BEGIN {lock}; EXCEPTION WHEN query_canceled OR lock_not_available THEN END");
        let result = gate.shared_text(&format!("DO {}", literal(&block))).await;
        has_ended.store(true, Ordering::Relaxed);
        result
    };
    let take = async {
        let cancel = format!("SELECT pg_catalog.pg_cancel_backend({})", gate.backend_pid());
        while !has_ended.load(Ordering::Relaxed) {
            let others = Others::read(sql, std::slice::from_ref(table)).await?;
            // A request that does not wait yet would miss its cancellation.
            if others.blocked.contains(&gate.backend_pid()) {
                if others.holders.is_empty() {
                    // The server lets the writer pass a request that waits for it.
                    return sql.shared_text(&format!("{lock}; {cancel}")).await.map(|_| true);
                }
                if others.are_stuck() || Instant::now() >= deadline {
                    return sql.shared_text(&cancel).await.map(|_| false);
                }
            }
            sleep(CITUS_DRAIN_INTERVAL).await;
        }
        Ok(false)
    };
    let (requested, is_locked) = tokio::join!(request, take);
    requested.and(is_locked)
}
