//! Tells whether any transaction has ended on a server, apart from this process's writes to its log.
//!
//! The transaction log is usually on the replica's server, where its heartbeats commit several
//! times a second. If they counted, the catalog of an idle replica would be read at every poll.

use crate::{Failure, Sql};
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio_postgres::Row;
use untorn_core::record::XidSnapshot;

/// The select list by which a statement identifies its transaction, for [`ignore_commit`].
pub const TRANSACTION: &str = "pg_catalog.pg_current_xact_id()::xid::text::int8 AS xid,
    pg_catalog.pg_postmaster_start_time() AS server";

const ENDED: &str = "SELECT pg_catalog.pg_current_snapshot()::text AS snapshot,
    pg_catalog.pg_postmaster_start_time() AS server";

/// More than an idle process's commits between two polls of a catalog, even at the shortest
/// heartbeat interval.
const IGNORED_MAX: usize = 512;

/// A server, identified by its start time.
type Server = std::time::SystemTime;

/// The latest transactions that changed no catalog. Like the health records, they belong to the
/// process, because the log and the replica share no connection and no configuration.
static IGNORED: Mutex<VecDeque<(Server, u32)>> = Mutex::new(VecDeque::new());

/// Records that a transaction has changed no catalog. The row has the columns of [`TRANSACTION`].
pub fn ignore_commit(row: &Row) {
    let xid = row.try_get::<_, i64>("xid").ok().and_then(|xid| u32::try_from(xid).ok());
    if let Some(transaction) = row.try_get("server").ok().zip(xid) {
        let mut ignored = IGNORED.lock();
        ignored.truncate(IGNORED_MAX - 1);
        ignored.push_front(transaction);
    }
}

/// The transactions that had ended on a server at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Commits {
    server: Server,
    snapshot: XidSnapshot,
}

impl Commits {
    pub async fn read(sql: &Sql) -> Result<Self, Failure> {
        let invalid = || Failure::connection("the server did not report its snapshot");
        let rows = sql.query_cached(ENDED, &[]).await?;
        let row = rows.first().ok_or_else(invalid)?;
        Ok(Self {
            server: row.try_get("server")?,
            snapshot: XidSnapshot::parse(row.try_get("snapshot")?).ok_or_else(invalid)?,
        })
    }

    /// Whether the catalog is certainly the same as at an earlier moment.
    #[must_use]
    pub fn has_catalog_of(&self, earlier: &Self) -> bool {
        let ignored = IGNORED.lock();
        self.server == earlier.server
            && have_only_ended(&earlier.snapshot, &self.snapshot, |xid| {
                ignored.contains(&(self.server, xid))
            })
    }
}

/// Whether every transaction that ended between two snapshots satisfies the predicate.
fn have_only_ended(old: &XidSnapshot, new: &XidSnapshot, predicate: impl Fn(u32) -> bool) -> bool {
    let begun = (0..new.xmax.wrapping_sub(old.xmax)).map(|offset| old.xmax.wrapping_add(offset));
    let mut candidates = old.running.iter().copied().chain(begun);
    candidates.all(|xid| new.running.binary_search(&xid).is_ok() || predicate(xid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_transaction_that_ends_counts_unless_it_is_ignored() {
        let is_quiet = |old: &str, new: &str| {
            let snapshot = |text| XidSnapshot::parse(text).unwrap();
            have_only_ended(&snapshot(old), &snapshot(new), |xid| [10, 11, 13].contains(&xid))
        };
        assert!(is_quiet("10:10:", "10:10:"));
        assert!(is_quiet("10:10:", "12:12:"));
        assert!(!is_quiet("10:10:", "14:14:"), "12 has ended");
        assert!(is_quiet("10:10:", "12:14:12"), "12 is still running");
        assert!(!is_quiet("12:14:12", "14:14:"), "12 has ended after a later one");
        assert!(!is_quiet("12:12:", "10:10:"), "the server has gone back");
        assert!(!is_quiet("4294967295:4294967295:", "4294967308:4294967308:"));
    }
}
