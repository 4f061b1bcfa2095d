//! Checks whether a stream may continue on the connected server. That may be the server it was read
//! from, a promoted standby, the result of `pg_upgrade` (see `upgrade`), or an unrelated server.
//!
//! A promotion starts a new timeline, whose history records where it forked from each earlier one.
//! The transaction log stores the checkpoint's timeline, which shows whether the checkpoint is on
//! the common part of both. If it is after the fork, the replica has transactions that the promoted
//! standby never received. They no longer exist anywhere else, and the standby's own transactions
//! at the same positions would be mistaken for them.

use super::wire::ReplicationSession;
use std::fmt;
use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::{Failure, Sql};

/// Distinguishes a server, its database and its timeline from any replacement.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServerIdentity {
    /// The cluster's system identifier.
    pub system: String,
    /// The timeline, or 0 if it was not recorded.
    pub timeline: u32,
    pub database: String,
    /// The database's OID, which survives a rename, or 0 if it was not recorded.
    pub database_oid: u32,
    /// The server's major version, or 0 if it was not recorded.
    pub version: u32,
    /// Every transaction with a lower XID had ended when this was read. In the transaction log it
    /// also means that their changes are at or before the checkpoint. 0 if it was not recorded.
    pub xmin: u64,
}

/// The form used in messages: `system@timeline/database`.
impl fmt::Display for ServerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { system, timeline, database, .. } = self;
        match timeline {
            0 => write!(f, "{system}/{database}"),
            timeline => write!(f, "{system}@{timeline}/{database}"),
        }
    }
}

impl ServerIdentity {
    /// Parses the form stored in the transaction log. A log from an older untorn has only the form
    /// used in messages.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        // The form is `system@timeline.version.oid.xmin/database`. Missing numbers become zero.
        let (server, database) = text.split_once('/').unwrap_or((text, ""));
        let (system, numbers) = server.split_once('@').unwrap_or((server, ""));
        let mut numbers = numbers.split('.');
        let mut number =
            || numbers.next().and_then(|number| number.parse::<u64>().ok()).unwrap_or(0);
        let mut small = || u32::try_from(number()).unwrap_or(0);
        let timeline = small();
        let version = small();
        let database_oid = small();
        let system = system.to_owned();
        let database = database.to_owned();
        Self { system, timeline, database, database_oid, version, xmin: number() }
    }

    /// Returns the form stored in the transaction log. An older untorn parses it as an identity
    /// without a timeline.
    #[must_use]
    pub fn encode(&self) -> String {
        let Self { system, timeline, database, database_oid, version, xmin } = self;
        match database_oid {
            0 => self.to_string(),
            _ => format!("{system}@{timeline}.{version}.{database_oid}.{xmin}/{database}"),
        }
    }

    /// Reads the server's identity over a replication session.
    pub async fn identify(session: &mut ReplicationSession) -> Result<Self, Failure> {
        let query = "SELECT oid, pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()),
                pg_catalog.current_setting('server_version_num')::int / 10000
             FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()";
        let [identified, queried] = session.commands(["IDENTIFY_SYSTEM", query]).await?;
        let [system, timeline, _flushed, database] = first_columns(identified);
        let [database_oid, xmin, version] = first_columns(queried);
        Ok(Self {
            system,
            timeline: timeline.parse().unwrap_or(0),
            database,
            database_oid: database_oid.parse().unwrap_or(0),
            version: version.parse().unwrap_or(0),
            xmin: xmin.parse().unwrap_or(0),
        })
    }

    /// Reads the server's identity over an SQL session. A server in recovery does not report its
    /// timeline.
    pub async fn query(sql: &mut Sql) -> Result<Self, Failure> {
        // The first eight hexadecimal digits of a WAL file's name are its timeline.
        let query = "SELECT s.system_identifier || '@' ||
                CASE WHEN pg_catalog.pg_is_in_recovery() THEN 0
                    ELSE ('x' || left(pg_catalog.pg_walfile_name(
                        pg_catalog.pg_current_wal_lsn()), 8))::bit(32)::int
                END
                || '.0.' || d.oid || '/' || d.datname
             FROM pg_catalog.pg_control_system() s, pg_catalog.pg_database d
             WHERE d.datname = pg_catalog.current_database()";
        Ok(Self::parse(&sql.text(query).await?.unwrap_or_default()))
    }

    /// Whether both are the same database, even if it was renamed.
    #[must_use]
    pub fn is_same_database(&self, other: &Self) -> bool {
        match (self.database_oid, other.database_oid) {
            (0, _) | (_, 0) => self.database == other.database,
            (one, other) => one == other,
        }
    }

    /// Whether both are the same server on the same timeline, as far as that is known.
    #[must_use]
    pub fn is_same_server(&self, other: &Self) -> bool {
        let timelines = [self.timeline, other.timeline];
        self.system == other.system
            && self.is_same_database(other)
            && (timelines.contains(&0) || self.timeline == other.timeline)
    }

    /// Checks that this server can continue a stream that was read from the `logged` server up to
    /// `after`. `history` is this server's timeline history, which is empty for timeline 1.
    ///
    /// # Errors
    /// It cannot. The problem has the reason, the risk and a remedy.
    pub fn check_continues(&self, logged: &Self, history: &str, after: u64) -> Result<(), Problem> {
        if self.system != logged.system {
            let problem = Problem::from(format!(
                "connected to a different server: {self} instead of {logged}"
            ));
            return Err(problem
                .with_remedy("correct the URL, or remove this source server and add it again"));
        }
        if !self.is_same_database(logged) {
            let message = format!(
                "connected to a different database: {:?} (OID {}) instead of {:?} (OID {})",
                self.database, self.database_oid, logged.database, logged.database_oid
            );
            return Err(Problem::new(Kind::SlotLost, message).with_remedy(format!(
                "if the original database was renamed, specify its new name in the URL: SELECT \
                 datname FROM pg_database WHERE oid = {}",
                logged.database_oid
            )));
        }

        // On the same timeline, or with an unknown one, there is no fork to check.
        if logged.timeline == 0 || logged.timeline == self.timeline {
            return Ok(());
        }
        if logged.timeline > self.timeline {
            let message = format!(
                "connected to an old primary: it is on timeline {}, but the stream has already \
                 followed timeline {}",
                self.timeline, logged.timeline
            );
            return Err(Problem::new(Kind::SlotLost, message).with_remedy(
                "specify the new primary in the URL, and do not let the old one accept writes",
            ));
        }

        // The server was promoted since. All that was read must precede the fork.
        let Some(fork) = fork_position(history, logged.timeline) else {
            let message = format!(
                "the server is on timeline {}, which does not descend from timeline {}, the one \
                 that the stream followed",
                self.timeline, logged.timeline
            );
            return Err(Problem::new(Kind::SlotLost, message)
                .with_remedy("specify a server on that timeline or on a descendant of it"));
        };
        if after > fork {
            let message = format!(
                "the server was restored to an earlier point, or a standby was promoted that had \
                 not received everything: timeline {} begins at {}, but the replica has changes \
                 up to {}. The transactions in between are missing on this server",
                self.timeline,
                lsn(fork),
                lsn(after)
            );
            return Err(Problem::new(Kind::SourceRewound, message));
        }
        Ok(())
    }
}

/// Returns the contents of a server's timeline history file.
pub async fn timeline_history(
    session: &mut ReplicationSession,
    timeline: u32,
) -> Result<String, Failure> {
    if timeline <= 1 {
        return Ok(String::new());
    }
    let row = session.command(&format!("TIMELINE_HISTORY {timeline}")).await?;
    let [_file_name, content] = first_columns(row);
    Ok(content)
}

/// Returns the first columns of a command's result. A NULL or missing column is empty.
fn first_columns<const N: usize>(row: Vec<Option<String>>) -> [String; N] {
    let mut columns = row.into_iter();
    std::array::from_fn(|_| columns.next().flatten().unwrap_or_default())
}

/// Returns where a history forked from a timeline. Each line has a timeline, its end position, and
/// the reason.
fn fork_position(history: &str, timeline: u32) -> Option<u64> {
    history.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()?.parse() != Ok(timeline) {
            return None;
        }
        parse_lsn(words.next()?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HISTORY: &str = "1\t0/3000148\tno recovery target specified\n\n2\t0/5000000\tbefore \
         2026-01-01 00:00:00+00\n";

    fn on(timeline: u32) -> ServerIdentity {
        ServerIdentity {
            system: "74".into(),
            timeline,
            database: "a/b@c".into(),
            ..ServerIdentity::default()
        }
    }

    fn numbered(database_oid: u32, database: &str) -> ServerIdentity {
        let database = database.into();
        ServerIdentity { database_oid, database, version: 17, xmin: 1 << 33, ..on(7) }
    }

    #[test]
    fn an_identity_round_trips_through_text() {
        for identity in [on(0), on(7), numbered(5, "a/b@c")] {
            assert_eq!(ServerIdentity::parse(&identity.encode()), identity);
        }
        assert_eq!(
            (on(7).encode(), numbered(5, "a").to_string()),
            ("74@7/a/b@c".into(), "74@7/a".into())
        );
        assert_eq!(numbered(5, "a/b@c").encode(), "74@7.17.5.8589934592/a/b@c");
    }

    #[test]
    fn an_old_primary_is_another_server() {
        assert!(
            on(2).is_same_server(&on(2))
                && on(0).is_same_server(&on(2))
                && !on(1).is_same_server(&on(2))
        );
        assert!(!ServerIdentity { system: "75".into(), ..on(2) }.is_same_server(&on(2)));
    }

    #[test]
    fn a_database_that_was_renamed_is_the_same_and_one_that_took_its_name_is_not() {
        assert!(
            numbered(5, "store").is_same_server(&numbered(5, "shop"))
                && !numbered(6, "shop").is_same_server(&numbered(5, "shop"))
        );
        assert_eq!(numbered(5, "store").check_continues(&numbered(5, "shop"), "", 1), Ok(()));
        let other = numbered(6, "shop")
            .check_continues(&numbered(5, "shop"), "", 1)
            .unwrap_err()
            .to_string();
        assert!(other.contains("\"shop\" (OID 6) instead of \"shop\" (OID 5)"), "{other}");
        assert!(
            numbered(5, "a/b@c").is_same_server(&on(7)) && !numbered(5, "b").is_same_server(&on(7)),
            "an older log has the name only"
        );
    }

    #[test]
    fn a_promoted_standby_continues_only_up_to_the_fork() {
        assert_eq!(on(3).check_continues(&on(1), HISTORY, 0x300_0148), Ok(()));
        assert_eq!(on(3).check_continues(&on(2), HISTORY, 0x4ff_ffff), Ok(()));
        assert_eq!(on(3).check_continues(&on(3), HISTORY, u64::MAX), Ok(()));
        assert_eq!(
            on(3).check_continues(&on(0), HISTORY, 1),
            Ok(()),
            "an older log has no timeline"
        );
        let lost = on(3).check_continues(&on(1), HISTORY, 0x300_0149).unwrap_err().to_string();
        assert!(
            lost.contains("begins at 0/3000148, but the replica has changes up to 0/3000149"),
            "{lost}"
        );
        assert!(
            on(1)
                .check_continues(&on(2), "", 0)
                .unwrap_err()
                .to_string()
                .starts_with("connected to an old primary")
        );
        assert!(
            on(9)
                .check_continues(&on(4), HISTORY, 0)
                .unwrap_err()
                .to_string()
                .contains("does not descend from timeline 4")
        );
        let other = ServerIdentity { system: "75".into(), ..on(1) };
        assert!(
            other
                .check_continues(&on(1), "", 0)
                .unwrap_err()
                .to_string()
                .starts_with("connected to a different server: 75@1/a/b@c instead of 74")
        );
    }
}
