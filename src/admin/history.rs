//! The last hour of replication, so that a person who looks after an incident sees when it began. Kept in memory, no clock.

use super::replication::LATE_SECONDS;
use super::status::{DaemonRole, Status, StreamCondition};
use crate::limits::{HISTORY_EVERY, HISTORY_SAMPLES, HISTORY_TROUBLES_MAX};
use crate::record::HybridTime;
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};
use std::collections::VecDeque;

/// Seconds for which something is remembered.
const SECONDS: u64 = HISTORY_EVERY.as_secs() * HISTORY_SAMPLES as u64;
/// Seconds within which a trouble that comes back is the same one.
const SAME_WITHIN: u64 = 60;
/// Characters of a cause.
const CAUSE_MAX: usize = 300;

/// One look.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// Seconds since 1970.
    at: u64,
    /// None while nothing may be read.
    lag_seconds: Option<f32>,
    commits_per_second: f32,
    /// Streams that wait, and that have stopped.
    waiting: u16,
    stopped: u16,
    /// Of the slot that keeps the most.
    wal_retained: u64,
}

/// Something that did not go on.
#[derive(Clone, PartialEq, Debug, Serialize)]
struct Past {
    /// The stream; for readers that were late the one that held them, if one did.
    stream: Option<String>,
    /// `stopped`, `waiting` or `late`.
    state: &'static str,
    cause: String,
    /// Seconds since 1970.
    from: u64,
    /// None while it lasts.
    until: Option<u64>,
    #[serde(skip)]
    looks: u32,
}

/// The last hour.
#[derive(Debug, Default)]
pub struct History {
    samples: VecDeque<Sample>,
    troubles: Vec<Past>,
    /// For each stream the WAL that its slot keeps now.
    slots: Vec<(String, u64)>,
    /// When transactions were counted last, in milliseconds since 1970, and how many there were.
    counted: Option<(u64, u64)>,
}

impl History {
    /// Remembers what is so `now`, in milliseconds since 1970; `slots` says how much WAL each stream's server keeps.
    pub fn record(&mut self, now: u64, status: &Status, slots: Vec<(String, u64)>) {
        let at = now / 1_000;
        let total = status.transactions.committed_total;
        let rate = |(then, before): (u64, u64)| {
            total.saturating_sub(before) as f32 * 1_000.0 / now.saturating_sub(then).max(1) as f32
        };
        let count = |state| {
            let streams = status.streams.iter().filter(|stream| stream.state == state).count();
            u16::try_from(streams).unwrap_or(u16::MAX)
        };
        let has_lag = status.safe_time.is_some_and(|safe| safe < HybridTime::MAX);
        let sample = Sample {
            at,
            lag_seconds: has_lag.then_some(status.safe_time_lag_seconds as f32),
            commits_per_second: self.counted.map_or(0.0, rate),
            waiting: count(StreamCondition::Waiting),
            stopped: count(StreamCondition::Stopped),
            wal_retained: slots.iter().map(|(_, bytes)| *bytes).max().unwrap_or_default(),
        };
        self.counted = Some((now, total));
        self.slots = slots;
        self.samples.push_back(sample);
        if self.samples.len() > HISTORY_SAMPLES {
            self.samples.pop_front();
        }
        self.record_troubles(at, status);
    }

    fn record_troubles(&mut self, at: u64, status: &Status) {
        let mut current = Vec::new();
        // Which streams another process pulls is that one's business.
        for stream in status.streams.iter().filter(|_| status.role == DaemonRole::Leader) {
            if matches!(stream.state, StreamCondition::Stopped | StreamCondition::Waiting) {
                let cause = stream.cause.as_ref().map(|cause| cause.sentence()).unwrap_or_default();
                current.push((Some(stream.name.clone()), stream.state.word(), cause));
            }
        }
        let late = status.safe_time.is_some() && status.safe_time_lag_seconds >= LATE_SECONDS;
        if late && current.is_empty() {
            current.push((status.held_by.clone(), "late", "readers were a minute behind, or more".into()));
        }
        for past in self.troubles.iter_mut().filter(|past| past.until.is_none()) {
            if !current.iter().any(|(stream, state, _)| (stream, *state) == (&past.stream, past.state)) {
                past.until = Some(at);
            }
        }
        // A wait that one look met is a connection that was opened again.
        self.troubles.retain(|past| match past.until {
            Some(until) => until + SECONDS > at && (past.looks > 1 || past.state == "stopped"),
            None => true,
        });
        for (stream, state, cause) in current {
            let same = |past: &&mut Past| {
                (&past.stream, past.state) == (&stream, state)
                    && past.until.is_none_or(|until| until + SAME_WITHIN > at)
            };
            if let Some(past) = self.troubles.iter_mut().rev().find(same) {
                past.until = None;
                past.looks += 1;
                continue;
            }
            if self.troubles.len() == HISTORY_TROUBLES_MAX {
                // What lasts is what people look for, and of that the first.
                match self.troubles.iter().position(|past| past.until.is_some()) {
                    Some(over) => drop(self.troubles.remove(over)),
                    None => continue,
                }
            }
            let cause = cause.chars().take(CAUSE_MAX).collect();
            self.troubles.push(Past { stream, state, cause, from: at, until: None, looks: 1 });
        }
    }
}

impl Serialize for History {
    /// A column for each thing that is measured: a third of what an object a sample would take.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Slot<'a> {
            stream: &'a str,
            wal_retained_bytes: u64,
        }
        fn column<T>(samples: &VecDeque<Sample>, of: impl Fn(&Sample) -> T) -> Vec<T> {
            samples.iter().map(of).collect()
        }
        // Three digits behind the point are more than a chart shows.
        let short = |number: f32| (f64::from(number) * 1e3).round() / 1e3;
        let slots: Vec<_> =
            self.slots.iter().map(|(stream, bytes)| Slot { stream, wal_retained_bytes: *bytes }).collect();
        let mut whole = serializer.serialize_struct("History", 8)?;
        whole.serialize_field("at", &column(&self.samples, |s| s.at))?;
        whole.serialize_field("lag_seconds", &column(&self.samples, |s| s.lag_seconds.map(short)))?;
        whole.serialize_field("commits_per_second", &column(&self.samples, |s| short(s.commits_per_second)))?;
        whole.serialize_field("streams_waiting", &column(&self.samples, |s| s.waiting))?;
        whole.serialize_field("streams_stopped", &column(&self.samples, |s| s.stopped))?;
        whole.serialize_field("wal_retained_bytes", &column(&self.samples, |s| s.wal_retained))?;
        whole.serialize_field("slots", &slots)?;
        whole.serialize_field("troubles", &self.troubles)?;
        whole.end()
    }
}

#[cfg(test)]
mod tests {
    use super::super::status::tests::sample;
    use super::*;
    use serde_json::{Value, json};

    const BEGAN: u64 = 1_798_011_611;

    /// Streams `a` and `b`, of which the second is in this state.
    fn status(state: StreamCondition, committed: u64) -> Status {
        let mut status = sample();
        status.streams[1].state = state;
        status.transactions.committed_total = committed;
        status
    }

    /// A history of looks, five seconds apart.
    fn of(looks: impl IntoIterator<Item = Status>) -> (History, Value) {
        let mut history = History::default();
        for (i, status) in looks.into_iter().enumerate() {
            history.record((BEGAN + 5 * i as u64) * 1_000, &status, vec![("a".into(), 7), ("b".into(), 9)]);
        }
        let json = serde_json::to_value(&history).unwrap();
        (history, json)
    }

    #[test]
    fn golden_json() {
        let (_, json) = of([status(StreamCondition::Running, 10), status(StreamCondition::Stopped, 20)]);
        let expected = json!({
            "at": [BEGAN, BEGAN + 5], "lag_seconds": [2.5, 2.5], "commits_per_second": [0.0, 2.0],
            "streams_waiting": [0, 0], "streams_stopped": [0, 1], "wal_retained_bytes": [9, 9],
            "slots": [{ "stream": "a", "wal_retained_bytes": 7 }, { "stream": "b", "wal_retained_bytes": 9 }],
            "troubles": [{ "stream": "b", "state": "stopped", "cause": "the counts do not match", "from": BEGAN + 5,
                           "until": null }],
        });
        assert_eq!(json, expected);
    }

    #[test]
    fn a_trouble_has_its_beginning_and_its_end() {
        use StreamCondition::{Running, Stopped, Waiting};
        // A wait of one look does not count, and a stop that comes back soon is one.
        let states = [Waiting, Running, Stopped, Running, Stopped, Running];
        let (_, json) = of(states.map(|state| status(state, 0)));
        let times: Vec<_> = json["troubles"].as_array().unwrap().iter().map(|t| (&t["from"], &t["until"])).collect();
        assert_eq!(times, [(&json!(BEGAN + 10), &json!(BEGAN + 25))]);
        let late = Status { safe_time_lag_seconds: 61.0, ..status(Running, 0) };
        let (_, json) = of([late]);
        assert_eq!(
            (&json["troubles"][0]["state"], &json["troubles"][0]["stream"]),
            (&json!("late"), &json!("shard-b"))
        );
    }

    #[test]
    fn an_hour_is_kept_and_no_more() {
        let looks = (0..3 * HISTORY_SAMPLES)
            .map(|i| status(if i < 9 { StreamCondition::Stopped } else { StreamCondition::Running }, 0));
        let (history, json) = of(looks);
        assert_eq!((history.samples.len(), &json["troubles"]), (HISTORY_SAMPLES, &json!([])));
        // What still lasts is told from its beginning.
        let (_, json) = of(std::iter::repeat_n(status(StreamCondition::Stopped, 0), 2 * HISTORY_SAMPLES));
        assert_eq!(json["troubles"][0]["from"], json!(BEGAN));
    }

    #[test]
    fn of_many_troubles_the_first_that_last_are_kept() {
        let mut many = status(StreamCondition::Stopped, 0);
        let stream = many.streams[1].clone();
        let named = |i: usize| super::super::status::StreamStatus { name: format!("s{i}"), ..stream.clone() };
        many.streams = (0..2 * HISTORY_TROUBLES_MAX).map(named).collect();
        let (history, _) = of([many.clone(), many]);
        assert_eq!(history.troubles.len(), HISTORY_TROUBLES_MAX);
        assert_eq!(history.troubles[0].stream.as_deref(), Some("s0"));
    }
}
