//! Looks for the violations of the constraints that the replica has only in a weak form, and has a
//! constraint created once they are gone (rule "weak forms").
//!
//! A probe may read a whole index or table. So each is followed by a pause that grows with its
//! duration, and with every attempt at its constraint that has failed nevertheless.

use super::{FollowedServer, Follower};
use crate::limits::{PROBE_PAUSE_FACTOR, PROBE_PAUSE_MIN};
use crate::sessions::take_over::FORMAT;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tracing::debug;
use untorn_follow::limits::SCHEMA_RETRY_AFTER;
use untorn_pg_client::Failure;
use untorn_pg_client::limits::BRIEF_LOCK_TIMEOUT_MS;
use untorn_schema::{Probe, Probed};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// When each probe runs next.
#[derive(Default)]
pub(super) struct Schedule(BTreeMap<Probe, Turn>);

struct Turn {
    due_at: Instant,
    /// How often the constraint has been tried again.
    attempts: u32,
    /// Whether only an attempt can tell if it is still violated.
    is_blind: bool,
}

impl Follower {
    /// Waits until there are probes and a moment longer, and runs those that are due. May be canceled.
    pub(super) async fn run_probes(&self, server: &FollowedServer, schedule: &mut Schedule) {
        if schedule.0.is_empty() && server.probes().is_empty() {
            server.builds.compared.notified().await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut earlier = std::mem::take(&mut schedule.0);
        for probe in server.probes() {
            let first = Turn { due_at: Instant::now(), attempts: 0, is_blind: false };
            let turn = earlier.remove(&probe).unwrap_or(first);
            schedule.0.insert(probe, turn);
        }
        server.schema.lock().duplicates.retain(|probe, _| schedule.0.contains_key(probe));
        if let Err(failure) = self.run_due_probes(server, schedule).await {
            debug!(cause = failure.message, "could not look for violated constraints");
        }
    }

    async fn run_due_probes(
        &self,
        server: &FollowedServer,
        schedule: &mut Schedule,
    ) -> Result<(), Failure> {
        let now = Instant::now();
        let mut due = Vec::from_iter(schedule.0.iter_mut().filter(|(_, turn)| turn.due_at <= now));
        if due.is_empty() {
            return Ok(());
        }
        // This pause applies if the probes fail or are canceled.
        for (_, turn) in &mut due {
            turn.due_at = now + PROBE_PAUSE_MIN;
        }

        let mut sql = server.background_session().await?;
        let is_replica = format!("SELECT true FROM untorn.progress WHERE format = {FORMAT}");
        if sql.text(&is_replica).await?.is_none() {
            // The server has been promoted, and its constraints are the application's.
            for (_, turn) in due {
                turn.due_at = now + SCHEMA_RETRY_AFTER;
            }
            return Ok(());
        }
        sql.text(&format!("SET lock_timeout = {BRIEF_LOCK_TIMEOUT_MS}")).await?;
        // Many cheap probes together are limited like one expensive probe.
        for (probe, turn) in due {
            let probed = probe.run(&mut sql).await?;
            let mut pause = PROBE_PAUSE_MIN.max(now.elapsed() * PROBE_PAUSE_FACTOR);
            let is_worth_trying = match probed {
                Probed::Violated(keys) => {
                    server.schema.lock().duplicates.extend(keys.map(|keys| (probe.clone(), keys)));
                    false
                }
                Probed::Satisfied => {
                    pause *= 1 << turn.attempts.min(6);
                    turn.attempts += 1;
                    true
                }
                Probed::Unknown => {
                    pause = SCHEMA_RETRY_AFTER;
                    std::mem::replace(&mut turn.is_blind, true)
                }
            };
            if is_worth_trying {
                server.schema.lock().retried.insert(probe.clone());
                self.machine().unsettle();
            }
            turn.due_at = Instant::now() + pause;
        }
        Ok(())
    }
}
