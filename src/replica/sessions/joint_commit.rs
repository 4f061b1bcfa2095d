//! The pure logic of a joint commit on several servers: its steps, and the resolution of
//! transactions that a crash left prepared.
//!
//! 1. Every server prepares its part (PREPARE TRANSACTION). If one refuses or is lost, all are
//!    rolled back.
//! 2. The decision is appended to the transaction log. Once the append is requested, only the log
//!    determines the outcome.
//! 3. Once the decision is durable, every server commits its part (COMMIT PREPARED). None can
//!    refuse at this point.
//!
//! After a crash, the new owner terminates the previous owner's sessions so that nothing more is
//! prepared. It then commits the prepared parts of the last joint commit in the log, and rolls back
//! all others ([`outcome`]). A joint commit starts only after the previous one has finished
//! everywhere, so no older decided one can remain.

use untorn_core::coordinator::JointCommitId;
use untorn_core::record::Epoch;

/// The next step of a joint commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JointCommitStep {
    /// This server prepares its part.
    Prepare(usize),
    /// The decision is appended to the transaction log.
    Decide,
    /// This server commits its prepared part.
    Commit(usize),
}

/// The progress of a joint commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JointCommitState {
    servers: usize,
    /// The number of completed steps: one prepare per server, the decision, then one commit per
    /// server.
    steps_done: usize,
    /// Whether the decision has been requested.
    decision_requested: bool,
}

impl JointCommitState {
    /// Starts a joint commit on this many servers.
    #[must_use]
    pub fn new(servers: usize) -> Self {
        Self { servers, steps_done: 0, decision_requested: false }
    }

    /// Returns a joint commit that has finished.
    #[must_use]
    pub fn finished() -> Self {
        Self { servers: 0, steps_done: 1, decision_requested: true }
    }

    /// Returns the next step, or `None` once all servers have committed.
    #[must_use]
    pub fn next(&self) -> Option<JointCommitStep> {
        match self.steps_done {
            done if done < self.servers => Some(JointCommitStep::Prepare(done)),
            done if done == self.servers => Some(JointCommitStep::Decide),
            done => Some(done - self.servers - 1)
                .filter(|server| *server < self.servers)
                .map(JointCommitStep::Commit),
        }
    }

    /// Records that the next step has started.
    pub fn begin_step(&mut self) {
        self.decision_requested |= self.next() == Some(JointCommitStep::Decide);
    }

    /// Records that the current step has completed.
    pub fn finish_step(&mut self) {
        self.steps_done += 1;
    }

    /// Returns the servers that have prepared and must roll back, or `None` if only the log can
    /// determine the outcome.
    #[must_use]
    pub fn servers_to_roll_back(&self) -> Option<std::ops::Range<usize>> {
        (!self.decision_requested).then_some(0..self.steps_done)
    }
}

/// How a leftover prepared part is resolved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PreparedOutcome {
    /// Its joint commit was decided.
    Committed,
    /// Its joint commit was not decided, and never will be.
    RolledBack,
    /// A newer owner prepared it. This owner is fenced, and does not know the newer owner's
    /// decisions.
    Newer,
}

/// Determines the outcome of a prepared part that this owner finds.
#[must_use]
pub fn outcome(
    prepared: JointCommitId,
    last: Option<JointCommitId>,
    owner: Epoch,
) -> PreparedOutcome {
    match last {
        _ if prepared.epoch > owner => PreparedOutcome::Newer,
        Some(last) if last == prepared => PreparedOutcome::Committed,
        _ => PreparedOutcome::RolledBack,
    }
}

/// Returns the gid prefix that distinguishes one log's prepared transactions on a server from all
/// others.
#[must_use]
pub fn gid_prefix(log_id: &str, server: &str) -> String {
    format!("untorn {log_id} {server} ")
}

/// The gid of one server's part.
#[must_use]
pub fn gid(prefix: &str, id: JointCommitId) -> String {
    format!("{prefix}{}.{}", id.epoch.0, id.number)
}

/// Parses the joint commit's ID from a gid with this prefix. Returns `None` for any other gid.
#[must_use]
pub fn parse_gid(prefix: &str, gid: &str) -> Option<JointCommitId> {
    let (epoch, number) = gid.strip_prefix(prefix)?.split_once('.')?;
    Some(JointCommitId { epoch: Epoch(epoch.parse().ok()?), number: number.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    enum ServerPart {
        Before,
        Prepared,
        After,
    }

    #[derive(Clone, Debug)]
    struct World {
        parts: Vec<ServerPart>,
        last: Option<JointCommitId>,
    }

    const THIS: JointCommitId = JointCommitId { epoch: Epoch(4), number: 2 };

    impl World {
        fn new(servers: usize) -> Self {
            Self {
                parts: vec![ServerPart::Before; servers],
                last: Some(JointCommitId { epoch: Epoch(4), number: 1 }),
            }
        }

        fn take(&mut self, step: JointCommitStep) {
            match step {
                JointCommitStep::Prepare(server) => self.parts[server] = ServerPart::Prepared,
                JointCommitStep::Decide => {
                    assert!(
                        self.parts.iter().all(|part| *part == ServerPart::Prepared),
                        "decided before all are prepared"
                    );
                    self.last = Some(THIS);
                }
                JointCommitStep::Commit(server) => {
                    assert_eq!(self.last, Some(THIS), "committed before it was decided");
                    self.parts[server] = ServerPart::After;
                }
            }
        }

        /// Simulates a successor that resolves the first `servers` servers.
        fn resolve(&mut self, servers: usize) {
            let committed = outcome(THIS, self.last, Epoch(5)) == PreparedOutcome::Committed;
            for part in
                self.parts.iter_mut().take(servers).filter(|part| **part == ServerPart::Prepared)
            {
                *part = if committed { ServerPart::After } else { ServerPart::Before };
            }
        }

        fn check(&self) {
            let expected =
                if self.last == Some(THIS) { ServerPart::After } else { ServerPart::Before };
            assert!(self.parts.iter().all(|part| *part == expected), "torn: {self:?}");
        }
    }

    #[test]
    fn servers_agree_after_a_crash_at_any_step() {
        for servers in 1..=4 {
            for crash in 0..=2 * servers + 1 {
                // Whether the step at the crash took effect, or had only started.
                for happened in [false, true] {
                    for resolved_first in 0..=servers {
                        let (mut world, mut state) =
                            (World::new(servers), JointCommitState::new(servers));
                        for _ in 0..crash {
                            state.begin_step();
                            world.take(state.next().expect("a step"));
                            state.finish_step();
                        }
                        if let Some(step) = state.next().filter(|_| happened) {
                            world.take(step);
                        }
                        // The first successor crashes, too.
                        world.resolve(resolved_first);
                        world.resolve(servers);
                        world.check();
                    }
                }
            }
        }
    }

    #[test]
    fn a_refusal_rolls_back_what_was_prepared_and_never_what_may_be_decided() {
        for servers in 2..=4 {
            for at in 0..=2 * servers {
                let (mut world, mut state) = (World::new(servers), JointCommitState::new(servers));
                for _ in 0..at {
                    state.begin_step();
                    world.take(state.next().expect("a step"));
                    state.finish_step();
                }
                state.begin_step();
                match state.servers_to_roll_back() {
                    Some(prepared) => {
                        assert!(at < servers, "rolled back although the decision was requested");
                        world.parts[prepared]
                            .iter_mut()
                            .for_each(|part| *part = ServerPart::Before);
                    }
                    None => world.resolve(servers),
                }
                world.check();
            }
        }
    }

    /// The owner was paused after it had read the last decision, and another one took over in the
    /// meantime.
    #[test]
    fn a_fenced_owner_does_not_resolve_parts_of_a_newer_one() {
        let newer = JointCommitId { epoch: Epoch(5), number: 1 };
        assert_eq!(outcome(newer, Some(THIS), Epoch(4)), PreparedOutcome::Newer);
        assert_eq!(outcome(THIS, Some(THIS), Epoch(4)), PreparedOutcome::Committed);
        assert_eq!(outcome(THIS, Some(newer), Epoch(5)), PreparedOutcome::RolledBack);
    }

    #[test]
    fn gids_round_trip_and_foreign_gids_are_ignored() {
        let prefix = gid_prefix("log", "reports");
        assert_eq!(gid(&prefix, THIS), "untorn log reports 4.2");
        assert_eq!(parse_gid(&prefix, &gid(&prefix, THIS)), Some(THIS));
        for foreign in [
            "untorn log reports2 4.2",
            "untorn other reports 4.2",
            "transfer-1",
            "untorn log reports x.2",
            "",
        ] {
            assert_eq!(parse_gid(&prefix, foreign), None, "{foreign}");
        }
    }
}
