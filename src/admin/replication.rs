//! The state of replication in one sentence, and what holds it up: made from a [`Status`], without looking at anything else.

use super::status::{DaemonRole, Status, StreamCondition, StreamStatus};
use crate::record::HybridTime;
use crate::standby::Roster;
use serde::Serialize;
use std::fmt;

/// From how many seconds on readers are so far behind that replication does not count as running well.
pub(super) const LATE_SECONDS: f64 = 60.0;
/// Streams with one trouble that are named; more are counted.
const NAMED_MAX: usize = 4;
/// What stands between a refusal and the statement that was refused.
const STATEMENT: &str = "; the statement: ";

/// How replication as a whole goes on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicationState {
    /// Every stream runs, and readers are served.
    Running,
    /// Tables are copied that nobody could read before.
    Copying,
    /// Nothing may be read yet.
    Starting,
    /// It goes on by itself, but something is late: a stream waits, or readers are far behind.
    Degraded,
    /// A stream stopped at an error that an operator must fix.
    Stopped,
    /// Another process leads, and knows.
    Standby,
}

/// One thing that holds streams up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Trouble {
    /// The streams that it holds up.
    pub streams: Vec<String>,
    /// Which streams do what, why, and the remedy where there is one.
    pub text: String,
    /// SQL that belongs to it, in lines: what to run, or what was refused.
    pub sql: Option<String>,
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        self.sql.as_ref().map_or(Ok(()), |sql| write!(f, "\n{sql}"))
    }
}

/// Whether replication runs, for people who have one second.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Replication {
    pub state: ReplicationState,
    pub headline: String,
    /// What holds streams up, each cause once, errors first.
    pub troubles: Vec<Trouble>,
}

impl Replication {
    /// The state of replication that this status shows.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        let (state, headline) = headline(status);
        Self { state, headline, troubles: troubles(&status.streams) }
    }
}

fn headline(status: &Status) -> (ReplicationState, String) {
    let streams = &status.streams;
    let count = |state| streams.iter().filter(|stream| stream.state == state).count();
    let (stopped, waiting, of) = (count(StreamCondition::Stopped), count(StreamCondition::Waiting), streams.len());
    let of = format!("of {of} {}", if of == 1 { "stream" } else { "streams" });
    let failing = streams
        .iter()
        .filter(|stream| stream.state == StreamCondition::Copying && stream.copy.is_interrupted())
        .count();
    let waits = match waiting {
        0 => format!("{failing} {of} cannot copy a table"),
        1 => format!("1 {of} waits"),
        _ => format!("{waiting} {of} wait"),
    };
    if stopped > 0 {
        return (ReplicationState::Stopped, format!("replication stopped: {stopped} {of} stopped"));
    }
    if status.role == DaemonRole::Standby {
        let unnamed = || "another process leads, and knows the state of replication".into();
        let leader = status.leadership.as_ref().map_or_else(unnamed, Roster::who_leads);
        return (ReplicationState::Standby, format!("standby: {leader}"));
    }
    if waiting + failing > 0 {
        return match status.ready {
            true => (ReplicationState::Degraded, format!("replication degraded: {waits}")),
            false => (ReplicationState::Starting, format!("starting: {waits}")),
        };
    }
    if count(StreamCondition::Copying) > 0 {
        let sum = |of: fn(&StreamStatus) -> u64| streams.iter().map(of).sum::<u64>();
        let copied = match (sum(|stream| stream.copy.tables_done), sum(|stream| stream.copy.tables)) {
            (_, 0) => "copying the tables".into(),
            (done, all) => format!("copying: {done} of {all} {}", if all == 1 { "table" } else { "tables" }),
        };
        return (ReplicationState::Copying, copied);
    }
    if !status.ready {
        return (ReplicationState::Starting, "starting: the replica has no consistent state yet".into());
    }
    if status.safe_time == Some(HybridTime::MAX) {
        return match status.warnings.is_empty() {
            true => (ReplicationState::Running, "no source: readers see the latest".into()),
            false => (ReplicationState::Degraded, "no source, and some rows cannot be read or written".into()),
        };
    }
    let backlog_mib = streams.iter().filter_map(|stream| stream.backlog_bytes).sum::<u64>() >> 20;
    if backlog_mib > 0 {
        return (ReplicationState::Degraded, format!("replication catches up: {backlog_mib} MiB of WAL to read"));
    }
    let lag = status.safe_time_lag_seconds;
    if lag < LATE_SECONDS {
        return (ReplicationState::Running, format!("replication runs, {} behind", age(lag)));
    }
    let held = status.held_by.as_ref().map(|name| format!(", held by {name}")).unwrap_or_default();
    (ReplicationState::Degraded, format!("replication is late: {} behind{held}", age(lag)))
}

/// Seconds in the largest unit that still says enough.
fn age(seconds: f64) -> String {
    match seconds {
        s if s < 600.0 => format!("{s:.1} s"),
        s if s < 36_000.0 => format!("{:.0} min", s / 60.0),
        s => format!("{:.0} h", s / 3_600.0),
    }
}

/// Why streams do not run. Streams that one error holds up say the same, some of them with more words before it.
fn troubles(streams: &[StreamStatus]) -> Vec<Trouble> {
    let mut groups: Vec<(&str, Vec<&StreamStatus>)> = Vec::new();
    for stream in streams {
        let Some(cause) = stream.cause.as_deref().map(without_tablet) else { continue };
        let is_same = |known: &str| {
            known.ends_with(cause)
                || cause.ends_with(known)
                || of_tablet(known).is_some_and(|of| Some(of) == of_tablet(cause))
        };
        match groups.iter_mut().find(|(known, _)| is_same(known)) {
            Some((known, held)) => {
                *known = if cause.len() > known.len() { cause } else { known };
                held.push(stream);
            }
            None => groups.push((cause, vec![stream])),
        }
    }
    groups.sort_by_key(|(_, held)| !held.iter().any(|stream| stream.state == StreamCondition::Stopped));
    let trouble = |(cause, held): (&str, Vec<&StreamStatus>)| {
        let (cause, sql) = split(cause);
        let streams = held.iter().map(|stream| stream.name.clone()).collect();
        Trouble { streams, text: format!("{}: {cause}", who(&held)), sql }
    };
    let of_copy = |stream: &StreamStatus| {
        let (cause, sql) = split(stream.copy.cause.as_deref()?);
        Some(Trouble { streams: vec![stream.name.clone()], text: format!("copies from {}: {cause}", stream.name), sql })
    };
    groups.into_iter().map(trouble).chain(streams.iter().filter_map(of_copy)).collect()
}

/// A cause without `replica tablet NAME …: `, if the rest begins with that name, as a PostgreSQL replica's errors do. Otherwise
/// the cause as it is.
fn without_tablet(cause: &str) -> &str {
    let Some((name, error)) = of_tablet(cause) else { return cause };
    let leads = ["the tablet refuses: ", "the tablet did not answer: "];
    let error = leads.iter().find_map(|lead| error.strip_prefix(lead)).unwrap_or(error);
    if error.starts_with(&format!("{name} (")) { error } else { cause }
}

/// The replica tablet that a cause names first, and its error.
fn of_tablet(cause: &str) -> Option<(&str, &str)> {
    let (lead, error) = cause.strip_prefix("replica tablet ")?.split_once(": ")?;
    Some((lead.split(' ').next()?, error))
}

/// `a is stopped, b and c are waiting`.
fn who(held: &[&StreamStatus]) -> String {
    let of = |state: StreamCondition| {
        let names: Vec<_> = held.iter().filter(|stream| stream.state == state).map(|stream| &*stream.name).collect();
        let listed = match names.len() {
            0 => return None,
            1 => return Some(format!("{} is {}", names[0], state.word())),
            many @ ..=NAMED_MAX => format!("{} and {}", names[..many - 1].join(", "), names[many - 1]),
            many => format!("{} and {} more", names[..NAMED_MAX].join(", "), many - NAMED_MAX),
        };
        Some(format!("{listed} are {}", state.word()))
    };
    let parts =
        [StreamCondition::Stopped, StreamCondition::Waiting, StreamCondition::Copying, StreamCondition::Running]
            .into_iter()
            .filter_map(of);
    parts.collect::<Vec<_>>().join(", ")
}

/// A cause as its sentences, and the SQL at its end.
pub(super) fn split(cause: &str) -> (String, Option<String>) {
    if let Some((text, statement)) = cause.split_once(STATEMENT) {
        return (format!("{text}. The statement:"), Some(statement.to_owned()));
    }
    match cause.split_once('\n') {
        Some((text, sql)) => (text.to_owned(), Some(sql.to_owned())),
        None => (cause.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::super::status::tests::sample;
    use super::*;

    fn with(states: &[StreamCondition]) -> Status {
        let mut status = sample();
        let mut stream = StreamStatus { cause: None, ..status.streams[0].clone() };
        stream.copy.cause = None;
        let named = |(i, state): (usize, &StreamCondition)| StreamStatus {
            name: format!("s{i}"),
            state: *state,
            ..stream.clone()
        };
        status.streams = states.iter().enumerate().map(named).collect();
        status.ready = true;
        status
    }

    fn said(status: &Status) -> (ReplicationState, String) {
        let Replication { state, headline, .. } = Replication::of(status);
        (state, headline)
    }

    #[test]
    fn the_headline_is_of_replication_and_not_of_the_process() {
        use ReplicationState::{Copying, Degraded, Running, Standby, Starting, Stopped};
        use StreamCondition as S;
        let starting = |states: &[S]| Status { ready: false, ..with(states) };
        let late = Status { safe_time_lag_seconds: 700.0, ..with(&[S::Running]) };
        let no_source = Status { safe_time: Some(HybridTime::MAX), warnings: Vec::new(), ..with(&[]) };
        let mut behind = with(&[S::Running, S::Running]);
        behind.streams[1].backlog_bytes = Some(3 << 20);
        let cases = [
            (behind, Degraded, "replication catches up: 3 MiB of WAL to read"),
            (with(&[S::Running, S::Running]), Running, "replication runs, 2.5 s behind"),
            (with(&[S::Running, S::Stopped]), Stopped, "replication stopped: 1 of 2 streams stopped"),
            (starting(&[S::Waiting, S::Stopped]), Stopped, "replication stopped: 1 of 2 streams stopped"),
            (with(&[S::Waiting, S::Running]), Degraded, "replication degraded: 1 of 2 streams waits"),
            (late, Degraded, "replication is late: 12 min behind, held by shard-b"),
            (starting(&[S::Waiting, S::Waiting]), Starting, "starting: 2 of 2 streams wait"),
            (starting(&[S::Running]), Starting, "starting: the replica has no consistent state yet"),
            (starting(&[S::Copying, S::Running]), Copying, "copying: 2 of 4 tables"),
            (with(&[S::Copying]), Copying, "copying: 1 of 2 tables"),
            (no_source, Running, "no source: readers see the latest"),
            (
                Status { role: DaemonRole::Standby, ..starting(&[S::Waiting]) },
                Standby,
                "standby: another process leads, and knows the state of replication",
            ),
        ];
        for (status, state, headline) in cases {
            assert_eq!(said(&status), (state, headline.to_owned()));
        }
    }

    #[test]
    fn one_cause_stands_once_and_its_sql_last() {
        let mut status = with(&[
            StreamCondition::Waiting,
            StreamCondition::Stopped,
            StreamCondition::Waiting,
            StreamCondition::Stopped,
        ]);
        let cause = "r refuses transaction x1: duplicate key; fix the cause, or skip it; the statement: INSERT INTO t";
        status.streams[0].cause = Some(cause.into());
        status.streams[1].cause = Some(format!("replica tablet r refuses what this stream carried: {cause}"));
        status.streams[2].cause = Some("connection refused".into());
        status.streams[3].cause =
            Some("table t is missing; run there:\nCREATE TABLE t (a int);\nGRANT SELECT ON t TO u;".into());
        let troubles = Replication::of(&status).troubles;
        let shown: Vec<_> = troubles.iter().map(ToString::to_string).collect();
        let expected = [
            "s1 is stopped, s0 is waiting: replica tablet r refuses what this stream carried: r refuses transaction x1: \
             duplicate key; fix the cause, or skip it. The statement:\nINSERT INTO t",
            "s3 is stopped: table t is missing; run there:\nCREATE TABLE t (a int);\nGRANT SELECT ON t TO u;",
            "s2 is waiting: connection refused",
        ];
        assert_eq!(shown, expected);
    }

    #[test]
    fn a_tablets_error_stands_once_whatever_each_stream_says_before_it() {
        let mut status = with(&[StreamCondition::Stopped, StreamCondition::Waiting]);
        status.streams[0].cause = Some("replica tablet r refuses what this stream carried: no".into());
        status.streams[1].cause = Some("replica tablet r: no".into());
        assert_eq!(Replication::of(&status).troubles.len(), 1);
        status.streams[1].cause = Some("replica tablet other: no".into());
        assert_eq!(Replication::of(&status).troubles.len(), 2);
    }

    #[test]
    fn many_streams_with_one_cause_are_counted() {
        let mut status = with(&[StreamCondition::Stopped; 9]);
        status.streams.iter_mut().for_each(|stream| stream.cause = Some("disk full".into()));
        let troubles = Replication::of(&status).troubles;
        assert_eq!(troubles[0].text, "s0, s1, s2, s3 and 5 more are stopped: disk full");
        assert_eq!(troubles.len(), 1);
    }
}
