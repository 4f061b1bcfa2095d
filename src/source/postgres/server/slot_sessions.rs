//! Finds and terminates the sessions that a frozen or unreachable untorn has left on a slot. The
//! server would keep them for a minute, or forever.
//!
//! A new leader needs this to take over, because only one session can use a slot at a time.

use super::inspect::copy_name;
use super::slot::creation_lock_name;
use std::time::Duration;
use tokio_postgres::types::Type;
use untorn_api::source::SlotSession;
use untorn_pg_client::{Failure, Sql};

/// How often to check whether a terminated session has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Distinguishes a session from a later one with the same PID.
const SESSION: &str = "a.pid || ' ' || EXTRACT(EPOCH FROM a.backend_start)";

/// Returns untorn's sessions that are reading the slot or its copy, or are creating it.
pub async fn find(sql: &Sql, slot: &str) -> Result<Vec<SlotSession>, Failure> {
    // A creator is found by its advisory lock, whose 64-bit key `pg_locks` shows in two halves.
    let query = format!(
        "SELECT {SESSION} AS session FROM pg_catalog.pg_stat_activity a
            WHERE a.application_name = 'untorn' AND a.usename = session_user
              AND a.datname = pg_catalog.current_database()
              AND a.pid IN (
                SELECT active_pid FROM pg_catalog.pg_replication_slots
                WHERE slot_name IN ($1::text::name, {})
                UNION ALL
                SELECT pid FROM pg_catalog.pg_locks
                WHERE locktype = 'advisory' AND objsubid = 1 AND granted
                  AND (classid::int8 << 32 | objid::int8) = pg_catalog.hashtextextended($2, 0))",
        copy_name("$1")
    );
    let rows = sql
        .query_typed(&query, &[(&slot, Type::TEXT), (&creation_lock_name(slot), Type::TEXT)])
        .await?;
    Ok(rows
        .iter()
        .filter_map(|row| row.get::<_, Option<String>>("session").map(SlotSession))
        .collect())
}

/// Terminates these sessions, and waits until they have exited.
pub async fn terminate(sql: &mut Sql, targets: &[SlotSession]) -> Result<(), Failure> {
    let sessions: Vec<&str> = targets.iter().map(|session| session.0.as_str()).collect();
    let query = format!(
        "SELECT pg_catalog.pg_terminate_backend(a.pid) FROM pg_catalog.pg_stat_activity a WHERE \
         {SESSION} = ANY($1)"
    );
    // Repeat the signal: after the first one, a session may block while sending its final message
    // to a client that does not read.
    while !sql.query(&query, &[&sessions]).await?.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
