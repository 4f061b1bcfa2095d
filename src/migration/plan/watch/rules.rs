//! Reads a source's access rules while rows wait for them (rule "rules first").
//!
//! Event triggers put privileges and policies into the stream, so only the roles need a reading,
//! which takes one round trip while they are unchanged. Without triggers, the catalog is read too.

use super::Watch;
use crate::catalog::Catalog;
use crate::roles::passwords;
use crate::settings::{Fingerprint, Settings};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::catalog_changes::{HAS_RELIABLE_NOTES, ROLES_FINGERPRINT};
use untorn_pg_client::pipelined::try_join3;
use untorn_pg_client::{Failure, Sql};

static RULES: LazyLock<String> = LazyLock::new(|| {
    format!(include_str!("rules.sql"), has_notes = HAS_RELIABLE_NOTES, roles = ROLES_FINGERPRINT)
});

const CHANGING_ROLES: &str = include_str!("changing_roles.sql");

/// The round trips of [`Watch::read`] while the catalog is unchanged.
const CATALOG_ROUND_TRIPS: u32 = 3;

/// The result of [`Watch::read_rules`]. The roles are in [`Watch::roles`].
pub struct RulesReading {
    /// The reading has seen every transaction that wrote WAL up to this position.
    pub covers: u64,
    /// How far the server had flushed its WAL when the reading began.
    pub wal_end: u64,
    /// The transactions that the reading has seen.
    pub snapshot: XidSnapshot,
    /// The XID that the server assigns next.
    pub next_xid: u32,
    /// A backend that is changing roles. Without one, the reading has also seen every transaction
    /// that the server had sent as committed when the reading began.
    pub changing_process: Option<i32>,
    /// The transactions that are changing roles, including prepared ones. A lone source may omit
    /// them.
    pub changing_xids: Vec<u32>,
    /// The schema, unless event triggers announce its changes.
    pub catalog: Option<Arc<Catalog>>,
    /// About how long the server has worked to read the schema.
    pub effort: Duration,
}

/// What a watch remembers between two readings of the rules.
#[derive(Default)]
pub(super) struct PolledRules {
    horizon: Horizon,
    /// Whether the last reading was allowed to read the passwords.
    may_read_passwords: bool,
    /// Identifies the passwords that the watch's roles have.
    passwords: Option<String>,
    /// Identifies the policies, views and functions whose settings have been read.
    filters: Option<String>,
}

/// A server's transactions at one snapshot.
#[derive(Clone, Copy)]
struct Progress {
    /// The server's start time.
    server: SystemTime,
    wal_end: u64,
    /// The snapshot sees the end of every transaction before this one.
    oldest_xid: i64,
    /// Every transaction that wrote WAL up to `wal_end` is before this one.
    next_xid: i64,
}

/// Finds the WAL position up to which all transactions have ended. The end of the WAL is no such
/// position, because a transaction before it may be prepared, or not visible yet.
#[derive(Default)]
struct Horizon {
    /// The snapshot whose open transactions are awaited.
    awaited: Option<Progress>,
    position: u64,
}

impl Horizon {
    fn advance(&mut self, now: Progress) -> u64 {
        if self.awaited.is_some_and(|earlier| earlier.server != now.server) {
            *self = Self::default();
        }
        let awaited = *self.awaited.get_or_insert(now);
        if awaited.next_xid <= now.oldest_xid {
            let is_quiet = now.next_xid <= now.oldest_xid;
            self.position = if is_quiet { now.wal_end } else { awaited.wal_end };
            self.awaited = Some(now);
        }
        self.position
    }
}

impl Watch {
    /// Brings the roles and their passwords up to date, and the schema if nothing else tells of its
    /// changes. `sources` is how many sources the replica has.
    pub async fn read_rules(&mut self, sources: usize) -> Result<RulesReading, Failure> {
        // After a failure, the next call finds out again whether it may read the passwords.
        let reads_passwords = std::mem::take(&mut self.rules.may_read_passwords);
        let mut sql = self.session().await?;
        let began_at = Instant::now();
        let password_hash =
            async { if reads_passwords { passwords::hash(&sql).await } else { Ok(None) } };
        // The locks are read first. A backend that has released them is visible to the snapshot.
        let has_others = sources > 1;
        let changing = async { sql.query_cached(CHANGING_ROLES, &[&has_others]).await };
        let (changing, rules, password_hash) =
            try_join3(changing, sql.query_cached(&RULES, &[]), password_hash).await?;
        let round_trip = began_at.elapsed();

        let invalid = || Failure::connection("the server did not report its roles");
        let changing = changing.first().ok_or_else(invalid)?;
        let changing_process = changing.try_get("process")?;
        let changing_xids = changing.try_get("xids")?;
        let wal_end = parse_lsn(changing.try_get("wal_end")?).ok_or_else(invalid)?;
        let row = rules.first().ok_or_else(invalid)?;
        let progress = Progress {
            server: row.try_get("server")?,
            wal_end: parse_lsn(row.try_get("wal_end")?).ok_or_else(invalid)?,
            oldest_xid: row.try_get("oldest_xid")?,
            next_xid: row.try_get("next_xid")?,
        };
        let snapshot = XidSnapshot::parse(row.try_get("snapshot")?).ok_or_else(invalid)?;
        let has_new_roles = !self.roles.have_fingerprint(row.try_get("roles")?);
        let loaded_at: Option<String> = row.try_get("loaded_at")?;
        let is_reloaded =
            self.settings.as_ref().is_none_or(|(known, _)| known.loaded_at != loaded_at);
        // A database's setting that is removed may have hidden one of the server.
        if has_new_roles || is_reloaded {
            let fingerprint = Fingerprint::read(&sql).await?;
            sql = self.update_settings(sql, fingerprint, began_at).await?;
        }
        // A server's own setting is found only by the name that a policy or view gives.
        let filters: Option<String> = row.try_get("filters")?;
        if filters != self.rules.filters {
            self.set_settings(Settings::read(&sql).await?);
            self.rules.filters = filters;
        }
        if has_new_roles {
            let observation = self.target.watcher().begin(&sql).await?;
            self.roles.update(&mut sql, &observation).await?;
            sql.text("COMMIT").await?;
        }
        if row.try_get("may_read_passwords")? {
            self.update_passwords(&sql, password_hash).await?;
        }
        self.sql = Some(sql);

        let began_at = Instant::now();
        let catalog = if row.try_get("has_notes")? { None } else { Some(self.read().await?) };
        let effort = began_at.elapsed().saturating_sub(round_trip * CATALOG_ROUND_TRIPS);
        let covers = self.rules.horizon.advance(progress);
        let next_xid = progress.next_xid as u32;
        Ok(RulesReading {
            covers,
            wal_end,
            snapshot,
            next_xid,
            changing_process,
            changing_xids,
            catalog,
            effort,
        })
    }

    /// Reads the passwords, unless they are known to have this hash.
    async fn update_passwords(&mut self, sql: &Sql, hash: Option<String>) -> Result<(), Failure> {
        if hash.is_none() || hash != self.rules.passwords {
            self.roles.set_passwords(passwords::read_all(sql).await?);
            self.rules.passwords = hash;
        }
        self.rules.may_read_passwords = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_counts_once_all_transactions_before_it_have_ended() {
        let mut horizon = Horizon::default();
        let mut advance = |start, wal_end, oldest_xid, next_xid| {
            let server = SystemTime::UNIX_EPOCH + Duration::from_secs(start);
            horizon.advance(Progress { server, wal_end, oldest_xid, next_xid })
        };
        assert_eq!(advance(1, 100, 10, 10), 100, "nothing is open");
        assert_eq!(advance(1, 200, 11, 13), 100, "11 may be prepared");
        assert_eq!(advance(1, 300, 12, 15), 100, "so may 12");
        assert_eq!(advance(1, 400, 13, 17), 200, "later transactions do not matter");
        assert_eq!(advance(1, 500, 18, 18), 500);
        assert_eq!(advance(2, 600, 20, 21), 0, "this may be another server");
    }
}
