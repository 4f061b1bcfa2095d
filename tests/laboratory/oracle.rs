//! The checks on every read of the bank's replica, whatever the faults: all accounts and all the
//! money are there, transfers are atomic, and a read at an earlier time returns what it returned
//! before.

use super::trial::{Counts, count};
use std::collections::BTreeMap;
use untorn_support::bank::audit;
use untorn_support::daemon::Daemon;

/// The number of earlier states that are read again.
const REMEMBERED: usize = 8;

/// The results of earlier reads.
#[derive(Default)]
pub struct Oracle {
    /// The accounts at each safe time that was read.
    states: BTreeMap<u64, String>,
}

impl Oracle {
    /// Reads the replica if the daemon responds, and checks the results.
    pub fn check(&mut self, daemon: &Daemon, servers: usize, counts: &mut Counts) {
        *counts.entry("scans").or_default() += audit(daemon, servers);
        let Some(safe) =
            daemon.status().and_then(|status| status["safe_time"].as_str()?.parse().ok())
        else {
            return;
        };
        if let Some((newest, _)) = self.states.last_key_value() {
            assert!(safe >= *newest, "safe time moved backward from {newest} to {safe}");
        }
        for time in self.states.keys().copied().chain([safe]).collect::<Vec<_>>() {
            match daemon.scan("public.accounts", &time.to_string(), "csv") {
                Ok(rows) => {
                    let before = self.states.entry(time).or_insert_with(|| rows.clone());
                    assert_eq!(*before, rows, "the state visible at {time} has changed");
                    count(counts, "scans_of_older_times");
                }
                // The daemon is starting or shutting down.
                Err(_) if self.states.contains_key(&time) => count(counts, "older_times_not_shown"),
                Err(_) => {}
            }
        }
        while self.states.len() > REMEMBERED {
            self.states.pop_first();
        }
    }
}
