//! Checks that a server still has the history that was read from it.
//!
//! A server that is restored from a disk snapshot, or a standby that is promoted to a previously
//! used timeline number, has the same identity and eventually reaches the same positions. Its slot,
//! however, is still where it was before the histories diverged. So whenever the slot is behind the
//! checkpoint, the WAL between them is decoded again without being consumed, and must end with the
//! commit that the transaction log has recorded.
//!
//! That range of WAL is called the *overlap*.

use super::consistency::STREAM_GAP;
use super::slot::SlotReadOptions;
use super::wire::ReplicationSession;
use crate::postgres::decoding::commit_watch::end_of;
use crate::postgres::decoding::frame::PROTOCOL_VERSION;
use pg_walstream::protocol::LogicalReplicationParser;
use std::ops::Range;
use untorn_core::pg_text::lsn::lsn;
use untorn_core::pg_text::timestamp;
use untorn_core::record::LastCommit;
use untorn_pg_client::{Failure, Sql};

/// Returns the slot of a disconnected standby for which [`last_commit`] would wait indefinitely.
pub async fn absent_standby(
    sql: &mut Sql,
    slot: &SlotReadOptions,
    checkpoint: u64,
) -> Result<Option<String>, Failure> {
    let query = include_str!("absent_standby.sql");
    let rows = sql.query(query, &[&slot.slot, &lsn(checkpoint)]).await?;
    Ok(rows.first().map(|row| row.get("name")))
}

/// Returns the last transaction that ends between the slot's position and the checkpoint.
pub async fn last_commit(
    sql: &mut Sql,
    slot: &SlotReadOptions,
    checkpoint: u64,
) -> Result<Option<LastCommit>, Failure> {
    // Disable encoding conversion, so that it cannot fail.
    sql.text("SET client_encoding = 'SQL_ASCII'").await?;
    // The message types are Commit, Prepare, Commit Prepared and Rollback Prepared.
    let query = format!(
        "SELECT xid::text, data FROM {} WHERE lsn <= '{}'
            AND substr(data, 1, 1) IN ('C', 'P', 'K', 'r')
         ORDER BY lsn DESC LIMIT 1",
        slot.peek_call(checkpoint),
        lsn(checkpoint)
    );
    let rows = sql.query(&query, &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    // The parser requires UTF-8, but a gid may be in any encoding. The gid is not needed, so its
    // other bytes are replaced. It follows the fixed fields, which include a second timestamp in
    // Rollback Prepared.
    let mut message: Vec<u8> = row.get("data");
    let gid_offset = match message.first() {
        Some(b'r') => 38,
        _ => 30,
    };
    for byte in message.iter_mut().skip(gid_offset) {
        if !byte.is_ascii() {
            *byte = b'?';
        }
    }

    let parsed = LogicalReplicationParser::with_protocol_version(PROTOCOL_VERSION)
        .parse_wal_message_bytes(message.into());
    let parsed = parsed.map_err(Failure::connection)?;
    Ok(end_of(&parsed.message, row.get::<_, &str>("xid").parse().unwrap_or_default()))
}

/// Returns why decoding skips a part of the overlap, or `None` if it does not. Such a gap would be
/// mistaken for a different history. The session is unusable afterward.
pub async fn gap(
    session: &mut ReplicationSession,
    slot: &SlotReadOptions,
    overlap: Range<u64>,
) -> Option<String> {
    let peek = slot.peek_call(overlap.end);
    session.watch_after(overlap.start).await.ok()?;

    // The result is irrelevant. The session detects a gap from the notices during decoding.
    session.copy(&format!("COPY (SELECT pg_catalog.count(*) FROM {peek}) TO STDOUT")).await.ok()?;
    loop {
        match session.rows().await {
            Ok(rows) if rows.is_empty() => return None,
            Ok(_) => {}
            Err(failure) => return (failure.code == STREAM_GAP).then_some(failure.message),
        }
    }
}

/// Describes how the server's history differs, if it does. `found` is the result of [`last_commit`]
/// for a slot at `slot_at`.
#[must_use]
pub fn difference(logged: LastCommit, found: Option<LastCommit>, slot_at: u64) -> Option<String> {
    // An XID of zero means that the log knows no commit.
    let is_in_overlap = logged.xid != 0 && logged.end > slot_at;
    let describe = |commit: LastCommit| {
        format!(
            "transaction {} at {} ({})",
            commit.xid,
            lsn(commit.end),
            timestamp::utc(commit.time.micros())
        )
    };
    match found {
        Some(found) if found == logged => None,
        Some(found) if found.end > logged.end.max(slot_at) => Some(format!(
            "it has {}, which did not exist when that position was read",
            describe(found)
        )),
        // The logged commit was not found. That is expected if the slot has already passed it.
        _ => {
            is_in_overlap.then(|| format!("it lacks {}, which was read from it", describe(logged)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_core::record::HybridTime;

    fn commit(end: u64, xid: u32, micros: u64) -> LastCommit {
        LastCommit { end, xid, time: HybridTime::from_micros(micros) }
    }

    #[test]
    fn the_overlap_must_end_with_the_logged_commit() {
        let logged = commit(50, 7, 1000);
        assert_eq!(difference(logged, Some(logged), 10), None);
        for other in
            [None, Some(commit(50, 7, 1001)), Some(commit(40, 6, 900)), Some(commit(60, 8, 2000))]
        {
            assert!(difference(logged, other, 10).is_some(), "{other:?}");
        }
    }

    #[test]
    fn an_overlap_after_the_logged_commit_must_be_empty() {
        for logged in [commit(50, 7, 1000), LastCommit::unknown_upto(50)] {
            assert_eq!(difference(logged, None, 50), None);
            assert!(difference(logged, Some(commit(60, 8, 2000)), 50).is_some());
        }
        assert_eq!(difference(LastCommit::unknown_upto(50), Some(commit(40, 6, 900)), 10), None);
    }
}
