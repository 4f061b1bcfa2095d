//! Formats a [`Status`] as JSON and as human-readable text: its own fields, plus the
//! [`Replication`] summary.

use super::replication::{Replication, ReplicationState};
use super::status::{DaemonRole, Position, Status, StreamHealth, StreamStatus, TableState};
use super::table::TextTable;
use crate::limits::PROBLEMS_PRINTED;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;
use untorn_core::pg_text::timestamp;
use untorn_core::record::HybridTime;
use untorn_txn_log::WARNING_PREFIX;

impl Serialize for Status {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct WithReplication<'a> {
            replication: Replication,
            #[serde(flatten, with = "Status")]
            status: &'a Status,
        }
        WithReplication { replication: Replication::of(self), status: self }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Status {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer)
    }
}

impl Status {
    fn write_warnings(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.warnings.iter().try_for_each(|text| writeln!(f, "\nwarning: {text}"))?;
        self.log_warnings
            .iter()
            .try_for_each(|text| writeln!(f, "\nwarning: {WARNING_PREFIX}{text}"))
    }

    /// Returns what is still missing, if anything, for every stream to be running and for readers
    /// to see what the PostgreSQL servers had committed `waited` ago. Lag is ignored for a CDC
    /// service, whose clock may differ from ours.
    #[must_use]
    pub fn missing(&self, waited: Duration) -> Option<String> {
        let is_running = |stream: &StreamStatus| {
            stream.state == StreamHealth::Running && stream.backlog_bytes.is_none()
        };
        let is_late = self.safe_time_lag_seconds > waited.as_secs_f64()
            && self.streams.iter().any(|stream| matches!(stream.durable, Position::Lsn(_)));
        // A change to a table definition must be waited for like any other commit.
        let is_checked = |stream: &StreamStatus| {
            let is_recent = |age| age <= waited.as_secs_f64();
            stream.tables_checked_seconds.is_none_or(|age| {
                is_recent(age) && stream.visible_as_of_seconds.is_some_and(is_recent)
            })
        };
        let are_tables_healthy = self.problems.is_empty()
            && self.hold.is_none()
            && self
                .streams
                .iter()
                .flat_map(|stream| &stream.tables)
                .all(|table| table.state == TableState::Running);
        if self.ready
            && self.streams.iter().all(|stream| is_running(stream) && is_checked(stream))
            && are_tables_healthy
            && !is_late
        {
            return None;
        }
        let Replication { state, headline, troubles } = Replication::of(self);
        if state == ReplicationState::Running {
            return Some("the latest commits are not visible yet".into());
        }
        let details: String =
            troubles.iter().take(PROBLEMS_PRINTED).map(|problem| format!("\n{problem}")).collect();
        Some(headline + &details)
    }

    /// Returns a one-line summary of the process, which is the second line of the [`fmt::Display`]
    /// output.
    fn process_line(&self) -> String {
        let ready = if self.ready { "ready" } else { "not ready" };
        let held_by = self.held_by.as_ref().map(|name| {
            let stopped = self
                .streams
                .iter()
                .any(|stream| stream.name == *name && stream.state == StreamHealth::Stopped);
            format!(", held by {name}{}", if stopped { ", which is stopped" } else { "" })
        });
        let held_by = held_by.unwrap_or_default();
        let read = match self.safe_time {
            Some(HybridTime::MAX) => "no source: safe reads return the latest data".to_owned(),
            // The lag comes first because it is what users look for. The time itself is for
            // `scan --at`.
            Some(time) => {
                let lag = self.safe_time_lag_seconds;
                format!(
                    "{lag:.1} s behind{held_by} · safe time {} ({time})",
                    timestamp::utc(time.micros())
                )
            }
            None => format!("no safe point yet{held_by}"),
        };
        format!("{ready} · {}, epoch {} · {read}", self.role.as_str(), self.epoch.0)
    }

    /// Returns the text for the readiness probe: everything except the headline, which is about
    /// replication.
    #[must_use]
    pub fn readiness(&self) -> String {
        let text = self.to_string();
        text.split_once('\n').map_or_else(String::new, |(_, rest)| rest.to_owned())
    }
}

impl fmt::Display for Status {
    /// Prints the headline, a line on the process, a table of streams, a line on transactions, and
    /// the problems.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Replication { headline, troubles, .. } = Replication::of(self);
        if let Some(roster) = self.leadership.as_ref().filter(|_| self.role == DaemonRole::Standby)
        {
            write!(f, "{headline}\nstandby, epoch {}\n\n{roster}", self.epoch.0)?;
            return self.write_warnings(f);
        }
        writeln!(f, "{headline}\n{}\n", self.process_line())?;
        self.leadership.iter().try_for_each(|roster| writeln!(f, "{roster}"))?;
        let mut table = TextTable::new([
            "STREAM",
            "STATE",
            "RECEIVED",
            "DURABLE",
            "CHECKPOINTED",
            "LAG",
            "COPY",
        ]);
        for stream in &self.streams {
            table.row([
                stream.name.clone(),
                stream.state.as_str().to_owned(),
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
        let all = self
            .streams
            .iter()
            .flat_map(|stream| stream.tables.iter().map(move |table| (table, &stream.name)));
        let unhealthy: Vec<_> =
            all.filter(|(table, _)| table.state.needs_attention()).take(PROBLEMS_PRINTED).collect();
        unhealthy.iter().for_each(|(table, server)| {
            tables.row([table.name.clone(), (*server).clone(), table.state.to_string()])
        });
        if !unhealthy.is_empty() {
            write!(f, "\n{tables}")?;
        }
        let copied = self.streams.iter().flat_map(|stream| &stream.tables);
        let reasons: std::collections::BTreeMap<_, _> =
            copied.filter_map(|table| Some((&table.name, table.copy_reason.as_ref()?))).collect();
        for (table, reason) in reasons.iter().take(PROBLEMS_PRINTED) {
            writeln!(f, "copying table {table} again: {reason}")?;
        }
        let counts = &self.transactions;
        writeln!(
            f,
            "\ntransactions: {} pending, {} waiting to commit (oldest {:.1} s), {} committed and \
             not applied",
            counts.pending,
            counts.waiting_to_commit,
            counts.oldest_waiting_seconds,
            counts.committed_not_applied
        )?;
        if let Some(failover) = &self.failover {
            let loss = format!("would lose the last {:.1} s", self.safe_time_lag_seconds);
            match failover.gap_count {
                0 => writeln!(f, "a failover {loss}, and the application would work")?,
                count => writeln!(
                    f,
                    "a failover {loss}; gaps for the application: {count} (see untorn promote --check)"
                )?,
            }
        }
        self.hold.iter().try_for_each(|hold| writeln!(f, "\n{hold}"))?;
        self.write_warnings(f)?;
        // Problems come last, so that any SQL to run is next to the prompt.
        if troubles.len() > PROBLEMS_PRINTED {
            writeln!(
                f,
                "\nthe first {PROBLEMS_PRINTED} of {} problems; --format json lists all of them",
                troubles.len()
            )?;
        }
        troubles.iter().take(PROBLEMS_PRINTED).try_for_each(|problem| writeln!(f, "\n{problem}"))
    }
}
