//! The state that all parts of `untorn switchover` and `untorn rejoin` share.
//!
//! A *reversal* exchanges the primary and the replica. The configuration file does not change.
//! Instead, every server records the number of reversals, from which the direction follows.
//! `Reversal::connect` reads those records to find where to continue, and `finish` takes the last
//! steps. The steps in between are in `preflight`, `handover` and `demotion`.

use super::administrators::Administrators;
use super::flow::Flow;
use super::options::ReversalOptions;
use crate::limits::DAEMON_START_TIMEOUT;
use crate::promotion::belongs_to_log;
use futures::future::try_join_all;
use std::io::Write;
use std::time::Instant;
use untorn_api::access::audit;
use untorn_api::promotion::{PromoteAction, PromoteRequest, Report};
use untorn_api::source::Source;
use untorn_control::admin::client::AdminClient;
use untorn_control::config::DaemonConfig;
use untorn_control::status::DaemonRole;
use untorn_replica::side::{Direction, Side};
use untorn_schema::Watch;
use untorn_service::components::source_targets;
use untorn_service::direction;
use untorn_service::limits::WAIT_POLL_INTERVAL_MIN;
use untorn_service::wait::until_running;
use untorn_setup::SetupError;
use untorn_setup::User;
use untorn_setup::names::first_names;
use untorn_source::postgres::{DropOutcome, PostgresSource};

/// How far a reversal has come, according to the servers.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stage {
    /// The reversal has not begun.
    Replicating,
    /// The replica has been promoted, and the old primary is not its replica yet.
    Promoted,
    /// The servers have recorded the new direction, but the reversal is not marked as finished.
    Recorded(NewReplica),
}

/// The state in which the old primary begins as the replica.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NewReplica {
    /// It has exactly the rows that the new primary had when its slots were created.
    InSync,
    /// Its rows must be compared with the new primary's, and rewritten where they differ.
    NeedsRebuild,
}

/// One exchange of the primary and the replica, with sessions at all their servers.
pub(super) struct Reversal<'a> {
    pub(super) options: &'a ReversalOptions,
    pub(super) user: &'a dyn User,
    /// The configuration as it is in the file, before any reversal.
    pub(super) configured: Box<DaemonConfig>,
    /// The first reversal has number 1.
    pub(super) number: u32,
    /// The direction that ends.
    pub(super) before: Box<Flow>,
    /// The direction that begins.
    pub(super) after: Box<Flow>,
    /// The old primary's servers, in the order of `before.sources`. Never empty.
    pub(super) old: Vec<Side>,
    /// The new primary's servers, in the order of `after.sources`. Never empty.
    pub(super) new: Vec<Side>,
    /// The readers of the schemas of `new`, with the logins that the daemon will use.
    pub(super) watches: Vec<Watch>,
    pub(super) administrators: Administrators,
    /// Whether the preflight has seen the old primary's last migration.
    pub(super) is_catalog_unchanged: bool,
    /// The connection that `ask_daemon` reuses. `None` before the first request, and after an
    /// error.
    daemon: Option<AdminClient>,
}

async fn connect_replica(config: &DaemonConfig) -> Result<Vec<Side>, SetupError> {
    let sides = try_join_all(direction::writers(config)?.into_iter().map(Side::connect)).await;
    sides.map_err(|problem| {
        SetupError::other(format!(
            "{problem}\nthis command needs both sides. If the primary is lost, use `untorn \
             promote --accept-loss`; if the replica is lost during a switchover, `untorn \
             switchover --unlock --force`"
        ))
    })
}

/// Returns the latest direction that any server has recorded, and writes it to the others. They can
/// differ after an interrupted command.
async fn agree(sides: &mut [&mut Side]) -> Result<Direction, SetupError> {
    let found = try_join_all(sides.iter().map(|side| side.direction())).await?;
    let latest = found.iter().copied().max().unwrap_or(Direction::INITIAL);
    for (side, direction) in sides.iter_mut().zip(found) {
        if direction != latest {
            side.record(latest).await?;
        }
    }
    Ok(latest)
}

/// Drops a slot even if it is in use, and audits that unless it did not exist.
pub(super) async fn drop_slot(source: &PostgresSource) -> Result<(), SetupError> {
    let outcome = source.drop_slot(true).await;
    if !matches!(outcome, Ok(DropOutcome::NotFound)) {
        audit(
            None,
            "source drop",
            &format!("slot {} of {}", source.slot(), source.name()),
            &outcome,
        );
    }
    outcome.map(drop).map_err(SetupError::other)
}

impl<'a> Reversal<'a> {
    /// Returns the unfinished reversal, or else the next one.
    pub(super) async fn connect(
        options: &'a ReversalOptions,
        user: &'a dyn User,
    ) -> Result<(Self, Stage), SetupError> {
        let configured = options.load()?;
        let mut new = connect_replica(&configured).await?;
        let mut old = connect_replica(&direction::after(&configured, 1)?).await?;

        // Exclude concurrent commands. They all claim the same server, whatever the direction is.
        new[0].await_daemon(options.is_by_daemon).await?;
        new[0].claim().await?;
        let latest = agree(&mut Vec::from_iter(new.iter_mut().chain(&mut old))).await?;

        // After an odd number of reversals, the configured replica is the primary.
        if !latest.reversals.is_multiple_of(2) {
            std::mem::swap(&mut old, &mut new);
        }
        let mut number = latest.reversals + 1;
        let stage = if new[0].is_promoted().await? {
            Stage::Promoted
        } else if latest.is_finished {
            Stage::Replicating
        } else {
            // The latest reversal is unfinished, so this command continues that one.
            number = latest.reversals;
            std::mem::swap(&mut old, &mut new);
            let replica =
                if latest.needs_rebuild { NewReplica::NeedsRebuild } else { NewReplica::InSync };
            Stage::Recorded(replica)
        };

        let before = Flow::new(direction::after(&configured, number.saturating_sub(1))?)?;
        let after = Flow::new(direction::after(&configured, number)?)?;
        let watches = source_targets(&after.config)?.into_iter().map(Watch::new).collect();
        let all_sides: Vec<&Side> = old.iter().chain(&new).collect();
        let administrators = Administrators::connect(&options.administrators, &all_sides).await?;
        let reversal = Self {
            options,
            user,
            configured,
            number,
            before,
            after,
            old,
            new,
            watches,
            administrators,
            is_catalog_unchanged: false,
            daemon: None,
        };
        Ok((reversal, stage))
    }

    /// Returns the name of the old primary for messages, which is a list if it has shards.
    pub(super) fn old_name(&self) -> String {
        first_names(&self.before.config.source.names(), 3)
    }

    pub(super) fn new_name(&self) -> String {
        first_names(&self.after.config.source.names(), 3)
    }

    /// Whether `name` is a server of the old primary. Fails unless exactly one side has it.
    pub(super) fn is_old(&self, name: &str) -> Result<bool, SetupError> {
        let old = self.before.config.source.names();
        let new = self.after.config.source.names();
        if old.contains(&name) == new.contains(&name) {
            let all = [old, new].concat().join(", ");
            return Err(SetupError::other(format!(
                "--to {name} must name exactly one of these servers: {all}"
            )));
        }
        Ok(old.contains(&name))
    }

    /// Connects to the daemon, which must run the direction after this many reversals.
    async fn connect_daemon(&self, reversals: u32) -> Result<AdminClient, SetupError> {
        let mut client = self.options.client.connect().await?;
        let running = client.identify().await?;
        if !running.has_way_back || running.reversals != reversals {
            return Err(SetupError::other(
                "the daemon has not read [way_back], or runs another direction; restart it",
            ));
        }
        Ok(client)
    }

    pub(super) async fn has_daemon_reversed(&self) -> bool {
        self.connect_daemon(self.number).await.is_ok()
    }

    /// Waits for a daemon that has just been started to become the leader.
    async fn connect_leader(&self) -> Result<AdminClient, SetupError> {
        let deadline = Instant::now() + self.options.timeout.min(DAEMON_START_TIMEOUT);
        while !self.is_daemon_active().await && Instant::now() < deadline {
            tokio::time::sleep(WAIT_POLL_INTERVAL_MIN).await;
        }
        self.connect_daemon(self.number - 1).await
    }

    /// Whether the daemon responds, and is not a standby.
    async fn is_daemon_active(&self) -> bool {
        let Ok(mut client) = self.options.client.connect().await else { return false };
        client.status().await.is_ok_and(|status| status.role != DaemonRole::Standby)
    }

    /// Sends a request to the daemon of the old direction.
    pub(super) async fn ask_daemon(&mut self, action: PromoteAction) -> Result<Report, SetupError> {
        let is_first = self.daemon.is_none();
        let mut client = match self.daemon.take() {
            Some(client) => client,
            None => self.connect_leader().await?,
        };

        let request = PromoteRequest {
            action: action.into(),
            is_switchover: true,
            is_catalog_unchanged: self.is_catalog_unchanged && action == PromoteAction::WithoutLoss,
            sequence_margin: None,
            timeout_ms: 0,
        };
        let report = client.promote_with(request, self.options.timeout).await?;
        if is_first && !belongs_to_log(&self.new[0].target, &report.log_id).await? {
            return Err(SetupError::other(
                "the daemon belongs to another installation; fix --admin",
            ));
        }
        self.daemon = Some(client);
        Ok(report)
    }

    /// Records the new direction, which makes the daemon restart in it.
    pub(super) async fn record_direction(&mut self, replica: NewReplica) -> Result<(), SetupError> {
        self.record(self.new_direction(replica)).await
    }

    /// Records that the reversal is complete. From then on, repeating the command switches back.
    async fn record_finished(&mut self, replica: NewReplica) -> Result<(), SetupError> {
        if self.options.is_by_daemon {
            // The operator may still repeat the interrupted command, which must not switch back.
            return self.record_direction(NewReplica::InSync).await;
        }
        self.record(Direction { is_finished: true, ..self.new_direction(replica) }).await
    }

    fn new_direction(&self, replica: NewReplica) -> Direction {
        Direction {
            reversals: self.number,
            is_finished: false,
            needs_rebuild: replica == NewReplica::NeedsRebuild,
        }
    }

    async fn record(&mut self, direction: Direction) -> Result<(), SetupError> {
        // The daemon polls the first server of the new primary, so that one comes last.
        for side in self.old.iter_mut().chain(self.new.iter_mut().rev()) {
            side.record(direction).await?;
        }
        Ok(())
    }

    /// Ends the old direction, and waits until the daemon runs the new one.
    async fn change_direction(&mut self, replica: NewReplica) -> Result<(), SetupError> {
        for (side, source) in self.old.iter_mut().zip(&self.before.sources) {
            side.set_publishing(false).await?;
            drop_slot(source).await?;
        }

        // The daemon restarts when it sees the new direction, so requests fail for a while.
        let started_at = Instant::now();
        loop {
            let attempt = async {
                let mut client = self.connect_daemon(self.number).await?;
                if replica == NewReplica::NeedsRebuild {
                    client.recopy(None, None).await?;
                }
                Ok(())
            };
            match attempt.await {
                Err(_) if started_at.elapsed() < self.options.timeout => {
                    tokio::time::sleep(WAIT_POLL_INTERVAL_MIN).await
                }
                result => return result,
            }
        }
    }

    /// Completes a reversal whose direction is recorded, and waits until the new direction
    /// replicates.
    pub(super) async fn finish(
        &mut self,
        replica: NewReplica,
        out: &mut dyn Write,
    ) -> Result<(), SetupError> {
        let old = self.old_name();
        let new = self.new_name();
        self.change_direction(replica).await.map_err(SetupError::unfinished)?;
        if replica == NewReplica::NeedsRebuild {
            // A rebuild may take hours, and a repeated command must not begin it again.
            self.record_finished(replica).await.map_err(SetupError::unfinished)?;
            writeln!(
                out,
                "comparing the rows of {old} with those of {new}, and rewriting those that differ"
            )?;
        }

        let daemon = self.options.client.daemon()?;
        let status = async |request| daemon.connect().await?.status_with(request).await;
        let on_waiting = |missing: &str| self.user.notify(&format!("waiting: {missing}"));
        let running = until_running(status, Some(self.options.timeout), on_waiting).await;

        // The reversal is finished even if the wait has timed out: the daemon catches up by itself.
        self.record_finished(replica).await.map_err(SetupError::unfinished)?;
        running.map_err(|error| {
            SetupError::other(format!(
                "{error}\nthe primary is {new}, and the daemon continues by itself; follow it \
                 with `untorn status --wait`"
            ))
        })?;
        Ok(writeln!(out, "done: the primary is {new}, and it replicates to {old}")?)
    }
}
