//! Whether a stream may go on at the server that answers: it may be the one that it was read from, a standby of it that
//! was promoted, what `pg_upgrade` made of it (see `upgrade`), or another one altogether.
//!
//! A promotion begins a new timeline, and its history says at which position it left each earlier one. The log keeps the
//! timeline under which the checkpoint was taken, so it shows whether that position lies on the common part of both. If
//! it lies behind the fork, the replica holds transactions that the promoted standby never received: they exist nowhere
//! else any more, and the standby's own transactions at the same positions would be taken for them.

use super::wire::ReplicationSession;
use crate::postgres::{Failure, Sql};
use crate::problem::{Kind, Problem};
use crate::source::postgres::decoding::frame::{lsn, parse_lsn};
use std::fmt;

/// What tells a server, its database and its line of history from others that took its place.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServerIdentity {
    /// The cluster's system identifier.
    pub system: String,
    /// The timeline; 0 where it was not kept.
    pub timeline: u32,
    pub database: String,
    /// The database's number, which it keeps when it is renamed; 0 where it was not kept.
    pub database_id: u32,
    /// The server's version, without its minor one; 0 where it was not kept.
    pub version: u32,
    /// Every transaction with a lower number had ended when this was asked. Kept in the log it says more: their changes lie at or
    /// below the checkpoint. 0 where it was not kept.
    pub ended: u64,
}

/// As messages name it: `system@timeline/database`.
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
    /// From what the log kept. A log that was begun by an earlier untorn has only what messages show.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let (server, database) = text.split_once('/').unwrap_or((text, ""));
        let (system, numbers) = server.split_once('@').unwrap_or((server, ""));
        let mut numbers = numbers.split('.');
        let mut number = || numbers.next().and_then(|number| number.parse::<u64>().ok()).unwrap_or(0);
        let mut small = || u32::try_from(number()).unwrap_or(0);
        let (timeline, version, database_id) = (small(), small(), small());
        let (system, database) = (system.to_owned(), database.to_owned());
        Self { system, timeline, database, database_id, version, ended: number() }
    }

    /// As the log keeps it. An earlier untorn reads it as one without a timeline.
    #[must_use]
    pub fn kept(&self) -> String {
        let Self { system, timeline, database, database_id, version, ended } = self;
        match database_id {
            0 => self.to_string(),
            _ => format!("{system}@{timeline}.{version}.{database_id}.{ended}/{database}"),
        }
    }

    /// Asks a server who it is.
    ///
    /// # Errors
    /// What the server said.
    pub async fn ask(session: &mut ReplicationSession) -> Result<Self, Failure> {
        let row = session.command("IDENTIFY_SYSTEM").await?;
        let part = |index: usize| row.get(index).cloned().flatten().unwrap_or_default();
        let more = "SELECT oid, pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()),
                pg_catalog.current_setting('server_version_num')::int / 10000
             FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()";
        let more = session.command(more).await?;
        let number = |index: usize| more.get(index)?.as_deref()?.parse::<u64>().ok();
        let small = |index: usize| number(index).and_then(|number| u32::try_from(number).ok()).unwrap_or(0);
        Ok(Self {
            system: part(0),
            timeline: part(1).parse().unwrap_or(0),
            database: part(3),
            database_id: small(0),
            version: small(2),
            ended: number(1).unwrap_or(0),
        })
    }

    /// Asks the server of an SQL session. One that is in recovery does not say on which timeline it is.
    ///
    /// # Errors
    /// What the server said.
    pub async fn of(sql: &mut Sql) -> Result<Self, Failure> {
        let question = "SELECT s.system_identifier || '@' || CASE WHEN pg_catalog.pg_is_in_recovery() THEN 0 ELSE
                ('x' || left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8))::bit(32)::int END
                || '.0.' || d.oid || '/' || d.datname
             FROM pg_catalog.pg_control_system() s, pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database()";
        Ok(Self::parse(&sql.text(question).await?.unwrap_or_default()))
    }

    /// Whether it is the same database, whatever it is called by now.
    #[must_use]
    pub fn is_database(&self, other: &Self) -> bool {
        match (self.database_id, other.database_id) {
            (0, _) | (_, 0) => self.database == other.database,
            (one, other) => one == other,
        }
    }

    /// Whether it is the same server on the same line of history, as far as both are known.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        let timelines = [self.timeline, other.timeline];
        self.system == other.system
            && self.is_database(other)
            && (timelines.contains(&0) || self.timeline == other.timeline)
    }

    /// Whether what comes after a position, taken from the server that was `kept`, can be read from this one; `history`
    /// is this one's timeline history, empty for timeline 1.
    ///
    /// # Errors
    /// Why it cannot, what is at risk, and what to do.
    pub fn continues(&self, kept: &Self, history: &str, after: u64) -> Result<(), Problem> {
        if self.system != kept.system {
            let problem = Problem::from(format!("another server answers: {self} instead of {kept}"));
            return Err(problem.with_remedy("correct the URL, or remove this source server and add it again"));
        }
        if !self.is_database(kept) {
            let message = format!(
                "another database answers: {:?} (number {}) instead of {:?} (number {})",
                self.database, self.database_id, kept.database, kept.database_id
            );
            return Err(Problem::new(Kind::SlotLost, message).with_remedy(format!(
                "if that one was renamed, name it in the URL as it is called now: SELECT datname FROM pg_database WHERE oid = {}",
                kept.database_id
            )));
        }
        if kept.timeline == 0 || kept.timeline == self.timeline {
            return Ok(());
        }
        if kept.timeline > self.timeline {
            let message = format!(
                "an old primary answers: it is on timeline {}, and timeline {} was followed already",
                self.timeline, kept.timeline
            );
            return Err(Problem::new(Kind::SlotLost, message)
                .with_remedy("name the new primary in the URL, and do not let the old one take writes"));
        }
        let Some(left) = left_at(history, kept.timeline) else {
            let message = format!(
                "the server is on timeline {}, which does not come from timeline {} that was followed",
                self.timeline, kept.timeline
            );
            return Err(Problem::new(Kind::SlotLost, message).with_remedy("name the server that does"));
        };
        if after > left {
            let message = format!(
                "the server was restored to an earlier point, or a standby was promoted that had not received everything: \
                 timeline {} begins at {}, and the replica was taken up to {}. What committed in between is not on this server",
                self.timeline,
                lsn(left),
                lsn(after)
            );
            return Err(Problem::new(Kind::SourceRewound, message));
        }
        Ok(())
    }
}

/// The timeline history of a server, as its file says it.
///
/// # Errors
/// What the server said.
pub async fn history(session: &mut ReplicationSession, timeline: u32) -> Result<String, Failure> {
    if timeline <= 1 {
        return Ok(String::new());
    }
    let row = session.command(&format!("TIMELINE_HISTORY {timeline}")).await?;
    Ok(row.get(1).cloned().flatten().unwrap_or_default())
}

/// Where a history left a timeline: each line is a timeline, the position of its end, and why.
fn left_at(history: &str, timeline: u32) -> Option<u64> {
    history.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()?.parse() == Ok(timeline)).then(|| words.next().and_then(parse_lsn)).flatten()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HISTORY: &str = "1\t0/3000148\tno recovery target specified\n\n2\t0/5000000\tbefore 2026-01-01 00:00:00+00\n";

    fn on(timeline: u32) -> ServerIdentity {
        ServerIdentity { system: "74".into(), timeline, database: "a/b@c".into(), ..ServerIdentity::default() }
    }

    fn numbered(database_id: u32, database: &str) -> ServerIdentity {
        let database = database.into();
        ServerIdentity { database_id, database, version: 17, ended: 1 << 33, ..on(7) }
    }

    #[test]
    fn an_identity_is_kept_as_text() {
        for identity in [on(0), on(7), numbered(5, "a/b@c")] {
            assert_eq!(ServerIdentity::parse(&identity.kept()), identity);
        }
        assert_eq!((on(7).kept(), numbered(5, "a").to_string()), ("74@7/a/b@c".into(), "74@7/a".into()));
        assert_eq!(numbered(5, "a/b@c").kept(), "74@7.17.5.8589934592/a/b@c");
    }

    #[test]
    fn an_old_primary_is_another_server() {
        assert!(on(2).is(&on(2)) && on(0).is(&on(2)) && !on(1).is(&on(2)));
        assert!(!ServerIdentity { system: "75".into(), ..on(2) }.is(&on(2)));
    }

    #[test]
    fn a_database_that_was_renamed_is_the_same_and_one_that_took_its_name_is_not() {
        assert!(numbered(5, "store").is(&numbered(5, "shop")) && !numbered(6, "shop").is(&numbered(5, "shop")));
        assert_eq!(numbered(5, "store").continues(&numbered(5, "shop"), "", 1), Ok(()));
        let other = numbered(6, "shop").continues(&numbered(5, "shop"), "", 1).unwrap_err().to_string();
        assert!(other.contains("\"shop\" (number 6) instead of \"shop\" (number 5)"), "{other}");
        assert!(numbered(5, "a/b@c").is(&on(7)) && !numbered(5, "b").is(&on(7)), "an older log has the name only");
    }

    #[test]
    fn a_promoted_standby_goes_on_up_to_where_its_line_was_left() {
        assert_eq!(on(3).continues(&on(1), HISTORY, 0x300_0148), Ok(()));
        assert_eq!(on(3).continues(&on(2), HISTORY, 0x4ff_ffff), Ok(()));
        assert_eq!(on(3).continues(&on(3), HISTORY, u64::MAX), Ok(()));
        assert_eq!(on(3).continues(&on(0), HISTORY, 1), Ok(()), "nothing is known of an older log");
        let lost = on(3).continues(&on(1), HISTORY, 0x300_0149).unwrap_err().to_string();
        assert!(lost.contains("begins at 0/3000148, and the replica was taken up to 0/3000149"), "{lost}");
        assert!(on(1).continues(&on(2), "", 0).unwrap_err().to_string().starts_with("an old primary answers"));
        assert!(on(9).continues(&on(4), HISTORY, 0).unwrap_err().to_string().contains("does not come from timeline 4"));
        let other = ServerIdentity { system: "75".into(), ..on(1) };
        assert!(
            other
                .continues(&on(1), "", 0)
                .unwrap_err()
                .to_string()
                .starts_with("another server answers: 75@1/a/b@c instead of 74")
        );
    }
}
