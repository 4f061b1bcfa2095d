//! The servers of one reversal, how far it has come, and its last part.

use super::administrators::Administrators;
use super::flow::Flow;
use super::{ReversalArgs, unfinished};
use crate::administrator::first_names;
use crate::components::source_targets;
use crate::limits::{DAEMON_START_TIMEOUT, WAIT_POLL_INTERVAL_MIN};
use crate::promote::belongs_to_log;
use crate::remote::until_running;
use crate::{CommandError, direction};
use futures::future::try_join_all;
use std::io::Write;
use std::time::Instant;
use untorn_api::access::audit;
use untorn_api::promotion::{PromoteAction, PromoteRequest, Report};
use untorn_api::source::Source;
use untorn_daemon::admin::client::AdminClient;
use untorn_daemon::admin::status::DaemonRole;
use untorn_daemon::config::DaemonConfig;
use untorn_replica::side::{Direction, Side};
use untorn_schema::Watch;
use untorn_source::postgres::{DropOutcome, PostgresSource};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stage {
    Replicating,
    Promoted,
    /// The servers name the new direction, so the daemon runs that.
    Recorded {
        needs_rebuild: bool,
    },
}

pub(super) struct Reversal<'a> {
    pub(super) args: &'a ReversalArgs,
    pub(super) configured: Box<DaemonConfig>,
    /// The first reversal has number 1.
    pub(super) number: u32,
    pub(super) before: Box<Flow>,
    pub(super) after: Box<Flow>,
    /// The primary's servers before and after, in the order of those flows' sources. Neither is empty.
    pub(super) old: Vec<Side>,
    pub(super) new: Vec<Side>,
    /// They describe `new` as the daemon will see it.
    pub(super) watches: Vec<Watch>,
    pub(super) administrators: Administrators,
    /// Whether the preflight has seen the old primary's last migration.
    pub(super) is_catalog_unchanged: bool,
    daemon: Option<AdminClient>,
}

async fn connect_replica(config: &DaemonConfig) -> Result<Vec<Side>, CommandError> {
    let sides = try_join_all(direction::writers(config)?.into_iter().map(Side::connect)).await;
    sides.map_err(|problem| {
        CommandError::of(format!(
            "{problem}\nthis command needs both sides. If the primary is lost, use `untorn promote --accept-loss`; if the \
             replica is lost during a switchover, `untorn switchover --unlock --force`"
        ))
    })
}

/// Returns the latest direction, after writing it where an interrupted command has not.
async fn agree(sides: &mut [&mut Side]) -> Result<Direction, CommandError> {
    let found = try_join_all(sides.iter().map(|side| side.direction())).await?;
    let latest = found.iter().copied().max().unwrap_or(Direction::INITIAL);
    for (side, _) in sides.iter_mut().zip(found).filter(|(_, found)| *found != latest) {
        side.record(latest).await?;
    }
    Ok(latest)
}

pub(super) async fn drop_slot(source: &PostgresSource) -> Result<(), CommandError> {
    let outcome = source.drop_slot(true).await;
    if !matches!(outcome, Ok(DropOutcome::NotFound)) {
        audit(
            None,
            "source drop",
            &format!("slot {} of {}", source.slot(), source.name()),
            &outcome,
        );
    }
    outcome.map(drop).map_err(CommandError::of)
}

impl<'a> Reversal<'a> {
    /// Returns the unfinished reversal, or else the next one.
    pub(super) async fn connect(args: &'a ReversalArgs) -> Result<(Self, Stage), CommandError> {
        let configured = args.load()?;
        let mut new = connect_replica(&configured).await?;
        let mut old = connect_replica(&direction::after(&configured, 1)?).await?;
        new[0].claim().await?;
        let latest = agree(&mut Vec::from_iter(new.iter_mut().chain(&mut old))).await?;
        if !latest.reversals.is_multiple_of(2) {
            std::mem::swap(&mut old, &mut new);
        }
        let mut number = latest.reversals + 1;
        let stage = if new[0].is_promoted().await? {
            Stage::Promoted
        } else if latest.is_finished {
            Stage::Replicating
        } else {
            number = latest.reversals;
            std::mem::swap(&mut old, &mut new);
            Stage::Recorded { needs_rebuild: latest.needs_rebuild }
        };
        let before = Flow::new(direction::after(&configured, number.saturating_sub(1))?)?;
        let after = Flow::new(direction::after(&configured, number)?)?;
        let watches = source_targets(&after.config)?.into_iter().map(Watch::new).collect();
        let administrators =
            Administrators::connect(&args.administrator, &Vec::from_iter(old.iter().chain(&new)))
                .await?;
        Ok((
            Self {
                args,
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
            },
            stage,
        ))
    }

    /// Returns the names of the old primary and of the new one.
    pub(super) fn names(&self) -> [String; 2] {
        [&self.before, &self.after].map(|flow| first_names(&flow.config.source.names(), 3))
    }

    pub(super) fn is_old(&self, name: &str) -> Result<bool, CommandError> {
        let [old, new] = [&self.before, &self.after].map(|flow| flow.config.source.names());
        if old.contains(&name) == new.contains(&name) {
            let all = [old, new].concat().join(", ");
            return Err(CommandError::of(format!(
                "--to {name} must name exactly one of these servers: {all}"
            )));
        }
        Ok(old.contains(&name))
    }

    async fn connect_daemon(&self, reversals: u32) -> Result<AdminClient, CommandError> {
        let mut client = self.args.admin.connect().await?;
        if client
            .identify()
            .await?
            .is_none_or(|running| !running.has_way_back || running.reversals != reversals)
        {
            return Err(CommandError::of(
                "the daemon has not read [way_back], or runs another direction; restart it",
            ));
        }
        Ok(client)
    }

    /// Waits for a daemon that has just been started to become the leader.
    async fn connect_leader(&self) -> Result<AdminClient, CommandError> {
        let deadline = Instant::now() + self.args.timeout.min(DAEMON_START_TIMEOUT);
        let role = async || Some(self.args.admin.connect().await.ok()?.status().await.ok()?.role);
        while role().await.is_none_or(|role| role == DaemonRole::Standby)
            && Instant::now() < deadline
        {
            tokio::time::sleep(WAIT_POLL_INTERVAL_MIN).await;
        }
        self.connect_daemon(self.number - 1).await
    }

    /// Sends a request to the daemon of the old direction.
    pub(super) async fn ask_daemon(
        &mut self,
        action: PromoteAction,
    ) -> Result<Report, CommandError> {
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
        let report = client.promote_with(request, self.args.timeout).await?;
        if is_first && !belongs_to_log(&self.new[0].target, &report.log_id).await? {
            return Err(CommandError::of(
                "the daemon belongs to another installation; fix --admin",
            ));
        }
        self.daemon = Some(client);
        Ok(report)
    }

    /// The server that the daemon polls comes last.
    pub(super) async fn record(
        &mut self,
        is_finished: bool,
        needs_rebuild: bool,
    ) -> Result<(), CommandError> {
        let direction = Direction { reversals: self.number, is_finished, needs_rebuild };
        for side in self.old.iter_mut().chain(self.new.iter_mut().rev()) {
            side.record(direction).await?;
        }
        Ok(())
    }

    /// Ends the old direction, and waits until the daemon runs the new one.
    async fn change_direction(&mut self, needs_rebuild: bool) -> Result<(), CommandError> {
        for (side, source) in self.old.iter_mut().zip(&self.before.sources) {
            side.set_publishing(false).await?;
            drop_slot(source).await?;
        }
        let started_at = Instant::now();
        loop {
            let attempt = async {
                let mut client = self.connect_daemon(self.number).await?;
                if needs_rebuild {
                    client.recopy(None, None).await?;
                }
                Ok(())
            };
            match attempt.await {
                Err(_) if started_at.elapsed() < self.args.timeout => {
                    tokio::time::sleep(WAIT_POLL_INTERVAL_MIN).await
                }
                result => return result,
            }
        }
    }

    pub(super) async fn finish(
        &mut self,
        needs_rebuild: bool,
        out: &mut impl Write,
    ) -> Result<(), CommandError> {
        let [old, new] = self.names();
        self.change_direction(needs_rebuild).await.map_err(unfinished)?;
        if needs_rebuild {
            // It may take hours, and a repeated command must not begin it again.
            self.record(true, true).await.map_err(unfinished)?;
            writeln!(
                out,
                "comparing the rows of {old} with those of {new}, and rewriting those that differ"
            )?;
        }
        let daemon = self.args.admin.daemon()?;
        let status = async |request| daemon.connect().await?.status_with(request).await;
        let running = until_running(status, Some(self.args.timeout)).await;
        // Until now, repeating the command has not meant switching back.
        self.record(true, needs_rebuild).await.map_err(unfinished)?;
        running.map_err(|error| {
            CommandError::of(format!(
                "{error}\nthe primary is {new}, and the daemon continues by itself; follow it with `untorn status --wait`"
            ))
        })?;
        Ok(writeln!(out, "done: the primary is {new}, and it replicates to {old}")?)
    }
}
