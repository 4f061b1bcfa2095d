//! A one-sentence summary of replication, and the problems that affect it, derived solely from a
//! [`Status`].
//!
//! The sentence, called the *headline*, is the first line of `untorn status` and the title of
//! `untorn top`. Each `*_headline` function describes one condition, or returns `None` if that
//! condition does not apply.

use super::age::Age;
use super::model::{
    CopyPhase, DaemonRole, Status, StreamHealth, StreamStatus, TableState, TableStatus,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashSet};
use std::fmt;
use untorn_core::problem::{Kind, Problem, ServerState};
use untorn_core::record::HybridTime;

/// The lag at which replication counts as degraded.
pub(crate) const LATE_SECONDS: f64 = 60.0;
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
    /// The server on which to run `sql`.
    pub sql_server: Option<String>,
    pub commands: Vec<String>,
    /// Whether the daemon must be stopped before `commands` are run.
    pub offline: bool,
    /// Whether somebody has to act. Otherwise untorn is handling the problem.
    pub needs_operator: bool,
}

impl ProblemSummary {
    /// `prefix` names the affected streams at the start of the text.
    fn new(prefix: &str, problem: &Problem, streams: Vec<String>) -> Self {
        let problem = &problem.clone().or_general_remedy();
        let only_stream = match streams.as_slice() {
            [only] => Some(only.clone()),
            _ => None,
        };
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
            needs_operator: !problem.kind.is_handled(),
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
        if let Some(sql) = &self.sql {
            write!(f, "\n{sql}")?;
        }
        Ok(())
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
        let Headline { mut state, mut text } = headline(status);

        // A hold adds to any headline. Replication never counts as running during a hold, because
        // the replica is waiting for a copy.
        if let Some(hold) = &status.hold {
            let effect = if hold.is_held { "readers are held" } else { "reads may be incomplete" };
            if state == ReplicationState::Running {
                state = ReplicationState::Copying;
                text = format!("copying: {effect}");
            } else {
                text = format!("{text}; {effect}");
            }
        }
        Self { state, headline: text, troubles: summarize_problems(status) }
    }
}

/// The overall state, and the sentence that describes it.
struct Headline {
    state: ReplicationState,
    text: String,
}

impl Headline {
    fn new(state: ReplicationState, text: impl Into<String>) -> Self {
        Self { state, text: text.into() }
    }
}

/// Describes the most urgent condition that applies.
fn headline(status: &Status) -> Headline {
    stopped_headline(status)
        .or_else(|| standby_headline(status))
        .or_else(|| waiting_headline(status))
        .or_else(|| attention_headline(status))
        .or_else(|| copying_headline(status))
        .or_else(|| starting_headline(status))
        .unwrap_or_else(|| lag_headline(status))
}

fn stopped_headline(status: &Status) -> Option<Headline> {
    let mut causes = status.streams.iter().filter_map(|stream| stream.cause.as_ref());
    let stopped = count_streams(status, StreamHealth::Stopped);
    let has_problem = |kind| status.problems.iter().any(|problem| problem.kind == kind);
    let text = if has_problem(Kind::Halted) {
        "replication stopped: untorn cannot run".to_owned()
    } else if has_problem(Kind::SwitchoverInterrupted) {
        "nobody can write: a switchover was interrupted".to_owned()
    } else if causes.any(|cause| cause.kind == Kind::ReplicaPromoted) {
        "replication ended: the replica was promoted".to_owned()
    } else if stopped > 0 {
        format!("replication stopped: {} stopped", of_all_streams(stopped, status))
    } else {
        return None;
    };
    Some(Headline::new(ReplicationState::Stopped, text))
}

fn standby_headline(status: &Status) -> Option<Headline> {
    if status.role != DaemonRole::Standby {
        return None;
    }
    let is_alone = match &status.leadership {
        Some(roster) => !roster.other_leads(),
        None => status.streams.is_empty() && status.data_age_seconds.is_some(),
    };
    if is_alone {
        let obstacle = || status.leadership.as_ref()?.own_obstacle().map(str::to_owned);
        let text = match unavailable_servers(status).or_else(obstacle) {
            Some(cause) => format!("replication waits: {cause}"),
            None => "starting: taking over the transaction log".to_owned(),
        };
        return Some(Headline::new(ReplicationState::Standby, text));
    }
    let leader = match &status.leadership {
        Some(roster) => roster.who_leads(),
        None => "another process is the leader and reports the state of replication".to_owned(),
    };
    Some(Headline::new(ReplicationState::Standby, format!("standby: {leader}")))
}

/// Names the servers that are not healthy, as in `a is unavailable (disk-full)`.
fn unavailable_servers(status: &Status) -> Option<String> {
    let mut servers = status.servers.iter().filter(|server| server.state != ServerState::Ok);
    let first = servers.next()?;
    Some(match servers.count() {
        0 => format!("{} is unavailable ({})", first.name, first.state.name()),
        others => format!("{} and {others} more are unavailable", first.name),
    })
}

/// Describes the streams that wait, or whose initial copy keeps failing.
fn waiting_headline(status: &Status) -> Option<Headline> {
    let waiting = count_streams(status, StreamHealth::Waiting);
    let failing = status
        .streams
        .iter()
        .filter(|stream| stream.state == StreamHealth::Copying && stream.copy.is_interrupted())
        .count();
    let what = if waiting > 0 {
        let servers = unavailable_servers(status).map(|servers| format!("; {servers}"));
        format!("{} waiting{}", of_all_streams(waiting, status), servers.unwrap_or_default())
    } else if failing > 0 {
        format!("{} cannot copy a table", of_all_streams(failing, status))
    } else {
        unavailable_servers(status)?
    };

    // Until reads are served, a waiting stream counts as part of the startup.
    if status.ready {
        Some(Headline::new(ReplicationState::Degraded, format!("replication degraded: {what}")))
    } else {
        Some(Headline::new(ReplicationState::Starting, format!("starting: {what}")))
    }
}

/// Describes the problems that need an operator, but stop no stream.
fn attention_headline(status: &Status) -> Option<Headline> {
    // A table that is on several servers counts once.
    let unhealthy: BTreeSet<&str> = tables(status)
        .filter(|table| table.state.needs_attention())
        .map(|table| table.name.as_str())
        .collect();
    let what = match unhealthy.first() {
        None if status.problems.is_empty() => return None,
        None if status.problems.iter().all(|problem| problem.kind == Kind::SlotLeft) => {
            "a slot needs attention".to_owned()
        }
        None if status.problems.iter().any(|it| it.kind == Kind::ConfigurationOutdated) => {
            "the configuration is outdated".to_owned()
        }
        None if status.problems.iter().any(|it| it.kind == Kind::TransactionUndecided) => {
            "readers wait for a transaction".to_owned()
        }
        None => "the replica needs attention".to_owned(),
        Some(table) if unhealthy.len() == 1 => format!("table {table} needs attention"),
        Some(_) => format!("{} tables need attention", unhealthy.len()),
    };
    Some(Headline::new(ReplicationState::Degraded, format!("replication degraded: {what}")))
}

fn copying_headline(status: &Status) -> Option<Headline> {
    let is_copying = count_streams(status, StreamHealth::Copying) > 0
        || tables(status)
            .any(|table| matches!(table.state, TableState::CopyPending | TableState::Copying));
    if !is_copying {
        return None;
    }

    // A table is `copying` during an online repair or a backfill too, although all copies are visible.
    let are_copies_done = status.streams.iter().all(|stream| stream.copy.state == CopyPhase::Done);
    if are_copies_done
        && let Some(table) = tables(status).find(|it| it.state == TableState::Copying)
    {
        let text = format!("copying: updating table {} in ranges", table.name);
        return Some(Headline::new(ReplicationState::Copying, text));
    }

    // A table counts once, however many servers it is copied from.
    let all: BTreeSet<_> = tables(status).map(|table| &table.name).collect();
    let parts_done: u64 = status.streams.iter().map(|stream| stream.copy.tables_done).sum();
    let parts: u64 = status.streams.iter().map(|stream| stream.copy.tables).sum();
    let total = if all.is_empty() { parts } else { parts.min(all.len() as u64) };
    let done = (parts_done * total).checked_div(parts).unwrap_or_default();
    let text = match total {
        1.. if done == total => "copying: making the tables visible".to_owned(),
        // The tables are unknown until a slot exists.
        0 => "copying the tables".to_owned(),
        1 => format!("copying: {done} of 1 table"),
        _ => format!("copying: {done} of {total} tables"),
    };
    Some(Headline::new(ReplicationState::Copying, text))
}

fn starting_headline(status: &Status) -> Option<Headline> {
    let text = if !status.ready {
        "starting: the replica has no consistent state yet"
    } else if tables(status).any(|table| table.state != TableState::Running) {
        "checking the tables against their sources"
    } else {
        return None;
    };
    Some(Headline::new(ReplicationState::Starting, text))
}

/// Describes how far readers are behind when every stream and every table is running.
fn lag_headline(status: &Status) -> Headline {
    use ReplicationState::{Degraded, Running};

    if status.safe_time == Some(HybridTime::MAX) {
        // Without streams, the problems of tablets are reported as warnings.
        return if status.warnings.is_empty() {
            Headline::new(Running, "no source: readers see the latest data")
        } else {
            Headline::new(Degraded, "no source, and some rows cannot be read or written")
        };
    }

    let backlog_bytes: u64 = status.streams.iter().filter_map(|stream| stream.backlog_bytes).sum();
    let backlog_mib = backlog_bytes >> 20;
    if backlog_mib > 0 {
        let text = format!("replication is catching up: {backlog_mib} MiB of WAL to read");
        return Headline::new(Degraded, text);
    }

    let lag = format!("{:.1}", Age(status.safe_time_lag_seconds));
    if status.safe_time_lag_seconds < LATE_SECONDS {
        return Headline::new(Running, format!("replication runs, {lag} behind"));
    }
    let held_by =
        status.held_by.as_ref().map(|name| format!(", held by {name}")).unwrap_or_default();
    Headline::new(Degraded, format!("replication is lagging: {lag} behind{held_by}"))
}

fn tables(status: &Status) -> impl Iterator<Item = &TableStatus> {
    status.streams.iter().flat_map(|stream| &stream.tables)
}

fn count_streams(status: &Status, state: StreamHealth) -> usize {
    status.streams.iter().filter(|stream| stream.state == state).count()
}

/// Formats a number of streams as in `1 of 2 streams`.
fn of_all_streams(count: usize, status: &Status) -> String {
    let total = status.streams.len();
    let noun = if total == 1 { "stream" } else { "streams" };
    format!("{count} of {total} {noun}")
}

/// Lists each problem once: first those that stop streams, then those that delay streams, then
/// those of copies, then those of tables.
fn summarize_problems(status: &Status) -> Vec<ProblemSummary> {
    let mut seen = HashSet::new();
    let mut summaries = Vec::new();
    let mut add = |prefix: &str, problem, affected: &[&StreamStatus]| {
        if seen.insert(problem) {
            let names = affected.iter().map(|stream| stream.name.clone()).collect();
            summaries.push(ProblemSummary::new(prefix, problem, names));
        }
    };
    for (problem, affected) in streams_by_cause(status) {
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

/// Returns each cause with the streams that have it. Causes that stop a stream come first.
fn streams_by_cause(status: &Status) -> Vec<(&Problem, Vec<&StreamStatus>)> {
    let mut groups: Vec<(&Problem, Vec<&StreamStatus>)> = Vec::new();
    for stream in &status.streams {
        let Some(problem) = &stream.cause else { continue };
        if problem.kind == Kind::Starting && stream.lag_seconds < STARTS_WITHIN_SECONDS {
            continue;
        }
        match groups.iter_mut().find(|(known, _)| *known == problem) {
            Some((_, affected)) => affected.push(stream),
            None => groups.push((problem, vec![stream])),
        }
    }

    // `false` sorts first. The sort is stable, so the streams' order is otherwise kept.
    groups.sort_by_key(|(_, affected)| {
        !affected.iter().any(|stream| stream.state == StreamHealth::Stopped)
    });
    groups
}

/// Describes the states of streams, as in `a is stopped, b and c are waiting`.
fn describe_streams(streams: &[&StreamStatus]) -> String {
    use StreamHealth::{Copying, Running, Stopped, Waiting};

    let mut parts = Vec::new();
    for state in [Stopped, Waiting, Copying, Running] {
        let names: Vec<_> = streams
            .iter()
            .filter(|stream| stream.state == state)
            .map(|stream| &*stream.name)
            .collect();
        let subject = match names.as_slice() {
            [] => continue,
            [only] => format!("{only} is"),
            [others @ .., last] if names.len() <= NAMED_MAX => {
                format!("{} and {last} are", others.join(", "))
            }
            _ => {
                let (named, rest) = names.split_at(NAMED_MAX);
                format!("{} and {} more are", named.join(", "), rest.len())
            }
        };
        parts.push(format!("{subject} {}", state.as_str()));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::sample::sample;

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
            "s2 is waiting: connection refused; fix the cause; untorn then continues by itself, or \
             at once after `untorn retry`",
        ];
        assert_eq!(printed, expected);
    }

    #[test]
    fn replication_runs_only_if_every_table_does() {
        for state in TableState::ALL {
            let mut status = status_with(&[StreamHealth::Running]);
            status.streams[0].tables = vec![crate::status::TableStatus {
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
        status.streams.iter_mut().for_each(|stream| {
            stream.cause = Some(Problem::from("disk full").with_remedy("free it"))
        });
        let troubles = Replication::of(&status).troubles;
        assert_eq!(troubles[0].text, "s0, s1, s2, s3 and 5 more are stopped: disk full; free it");
        assert_eq!(troubles.len(), 1);
    }
}
