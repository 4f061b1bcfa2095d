//! One daemon's state machine for the leader election. It performs no I/O and reads no clock.
//!
//! The inputs are the `handle_*` methods. The most important is the result of a *round*, in which
//! the daemon stores its heartbeat and reads those of its peers. The candidate's main loop asks
//! `is_elected` and `term_end` when to take over and when to resign. Times are measured from the
//! daemon's start.
//!
//! The log's *owner* is the daemon that opened it last, even if that daemon has since died or
//! resigned. The *successor* is the standby that is next in line. The numbered rules are in
//! [`super`].

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::heartbeat::{Heartbeat, Profile};
use crate::limits::{HAND_OVER_AFTER, TAKEOVER_ROUNDS_MIN};
use crate::status::{Member, Roster};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use untorn_api::txn_log::WatchState;
use untorn_core::record::Epoch;
use untorn_txn_log::Timing;
use untorn_txn_log::limits::HEARTBEAT_EXPIRES_AFTER;

/// Another daemon.
#[derive(Default)]
struct PeerDaemon {
    /// The heartbeat as it was stored, for detecting changes.
    bytes: Bytes,
    heartbeat: Heartbeat,
    /// The time since the heartbeat changed or was first seen, excluding outages of the log and
    /// most of any pause of this daemon (rule 1).
    silence: Duration,
    /// Whether its heartbeat was seen to change. The first one observed may be from a dead daemon.
    has_changed: bool,
}

impl PeerDaemon {
    fn may_be_alive(&self, own: &Timing) -> bool {
        self.silence < self.heartbeat.takeover_after.unwrap_or(own.takeover_after)
            && !self.heartbeat.has_left
    }
}

/// This daemon's term as the leader, starting when it claims the log.
struct Term {
    /// The epoch that this term succeeds.
    after: Option<Epoch>,
    /// Whether a round has confirmed this daemon as the owner.
    is_confirmed: bool,
    /// How long the successor has been reaching more source servers than this daemon.
    successor_better_for: Duration,
    /// Why this daemon must resign.
    end: Option<String>,
}

/// One daemon's state in the leader election.
pub(super) struct Election {
    timing: Timing,
    own: Heartbeat,
    peers: BTreeMap<String, PeerDaemon>,
    /// The log's highest epoch and the name of the daemon that opened it, as last seen.
    owner: Option<(Epoch, String)>,
    /// When a round last succeeded.
    succeeded_at: Option<Duration>,
    /// When that round began, and so the earliest time at which it stored the heartbeat.
    published_at: Duration,
    /// Why the last round failed.
    round_error: Option<String>,
    /// No round has succeeded since this daemon's last term, so it does not know the log's current
    /// owner.
    is_stale: bool,
    term: Option<Term>,
}

impl Election {
    pub(super) fn new(profile: Profile, timing: Timing) -> Self {
        let takeover_after = Some(timing.takeover_after);
        let own = Heartbeat { profile, takeover_after, ..Heartbeat::default() };
        Self {
            timing,
            published_at: Duration::ZERO,
            own,
            peers: BTreeMap::new(),
            owner: None,
            succeeded_at: None,
            round_error: None,
            is_stale: true,
            term: None,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.own.profile.name
    }

    /// Returns the heartbeat that the next round stores.
    pub(super) fn heartbeat(&self) -> &Heartbeat {
        &self.own
    }

    /// Returns the timeout of a round that starts now, which is the time left until this daemon
    /// must resign. `None` means that it need not resign, however long the round takes. A leader
    /// that was paused past that deadline still gets one short attempt.
    pub(super) fn round_timeout(&self, now: Duration) -> Option<Duration> {
        let left = self.timing.resign_after.saturating_sub(self.since_last_success(now));
        self.leads_with_standby().then(|| left.max(self.timing.request_timeout))
    }

    /// Whether this daemon leads, and another one could take over. Without a standby, resigning
    /// would only interrupt copies and streams.
    fn leads_with_standby(&self) -> bool {
        self.term.is_some() && self.peers.values().any(|peer| peer.may_be_alive(&self.timing))
    }

    /// Whether this daemon leads without a live peer or trouble. A round that leaves this so has no
    /// news for anybody.
    pub(super) fn leads_alone(&self) -> bool {
        self.term.as_ref().is_some_and(|term| term.is_confirmed && term.end.is_none())
            && !self.leads_with_standby()
            && self.round_error.is_none()
    }

    fn since_last_success(&self, now: Duration) -> Duration {
        now.saturating_sub(self.succeeded_at.unwrap_or(now))
    }

    /// Handles the result of a round, which ran during the given times.
    pub(super) fn handle_round(
        &mut self,
        times: Range<Duration>,
        result: Result<WatchState, String>,
    ) {
        self.own.round += 1;
        let gap = self.since_last_success(times.end);
        match result {
            Ok(watched) => {
                // An outage of the log does not count as the other daemons' silence, and a long gap
                // counts only in part, because this daemon may have been paused (rule 1).
                let counted = if self.round_error.take().is_some() {
                    Duration::ZERO
                } else {
                    gap.min(self.timing.takeover_after / TAKEOVER_ROUNDS_MIN)
                };
                self.succeeded_at = Some(times.end);
                self.published_at = times.start;
                self.is_stale = false;
                self.observe(watched, counted);
                self.review_term(counted);
            }
            Err(cause) => {
                let must_resign = gap >= self.timing.resign_after && self.leads_with_standby();
                if must_resign && let Some(term) = &mut self.term {
                    term.end.get_or_insert(format!(
                        "the transaction log has not responded for {gap:.1?}: {cause}"
                    ));
                }
                self.round_error = Some(cause);
            }
        }
    }

    /// Updates the peers and the owner from a round. `counted` is added to the silence of each peer
    /// whose heartbeat has not changed.
    fn observe(&mut self, watched: WatchState, counted: Duration) {
        let WatchState { owner, heartbeats } = watched;
        for peer in self.peers.values_mut() {
            peer.silence += counted;
        }

        // Forget the daemons whose heartbeats were removed. The owner is kept, because its silence
        // determines whether the log is vacant.
        let is_owner = |name: &String| owner.as_ref().is_some_and(|(_, owner)| owner == name);
        self.peers.retain(|name, _| heartbeats.contains_key(name) || is_owner(name));
        for (name, bytes) in heartbeats {
            let known = self.peers.get(&name);
            if name != self.name() && known.is_none_or(|known| known.bytes != bytes) {
                let heartbeat = Heartbeat::decode(&name, &bytes);
                let has_changed = known.is_some();
                self.peers.insert(
                    name,
                    PeerDaemon { bytes, heartbeat, silence: Duration::ZERO, has_changed },
                );
            }
        }

        // Opening the log is a sign of life, even from a daemon that has no heartbeat.
        if let Some((_, name)) = &owner
            && owner != self.owner
            && name != self.name()
        {
            self.peers.entry(name.clone()).or_default().silence = Duration::ZERO;
        }
        self.owner = owner;
    }

    /// Decides after a successful round whether the leader must resign.
    fn review_term(&mut self, counted: Duration) {
        let epoch = self.epoch();
        let owns = self.is_owner(&self.own);
        let better = self.better_successor();
        let Some(term) = &mut self.term else {
            // A daemon that owns the log without a term tells the others that it does not lead.
            // This also covers an attempt to open the log that took effect late.
            self.own.resigned = if owns { epoch.unwrap_or_default() } else { Epoch::default() };
            return;
        };

        term.successor_better_for =
            if better.is_some() { term.successor_better_for + counted } else { Duration::ZERO };
        if epoch == term.after && !term.is_confirmed {
            // This daemon has claimed the log, but has not opened it yet.
            return;
        }

        // The term continues only if this daemon owns the new epoch, and no standby has been better
        // connected for long (rule 6).
        let reason = if let Some((Epoch(number), name)) = &self.owner
            && epoch > term.after
        {
            if owns {
                term.is_confirmed = true;
                match better {
                    Some(name) if term.successor_better_for >= HAND_OVER_AFTER => {
                        format!("{name} reaches more source servers")
                    }
                    _ => return,
                }
            } else {
                format!(
                    "another process has taken over: {name} owns the transaction log in epoch \
                     {number}"
                )
            }
        } else {
            "the transaction log has reverted to an earlier epoch".to_owned()
        };
        term.end.get_or_insert(reason);
    }

    /// Returns the successor's name if it reaches more source servers than this daemon. A newer
    /// version does not count, because this daemon might be unable to read what it writes.
    fn better_successor(&self) -> Option<String> {
        let next = self.successor()?;
        let reaches_more = next.unreachable_count() < self.own.unreachable_count();
        let is_newer = next.profile.version_numbers() > self.own.profile.version_numbers();
        if reaches_more && !is_newer { Some(next.profile.name.clone()) } else { None }
    }

    /// Records which source servers this daemon cannot reach. Returns whether that has changed.
    pub(super) fn handle_unreachable(&mut self, unreachable: Vec<String>) -> bool {
        let before = self.own.unreached.replace(unreachable);
        before != self.own.unreached
    }

    /// Records why this daemon cannot read or take over the log, or that it can again.
    pub(super) fn handle_error(&mut self, error: Option<String>) {
        self.own.fault = error;
    }

    /// Records that this daemon starts to take over the log after this epoch. `since` is the
    /// wall-clock time, for display.
    pub(super) fn handle_claimed(&mut self, after: Option<Epoch>, since: u64) {
        self.own.leads_since = Some(since);
        self.own.claimed = Epoch(after.unwrap_or_default().0 + 1);
        self.term = Some(Term {
            after,
            is_confirmed: false,
            successor_better_for: Duration::ZERO,
            end: None,
        });
    }

    /// Records that this daemon's applier has stopped or never started.
    pub(super) fn handle_resigned(&mut self) {
        self.term = None;
        self.is_stale = true;

        // Withdraw the claim, so that the other standbys do not wait for this daemon (rule 5).
        self.own.claimed = Epoch(0);
    }

    /// Records that this daemon's process is exiting.
    pub(super) fn handle_left(&mut self) {
        self.own.has_left = true;
    }

    /// Whether this daemon should take over the log now, succeeding [`Self::epoch`].
    pub(super) fn is_elected(&self) -> bool {
        let is_next = self.successor().is_some_and(|next| next.profile.name == self.name());
        // A live daemon that has begun to take over may need long to finish (rule 5).
        let next_epoch = Epoch(self.epoch().unwrap_or_default().0 + 1);
        let is_claimed = self
            .peers
            .values()
            .any(|peer| peer.may_be_alive(&self.timing) && peer.heartbeat.claimed == next_epoch);
        is_next && !is_claimed && self.term.is_none() && !self.is_stale && self.leader().is_none()
    }

    /// Whether a recent round has shown who owns the log. If not, a successor may already be
    /// serving newer data.
    pub(super) fn is_up_to_date(&self, now: Duration) -> bool {
        now.saturating_sub(self.published_at) < self.timing.takeover_after
            && self.term_end().is_none()
    }

    /// Returns why this daemon must resign, if it must.
    pub(super) fn term_end(&self) -> Option<&str> {
        self.term.as_ref()?.end.as_deref()
    }

    /// The highest epoch, as last seen.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.owner.as_ref().map(|(epoch, _)| *epoch)
    }

    /// Returns why the last round failed, if it did.
    pub(super) fn round_error(&self) -> Option<&str> {
        self.round_error.as_deref()
    }

    /// Returns the leader if it is another daemon that was seen to be alive.
    pub(super) fn live_leader(&self) -> Option<&Profile> {
        if self.round_error.is_some() || self.is_stale {
            return None;
        }
        let leader = &self.leader()?.profile;
        self.peers.get(&leader.name)?.has_changed.then_some(leader)
    }

    /// Returns a daemon whose heartbeat has expired and should be removed by the leader.
    pub(super) fn expired_peer(&self) -> Option<String> {
        let is_leader = self.term.is_some();
        if !is_leader {
            return None;
        }
        let (name, _) =
            self.peers.iter().find(|(_, peer)| peer.silence >= HEARTBEAT_EXPIRES_AFTER)?;
        Some(name.clone())
    }

    fn is_owner(&self, daemon: &Heartbeat) -> bool {
        self.owner.as_ref().is_some_and(|(_, name)| *name == daemon.profile.name)
    }

    /// Returns the leader's heartbeat, or `None` if the log is vacant.
    fn leader(&self) -> Option<&Heartbeat> {
        if self.term.is_some() {
            return Some(&self.own);
        }
        let (epoch, name) = self.owner.as_ref()?;
        let owner = self.peers.get(name)?;
        let has_resigned = owner.heartbeat.resigned >= *epoch;
        if has_resigned || !owner.may_be_alive(&self.timing) {
            return None;
        }
        Some(&owner.heartbeat)
    }

    /// Returns the reason why a standby may not take over, or `None` if it is eligible (rule 3).
    fn ineligibility(&self, standby: &Heartbeat) -> Option<String> {
        if standby.profile.name == self.name()
            && let Some(error) = &self.round_error
        {
            return Some(error.clone());
        }
        if let Some(error) = &standby.fault {
            return Some(error.clone());
        }

        let Some(unreached) = &standby.unreached else { return Some("it is starting".into()) };
        let (_, owner_name) = self.owner.as_ref()?;
        let owner = match self.peers.get(owner_name) {
            // A source server may have died together with the owner, so the comparison with the
            // owner does not block a takeover forever (rule 3).
            Some(owner) if owner.silence >= HEARTBEAT_EXPIRES_AFTER => return None,
            Some(owner) => &owner.heartbeat,
            // The only owner that is not among the peers is this daemon.
            None => &self.own,
        };
        let is_restarted_owner = standby.profile.home == owner.profile.home;
        if is_restarted_owner || standby.unreachable_count() <= owner.unreachable_count() {
            return None;
        }
        Some(format!("it cannot reach {}", unreached.join(", ")))
    }

    /// Returns all daemons except the leader in order of succession, with the ineligible ones last.
    fn standbys(&self) -> Vec<&Heartbeat> {
        let alive = self
            .peers
            .values()
            .filter(|peer| peer.may_be_alive(&self.timing))
            .map(|peer| &peer.heartbeat);
        let mut standbys: Vec<_> =
            alive.chain([&self.own]).filter(|daemon| Some(*daemon) != self.leader()).collect();

        // This is the order of rule 4. A standby that still owns the log has just resigned.
        standbys.sort_by_cached_key(|&daemon| {
            let is_ineligible = self.ineligibility(daemon).is_some();
            let version = daemon.profile.version_numbers();
            (
                is_ineligible,
                version,
                daemon.unreachable_count(),
                self.is_owner(daemon),
                &daemon.profile.name,
            )
        });
        standbys
    }

    /// Returns the standby that is next in line, or `None` if no standby is eligible.
    fn successor(&self) -> Option<&Heartbeat> {
        self.standbys().into_iter().next().filter(|first| self.ineligibility(first).is_none())
    }

    /// Returns the roster for display. It includes only daemons that are known to be alive.
    pub(super) fn roster(&self) -> Roster {
        let is_known = |daemon: &&Heartbeat| {
            let is_alive =
                self.peers.get(&daemon.profile.name).is_some_and(|peer| peer.has_changed);
            daemon.profile.name == self.name() || (is_alive && self.round_error.is_none())
        };
        let member = |daemon: &Heartbeat, obstacle| {
            let Profile { name, admin, version, .. } = daemon.profile.clone();
            Member { name, admin, version, obstacle }
        };
        let leader = self.leader().filter(is_known);
        let standbys = self.standbys().into_iter().filter(is_known);
        Roster {
            name: self.name().to_owned(),
            leader: leader.map(|leader| member(leader, None)),
            since_micros: leader.and_then(|leader| leader.leads_since),
            standbys: standbys
                .map(|standby| member(standby, self.ineligibility(standby)))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests;
