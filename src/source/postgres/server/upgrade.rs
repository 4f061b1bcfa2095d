//! Checks whether the connected server is the result of running `pg_upgrade` on the followed
//! server.
//!
//! The new cluster has a different system identifier, restarts at timeline 1, and its WAL starts
//! after the end of the old one's. Since PostgreSQL 17, slots are migrated, each to a new position,
//! and `pg_upgrade` refuses to run until all their changes are confirmed. So there is no gap, *if
//! our transaction log is the newest*. An older log, such as a backup, is normally detected by a
//! slot that is ahead of it, but after an upgrade every slot is.
//!
//! **The proof** uses XIDs, which continue across an upgrade. `pg_upgrade` records the old
//! cluster's next XID in `template0`, and migrates the commit status of each transaction. The
//! transaction log stores an XID before which it is complete. If no transaction from that XID on
//! committed before the upgrade, nothing is missing. Nothing is missing either if this process read
//! the old server itself. Otherwise an operator must confirm with `untorn retry` that the data
//! directory is the newest.

use super::failover::ServerIdentity;
use super::inspect::Slot;
use untorn_core::problem::{Kind, Problem, command};
use untorn_pg_client::{Failure, Sql, literal};

/// The oldest server version whose slots `pg_upgrade` migrates.
const SLOTS_MIGRATE_FROM: u32 = 17;

/// The maximum number of transactions whose outcome is queried.
const CHECKED_XIDS_MAX: u64 = 100_000;

/// What a server's catalog records about its last upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UpgradeHistory {
    /// The old cluster's next XID. Very low for a cluster that was never upgraded.
    pub upgraded_at: u64,
    /// How many transactions the old cluster may have committed, starting at the XID in the
    /// transaction log.
    pub committed_since: u64,
}

impl UpgradeHistory {
    /// Reads the upgrade's XID, and counts the commits between `since` and the upgrade.
    pub async fn query(sql: &mut Sql, since: u64) -> Result<Self, Failure> {
        let numbers = "SELECT
            pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text AS next_xid,
            datfrozenxid::text
             FROM pg_catalog.pg_database WHERE datname = 'template0'";
        let rows = sql.query(numbers, &[]).await?;
        let number =
            |column| rows.first().and_then(|row| row.get::<_, &str>(column).parse::<u64>().ok());
        let upgraded_at = match (number("next_xid"), number("datfrozenxid")) {
            (Some(next), Some(frozen)) => widen_xid(next, frozen),
            _ => 0,
        };

        let span = since..upgraded_at;
        let length = upgraded_at.saturating_sub(since);
        if length > CHECKED_XIDS_MAX {
            // Any transaction that is not checked may have committed.
            return Ok(Self { upgraded_at, committed_since: length });
        }
        if span.is_empty() {
            return Ok(Self { upgraded_at, committed_since: 0 });
        }

        // A status that is no longer known counts as a commit.
        let committed = format!(
            "SELECT count(*) FROM pg_catalog.generate_series({}::int8, {}::int8 - 1) n
             WHERE pg_catalog.pg_xact_status(n::text::xid8) IS DISTINCT FROM 'aborted'",
            span.start, span.end
        );
        let count = sql.text(&committed).await?;
        let committed_since = count.and_then(|count| count.parse().ok()).unwrap_or(u64::MAX);
        Ok(Self { upgraded_at, committed_since })
    }
}

/// Extends a 32-bit XID to 64 bits, given a later 64-bit XID.
fn widen_xid(after: u64, low: u64) -> u64 {
    let xid = (after & !0xffff_ffff) | low;
    // A result beyond `after` must be from before the last wraparound.
    if xid > after { xid.saturating_sub(1 << 32) } else { xid }
}

/// Why a server is not the upgraded one, or cannot be accepted as such yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UpgradeError {
    /// Nothing suggests that it is the upgraded server.
    DifferentServer,
    /// It may be the upgraded server, but has no slot.
    NoSlot,
    /// It may be the upgraded server, but an operator must confirm that the transaction log is the
    /// newest.
    Unproven,
}

/// Further evidence, besides the identities of the old and the new server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Evidence {
    /// Whether this process read the old server, which proves that its transaction log is the
    /// newest.
    pub has_read_old_server: bool,
    /// Whether an operator confirmed that the transaction log is the newest.
    pub is_confirmed: bool,
    /// Whether the transaction log has open prepared transactions, which `pg_upgrade` does not
    /// allow.
    pub has_prepared: bool,
}

/// Checks that the `current` server continues where the `logged` one ended. `after` is the last
/// position in the transaction log.
pub fn check_upgrade(
    current: &ServerIdentity,
    logged: &ServerIdentity,
    slot: Option<&Slot>,
    after: u64,
    history: UpgradeHistory,
    evidence: Evidence,
) -> Result<(), UpgradeError> {
    // XIDs continue across an upgrade, so the upgrade cannot precede an XID that was logged.
    let is_upgraded = history.upgraded_at >= logged.xmin.max(1);
    if !current.is_same_database(logged) || !is_upgraded && logged.xmin > 0 {
        return Err(UpgradeError::DifferentServer);
    }

    // The new cluster's WAL starts after the old one's, so its slot must be ahead of the log.
    let Some(slot) = slot else { return Err(UpgradeError::NoSlot) };
    let is_ours = slot.is_ours() && slot.database == current.database && slot.confirmed > after;
    if !is_ours {
        return Err(UpgradeError::DifferentServer);
    }
    if evidence.is_confirmed {
        return Ok(());
    }

    // Without an operator's word, two things must hold: `pg_upgrade` itself created the slot, which
    // nobody has read since, and the log lacks no commit of the old server.
    let was_migrated = logged.version >= SLOTS_MIGRATE_FROM && logged.xmin > 0 && !slot.was_read;
    let has_everything =
        evidence.has_read_old_server || history.committed_since == 0 && !evidence.has_prepared;
    if was_migrated && has_everything { Ok(()) } else { Err(UpgradeError::Unproven) }
}

impl UpgradeError {
    /// Returns the problem to report to operators.
    #[must_use]
    pub fn problem(
        &self,
        current: &ServerIdentity,
        logged: &ServerIdentity,
        tablet: &str,
        slot: &str,
    ) -> Problem {
        let message = format!("connected to a different server: {current} instead of {logged}");
        let recopy = command("recopy --server", tablet);
        match self {
            Self::DifferentServer => Problem::from(message)
                .with_remedy("correct the URL, or remove this source server and add it again"),
            Self::NoSlot => Problem::new(
                Kind::SlotLost,
                format!("{message}, and it has no slot {slot:?}"),
            )
            .with_remedy(format!(
                "correct the URL if it is wrong. If the server was upgraded by pg_upgrade, which \
                 does not migrate slots from versions before PostgreSQL 17, and nothing was \
                 written since, run SELECT pg_create_logical_replication_slot({}, 'pgoutput', \
                 false, true); there, then untorn retry",
                literal(slot)
            )),
            Self::Unproven => Problem::from(format!(
                "{message}. It appears to be the same server after pg_upgrade and has slot \
                 {slot:?}, but this data directory may lack a commit from before the upgrade"
            ))
            .with_remedy(format!(
                "if it is the newest directory and not a backup, run untorn retry; otherwise \
                 `{recopy}`"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(system: &str, version: u32) -> ServerIdentity {
        let system = system.to_owned();
        let database = "app".to_owned();
        ServerIdentity { system, timeline: 1, database, database_oid: 5, version, xmin: 740 }
    }

    fn slot() -> Slot {
        Slot {
            plugin: "pgoutput".into(),
            active_pid: None,
            wal_status: "reserved".into(),
            two_phase: true,
            database: "app".into(),
            confirmed: 900,
            invalidation_reason: String::new(),
            conflicting: false,
            was_read: false,
        }
    }

    const NOTHING_SINCE: UpgradeHistory = UpgradeHistory { upgraded_at: 741, committed_since: 0 };
    const SOME_SINCE: UpgradeHistory = UpgradeHistory { upgraded_at: 750, committed_since: 3 };

    fn check(
        logged: &ServerIdentity,
        slot: Option<&Slot>,
        history: UpgradeHistory,
        evidence: Evidence,
    ) -> Result<(), UpgradeError> {
        check_upgrade(&server("2", 18), logged, slot, 800, history, evidence)
    }

    #[test]
    fn an_upgraded_server_continues_if_nothing_can_be_missing() {
        let old = server("1", 17);
        let slot = slot();
        let alone = Evidence::default();
        assert_eq!(check(&old, Some(&slot), NOTHING_SINCE, alone), Ok(()));
        assert_eq!(
            check(&old, Some(&slot), SOME_SINCE, alone),
            Err(UpgradeError::Unproven),
            "the data directory may be outdated"
        );
        assert_eq!(
            check(&old, Some(&slot), SOME_SINCE, Evidence { has_read_old_server: true, ..alone }),
            Ok(())
        );
        assert_eq!(
            check(&old, Some(&slot), SOME_SINCE, Evidence { is_confirmed: true, ..alone }),
            Ok(())
        );
        let prepared = Evidence { has_prepared: true, ..alone };
        assert_eq!(check(&old, Some(&slot), NOTHING_SINCE, prepared), Err(UpgradeError::Unproven));
    }

    #[test]
    fn a_slot_that_was_not_migrated_needs_an_operator() {
        let slot = slot();
        let read = Evidence { has_read_old_server: true, ..Evidence::default() };
        assert_eq!(check(&server("1", 15), None, NOTHING_SINCE, read), Err(UpgradeError::NoSlot));
        assert_eq!(
            check(&server("1", 15), Some(&slot), NOTHING_SINCE, read),
            Err(UpgradeError::Unproven)
        );
        let was_read = Slot { was_read: true, ..slot };
        assert_eq!(
            check(&server("1", 17), Some(&was_read), NOTHING_SINCE, read),
            Err(UpgradeError::Unproven)
        );
    }

    #[test]
    fn a_different_server_is_not_accepted_as_upgraded() {
        let confirmed =
            Evidence { has_read_old_server: true, is_confirmed: true, has_prepared: false };
        let young = UpgradeHistory { upgraded_at: 730, committed_since: 0 };
        assert_eq!(
            check(&server("1", 17), Some(&slot()), young, confirmed),
            Err(UpgradeError::DifferentServer),
            "it was never upgraded"
        );
        let elsewhere = ServerIdentity { database_oid: 6, ..server("1", 17) };
        assert_eq!(
            check(&elsewhere, Some(&slot()), NOTHING_SINCE, confirmed),
            Err(UpgradeError::DifferentServer)
        );
        let behind = Slot { confirmed: 700, ..slot() };
        assert_eq!(
            check(&server("1", 17), Some(&behind), NOTHING_SINCE, confirmed),
            Err(UpgradeError::DifferentServer)
        );
    }

    #[test]
    fn an_xid_is_widened_by_a_later_one() {
        assert_eq!((widen_xid(766, 741), widen_xid((3 << 32) + 5, 4)), (741, (3 << 32) + 4));
        assert_eq!(widen_xid((3 << 32) + 5, 0xffff_fff0), (2 << 32) + 0xffff_fff0);
    }
}
