//! The gauges derived from the status model. They are set on every scrape, from the same data that
//! `status` prints.

use super::replication::{Replication, ReplicationState};
use super::status::{DaemonRole, Status, StreamHealth, TableState};
use ::metrics::gauge;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::metrics::{
    BUDGET, BUDGET_FREE, BUDGET_USED, EPOCH, KIND, LEADER_KNOWN, LEADER_SINCE, NO_STREAM,
    OLDEST_WAITING, PROBLEMS, PROVISIONAL_OLDEST, READY, REPLICATION_STATE, ROLE, ROLE_INFO,
    SAFE_TIME, SAFE_TIME_HELD, SAFE_TIME_LAG, SERVER, SERVER_PROBLEMS, STANDBYS, STATE, STATUS,
    STREAM, STREAM_CHECKPOINTED, STREAM_COPY_FAILING, STREAM_DURABLE, STREAM_LAG, STREAM_RECEIVED,
    STREAM_STATE, TABLES, TRANSACTIONS, WITHDRAWN,
};
use untorn_api::metrics::{HOLD, INCOMPLETE, PROMOTION_GAPS};
use untorn_core::problem::Kind;

/// The gauges whose labels can change. Remembers which were last reported, in order to clear those
/// that no longer apply.
#[derive(Default)]
pub struct Gauges {
    streams: Mutex<BTreeSet<String>>,
    /// By kind and server.
    problems: Mutex<BTreeMap<(&'static str, String), f64>>,
}

impl Gauges {
    pub fn set(&self, status: &Status) {
        set(status);
        let names: BTreeSet<_> = status.streams.iter().map(|stream| stream.name.clone()).collect();
        std::mem::replace(&mut *self.streams.lock(), names.clone())
            .difference(&names)
            .for_each(|removed| clear(removed));
        let mut counts = BTreeMap::new();
        for problem in Replication::of(status).troubles {
            let labels = (problem.kind.name(), problem.server.unwrap_or_default());
            *counts.entry(labels).or_default() += 1.0;
        }
        let mut reported = self.problems.lock();
        let ended = reported.keys().filter(|labels| !counts.contains_key(*labels));
        for ((kind, server), count) in ended.map(|labels| (labels, &WITHDRAWN)).chain(&counts) {
            gauge!(SERVER_PROBLEMS, KIND => *kind, SERVER => server.clone()).set(*count);
        }
        *reported = counts;
    }
}

/// Sets every gauge that is derived from the status model.
pub fn set(status: &Status) {
    let Replication { state: current, troubles, .. } = Replication::of(status);
    for state in ReplicationState::ALL {
        gauge!(REPLICATION_STATE, STATE => state.to_string()).set(one_if(state == current));
    }
    for kind in Kind::ALL {
        gauge!(PROBLEMS, KIND => kind.name())
            .set(troubles.iter().filter(|problem| problem.kind == *kind).count() as f64);
    }
    // Only the leader knows the lag.
    let lag = |seconds: f64| if status.role == DaemonRole::Leader { seconds } else { WITHDRAWN };
    for stream in &status.streams {
        set_tables(&stream.name, |state| {
            stream.tables.iter().filter(|table| table.state == state).count() as f64
        });
        let name = || stream.name.clone();
        gauge!(STREAM_RECEIVED, STREAM => name()).set(stream.received.gauge());
        gauge!(STREAM_DURABLE, STREAM => name()).set(stream.durable.gauge());
        gauge!(STREAM_CHECKPOINTED, STREAM => name()).set(stream.checkpointed.gauge());
        gauge!(STREAM_LAG, STREAM => name()).set(lag(stream.lag_seconds));
        gauge!(STREAM_COPY_FAILING, STREAM => name()).set(one_if(stream.copy.is_interrupted()));
        set_state(&stream.name, Some(stream.state), status.held_by.as_ref() == Some(&stream.name));
    }
    gauge!(SAFE_TIME_HELD, STREAM => NO_STREAM).set(one_if(status.held_by.is_none()));
    let counts = &status.transactions;
    for (label, count) in [
        ("pending", counts.pending),
        ("waiting_to_commit", counts.waiting_to_commit),
        ("committed", counts.committed_not_applied),
    ] {
        gauge!(TRANSACTIONS, STATUS => label).set(count as f64);
    }
    let tables = status.streams.iter().flat_map(|stream| &stream.tables);
    let unread = status.streams.iter().filter(|stream| stream.state != StreamHealth::Running);
    for (kind, count) in [
        ("transactions", counts.waiting_to_commit as f64),
        ("tables", tables.filter(|table| table.state != TableState::Running).count() as f64),
        ("servers", unread.count() as f64),
        (
            "application",
            status.failover.as_ref().map_or(WITHDRAWN, |failover| failover.gap_count as f64),
        ),
    ] {
        gauge!(PROMOTION_GAPS, KIND => kind).set(lag(count));
    }
    gauge!(OLDEST_WAITING).set(counts.oldest_waiting_seconds);
    gauge!(SAFE_TIME).set(status.safe_time.map_or(0.0, |time| time.micros() as f64 / 1e6));
    gauge!(SAFE_TIME_LAG).set(lag(status.safe_time_lag_seconds));
    for (name, is_held) in [(HOLD, true), (INCOMPLETE, false)] {
        let hold = status.hold.as_ref().filter(|hold| hold.is_held == is_held);
        gauge!(name).set(lag(hold.map_or(0.0, |hold| hold.seconds)));
    }
    gauge!(READY).set(one_if(status.ready));
    for (role, label) in [(DaemonRole::Leader, "leader"), (DaemonRole::Standby, "standby")] {
        gauge!(ROLE_INFO, ROLE => label).set(one_if(status.role == role));
    }
    gauge!(EPOCH).set(status.epoch.0 as f64);
    if let Some(roster) = &status.leadership {
        // A daemon that keeps trying and failing to take over the transaction log must not silence
        // the alert.
        gauge!(LEADER_KNOWN).set(one_if(roster.other_leads() || status.role == DaemonRole::Leader));
        gauge!(LEADER_SINCE).set(roster.since_micros.map_or(0.0, |micros| micros as f64 / 1e6));
        let eligible = roster.standbys.iter().filter(|standby| standby.obstacle.is_none());
        gauge!(STANDBYS).set(eligible.count() as f64);
    }
}

/// Withdraws the applier's gauges, so that stale values raise no alert once the daemon is no longer
/// the leader.
pub fn clear_applier() {
    for name in [BUDGET, BUDGET_FREE, BUDGET_USED, PROVISIONAL_OLDEST] {
        gauge!(name).set(WITHDRAWN);
    }
}

/// Withdraws a removed stream's gauges, so that stale values raise no alert.
fn clear(name: &str) {
    for metric in
        [STREAM_RECEIVED, STREAM_DURABLE, STREAM_CHECKPOINTED, STREAM_LAG, STREAM_COPY_FAILING]
    {
        gauge!(metric, STREAM => name.to_owned()).set(WITHDRAWN);
    }
    set_tables(name, |_| WITHDRAWN);
    set_state(name, None, false);
}

fn set_tables(stream: &str, count: impl Fn(TableState) -> f64) {
    for state in TableState::ALL {
        gauge!(TABLES, STREAM => stream.to_owned(), STATE => state.to_string()).set(count(state));
    }
}

fn set_state(name: &str, current: Option<StreamHealth>, holds_safe_time: bool) {
    for (state, label) in [
        (StreamHealth::Copying, "copying"),
        (StreamHealth::Running, "running"),
        (StreamHealth::Stopped, "stopped"),
        (StreamHealth::Waiting, "waiting"),
    ] {
        gauge!(STREAM_STATE, STREAM => name.to_owned(), STATE => label)
            .set(one_if(current == Some(state)));
    }
    gauge!(SAFE_TIME_HELD, STREAM => name.to_owned()).set(one_if(holds_safe_time));
}

fn one_if(condition: bool) -> f64 {
    if condition { 1.0 } else { 0.0 }
}
