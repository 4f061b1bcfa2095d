//! Creating and reading replication slots.
//!
//! `create` makes a slot, together with the snapshot for the first copy. That waits for every
//! running and prepared transaction, so this module also names the transactions that block it.
//! `SlotReadOptions` builds the commands that read a slot.

use super::failover::ServerIdentity;
use super::inspect::{Slot, copy_name, inspect};
use super::wire::ReplicationSession;
use crate::limits::SLOT_LOCK_TIMEOUT;
use crate::postgres::decoding::charset::is_unencodable;
use crate::postgres::decoding::long_values::is_too_long;
use crate::postgres::error::{SourceFailure, fatal, transient};
use crate::postgres::server::session::SourceSessions;
use futures::future::join;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use untorn_api::source::SourceError;
use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_core::problem::Kind;
use untorn_pg_client::growing_timeout::GrowingTimeout;
use untorn_pg_client::{Failure, Sql, Target, literal, quote};

/// The oldest server version whose standbys can be configured to synchronize a two-phase slot.
const FAILOVER_FROM: i32 = 180_000;

/// A slot that was just created.
pub struct SlotWithSnapshot {
    /// The slot's consistent point. The slot carries every transaction that commits after it.
    pub start: u64,
    /// See [`ServerIdentity`].
    pub identity: String,
    /// A session whose transaction sees exactly what had committed at that point.
    pub snapshot: Sql,
    /// Whether the publication was altered while the slot was being created.
    pub is_publication_altered: bool,
}

/// Tries to take the lock for creating the slot or dropping an unfinished one. Returns the session
/// that holds the lock for its lifetime, or `None` if another session holds it.
pub async fn try_lock_creation(target: &Target, slot: &str) -> Result<Option<Sql>, SourceError> {
    let sql = target.session().await?;
    let query =
        "SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtextextended($1, 0)) AS locked";
    let locked = sql.query_typed(query, &[(&creation_lock_name(slot), Type::TEXT)]).await;
    let locked = locked.map_err(|failure| failure.to_source_error(&target.label()))?;
    Ok(locked.first().is_some_and(|row| row.get("locked")).then_some(sql))
}

/// Returns the text whose hash is the advisory lock of [`try_lock_creation`].
pub(super) fn creation_lock_name(slot: &str) -> String {
    format!("untorn makes slot {slot}")
}

/// The sessions for [`create`], which are opened concurrently.
pub struct CreationSessions {
    pub sql: Sql,
    /// An error is reported only if inspecting the server gives no better one.
    pub replication: Result<(ReplicationSession, ServerIdentity), SourceError>,
}

/// Creates the slot.
///
/// An inactive slot with the same name is left over from an interrupted copy, and is dropped first.
/// But if it starts at or after `successor_lsn`, it may belong to a process that has taken over,
/// and the call fails.
///
/// `unfinished` is set as soon as the server may have created the slot, because an interrupted
/// creation continues on the server.
///
/// # Errors
/// The slot cannot be created. The error has the reason and a remedy.
pub async fn create(
    target: &Target,
    CreationSessions { mut sql, replication }: CreationSessions,
    publication: &str,
    slot: &str,
    successor_lsn: u64,
    timeout: &GrowingTimeout,
    unfinished: &AtomicBool,
) -> Result<SlotWithSnapshot, SourceError> {
    let label = target.label();
    let to_error = |failure: Failure| failure.to_source_error(&label);
    let read_version =
        include_str!("publication_version.sql").replace(":publication", &literal(publication));
    let (server, version_before) =
        join(inspect(&sql, publication, slot), sql.shared_text(&read_version)).await;
    let server = server.map_err(to_error)?;
    server.check_usable(&label, publication)?;
    let version_before = version_before.map_err(to_error)?;
    if let Some(old) = server.slot {
        drop_leftover(target, &mut sql, slot, &old, successor_lsn).await?;
    }

    // FAILOVER lets standbys synchronize the slot, so that it survives a promotion.
    let failover = if server.version >= FAILOVER_FROM { ", FAILOVER" } else { "" };
    let options = format!("LOGICAL pgoutput (SNAPSHOT 'export', TWO_PHASE{failover})");
    let lock_timeout = timeout.current();
    let (mut session, identity) = replication?;
    let identity = identity.encode();

    let command = format!("CREATE_REPLICATION_SLOT {} {options}", quote(slot));
    unfinished.store(true, Ordering::Release);
    let row = session.command(&command).await;
    // An error with an SQLSTATE comes from the server, which then has not created the slot.
    if row.as_ref().is_err_and(|failure| !failure.code.is_empty()) {
        unfinished.store(false, Ordering::Release);
    }
    let row = match row {
        Ok(row) => row,
        // The lock timed out while waiting for a transaction to end.
        Err(failure) if failure.code == SqlState::LOCK_NOT_AVAILABLE.code() => {
            timeout.grow();
            let blocking = blockers(&mut sql, lock_timeout).await.map_err(to_error)?;
            return Err(transient(&label, format!("creating slot {slot:?} waits for {blocking}")));
        }
        Err(failure) => return Err(to_error(failure)),
    };
    timeout.reset();

    let [_slot_name, Some(start), Some(snapshot), ..] = &row[..] else {
        return Err(fatal(&label, format!("the server created slot {slot:?} without a snapshot")));
    };
    let start = parse_lsn(start).ok_or_else(|| {
        fatal(&label, format!("slot {slot:?} starts at {start:?}, which is not a valid LSN"))
    })?;

    // The session's next command invalidates the snapshot, so import it while the session is idle.
    let begin = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {};\n\
         {read_version}",
        literal(snapshot)
    );
    let is_publication_altered = sql.text(&begin).await.map_err(to_error)? != version_before;
    Ok(SlotWithSnapshot { start, identity, snapshot: sql, is_publication_altered })
}

/// Drops the existing slot of this name, unless it is in use, belongs to another application, or
/// may have been created by a successor of this process.
async fn drop_leftover(
    target: &Target,
    sql: &mut Sql,
    slot: &str,
    old: &Slot,
    successor_lsn: u64,
) -> Result<(), SourceError> {
    let label = target.label();
    let to_error = |failure: Failure| failure.to_source_error(&label);
    if let Some(pid) = old.active_pid {
        return Err(transient(&label, format!("slot {slot:?} is in use by process {pid}")));
    }
    if old.plugin != "pgoutput" {
        return Err(SourceError::Stop(label.problem(
            Kind::SlotForeign,
            format!(
                "slot {slot:?} belongs to another application (plugin {:?}); choose another \
                     name",
                old.plugin
            ),
        )));
    }

    // One statement checks and drops, because this process could be frozen between two.
    let drop =
        "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
            WHERE slot_name = $1 AND (restart_lsn >= $2::text::pg_lsn) IS NOT TRUE";
    if sql.query(drop, &[&slot, &lsn(successor_lsn)]).await.map_err(to_error)?.is_empty() {
        return Err(transient(
            &label,
            format!("another process created slot {slot:?} concurrently"),
        ));
    }
    Ok(())
}

/// A prepared transaction that a slot's creation waits for.
pub struct PreparedTransaction {
    /// Its gid, database and age.
    pub text: String,
    /// The SQL to roll it back or commit it.
    pub sql: String,
    /// How long it has been prepared.
    pub age: Duration,
    /// Whether it is in the session's own database.
    pub is_in_this_database: bool,
}

/// Returns the cluster's oldest prepared transactions, oldest first. Slot creation waits for those
/// of every database.
pub async fn prepared(sql: &mut Sql) -> Result<Vec<PreparedTransaction>, Failure> {
    let rows = sql
        .query(
            "SELECT gid, database::text, EXTRACT(EPOCH FROM now() - prepared)::float8 AS age,
                    database = current_database() AS is_in_this_database
                FROM pg_catalog.pg_prepared_xacts ORDER BY prepared LIMIT 5",
            &[],
        )
        .await?;
    let describe = |row: &tokio_postgres::Row| {
        let gid: String = row.get("gid");
        let database: String = row.get("database");
        let age: f64 = row.get("age");
        let is_in_this_database: bool = row.get("is_in_this_database");
        let text = format!("prepared transaction {gid:?} of database {database:?}, {age:.0} s old");
        let gid = literal(&gid);
        let elsewhere = if is_in_this_database {
            String::new()
        } else {
            format!(", in database {}", quote(&database))
        };
        let sql = format!("ROLLBACK PREPARED {gid}; -- or COMMIT PREPARED {gid};{elsewhere}");
        PreparedTransaction {
            text,
            sql,
            age: Duration::from_secs_f64(age.max(0.0)),
            is_in_this_database,
        }
    };
    Ok(rows.iter().map(describe).collect())
}

/// Describes the transactions that may have blocked slot creation for the time `waited`.
async fn blockers(sql: &mut Sql, waited: Duration) -> Result<String, Failure> {
    // A blocker may have been prepared only during the wait, so it can be younger than that.
    let min_age = (waited / 2).min(SLOT_LOCK_TIMEOUT);
    let prepared = prepared(sql).await?.into_iter().filter(|orphan| orphan.age >= min_age);
    let mut blocking: Vec<String> =
        prepared.map(|orphan| format!("{} ({})", orphan.text, orphan.sql)).collect();

    let running = sql
        .query(
            "SELECT pid, EXTRACT(EPOCH FROM now() - xact_start)::float8 AS age
             FROM pg_catalog.pg_stat_activity
             WHERE backend_xid IS NOT NULL AND pid <> pg_catalog.pg_backend_pid()
             ORDER BY xact_start LIMIT 5",
            &[],
        )
        .await?;
    let describe = |row: &tokio_postgres::Row| {
        let pid: i32 = row.get("pid");
        let age: Option<f64> = row.get("age");
        // Without pg_read_all_stats, only the existence of other users' transactions is visible.
        let age = age.map_or_else(String::new, |age| format!(", {age:.0} s old"));
        format!("the transaction of process {pid}{age}")
    };
    blocking.extend(running.iter().map(describe));
    Ok(if blocking.is_empty() {
        "a transaction that has since ended".into()
    } else {
        blocking.join(", ")
    })
}

/// The options for reading a slot, and the commands that use them.
#[derive(Clone, Debug)]
pub struct SlotReadOptions {
    pub slot: String,
    pub publication: String,
    /// Whether values are requested in binary format, because some are too long for the text
    /// format.
    pub in_binary: bool,
    /// Set when the server fails on such a value, so that the next connection requests binary
    /// values.
    pub has_long_value: Arc<AtomicBool>,
}

impl SlotReadOptions {
    /// Converts the failure of a connection that read the slot. If it was caused by a value's
    /// encoding or length, switches the format for the next attempt.
    #[must_use]
    pub fn on_failure(&self, failure: &Failure, target: &Target) -> SourceError {
        if !self.in_binary && is_unencodable(failure) && target.enable_raw_text() {
            let cause = "a value contains a character with no UTF-8 equivalent; retrying in the \
                         database's encoding";
            return transient(&target.label(), format!("{cause} ({})", failure.message));
        }

        // If the binary format has failed too, there is no other format to try.
        if self.in_binary || !is_too_long(failure) {
            return failure.while_decoding(&target.label());
        }
        self.has_long_value.store(true, Ordering::Relaxed);
        let cause = "a value is too long for the text format; retrying in binary format";
        transient(&target.label(), format!("{cause} ({})", failure.message))
    }

    /// Returns the command that streams the transactions that end after `after`.
    #[must_use]
    pub fn stream_command(&self, after: u64) -> String {
        // String literals in replication commands have no backslash escapes.
        let option =
            |(name, value): (&str, String)| format!("{name} '{}'", value.replace('\'', "''"));
        let options = self.options().map(option).join(", ");
        format!(
            "START_REPLICATION SLOT {} LOGICAL {} ({options}, streaming 'on')",
            quote(&self.slot),
            lsn(after)
        )
    }

    /// Returns the query that creates a temporary copy of the slot and returns its name.
    #[must_use]
    pub fn copy_query(&self) -> String {
        let slot = literal(&self.slot);
        let copy = copy_name(&slot);
        format!(
            "SELECT slot_name FROM pg_catalog.pg_copy_logical_replication_slot({slot}, {copy}, \
             true)"
        )
    }

    /// Returns the query that consumes a copy's changes up to `upto`, one row per message.
    #[must_use]
    pub fn block_query(&self, copy: &str, upto: u64) -> String {
        let options =
            self.options().map(|(name, value)| format!("'{name}', {}", literal(&value))).join(", ");
        let copy = literal(copy);
        let upto = lsn(upto);
        format!(
            "SELECT * FROM pg_catalog.pg_logical_slot_get_binary_changes({copy}, '{upto}', NULL, \
             {options})"
        )
    }

    /// Returns the query that advances the slot to `upto`.
    #[must_use]
    pub fn advance_query(&self, upto: u64) -> String {
        format!(
            "SELECT pg_catalog.pg_replication_slot_advance({}, '{}')",
            literal(&self.slot),
            lsn(upto)
        )
    }

    /// Returns the function call that reads the slot's changes up to `upto` without consuming them.
    #[must_use]
    pub fn peek_call(&self, upto: u64) -> String {
        // A value may be too long for its text form.
        let options = Self { in_binary: true, ..self.clone() }.options();
        let options =
            options.map(|(name, value)| format!("'{name}', {}", literal(&value))).join(", ");
        let slot = literal(&self.slot);
        let upto = lsn(upto);
        format!("pg_catalog.pg_logical_slot_peek_binary_changes({slot}, '{upto}', NULL, {options})")
    }

    /// The options of the output plugin.
    fn options(&self) -> [(&'static str, String); 5] {
        let version = crate::postgres::decoding::frame::PROTOCOL_VERSION.to_string();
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
