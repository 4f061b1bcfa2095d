//! A [`Status`] as JSON and as text for people: its own fields, and what [`Replication`] makes of them.

use super::replication::{Replication, ReplicationState};
use super::status::{DaemonRole, Position, Status, StreamCondition, StreamStatus, TableState};
use super::table::TextTable;
use crate::limits::PROBLEMS_PRINTED;
use crate::postgres::timestamp;
use crate::record::HybridTime;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

impl Serialize for Status {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Whole<'a> {
            replication: Replication,
            #[serde(flatten, with = "Status")]
            status: &'a Status,
        }
        Whole { replication: Replication::of(self), status: self }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Status {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer)
    }
}

impl Status {
    /// What is missing for every stream to run, and for readers to see what PostgreSQL servers had committed `waited` ago. A CDC
    /// service's clock need not be ours, so its readers may be late.
    #[must_use]
    pub fn missing(&self, waited: Duration) -> Option<String> {
        let runs = |stream: &StreamStatus| stream.state == StreamCondition::Running && stream.backlog_bytes.is_none();
        let is_late = self.safe_time_lag_seconds > waited.as_secs_f64()
            && self.streams.iter().any(|stream| matches!(stream.durable, Position::Lsn(_)));
        // A change of a table's definition is as much a commit to be waited for.
        let is_checked =
            |stream: &StreamStatus| stream.tables_checked_seconds.is_none_or(|age| age <= waited.as_secs_f64());
        let are_tables_right = self.problems.is_empty()
            && self.streams.iter().flat_map(|stream| &stream.tables).all(|table| table.state == TableState::Running);
        if self.ready
            && self.streams.iter().all(|stream| runs(stream) && is_checked(stream))
            && are_tables_right
            && !is_late
        {
            return None;
        }
        let Replication { state, headline, troubles } = Replication::of(self);
        if state == ReplicationState::Running {
            return Some("the last commits are on their way".into());
        }
        let troubles: String = troubles.iter().take(PROBLEMS_PRINTED).map(|trouble| format!("\n{trouble}")).collect();
        Some(headline + &troubles)
    }

    /// What the process does, in one line: [`fmt::Display`]'s second.
    fn process(&self) -> String {
        let ready = if self.ready { "ready" } else { "not ready" };
        let held = self.held_by.as_ref().map(|name| {
            let stopped =
                self.streams.iter().any(|stream| stream.name == *name && stream.state == StreamCondition::Stopped);
            format!(", held by {name}{}", if stopped { ", which is stopped" } else { "" })
        });
        let held = held.unwrap_or_default();
        let read = match self.safe_time {
            Some(HybridTime::MAX) => "no source: a safe read shows the latest".to_owned(),
            // What a person asks comes first; the time itself is for `scan --at`.
            Some(time) => {
                let lag = self.safe_time_lag_seconds;
                format!("{lag:.1} s behind{held} · safe time {} ({time})", timestamp::utc(time.micros()))
            }
            None => format!("no safe point yet{held}"),
        };
        format!("{ready} · {}, epoch {} · {read}", self.role.word(), self.epoch.0)
    }

    /// What a probe of readiness prints: everything but the headline, which is of replication.
    #[must_use]
    pub fn readiness(&self) -> String {
        let text = self.to_string();
        text.split_once('\n').map_or_else(String::new, |(_, rest)| rest.to_owned())
    }
}

impl fmt::Display for Status {
    /// For people: the headline, a line on the process, a table of streams, a line on transactions, and what holds streams up.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Replication { headline, troubles, .. } = Replication::of(self);
        if let Some(roster) = self.leadership.as_ref().filter(|_| self.role == DaemonRole::Standby) {
            return write!(f, "{headline}\nstandby, epoch {}\n\n{roster}", self.epoch.0);
        }
        writeln!(f, "{headline}\n{}\n", self.process())?;
        self.leadership.iter().try_for_each(|roster| writeln!(f, "{roster}"))?;
        let mut table = TextTable::new(["STREAM", "STATE", "RECEIVED", "DURABLE", "CHECKPOINTED", "LAG", "COPY"]);
        for stream in &self.streams {
            table.row([
                stream.name.clone(),
                stream.state.word().to_owned(),
                stream.received.to_string(),
                stream.durable.to_string(),
                stream.checkpointed.to_string(),
                format!("{:.1} s", stream.lag_seconds),
                stream.copy.to_string(),
            ]);
        }
        if self.streams.is_empty() {
            writeln!(f, "no streams")?;
        } else {
            write!(f, "{table}")?;
        }
        let mut tables = TextTable::new(["TABLE", "SERVER", "STATE"]);
        let all = self.streams.iter().flat_map(|stream| stream.tables.iter().map(move |table| (table, &stream.name)));
        let wrong: Vec<_> = all.filter(|(table, _)| table.state.needs_attention()).take(PROBLEMS_PRINTED).collect();
        wrong
            .iter()
            .for_each(|(table, server)| tables.row([table.name.clone(), (*server).clone(), table.state.to_string()]));
        if !wrong.is_empty() {
            write!(f, "\n{tables}")?;
        }
        let counts = &self.transactions;
        writeln!(
            f,
            "\ntransactions: {} pending, {} waiting to commit (oldest {:.1} s), {} committed and not applied",
            counts.pending, counts.waiting_to_commit, counts.oldest_waiting_seconds, counts.committed_not_applied
        )?;
        for warning in &self.warnings {
            writeln!(f, "\nlook at this: {warning}")?;
        }
        // SQL that is to be run stands last, beside the prompt.
        if troubles.len() > PROBLEMS_PRINTED {
            writeln!(f, "\nthe first {PROBLEMS_PRINTED} of {} problems; --format json has all", troubles.len())?;
        }
        troubles.iter().take(PROBLEMS_PRINTED).try_for_each(|trouble| writeln!(f, "\n{trouble}"))
    }
}
