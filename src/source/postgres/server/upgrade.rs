//! Whether the server that answers is what `pg_upgrade` made of the one that was followed.
//!
//! The new cluster has another system identifier, begins timeline 1 anew, and its log begins behind the old one's end. From
//! PostgreSQL 17 on slots come along, each at a new position: `pg_upgrade` refuses to run before everything that a slot carries was
//! confirmed. So nothing lies between, *if the log that we have is the newest*. One from an earlier day, as a backup is, shows
//! elsewhere by a slot that is ahead of it; here every slot is.
//!
//! **The proof** are the numbers of transactions, which go on. `pg_upgrade` writes into `template0` which one the old cluster would
//! have given next, and brings along what became of each. The log keeps a number below which it has everything: where nothing
//! at or above it was committed before the upgrade, nothing is missing. Nor is anything where this process read the old server
//! itself. Otherwise a person says that the data folder is the newest, by `untorn retry`.

use super::failover::ServerIdentity;
use super::inspect::Slot;
use crate::postgres::{Failure, Sql, literal};
use crate::problem::{Kind, Problem, command};

/// The oldest server whose slots `pg_upgrade` brings along.
const SLOTS_COME_ALONG_FROM: u32 = 17;

/// Transactions whose outcome is asked for at most.
const ASKED_MAX: u64 = 100_000;

/// What a server says of its past.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UpgradeHistory {
    /// The number that the cluster before would have given next. A cluster that was not upgraded has a very low one.
    pub upgraded_at: u64,
    /// How many transactions of the cluster before were committed from the one on that the log asks for.
    pub committed_since: u64,
}

impl UpgradeHistory {
    /// Asks a server for it, and for what was committed from a number on.
    ///
    /// # Errors
    /// What the server said.
    pub async fn ask(sql: &mut Sql, since: u64) -> Result<Self, Failure> {
        let numbers = "SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text, datfrozenxid::text
             FROM pg_catalog.pg_database WHERE datname = 'template0'";
        let rows = sql.query(numbers, &[]).await?;
        let number = |column| rows.first().and_then(|row| row.get::<_, &str>(column).parse::<u64>().ok());
        let upgraded_at = number(0).zip(number(1)).map_or(0, |(next, low)| widened(next, low));
        let span = since..upgraded_at.min(since.saturating_add(ASKED_MAX));
        let committed = format!(
            "SELECT count(*) FROM pg_catalog.generate_series({}::int8, {}::int8 - 1) n
             WHERE pg_catalog.pg_xact_status(n::text::xid8) IS DISTINCT FROM 'aborted'",
            span.start, span.end
        );
        let committed_since = match span.is_empty() {
            true => 0,
            false => sql.text(&committed).await?.and_then(|count| count.parse().ok()).unwrap_or(u64::MAX),
        };
        Ok(Self { upgraded_at, committed_since })
    }
}

/// A transaction's whole number from its lower half, given one that comes after it.
fn widened(after: u64, low: u64) -> u64 {
    let number = (after & !0xffff_ffff) | low;
    if number > after { number.saturating_sub(1 << 32) } else { number }
}

/// Why a server is no upgraded one, or cannot be taken for one yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// Nothing speaks for it.
    Another,
    /// It may be, and has no slot.
    NoSlot,
    /// It may be, and a person must say that the log is the newest.
    Unproved,
}

/// What is known beside what a server and the log say.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Evidence {
    /// This process read the old server: its log is the newest.
    pub has_read: bool,
    /// Somebody said that the log is the newest.
    pub was_told: bool,
    /// Transactions were prepared when the log was written, which `pg_upgrade` does not take.
    pub prepared: bool,
}

/// Whether the server `now` goes on where the one that was `kept` ended, `after` being the log's last position.
///
/// # Errors
/// What speaks against it.
pub fn check_upgrade(
    now: &ServerIdentity,
    kept: &ServerIdentity,
    slot: Option<&Slot>,
    after: u64,
    past: UpgradeHistory,
    known: Evidence,
) -> Result<(), Doubt> {
    let is_upgraded = past.upgraded_at >= kept.ended.max(1);
    if !now.is_database(kept) || !is_upgraded && kept.ended > 0 {
        return Err(Doubt::Another);
    }
    let Some(slot) = slot else { return Err(Doubt::NoSlot) };
    let is_ours = slot.is_ours() && slot.database == now.database && slot.confirmed > after;
    if !is_ours {
        return Err(Doubt::Another);
    }
    if known.was_told {
        return Ok(());
    }
    let came_along = kept.version >= SLOTS_COME_ALONG_FROM && kept.ended > 0 && !slot.was_read;
    let has_everything = known.has_read || past.committed_since == 0 && !known.prepared;
    if came_along && has_everything { Ok(()) } else { Err(Doubt::Unproved) }
}

impl Doubt {
    /// What people are told.
    #[must_use]
    pub fn problem(&self, now: &ServerIdentity, kept: &ServerIdentity, tablet: &str, slot: &str) -> Problem {
        let answers = format!("another server answers: {now} instead of {kept}");
        let recopy = command("recopy --server", tablet);
        match self {
            Self::Another => Problem::from(answers).with_remedy("correct the URL, or remove this source server and add it again"),
            Self::NoSlot => Problem::new(Kind::SlotLost, format!("{answers}, and it has no slot {slot:?}")).with_remedy(format!(
                "correct the URL if it is wrong. If the server was upgraded by pg_upgrade, which leaves slots behind before \
                 PostgreSQL 17, and nothing was written since: run SELECT pg_create_logical_replication_slot({}, 'pgoutput', \
                 false, true); there, then untorn retry",
                literal(slot)
            )),
            Self::Unproved => Problem::from(format!(
                "{answers}. It looks like the same one after pg_upgrade, and has slot {slot:?}. But this data folder may lack a \
                 commit from before the upgrade"
            ))
            .with_remedy(format!("if it is the newest folder and not a backup, run untorn retry; otherwise `{recopy}`")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(system: &str, version: u32) -> ServerIdentity {
        let (system, database) = (system.to_owned(), "app".to_owned());
        ServerIdentity { system, timeline: 1, database, database_id: 5, version, ended: 740 }
    }

    fn slot() -> Slot {
        Slot {
            plugin: "pgoutput".into(),
            active_pid: None,
            wal_status: "reserved".into(),
            two_phase: true,
            database: "app".into(),
            confirmed: 900,
            reason: String::new(),
            conflicting: false,
            was_read: false,
        }
    }

    const NOTHING_SINCE: UpgradeHistory = UpgradeHistory { upgraded_at: 741, committed_since: 0 };
    const SOME_SINCE: UpgradeHistory = UpgradeHistory { upgraded_at: 750, committed_since: 3 };

    fn judged(kept: &ServerIdentity, slot: Option<&Slot>, past: UpgradeHistory, known: Evidence) -> Result<(), Doubt> {
        check_upgrade(&server("2", 18), kept, slot, 800, past, known)
    }

    #[test]
    fn an_upgraded_server_goes_on_where_nothing_can_be_missing() {
        let (old, slot, alone) = (server("1", 17), slot(), Evidence::default());
        assert_eq!(judged(&old, Some(&slot), NOTHING_SINCE, alone), Ok(()));
        assert_eq!(judged(&old, Some(&slot), SOME_SINCE, alone), Err(Doubt::Unproved), "an older data folder, perhaps");
        assert_eq!(judged(&old, Some(&slot), SOME_SINCE, Evidence { has_read: true, ..alone }), Ok(()));
        assert_eq!(judged(&old, Some(&slot), SOME_SINCE, Evidence { was_told: true, ..alone }), Ok(()));
        let prepared = Evidence { prepared: true, ..alone };
        assert_eq!(judged(&old, Some(&slot), NOTHING_SINCE, prepared), Err(Doubt::Unproved));
    }

    #[test]
    fn a_slot_that_did_not_come_along_takes_a_person() {
        let (slot, read) = (slot(), Evidence { has_read: true, ..Evidence::default() });
        assert_eq!(judged(&server("1", 15), None, NOTHING_SINCE, read), Err(Doubt::NoSlot));
        assert_eq!(judged(&server("1", 15), Some(&slot), NOTHING_SINCE, read), Err(Doubt::Unproved));
        let was_read = Slot { was_read: true, ..slot };
        assert_eq!(judged(&server("1", 17), Some(&was_read), NOTHING_SINCE, read), Err(Doubt::Unproved));
    }

    #[test]
    fn another_server_is_none_that_was_upgraded() {
        let told = Evidence { has_read: true, was_told: true, prepared: false };
        let young = UpgradeHistory { upgraded_at: 730, committed_since: 0 };
        assert_eq!(judged(&server("1", 17), Some(&slot()), young, told), Err(Doubt::Another), "it was never upgraded");
        let elsewhere = ServerIdentity { database_id: 6, ..server("1", 17) };
        assert_eq!(judged(&elsewhere, Some(&slot()), NOTHING_SINCE, told), Err(Doubt::Another));
        let behind = Slot { confirmed: 700, ..slot() };
        assert_eq!(judged(&server("1", 17), Some(&behind), NOTHING_SINCE, told), Err(Doubt::Another));
    }

    #[test]
    fn a_number_is_widened_by_a_later_one() {
        assert_eq!((widened(766, 741), widened((3 << 32) + 5, 4)), (741, (3 << 32) + 4));
        assert_eq!(widened((3 << 32) + 5, 0xffff_fff0), (2 << 32) + 0xffff_fff0);
    }
}
