//! Waits for the transactions that have written to some tables, before a snapshot of those is
//! taken.
//!
//! A copy must contain every change that the stream will not apply on top of it. An open
//! transaction may have such changes: it wrote before its table was published, or it was decided
//! while it was still prepared here, or its commit is in the WAL but not visible yet. In each case
//! it still has its lock on the table. No other transaction matters, whereas creating a slot would
//! wait for all on the server.

use crate::limits::WRITERS_POLL;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_pg_client::{Failure, Sql, literal};

const WRITERS: &str = include_str!("writers.sql");

/// Selects the XIDs that are open. A transaction holds the lock on its own XID until it is visible.
const OPEN: &str = "SELECT transactionid::text AS xid FROM pg_catalog.pg_locks
    WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted";

/// How many transactions a message names.
const NAMED_MAX: usize = 5;

/// An open transaction, and one table that it has written to.
struct Writer {
    /// The table's OID, or `None` if it may be any table.
    table: Option<u32>,
    xid: String,
    process: Option<i32>,
    /// Set if the transaction is prepared.
    gid: Option<String>,
    /// Its age when the wait began, if the role may see that.
    seconds: Option<i64>,
}

impl Writer {
    fn describe(&self) -> String {
        let age = self.seconds.map(|seconds| format!(", over {seconds} s old")).unwrap_or_default();
        match (&self.gid, self.process) {
            (Some(gid), _) => {
                let name = literal(gid);
                format!(
                    "prepared transaction {gid:?}{age} (ROLLBACK PREPARED {name}; -- or COMMIT \
                     PREPARED {name};)"
                )
            }
            (None, Some(process)) => format!("the transaction of process {process}{age}"),
            (None, None) => format!("transaction {}", self.xid),
        }
    }
}

/// Open transactions, each with a table that it has written to.
#[derive(Default)]
pub(crate) struct Writers(Vec<Writer>);

impl Writers {
    /// Waits for the current writers of these tables, or of all. Returns those that outlast the
    /// timeout.
    pub(crate) async fn wait(
        sql: &mut Sql,
        tables: Option<&[u32]>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let deadline = Instant::now() + timeout;
        let writer = |row: &tokio_postgres::Row| Writer {
            table: row.get("root"),
            xid: row.get("xid"),
            process: row.get("pid"),
            seconds: row.get("seconds"),
            gid: row.try_get("gid").unwrap_or_default(),
        };

        // The writers are listed only once. The stream carries the changes of later ones, and
        // waiting for those too might never end.
        let mut writers: Vec<Writer> =
            sql.query(WRITERS, &[&tables]).await?.iter().map(writer).collect();
        let (mut pause, longest) = WRITERS_POLL;
        while !writers.is_empty() && Instant::now() < deadline {
            sleep(pause).await;
            pause = longest.min(pause * 2);
            let rows = sql.query_cached(OPEN, &[]).await?;
            let open: HashSet<&str> = rows.iter().map(|row| row.get("xid")).collect();
            writers.retain(|writer| open.contains(writer.xid.as_str()));
        }
        Ok(Self(writers))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Describes the open writers of a table for a message, or returns `None` if it has none.
    pub(super) fn of(&self, table: u32) -> Option<String> {
        let own = self.0.iter().filter(|writer| writer.table.is_none_or(|oid| oid == table));
        let mut names: Vec<String> = own.map(Writer::describe).take(NAMED_MAX).collect();
        names.dedup();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
