//! Taking over a server, and the progress row that records its position.
//!
//! `untorn.progress` is the authoritative state of the server. A single UPDATE compares and sets
//! it, in the same transaction as the rows. A source transaction is therefore applied at most once,
//! whichever process crashes, and a replaced owner finds another epoch there and changes nothing
//! (rule "fencing").

use super::joint_commit;
use super::joint_commit::PreparedOutcome;
use crate::dump_roles;
use crate::error::ReplicaError;
use std::time::{Duration, SystemTime};
use tokio_postgres::Row;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::JointCommitId;
use untorn_core::problem::REBUILD;
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::{Epoch, LogPosition, ReplicaTabletId};
use untorn_pg_client::own_schema::{self, Version};
use untorn_pg_client::{Failure, Sql, literal};

/// The format version of `untorn.progress`.
pub const FORMAT: i32 = 1;
/// The format that marks a promoted server. Even a version of untorn that knows nothing of
/// promotion refuses such a server, because the format is newer than its own.
pub const PROMOTED_FORMAT: i32 = 2;

/// How long to wait for a lock on untorn's own tables, or during a promotion.
pub(crate) const LOCK_TIMEOUT: &str = "5s";
/// The `application_name` of early sessions, by which a new owner finds and terminates them.
pub(crate) const EARLY_APPLICATION_NAME: &str = "untorn early";

/// The `application_name` of assistants, which a new owner terminates too.
pub(crate) const ASSISTANT_APPLICATION_NAME: &str = "untorn assistant";
/// How long to wait for a previous owner's backend to exit.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity of the process that writes to the server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The log that the server is bound to.
    pub log_id: String,
    /// The tablet's ID in that log.
    pub tablet: ReplicaTabletId,
    pub epoch: Epoch,
    /// Whether it takes the server over for a rebuild, even from another log.
    pub resets: bool,
}

/// The server's progress, as stored in `untorn.progress`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProgressRow {
    /// Whether the first cut has been committed.
    pub started: bool,
    /// The log position that the server has applied. It was durable when this row was read.
    pub position: LogPosition,
}

/// With several servers: how to resolve the transactions that a previous owner left prepared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leftovers {
    /// The last decided joint commit, which is committed. All others are rolled back.
    pub last: Option<JointCommitId>,
}

/// Takes the server over from its previous owner, and returns its progress.
///
/// With several servers, `leftovers` has the log's last decision and this server's gid prefix.
///
/// # Errors
/// A server error, or the reason why this owner cannot have the server.
/// [`ReplicaError::ProgressMoved`] if another owner took it over first.
pub(crate) async fn take_over(
    sql: &mut Sql,
    owner: &Owner,
    label: &Server,
    leftovers: Option<(Leftovers, &str)>,
) -> Result<ProgressRow, ReplicaError> {
    // The takeover commits synchronously. That also flushes the previous owner's asynchronous
    // commits, so the position that is returned is durable.
    sql.text(&settings(LOCK_TIMEOUT, true)).await?;
    let version = Version::read(sql).await?;
    if let Some(refusal) = version.refusal() {
        return Err(TabletError::Refused(label.problem(Kind::Other, refusal)).into());
    }
    let is_outdated = version != Version::LATEST;
    // A server without the progress table has no previous owner to wait for.
    if is_outdated && !own_schema::has_table(sql, "progress").await? {
        own_schema::migrate(sql).await?;
    }
    let Some(row) = progress_row(sql, owner).await? else {
        let empty = format!("{label}: untorn.progress is empty although a row was just inserted");
        return Err(TabletError::Refused(empty.into()).into());
    };

    // This precedes the termination of any session, so that a fenced owner cannot disturb its
    // successor.
    check_owner(sql, owner, label, &row).await?;

    // The position is certain only once no commit of the previous owner can be in flight.
    if let Some(backend) = row.get::<_, Option<i32>>("backend")
        && let Some(started) = row.get("backend_start")
        && !terminate_backend(sql, backend, started).await?
    {
        let text = format!(
            "{label}: could not terminate the previous owner's session (process {backend})"
        );
        return Err(TabletError::Indeterminate(text.into()).into());
    }
    sql.query(TERMINATE_EARLY, &[&EARLY_APPLICATION_NAME, &ASSISTANT_APPLICATION_NAME]).await?;

    if let Some((leftovers, gid_prefix)) = leftovers {
        resolve_prepared(sql, leftovers, gid_prefix, owner.epoch).await?;
        if sql.text("SHOW max_prepared_transactions").await?.as_deref() == Some("0") {
            return Err(TabletError::Refused(no_prepared_transactions(label)).into());
        }
    }

    if owner.resets {
        roll_back_other_log(sql, owner, &row).await?;
    }
    // Only now is the previous owner gone, with the locks of its prepared transactions.
    if is_outdated {
        own_schema::migrate(sql).await?;
    }
    if owner.resets {
        reset(sql, owner).await?;
    }

    // Raise the epoch, and record this backend so that the next owner can terminate it. The
    // condition fails if a newer owner has taken over since the check above.
    let taken = "UPDATE untorn.progress SET epoch = $1, backend = pg_catalog.pg_backend_pid(),
            backend_start = (SELECT backend_start FROM pg_catalog.pg_stat_activity
                             WHERE pid = pg_catalog.pg_backend_pid())
        WHERE log_id = $2 AND epoch <= $1 RETURNING started, position";
    let taken = sql.query(taken, &[&to_bigint(owner.epoch.0), &owner.log_id]).await?;
    let row = taken.first().ok_or(ReplicaError::ProgressMoved)?;
    let started: bool = row.get("started");
    if is_outdated || !started {
        dump_roles::hide_values(sql, false).await?;
    }
    Ok(ProgressRow { started, position: LogPosition(from_bigint(row.get("position"))) })
}

/// Reads the progress row, inserting it first if there is none.
async fn progress_row(sql: &mut Sql, owner: &Owner) -> Result<Option<Row>, Failure> {
    let select =
        "SELECT log_id, tablet, epoch, format, backend, backend_start FROM untorn.progress";
    if let Some(row) = sql.query(select, &[]).await?.into_iter().next() {
        // Write nothing yet, so that a temporarily read-only server can still finish what was
        // decided earlier.
        return Ok(Some(row));
    }

    let log_id = &owner.log_id;
    let tablet = i64::from(owner.tablet.0);
    let epoch = to_bigint(owner.epoch.0);
    sql.query(
        // Another owner may insert it concurrently. If its row exists, ON CONFLICT alone would wait
        // for any transaction that is updating it.
        "INSERT INTO untorn.progress (format, log_id, tablet, epoch, started, position)
         SELECT $1::int, $2::text, $3::bigint, $4::bigint, false, 0
         WHERE NOT EXISTS (SELECT FROM untorn.progress) ON CONFLICT DO NOTHING",
        &[&FORMAT, log_id, &tablet, &epoch],
    )
    .await?;
    Ok(sql.query(select, &[]).await?.into_iter().next())
}

/// Refuses a server that belongs to another log or to a newer owner.
async fn check_owner(
    sql: &mut Sql,
    owner: &Owner,
    label: &Server,
    row: &Row,
) -> Result<(), ReplicaError> {
    let log_id: String = row.get("log_id");
    let tablet: i64 = row.get("tablet");
    let epoch: i64 = row.get("epoch");
    let format: i32 = row.get("format");
    if format == PROMOTED_FORMAT {
        return Err(TabletError::Refused(promoted(label)).into());
    }

    if format > FORMAT {
        let newer = format!(
            "{label}: untorn.progress has format {format}, but this version of untorn reads \
             format {FORMAT}; run a newer version"
        );
        return Err(TabletError::Refused(newer.into()).into());
    }

    if log_id != owner.log_id || tablet != i64::from(owner.tablet.0) {
        let connected = sql.text(OWNER_BACKEND).await?;
        // A rebuild may take the server from another log, but not from an untorn that is connected.
        if owner.resets && connected.is_none() {
            return Ok(());
        }
        let message = format!(
            "the database belongs to another untorn: it is bound to transaction log {log_id} as \
             r{tablet}, but this process uses transaction log {} and tablet {}",
            owner.log_id, owner.tablet
        );
        let other = label.problem(Kind::ReplicaForeign, message);
        let other = match connected {
            Some(pid) => other.with_remedy(format!(
                "that untorn is connected as process {pid}: stop one of the two, or end that \
                 session if its machine is gone"
            )),
            None => other
                .with_remedy(
                    "start that untorn with its data directory; if that is lost, rebuild the \
                     replica",
                )
                .with_command(REBUILD.to_owned()),
        };
        return Err(TabletError::Refused(other).into());
    }

    if from_bigint(epoch) > owner.epoch.0 {
        return Err(TabletError::Fenced { epoch: Epoch(from_bigint(epoch)) }.into());
    }
    Ok(())
}

/// Returns the problem for a server that cannot prepare transactions.
pub(crate) fn no_prepared_transactions(server: &Server) -> Problem {
    let message = "the replica has several servers, but max_prepared_transactions is 0 on this one";
    server
        .problem(Kind::Other, message)
        .with_remedy("change it, and restart the server")
        .with_sql("ALTER SYSTEM SET max_prepared_transactions = 10;")
}

/// Rolls back the prepared transactions of another log, which keep the progress row locked. Those
/// of this owner's log are left to `resolve_prepared`.
async fn roll_back_other_log(sql: &mut Sql, owner: &Owner, progress: &Row) -> Result<(), Failure> {
    let prepared = "SELECT gid FROM pg_catalog.pg_prepared_xacts
                    WHERE database = current_database() AND gid LIKE 'untorn %'";
    let previous_log: &str = progress.get("log_id");
    if previous_log != owner.log_id {
        for row in sql.query(prepared, &[]).await? {
            sql.text(&format!("ROLLBACK PREPARED {}", literal(row.get("gid")))).await?;
        }
    }
    Ok(())
}

/// Binds the server to this owner's log, as it is before the first cut. The replicated rows stay.
async fn reset(sql: &mut Sql, owner: &Owner) -> Result<(), Failure> {
    let log_id = literal(&owner.log_id);
    let tablet = owner.tablet.0;
    let epoch = to_bigint(owner.epoch.0);
    sql.text(&format!(
        "UPDATE untorn.progress
         SET log_id = {log_id}, tablet = {tablet}, epoch = {epoch},
             started = false, position = 0, streams = '{{}}'
         WHERE format = {FORMAT};
         DELETE FROM untorn.writers; DELETE FROM untorn.relations; DELETE FROM untorn.sharded;
         DELETE FROM untorn.unlogged; TRUNCATE untorn.skipped; DELETE FROM untorn.key_overlaps;
         DELETE FROM untorn.displaced_rows; DELETE FROM untorn.shared_keys;
         DELETE FROM untorn.missing_rows; DELETE FROM untorn.key_holders;
         DELETE FROM untorn.comparisons; DELETE FROM untorn.backfills"
    ))
    .await
    .map(drop)
}

/// Resolves the transactions that previous owners left prepared, as the log decided. Such a
/// transaction locks the progress row, so this runs before the row is taken over. If a newer owner
/// has prepared one, nothing is changed.
async fn resolve_prepared(
    sql: &mut Sql,
    leftovers: Leftovers,
    gid_prefix: &str,
    owner: Epoch,
) -> Result<(), ReplicaError> {
    let prepared = "SELECT gid FROM pg_catalog.pg_prepared_xacts
                    WHERE database = current_database() ORDER BY prepared";
    let mut statements = Vec::new();
    for row in sql.query(prepared, &[]).await? {
        let gid: String = row.get("gid");
        let Some(found) = joint_commit::parse_gid(gid_prefix, &gid) else { continue };
        statements.push(match joint_commit::outcome(found, leftovers.last, owner) {
            PreparedOutcome::Newer => return Err(TabletError::Fenced { epoch: found.epoch }.into()),
            PreparedOutcome::Committed => format!("COMMIT PREPARED {}", literal(&gid)),
            PreparedOutcome::RolledBack => format!("ROLLBACK PREPARED {}", literal(&gid)),
        });
    }
    for statement in statements {
        sql.text(&statement).await?;
    }
    Ok(())
}

/// Returns the process ID of the owner's session, if it is connected.
pub(crate) const OWNER_BACKEND: &str =
    "SELECT pid FROM pg_catalog.pg_stat_activity a, untorn.progress p
    WHERE a.pid = p.backend AND a.backend_start = p.backend_start";

/// Returns the problem for a server that has been promoted.
pub(crate) fn promoted(server: &Server) -> Problem {
    let message = "the replica was promoted, so replication has ended";
    let remedy = "once the sources respond, run `untorn rejoin`; without a way back, run \
                  `untorn promote --update-missing`, and then uninstall untorn";
    server.problem(Kind::ReplicaPromoted, message).with_remedy(remedy)
}

/// Terminates leftover early sessions and assistants. Their writes are applied again from the
/// staged data.
const TERMINATE_EARLY: &str =
    "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
     WHERE application_name IN ($1, $2) AND datname = current_database() AND usename = current_user
       AND pid <> pg_catalog.pg_backend_pid()";

/// Terminates a previous owner's backend, so that none of its work is still in flight. Returns
/// whether it has exited.
async fn terminate_backend(
    sql: &mut Sql,
    backend: i32,
    started: SystemTime,
) -> Result<bool, Failure> {
    // The start time guards against a reused process ID. `pg_terminate_backend` only sends a
    // signal, so the query is repeated until the backend is gone.
    let terminate = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
                 WHERE pid = $1 AND backend_start = $2 AND pid <> pg_catalog.pg_backend_pid()";
    let deadline = tokio::time::Instant::now() + TERMINATE_TIMEOUT;
    while !sql.query(terminate, &[&backend, &started]).await?.is_empty() {
        if tokio::time::Instant::now() > deadline {
            return Ok(false);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(true)
}

/// Returns the SQL that configures a writing session.
///
/// With `row_security` off, the server refuses a statement from which a policy would silently hide
/// rows.
///
/// Sequential scans are disabled, because a plan that was cached while its table was small must
/// still use an index later. That inflates the estimated cost of unavoidable scans, so parallel
/// workers are disabled too. The server would otherwise start them however small the table.
pub(crate) fn settings(lock_timeout: &str, durable: bool) -> String {
    let synchronous = if durable { "on" } else { "off" };
    format!(
        "{}; SET row_security = off; SET lock_timeout = \
         '{lock_timeout}'; SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; \
         SET max_parallel_workers_per_gather = 0; SET synchronous_commit = {synchronous}; {}",
        untorn_pg_client::settings::ACT_AS_REPLICA,
        crate::locks::DETECT_DEADLOCKS_FIRST
    )
}

/// Converts to `bigint`. PostgreSQL has no unsigned integers, but untorn's values stay far below
/// its maximum.
pub(crate) fn to_bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn from_bigint(number: i64) -> u64 {
    u64::try_from(number).unwrap_or_default()
}
