//! Slots: how one is created, and how it is read.

use super::failover::ServerIdentity;
use super::inspect::{copy_name, inspect};
use crate::limits::{PATIENCE_MAX, SLOT_LOCK_TIMEOUT};
use crate::postgres::{Failure, Sql, Target, literal, quote};
use crate::problem::Kind;
use crate::source::SourceError;
use crate::source::postgres::decoding::charset::is_unencodable;
use crate::source::postgres::decoding::frame::{lsn, parse_lsn};
use crate::source::postgres::decoding::long_values::is_too_long;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// The oldest server whose standbys keep a slot that decodes prepared transactions, where they are told to.
const FAILOVER_FROM: i32 = 180_000;

/// A slot that was just created.
pub struct SlotWithSnapshot {
    /// Its consistent point: it carries every transaction that commits above.
    pub start: u64,
    /// See [`ServerIdentity`].
    pub identity: String,
    /// A session whose transaction sees exactly what had committed at that point.
    pub snapshot: Sql,
}

/// A session that has the right to make the slot, or to drop one that was not finished, as long as it lives; `None` while
/// another one has it.
///
/// # Errors
/// What the server said.
pub async fn making(target: &Target, slot: &str) -> Result<Option<Sql>, SourceError> {
    let mut sql = target.session().await?;
    let take = "SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtextextended($1, 0))";
    let taken = sql.query(take, &[&making_lock(slot)]).await;
    let taken = taken.map_err(|failure| failure.at(&target.label()))?;
    Ok(taken.first().is_some_and(|row| row.get(0)).then_some(sql))
}

/// The text whose hash is the advisory lock of [`making`].
pub(super) fn making_lock(slot: &str) -> String {
    format!("untorn makes slot {slot}")
}

/// Creates the slot; one of that name that nobody reads is dropped first, because its copy was cut off, unless it begins at
/// `rivals_from` or later. From the moment on in which the server may have made it, `unfinished` is set: a creation that is cut off
/// goes on at the server.
///
/// # Errors
/// Why it cannot be created, and what to run.
pub async fn create(
    target: &Target,
    publication: &str,
    slot: &str,
    rivals_from: u64,
    patience: &GrowingTimeout,
    unfinished: &AtomicBool,
) -> Result<SlotWithSnapshot, SourceError> {
    let label = target.label();
    let at = |failure: Failure| failure.at(&label);
    let mut sql = target.session().await?;
    let server = inspect(&mut sql, publication, slot).await.map_err(at)?;
    server.suits(&label, publication)?;
    if let Some(old) = server.slot {
        if let Some(pid) = old.active_pid {
            return Err(SourceError::Retry(
                label.problem(Kind::SourceUnavailable, format!("slot {slot:?} is in use by process {pid}")),
            ));
        }
        if old.plugin != "pgoutput" {
            return Err(SourceError::Stop(label.problem(
                Kind::SlotForeign,
                format!("slot {slot:?} belongs to something else (plugin {:?}); choose another name", old.plugin),
            )));
        }
        // One statement: this process may be frozen between two.
        let drop = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
            WHERE slot_name = $1 AND (restart_lsn >= $2::text::pg_lsn) IS NOT TRUE";
        if sql.query(drop, &[&slot, &lsn(rivals_from)]).await.map_err(at)?.is_empty() {
            return Err(SourceError::Retry(
                label.problem(Kind::SourceUnavailable, format!("another process has made slot {slot:?} meanwhile")),
            ));
        }
    }
    let failover = if server.version >= FAILOVER_FROM { ", FAILOVER" } else { "" };
    let options = format!("LOGICAL pgoutput (SNAPSHOT 'export', TWO_PHASE{failover})");
    create_as(target, sql, slot, &options, patience, unfinished).await
}

/// A snapshot with its position: what a slot leaves that goes with its session. Creating one waits until everything has
/// ended that runs or is prepared, and a snapshot is only exported by a slot that waited.
///
/// # Errors
/// As [`create`].
pub async fn snapshot(target: &Target, slot: &str, patience: &GrowingTimeout) -> Result<SlotWithSnapshot, SourceError> {
    let sql = target.session().await?;
    let options = "TEMPORARY LOGICAL pgoutput (SNAPSHOT 'export')";
    // It goes with its session, so nobody has to clean up after it.
    create_as(target, sql, slot, options, patience, &AtomicBool::new(false)).await
}

async fn create_as(
    target: &Target,
    mut sql: Sql,
    slot: &str,
    options: &str,
    patience: &GrowingTimeout,
    unfinished: &AtomicBool,
) -> Result<SlotWithSnapshot, SourceError> {
    let label = target.label();
    let at = |failure: Failure| failure.at(&label);
    let lock_timeout = patience.now();
    let mut session = target.replication(lock_timeout).await?;
    let identity = ServerIdentity::ask(&mut session).await.map_err(at)?.kept();
    let command = format!("CREATE_REPLICATION_SLOT {} {options}", quote(slot));
    unfinished.store(true, Ordering::Release);
    let row = session.command(&command).await;
    if row.as_ref().is_err_and(|failure| !failure.code.is_empty()) {
        unfinished.store(false, Ordering::Release);
    }
    let row = match row {
        Ok(row) => row,
        // The lock that it waits for is a transaction's own.
        Err(failure) if failure.code == "55P03" => {
            patience.grow();
            let who = blockers(&mut sql, lock_timeout).await.map_err(at)?;
            return Err(SourceError::Retry(
                label.problem(Kind::SourceUnavailable, format!("creating slot {slot:?} waits for {who}")),
            ));
        }
        Err(failure) => return Err(at(failure)),
    };
    patience.reset();
    let (Some(Some(start)), Some(Some(snapshot))) = (row.get(1), row.get(2)) else {
        return Err(SourceError::Stop(
            label.problem(Kind::SourceError, format!("the server created slot {slot:?} without a snapshot")),
        ));
    };
    let start = parse_lsn(start).ok_or_else(|| {
        SourceError::Stop(
            label.problem(Kind::SourceError, format!("slot {slot:?} starts at {start:?}, which is no position")),
        )
    })?;
    // The snapshot dies with the session's next command, so it is taken over while the session waits.
    let begin =
        format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {}", literal(snapshot));
    sql.text(&begin).await.map_err(at)?;
    Ok(SlotWithSnapshot { start, identity, snapshot: sql })
}

/// How long something is waited for; after each time in vain twice as long as before.
///
/// A slot's creation waits for running transactions, twice, each time for all that run then: where long ones follow one another,
/// whoever gives up in time meets the next one at each attempt.
#[derive(Debug)]
pub struct GrowingTimeout {
    first: Duration,
    lost: AtomicU32,
}

impl GrowingTimeout {
    /// Waits so long at first.
    #[must_use]
    pub fn new(first: Duration) -> Self {
        Self { first, lost: AtomicU32::new(0) }
    }

    /// How long to wait now.
    pub fn now(&self) -> Duration {
        let times = 1_u32.checked_shl(self.lost.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        self.first.saturating_mul(times).min(PATIENCE_MAX.max(self.first))
    }

    /// It was in vain.
    pub fn grow(&self) {
        self.lost.fetch_add(1, Ordering::Relaxed);
    }

    /// It was not: the next wait is as short as the first.
    pub fn reset(&self) {
        self.lost.store(0, Ordering::Relaxed);
    }
}

/// A prepared transaction that a slot's creation waits for.
pub struct PreparedTransaction {
    /// Its gid, database and age.
    pub text: String,
    /// What ends it, either way.
    pub sql: String,
    /// How long it has been prepared.
    pub age: Duration,
    /// Whether it is in the session's own database.
    pub here: bool,
}

/// The prepared transactions of the server's cluster, oldest first: a slot waits for those of every database.
///
/// # Errors
/// What the server said.
pub async fn prepared(sql: &mut Sql) -> Result<Vec<PreparedTransaction>, Failure> {
    let rows = sql
        .query(
            "SELECT gid, database::text, EXTRACT(EPOCH FROM now() - prepared)::float8, database = current_database()
             FROM pg_catalog.pg_prepared_xacts ORDER BY prepared LIMIT 5",
            &[],
        )
        .await?;
    let one = |row: &tokio_postgres::Row| {
        let (gid, database, age, here): (String, String, f64, bool) = (row.get(0), row.get(1), row.get(2), row.get(3));
        let text = format!("prepared transaction {gid:?} of database {database:?}, {age:.0} s old");
        let gid = literal(&gid);
        let elsewhere = if here { String::new() } else { format!(", in database {}", quote(&database)) };
        let sql = format!("ROLLBACK PREPARED {gid}; -- or COMMIT PREPARED {gid};{elsewhere}");
        PreparedTransaction { text, sql, age: Duration::from_secs_f64(age.max(0.0)), here }
    };
    Ok(rows.iter().map(one).collect())
}

/// The transactions that may have kept a slot from being created for so long: those that run, and those that have been prepared for a
/// while, as one that was waited for may have been prepared since.
async fn blockers(sql: &mut Sql, waited: Duration) -> Result<String, Failure> {
    let a_while = (waited / 2).min(SLOT_LOCK_TIMEOUT);
    let prepared = prepared(sql).await?.into_iter().filter(|orphan| orphan.age >= a_while);
    let mut who: Vec<String> = prepared.map(|orphan| format!("{} ({})", orphan.text, orphan.sql)).collect();
    let running = sql
        .query(
            "SELECT pid, EXTRACT(EPOCH FROM now() - xact_start)::float8
             FROM pg_catalog.pg_stat_activity
             WHERE backend_xid IS NOT NULL AND pid <> pg_catalog.pg_backend_pid() ORDER BY xact_start LIMIT 5",
            &[],
        )
        .await?;
    let one = |row: &tokio_postgres::Row| {
        let (pid, age): (i32, Option<f64>) = (row.get(0), row.get(1));
        // Of others' one sees no more than that they are there, without pg_read_all_stats.
        let age = age.map_or_else(String::new, |age| format!(", {age:.0} s old"));
        format!("the transaction of process {pid}{age}")
    };
    who.extend(running.iter().map(one));
    Ok(if who.is_empty() { "a transaction that has ended by now".into() } else { who.join(", ") })
}

/// How a slot is read.
#[derive(Clone, Debug)]
pub struct SlotReading {
    pub slot: String,
    pub publication: String,
    /// Values come in binary form, because some cannot be written as text.
    pub in_binary: bool,
    /// Set where the server meets such a value: the next connection asks for binary ones.
    pub too_long: Arc<AtomicBool>,
}

impl SlotReading {
    /// Why a connection that read the slot has ended.
    #[must_use]
    pub fn ended(&self, failure: &Failure, target: &Target) -> SourceError {
        if !self.in_binary && is_unencodable(failure) && target.read_raw() {
            let cause = "a text has a character that UTF-8 lacks, and texts are read as they are stored";
            return SourceError::Retry(
                target.label().problem(Kind::SourceUnavailable, format!("{cause} ({})", failure.message)),
            );
        }
        if self.in_binary || !is_too_long(failure) {
            return failure.while_decoding(&target.label());
        }
        self.too_long.store(true, Ordering::Relaxed);
        let cause = "a value is too long to be written as text, and is read in another form";
        SourceError::Retry(target.label().problem(Kind::SourceUnavailable, format!("{cause} ({})", failure.message)))
    }

    /// The command that streams what ends above a position.
    #[must_use]
    pub fn stream(&self, after: u64) -> String {
        // Its strings know no escapes.
        let option = |(name, value): (&str, String)| format!("{name} '{}'", value.replace('\'', "''"));
        let options = self.options().map(option).join(", ");
        format!("START_REPLICATION SLOT {} LOGICAL {} ({options}, streaming 'on')", quote(&self.slot), lsn(after))
    }

    /// The query that makes the slot's copy, which ends with its session, and answers its name.
    #[must_use]
    pub fn copy(&self) -> String {
        let slot = literal(&self.slot);
        let copy = copy_name(&slot);
        format!("SELECT slot_name FROM pg_catalog.pg_copy_logical_replication_slot({slot}, {copy}, true)")
    }

    /// The query for what a copy answers up to a position, a row a message; it goes on from there.
    #[must_use]
    pub fn block(&self, copy: &str, upto: u64) -> String {
        let options = self.options().map(|(name, value)| format!("'{name}', {}", literal(&value))).join(", ");
        let (copy, upto) = (literal(copy), lsn(upto));
        format!("SELECT * FROM pg_catalog.pg_logical_slot_get_binary_changes({copy}, '{upto}', NULL, {options})")
    }

    /// The query after which the slot answers nothing up to a position again.
    #[must_use]
    pub fn forget(&self, upto: u64) -> String {
        format!("SELECT pg_catalog.pg_replication_slot_advance({}, '{}')", literal(&self.slot), lsn(upto))
    }

    /// The rows of everything that the slot would send up to a position, without consuming them.
    #[must_use]
    pub fn peek(&self, upto: u64) -> String {
        // A value may be too long for its text form.
        let options = Self { in_binary: true, ..self.clone() }.options();
        let options = options.map(|(name, value)| format!("'{name}', {}", literal(&value))).join(", ");
        let (slot, upto) = (literal(&self.slot), lsn(upto));
        format!("pg_catalog.pg_logical_slot_peek_binary_changes({slot}, '{upto}', NULL, {options})")
    }

    /// The options of the output plugin.
    fn options(&self) -> [(&'static str, String); 5] {
        let version = crate::source::postgres::decoding::frame::PROTOCOL_VERSION.to_string();
        let binary = if self.in_binary { "on" } else { "off" };
        [
            ("proto_version", version),
            ("publication_names", quote(&self.publication)),
            ("two_phase", "on".into()),
            ("messages", "on".into()),
            ("binary", binary.into()),
        ]
    }
}
