//! A one-sentence summary of replication, and the problems that affect it, derived solely from a
//! [`Status`].

use super::status::{DaemonRole, Status, StreamHealth, StreamStatus, TableState};
use crate::standby::Roster;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashSet};
use std::fmt;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::HybridTime;

/// The lag at which replication counts as degraded.
pub(super) const LATE_SECONDS: f64 = 60.0;
/// How many streams are named for one problem. The rest are only counted.
const NAMED_MAX: usize = 4;
/// A stream that takes longer than this to start is reported.
const STARTS_WITHIN_SECONDS: f64 = 3.0;

/// The overall state of replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicationState {
    /// Every stream and every table is running, and reads are served.
    Running,
    /// Tables are being copied, or are waiting to be copied.
    Copying,
    /// Nothing can be read yet, or the tables have not been checked yet.
    Starting,
    /// Replication continues, but a stream is waiting, readers are far behind, or a table needs
    /// attention.
    Degraded,
    /// A stream stopped at an error that an operator must fix.
    Stopped,
    /// Another process is the leader, and only it knows the state.
    Standby,
}

/// A problem, together with the streams that it affects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ProblemSummary {
    /// The affected streams.
    pub streams: Vec<String>,
    /// The streams' states, the cause, and the remedy if there is one.
    pub text: String,
    /// The SQL that fixes the problem. This field and the following ones mirror those of
    /// [`Problem`].
    pub sql: Option<String>,
    pub kind: Kind,
    pub server: Option<String>,
    pub table: Option<String>,
    pub message: String,
    pub remedy: Option<String>,
    pub sql_server: Option<String>,
    pub commands: Vec<String>,
    pub offline: bool,
}

impl ProblemSummary {
    /// `prefix` names the affected streams at the start of the text.
    fn new(prefix: &str, problem: &Problem, streams: Vec<String>) -> Self {
        let only_stream = streams.first().filter(|_| streams.len() == 1).cloned();
        Self {
            text: format!("{prefix}{}", problem.sentence()),
            sql: problem.sql.clone(),
            kind: problem.kind,
            server: problem.server.as_ref().map(|server| server.name.clone()).or(only_stream),
            table: problem.table.clone(),
            message: problem.message.clone(),
            remedy: problem.remedy.clone(),
            sql_server: problem.runs_sql_at().map(str::to_owned),
            commands: problem.commands.clone(),
            offline: problem.offline,
            streams,
        }
    }
}

impl ReplicationState {
    pub const ALL: [Self; 6] = [
        Self::Running,
        Self::Copying,
        Self::Starting,
        Self::Degraded,
        Self::Stopped,
        Self::Standby,
    ];
}

impl fmt::Display for ReplicationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for ProblemSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        self.sql.as_ref().map_or(Ok(()), |sql| write!(f, "\n{sql}"))
    }
}

/// The state of replication at a glance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Replication {
    pub state: ReplicationState,
    pub headline: String,
    /// The distinct problems, errors first.
    pub troubles: Vec<ProblemSummary>,
}

impl Replication {
    /// Summarizes a status.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        let (state, headline) = headline(status);
        let (state, headline) = match &status.hold {
            None => (state, headline),
            Some(hold) => {
                let effect =
                    if hold.is_held { "readers are held" } else { "reads may be incomplete" };
                match state {
                    ReplicationState::Running => {
                        (ReplicationState::Copying, format!("copying: {effect}"))
                    }
                    _ => (state, format!("{headline}; {effect}")),
                }
            }
        };
        Self { state, headline, troubles: summarize_problems(status) }
    }
}

fn headline(status: &Status) -> (ReplicationState, String) {
    let streams = &status.streams;
    let count = |state| streams.iter().filter(|stream| stream.state == state).count();
    let stopped = count(StreamHealth::Stopped);
    let waiting = count(StreamHealth::Waiting);
    let total = streams.len();
    let of_total = format!("of {total} {}", if total == 1 { "stream" } else { "streams" });
    let failing = streams
        .iter()
        .filter(|stream| stream.state == StreamHealth::Copying && stream.copy.is_interrupted())
        .count();
    let waits = match waiting {
        0 => format!("{failing} {of_total} cannot copy a table"),
        _ => format!("{waiting} {of_total} waiting"),
    };
    if streams
        .iter()
        .filter_map(|stream| stream.cause.as_ref())
        .any(|cause| cause.kind == Kind::ReplicaPromoted)
    {
        return (ReplicationState::Stopped, "replication ended: the replica was promoted".into());
    }
    if stopped > 0 {
        return (
            ReplicationState::Stopped,
            format!("replication stopped: {stopped} {of_total} stopped"),
        );
    }
    if status.role == DaemonRole::Standby {
        let unnamed =
            || "another process is the leader and reports the state of replication".into();
        let leader = status.leadership.as_ref().map_or_else(unnamed, Roster::who_leads);
        return (ReplicationState::Standby, format!("standby: {leader}"));
    }
    if waiting + failing > 0 {
        return match status.ready {
            true => (ReplicationState::Degraded, format!("replication degraded: {waits}")),
            false => (ReplicationState::Starting, format!("starting: {waits}")),
        };
    }
    let tables = |predicate: fn(TableState) -> bool| {
        let matching =
            streams.iter().flat_map(|stream| &stream.tables).filter(|table| predicate(table.state));
        matching.map(|table| &*table.name).collect::<BTreeSet<_>>()
    };
    let unhealthy = tables(TableState::needs_attention);
    if !unhealthy.is_empty() || !status.problems.is_empty() {
        let what = match unhealthy.first() {
            None if status.problems.iter().all(|problem| problem.kind == Kind::SlotLeft) => {
                "a slot needs attention".to_owned()
            }
            None => "the replica needs attention".to_owned(),
            Some(table) if unhealthy.len() == 1 => format!("table {table} needs attention"),
            Some(_) => format!("{} tables need attention", unhealthy.len()),
        };
        return (ReplicationState::Degraded, format!("replication degraded: {what}"));
    }
    if count(StreamHealth::Copying) > 0
        || !tables(|state| matches!(state, TableState::CopyPending | TableState::Copying))
            .is_empty()
    {
        let sum = |field: fn(&StreamStatus) -> u64| streams.iter().map(field).sum::<u64>();
        let copied = match (sum(|stream| stream.copy.tables_done), sum(|stream| stream.copy.tables))
        {
            (_, 0) => "copying the tables".into(),
            (done, all) => {
                format!("copying: {done} of {all} {}", if all == 1 { "table" } else { "tables" })
            }
        };
        return (ReplicationState::Copying, copied);
    }
    if !status.ready {
        return (
            ReplicationState::Starting,
            "starting: the replica has no consistent state yet".into(),
        );
    }
    if !tables(|state| state != TableState::Running).is_empty() {
        return (ReplicationState::Starting, "checking the tables against their sources".into());
    }
    if status.safe_time == Some(HybridTime::MAX) {
        return match status.warnings.is_empty() {
            true => (ReplicationState::Running, "no source: readers see the latest data".into()),
            false => (
                ReplicationState::Degraded,
                "no source, and some rows cannot be read or written".into(),
            ),
        };
    }
    let backlog_mib = streams.iter().filter_map(|stream| stream.backlog_bytes).sum::<u64>() >> 20;
    if backlog_mib > 0 {
        return (
            ReplicationState::Degraded,
            format!("replication is catching up: {backlog_mib} MiB of WAL to read"),
        );
    }
    let lag = status.safe_time_lag_seconds;
    if lag < LATE_SECONDS {
        return (
            ReplicationState::Running,
            format!("replication runs, {} behind", format_age(lag)),
        );
    }
    let held_by =
        status.held_by.as_ref().map(|name| format!(", held by {name}")).unwrap_or_default();
    (
        ReplicationState::Degraded,
        format!("replication is lagging: {} behind{held_by}", format_age(lag)),
    )
}

/// Formats seconds in the largest unit that is still precise enough.
fn format_age(seconds: f64) -> String {
    match seconds {
        s if s < 600.0 => format!("{s:.1} s"),
        s if s < 36_000.0 => format!("{:.0} min", s / 60.0),
        s => format!("{:.0} h", s / 3_600.0),
    }
}

/// Lists each problem once: first those that stop streams, then those that delay streams, then
/// those of copies, then those of tables.
fn summarize_problems(status: &Status) -> Vec<ProblemSummary> {
    let mut groups: Vec<(&Problem, Vec<&StreamStatus>)> = Vec::new();
    for (problem, stream) in
        status.streams.iter().filter_map(|stream| Some((stream.cause.as_ref()?, stream)))
    {
        if problem.kind == Kind::Starting && stream.lag_seconds < STARTS_WITHIN_SECONDS {
            continue;
        }
        match groups.iter_mut().find(|(known, _)| *known == problem) {
            Some((_, affected)) => affected.push(stream),
            None => groups.push((problem, vec![stream])),
        }
    }
    groups.sort_by_key(|(_, affected)| {
        !affected.iter().any(|stream| stream.state == StreamHealth::Stopped)
    });
    let mut seen = HashSet::new();
    let mut summaries = Vec::new();
    let mut add = |prefix: &str, problem, affected: &[&StreamStatus]| {
        if seen.insert(problem) {
            let names = affected.iter().map(|stream| stream.name.clone()).collect();
            summaries.push(ProblemSummary::new(prefix, problem, names));
        }
    };
    for (problem, affected) in groups {
        add(&format!("{}: ", describe_streams(&affected)), problem, &affected);
    }
    for stream in &status.streams {
        if let Some(problem) = &stream.copy.cause {
            add(&format!("copies from {}: ", stream.name), problem, &[stream]);
        }
    }
    for problem in &status.problems {
        add("", problem, &[]);
    }
    summaries
}

/// Describes the states of streams, as in `a is stopped, b and c are waiting`.
fn describe_streams(streams: &[&StreamStatus]) -> String {
    let describe = |state: StreamHealth| {
        let names: Vec<_> = streams
            .iter()
            .filter(|stream| stream.state == state)
            .map(|stream| &*stream.name)
            .collect();
        let listed = match names.len() {
            0 => return None,
            1 => return Some(format!("{} is {}", names[0], state.as_str())),
            many @ ..=NAMED_MAX => {
                format!("{} and {}", names[..many - 1].join(", "), names[many - 1])
            }
            many => format!("{} and {} more", names[..NAMED_MAX].join(", "), many - NAMED_MAX),
        };
        Some(format!("{listed} are {}", state.as_str()))
    };
    let parts = [
        StreamHealth::Stopped,
        StreamHealth::Waiting,
        StreamHealth::Copying,
        StreamHealth::Running,
    ]
    .into_iter()
    .filter_map(describe);
    parts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::sample_status::sample;
    use super::*;

    fn status_with(states: &[StreamHealth]) -> Status {
        let mut status = sample();
        let mut stream = StreamStatus { cause: None, ..status.streams[0].clone() };
        stream.copy.cause = None;
        let named = |(i, state): (usize, &StreamHealth)| StreamStatus {
            name: format!("s{i}"),
            state: *state,
            ..stream.clone()
        };
        status.streams = states.iter().enumerate().map(named).collect();
        status.ready = true;
        status
    }

    fn summary(status: &Status) -> (ReplicationState, String) {
        let Replication { state, headline, .. } = Replication::of(status);
        (state, headline)
    }

    #[test]
    fn the_headline_describes_replication_and_not_the_process() {
        use ReplicationState::{Copying, Degraded, Running, Standby, Starting, Stopped};
        use StreamHealth as S;
        let starting = |states: &[S]| Status { ready: false, ..status_with(states) };
        let late = Status { safe_time_lag_seconds: 700.0, ..status_with(&[S::Running]) };
        let no_source =
            Status { safe_time: Some(HybridTime::MAX), warnings: Vec::new(), ..status_with(&[]) };
        let mut behind = status_with(&[S::Running, S::Running]);
        behind.streams[1].backlog_bytes = Some(3 << 20);
        let cases = [
            (behind, Degraded, "replication is catching up: 3 MiB of WAL to read"),
            (status_with(&[S::Running, S::Running]), Running, "replication runs, 2.5 s behind"),
            (
                status_with(&[S::Running, S::Stopped]),
                Stopped,
                "replication stopped: 1 of 2 streams stopped",
            ),
            (
                starting(&[S::Waiting, S::Stopped]),
                Stopped,
                "replication stopped: 1 of 2 streams stopped",
            ),
            (
                status_with(&[S::Waiting, S::Running]),
                Degraded,
                "replication degraded: 1 of 2 streams waiting",
            ),
            (late, Degraded, "replication is lagging: 12 min behind, held by shard-b"),
            (starting(&[S::Waiting, S::Waiting]), Starting, "starting: 2 of 2 streams waiting"),
            (
                starting(&[S::Running]),
                Starting,
                "starting: the replica has no consistent state yet",
            ),
            (starting(&[S::Copying, S::Running]), Copying, "copying: 2 of 4 tables"),
            (status_with(&[S::Copying]), Copying, "copying: 1 of 2 tables"),
            (no_source, Running, "no source: readers see the latest data"),
            (
                Status { role: DaemonRole::Standby, ..starting(&[S::Waiting]) },
                Standby,
                "standby: another process is the leader and reports the state of replication",
            ),
        ];
        for (status, state, headline) in cases {
            assert_eq!(summary(&status), (state, headline.to_owned()));
        }
    }

    #[test]
    fn each_cause_appears_once_with_its_sql_last() {
        let mut status = status_with(&[
            StreamHealth::Waiting,
            StreamHealth::Stopped,
            StreamHealth::Waiting,
            StreamHealth::Stopped,
        ]);
        let refused =
            Problem::new(Kind::RowRefused, "duplicate key").with_command("untorn skip x1".into());
        let missing = Problem::new(Kind::TableMissing, "table t is missing")
            .with_sql("CREATE TABLE t (a int);");
        let causes = [refused.clone(), refused, "connection refused".into(), missing.clone()];
        status
            .streams
            .iter_mut()
            .zip(causes)
            .for_each(|(stream, cause)| stream.cause = Some(cause));
        status.problems = vec![missing];
        let printed: Vec<_> =
            Replication::of(&status).troubles.iter().map(ToString::to_string).collect();
        let expected = [
            "s1 is stopped, s0 is waiting: duplicate key; run `untorn skip x1`",
            "s3 is stopped: table t is missing; run there:\nCREATE TABLE t (a int);",
            "s2 is waiting: connection refused",
        ];
        assert_eq!(printed, expected);
    }

    #[test]
    fn replication_runs_only_if_every_table_does() {
        for state in TableState::ALL {
            let mut status = status_with(&[StreamHealth::Running]);
            status.streams[0].tables = vec![super::super::status::TableStatus {
                name: "public.t".into(),
                state,
                copy_reason: None,
            }];
            assert_eq!(
                summary(&status).0 == ReplicationState::Running,
                state == TableState::Running,
                "{state}"
            );
            assert_eq!(
                summary(&status).0 == ReplicationState::Degraded,
                state.needs_attention(),
                "{state}"
            );
            assert_eq!(
                status.missing(std::time::Duration::MAX).is_none(),
                state == TableState::Running,
                "{state}"
            );
        }
    }

    #[test]
    fn many_streams_with_one_cause_are_counted() {
        let mut status = status_with(&[StreamHealth::Stopped; 9]);
        status.streams.iter_mut().for_each(|stream| stream.cause = Some("disk full".into()));
        let troubles = Replication::of(&status).troubles;
        assert_eq!(troubles[0].text, "s0, s1, s2, s3 and 5 more are stopped: disk full");
        assert_eq!(troubles.len(), 1);
    }
}
