//! Tests the leader election with simulated daemons and a simulated clock.
//!
//! Most assertions compare the log's epoch and the acting leaders: `(2, vec![1])` means that `d1`
//! leads in epoch 2. With `Timing::FAST`, a standby takes over after 1.5 s of silence, and a leader
//! with a standby resigns after 5 s without the log.

use super::*;
use proptest::prelude::*;
use untorn_api::limits::HEARTBEAT_EVERY;

const SECOND: Duration = Duration::from_secs(1);

/// The state of a daemon's connection to the transaction log.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Link {
    Up,
    /// The daemon runs, but its requests fail.
    Cut,
    /// The daemon is paused or dead, and sends no requests.
    Frozen,
}

/// Simulated daemons `d0`, `d1`, … that share one log.
struct World {
    now: Duration,
    log: WatchState,
    daemons: Vec<Election>,
    links: Vec<Link>,
    /// Why leaders resigned.
    ends: Vec<String>,
}

/// Creates a daemon that reaches every source server. A restarted daemon has the same `home`.
fn daemon(name: &str, home: usize) -> Election {
    let profile = Profile {
        name: name.into(),
        home: home.to_string(),
        admin: "here".into(),
        version: "0.9.0".into(),
    };
    let mut election = Election::new(profile, Timing::FAST);
    election.handle_unreachable(Vec::new());
    election
}

impl World {
    /// Creates a world in which `d0` leads.
    fn of(count: usize) -> Self {
        let daemons = (0..count).map(|index| daemon(&format!("d{index}"), index)).collect();
        let links = vec![Link::Up; count];
        let mut world = Self {
            now: Duration::ZERO,
            log: WatchState::default(),
            daemons,
            links,
            ends: Vec::new(),
        };
        assert_eq!(world.after(SECOND), (1, vec![0]));
        world
    }

    /// Advances time. Returns the epoch, and the daemons that believe they lead and are not frozen.
    fn after(&mut self, time: Duration) -> (u64, Vec<usize>) {
        let end = self.now + time;
        while self.now < end {
            self.now += HEARTBEAT_EVERY;
            // All daemons read the log before any of them acts.
            (0..self.daemons.len()).for_each(|index| self.round(index));
            (0..self.daemons.len()).for_each(|index| self.act(index));
        }

        let leads = |index: &usize| {
            self.daemons[*index].term.is_some() && self.links[*index] != Link::Frozen
        };
        (
            self.log.owner.as_ref().map_or(0, |(epoch, _)| epoch.0),
            (0..self.daemons.len()).filter(leads).collect(),
        )
    }

    /// Lets a daemon store its heartbeat and read the others', if its link allows that.
    fn round(&mut self, index: usize) {
        let daemon = &mut self.daemons[index];
        match self.links[index] {
            Link::Frozen => {}
            Link::Cut => daemon.handle_round(self.now..self.now, Err("no route".into())),
            Link::Up => {
                self.log.heartbeats.insert(daemon.name().into(), daemon.heartbeat().encode());
                self.log.heartbeats.remove(&daemon.expired_peer().unwrap_or_default());
                daemon.handle_round(self.now..self.now, Ok(self.log.clone()));
            }
        }
    }

    /// Lets a daemon resign or take over, as its main loop would.
    fn act(&mut self, index: usize) {
        let daemon = &mut self.daemons[index];
        if let Some(end) = daemon.term_end() {
            self.ends.push(end.into());
            daemon.handle_resigned();
        } else if daemon.is_elected() {
            let after = daemon.epoch();
            let since_micros = 1_000_000;
            daemon.handle_claimed(after, since_micros);
            // The claim succeeds only if nobody has taken over since the daemon's last round.
            if after == self.log.owner.as_ref().map(|(epoch, _)| *epoch) {
                self.log.owner =
                    Some((Epoch(after.unwrap_or_default().0 + 1), daemon.name().into()));
            } else {
                daemon.handle_resigned();
            }
        }
    }
}

#[test]
fn a_frozen_leader_is_succeeded_and_resumes_as_a_standby() {
    let mut world = World::of(3);
    assert_eq!(world.after(100 * SECOND), (1, vec![0]));

    // One second of silence is too short for a takeover, but two are enough.
    world.links[0] = Link::Frozen;
    assert_eq!(world.after(SECOND), (1, vec![]));
    assert_eq!(world.after(SECOND), (2, vec![1]));
    assert_eq!([0, 1].map(|daemon| world.daemons[daemon].is_up_to_date(world.now)), [false, true]);

    // The old leader wakes up, sees the new epoch, and resigns.
    world.links[0] = Link::Up;
    assert_eq!(world.after(10 * SECOND), (2, vec![1]));
    assert_eq!(
        world.ends,
        ["another process has taken over: d1 owns the transaction log in epoch 2"]
    );
}

#[test]
fn a_lone_leader_outlasts_a_log_outage_but_serves_no_reads() {
    let mut world = World::of(1);

    // Resigning would help nobody. But the leader cannot rule out that it has a successor.
    world.links[0] = Link::Cut;
    assert_eq!(world.after(100 * SECOND), (1, vec![0]));
    assert_eq!(world.daemons[0].round_timeout(world.now), None);
    assert!(!world.daemons[0].is_up_to_date(world.now));

    // One successful round confirms it again.
    world.links[0] = Link::Up;
    assert_eq!(world.after(HEARTBEAT_EVERY), (1, vec![0]));
    assert!(world.daemons[0].is_up_to_date(world.now));
}

#[test]
fn a_leader_with_a_standby_resigns_only_during_a_long_log_outage() {
    let mut world = World::of(2);

    // One second before its deadline, the leader still leads, and a round may take that second.
    world.links.fill(Link::Cut);
    assert_eq!(world.after(Timing::FAST.resign_after - SECOND), (1, vec![0]));
    assert_eq!(world.daemons[0].round_timeout(world.now), Some(SECOND));

    assert_eq!(world.after(SECOND), (1, vec![]));
    assert_eq!(world.daemons[0].roster().own_obstacle(), Some("no route"));

    // When the log returns, the standby ranks before the daemon that has just resigned.
    world.links.fill(Link::Up);
    assert_eq!(world.after(SECOND), (2, vec![1]));
}

#[test]
fn a_slow_round_does_not_confirm_the_leader() {
    let mut world = World::of(2);

    // The round takes longer than a takeover, so its result may already be outdated.
    let end = world.now + 2 * SECOND;
    world.daemons[0].handle_round(world.now..end, Ok(world.log.clone()));
    assert!(!world.daemons[0].is_up_to_date(end));
}

#[test]
fn a_daemon_is_judged_by_its_own_takeover_time() {
    let mut world = World::of(2);

    // The leader's heartbeat announces 10 s, which the standby must use instead of its own 1.5 s.
    world.daemons[0].own.takeover_after = Some(10 * SECOND);
    world.after(SECOND);

    world.links[0] = Link::Frozen;
    assert_eq!(world.after(9 * SECOND), (1, vec![]));
    assert_eq!(world.after(2 * SECOND), (2, vec![1]));
}

#[test]
fn a_standby_counts_only_time_between_successful_rounds() {
    for link in [Link::Cut, Link::Frozen] {
        let mut world = World::of(2);

        // The leader is silent for 30 s, but the standby is unable to watch it.
        world.links = vec![Link::Frozen, link];
        world.after(30 * SECOND);

        // So the standby keeps waiting, and the leader returns in time to keep its epoch.
        world.links[1] = Link::Up;
        assert_eq!(world.after(SECOND), (1, vec![]));
        world.links[0] = Link::Up;
        assert_eq!(world.after(10 * SECOND), (1, vec![0]));
    }
}

#[test]
fn lost_heartbeats_do_not_trigger_a_takeover() {
    let mut world = World::of(2);

    // A missing heartbeat counts only as silence, and one second of that is too short.
    world.links[0] = Link::Cut;
    world.log.heartbeats.clear();
    assert_eq!(world.after(SECOND), (1, vec![0]));
}

#[test]
fn a_leader_that_leaves_is_succeeded_at_once_and_expires_later() {
    let mut world = World::of(2);

    // The last heartbeat announces the exit, so the standby need not wait.
    world.daemons[0].handle_left();
    world.round(0);
    world.links[0] = Link::Frozen;
    assert_eq!(world.after(HEARTBEAT_EVERY), (2, vec![1]));

    // The new leader eventually removes that heartbeat.
    world.after(HEARTBEAT_EXPIRES_AFTER + SECOND);
    assert_eq!((world.log.heartbeats.len(), world.daemons[1].peers.len()), (1, 0));
}

#[test]
fn a_daemon_that_reaches_fewer_servers_leads_last_and_hands_over() {
    let mut world = World::of(3);
    world.daemons[1].handle_unreachable(vec!["shard-b".into()]);
    world.after(SECOND);

    let roster = world.daemons[0].roster().to_string();
    let standbys = "standby: d2 (here, version 0.9.0) is next in line\nstandby: d1 (here, version \
                    0.9.0) cannot take over: it cannot reach shard-b\n";
    assert!(
        roster.starts_with("leader:  d0 (this daemon, version 0.9.0) since 1970-01-01 00:00:01"),
        "{roster}"
    );
    assert!(roster.ends_with(standbys), "{roster}");

    // `d1` is passed over, although its name sorts first.
    world.links[0] = Link::Frozen;
    assert_eq!(world.after(3 * SECOND), (2, vec![2]));

    // As the only daemon left, `d1` takes over once the owner's heartbeat has expired.
    world.links[2] = Link::Frozen;
    assert_eq!(world.after(HEARTBEAT_EXPIRES_AFTER - SECOND), (2, vec![]));
    assert_eq!(world.after(2 * SECOND), (3, vec![1]));

    // `d2` returns, and gets the lead after it has reached more servers for long enough.
    world.links[2] = Link::Up;
    assert_eq!(world.after(HAND_OVER_AFTER - SECOND), (3, vec![1]));
    assert_eq!(world.after(3 * SECOND), (4, vec![2]));
}

#[test]
fn a_server_that_is_down_blocks_neither_a_restart_nor_a_standby() {
    let mut world = World::of(2);

    // The leader restarts, and may lead although it reaches fewer servers than before.
    world.daemons[0] = daemon("d0-again", 0);
    for daemon in &mut world.daemons {
        daemon.handle_unreachable(vec!["shard-b".into()]);
    }
    assert_eq!(world.after(3 * SECOND), (2, vec![0]));

    // The standby reaches as many servers as that leader, and so may succeed it.
    world.links[0] = Link::Frozen;
    assert_eq!(world.after(2 * SECOND), (3, vec![1]));
}

#[test]
fn a_newer_version_leads_only_when_no_older_one_can() {
    let mut world = World::of(3);

    // `d1` is passed over, because the older daemons might be unable to read what it writes.
    world.daemons[1].own.profile.version = "0.10.0".into();
    world.links[0] = Link::Frozen;
    assert_eq!(world.after(2 * SECOND), (2, vec![2]));

    // Now one older daemon has an error, and the other is frozen.
    world.daemons[0].handle_error(Some("permission denied".into()));
    world.links = vec![Link::Up, Link::Up, Link::Frozen];
    assert_eq!(world.after(2 * SECOND), (3, vec![1]));
}

#[test]
fn an_owner_with_unreadable_heartbeats_is_alive_while_they_change() {
    let mut world = World::of(2);
    world.links[0] = Link::Frozen;
    for byte in 0..10 {
        world.log.heartbeats.insert("d0".into(), vec![byte].into());
        assert_eq!(world.after(SECOND), (1, vec![]));
    }

    // The bytes have stopped changing.
    assert_eq!(world.after(SECOND), (2, vec![1]));
}

#[test]
fn a_leader_resigns_if_the_epoch_decreases() {
    let mut world = World::of(1);
    world.log.owner = None;
    world.after(HEARTBEAT_EVERY);
    assert_eq!(world.ends, ["the transaction log has reverted to an earlier epoch"]);
}

proptest! {
    #[test]
    fn after_any_failures_one_healthy_daemon_remains_the_leader(
        failures in prop::collection::vec((0..3_usize, 0..3_usize, 1..15_u32), 0..12),
        healthy in 0..3_usize,
    ) {
        let mut world = World::of(3);
        for (index, link, rounds) in failures {
            world.links[index] = [Link::Up, Link::Cut, Link::Frozen][link];
            world.after(rounds * HEARTBEAT_EVERY);
        }

        // At least one daemon recovers.
        world.links[healthy] = Link::Up;

        // A leader that was cut off without a standby does not resign, but serves no reads.
        let (epoch, mut leaders) = world.after(3 * SECOND);
        leaders.retain(|index| world.daemons[*index].is_up_to_date(world.now));
        prop_assert!(matches!(leaders[..], [one] if world.links[one] == Link::Up), "{leaders:?}");

        // The return of the others must not cause another takeover.
        world.links.fill(Link::Up);
        prop_assert_eq!(world.after(4 * SECOND), (epoch, leaders));
    }
}
