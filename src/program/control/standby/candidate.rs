//! The main loop of a daemon on a shared transaction log.
//!
//! A *candidate* starts as a standby, and replays the log without writing to it. When it is
//! elected, it takes over the log and runs an applier. That period is its *term*. When the term
//! ends, the candidate becomes a standby again.
//!
//! `Election` decides when to take over and when to resign. It learns about the other daemons from
//! *rounds*, the exchanges of heartbeats that run on a separate thread.

use super::election::Election;
use super::follower::{FollowError, Follower};
use super::heartbeat::Profile;
use super::mismatch::Mismatch;
use super::removals::Removals;
use super::rounds::{start_rounds, until};
use super::view::CandidateView;
use super::{backlog, rounds};
use crate::limits::{TAKEOVER_ROUNDS_MIN, TAKEOVER_TABLET_TIMEOUT};
use crate::status::servers::Servers;
use ::metrics::counter;
use futures::future::{BoxFuture, try_join_all};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use untorn_api::leader::TransactionLeader;
use untorn_api::metrics::TAKEOVERS;
use untorn_api::source::Source;
use untorn_api::txn_log::LogError;
use untorn_applier::leader::grpc::CurrentLeader;
use untorn_applier::limits::PEER_WAIT;
use untorn_applier::{
    Applier, Components, ExitReason, Host, Inspector, Leadership, RecoveryError, StartError,
    Succession, Tablets,
};
use untorn_core::coordinator::Settings;
use untorn_core::record::Epoch;
use untorn_pg_client::Target;
use untorn_replica::way_back;
use untorn_txn_log as txn_log;
use untorn_txn_log::{EngineConfig, SharedConfig};

/// Opens a PostgreSQL replica by taking over the journal of its staged rows, which fences the
/// journal's previous owner. The flag is set if the replica later fails because another daemon has
/// taken over the journal in turn.
pub type OpenReplica =
    Box<dyn Fn(Arc<AtomicBool>) -> BoxFuture<'static, Result<Tablets, String>> + Send + Sync>;
type BuildComponents = Box<dyn Fn(Leadership, Tablets) -> Result<Components, String> + Send + Sync>;

/// Everything that is needed to start a candidate.
pub struct CandidateConfig {
    pub profile: Profile,
    pub log: EngineConfig,
    pub settings: Settings,
    /// The names and first keys of the configured tablets.
    pub partitioning: Vec<(String, Option<Vec<u8>>)>,
    /// Empty if each term calls `open_replica` instead.
    pub tablets: Tablets,
    pub open_replica: Option<OpenReplica>,
    /// The servers of the replica that `open_replica` opens.
    pub replica_servers: Vec<Target>,
    /// Used only to check whether the sources respond.
    pub sources: Vec<Arc<dyn Source>>,
    pub removed: Arc<dyn Removals>,
    /// Builds an applier's components. Each term starts with new sources, as a new process would.
    pub components: BuildComponents,
    pub servers: Servers,
}

impl CandidateConfig {
    /// Returns the cause if an outage explains why the log cannot be used. Otherwise the
    /// configuration is at fault, and the error is returned as it is.
    async fn outage(&self, error: StartError) -> Result<String, StartError> {
        let is_unreachable = txn_log::is_unreachable(&error.to_string());
        if !is_unreachable && !self.servers.is_log_unavailable().await {
            return Err(error);
        }
        match retry_on_outage(error) {
            StartError::NotYet(cause) => Ok(cause),
            error => Err(error),
        }
    }
}

/// What a standby reads when it follows the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogPart {
    Log,
    /// The log is also compared with the tablets, before a takeover or after an error.
    LogAndTablets,
}

/// How a term, or the attempt to begin one, has ended.
enum TermEnd {
    /// The daemon becomes a standby again, for this reason.
    Resigned(String),
    /// The applier has exited, and so must the daemon.
    Exited(ExitReason),
    /// The applier could not be started.
    Failed(StartError),
}

impl TermEnd {
    /// Classifies the result of leading. Being fenced only means that another daemon leads now.
    fn of(result: Result<ExitReason, StartError>) -> Self {
        match result {
            Ok(fenced @ ExitReason::Fenced(_)) => Self::Resigned(fenced.to_string()),
            Err(StartError::Recovery(RecoveryError::Log(fenced @ LogError::Fenced { .. }))) => {
                Self::Resigned(fenced.to_string())
            }
            Ok(exit) => Self::Exited(exit),
            Err(error) => Self::Failed(error),
        }
    }
}

/// A daemon that is either the leader or a standby.
pub struct Candidate {
    config: CandidateConfig,
    shared: SharedConfig,
    /// Warnings about unsafe settings of the log's server.
    hazards: watch::Receiver<Vec<String>>,
    /// Warnings about the WAL that the sources retain during an outage of the log.
    backlog: watch::Receiver<Vec<String>>,
    election: watch::Sender<Election>,
    /// The instant from which the election measures time.
    started: Instant,
    follower: Follower,
    /// Set only while this daemon leads, as are the values in `inspector` and `leader`.
    applier: Option<Applier>,
    inspector: watch::Sender<Option<Inspector>>,
    leader: watch::Sender<Option<Arc<dyn TransactionLeader>>>,
    /// The last known leader, which may be this daemon.
    known_leader: Option<String>,
    /// Closed when the heartbeat thread has finished its last round.
    rounds: oneshot::Receiver<()>,
    #[expect(dead_code, reason = "dropping the candidate aborts these tasks")]
    checks: JoinSet<()>,
}

impl Candidate {
    /// Reads the log and joins its daemons as a standby. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The log is unreadable, or belongs to another replica. Nothing has been changed in that case.
    /// An outage of its server is no error: [`Self::run`] waits for that, and then checks the log.
    pub async fn start(config: CandidateConfig) -> Result<Self, StartError> {
        // Check the log before publishing a heartbeat, so that a misconfigured daemon leaves no
        // trace on it.
        let mut follower = Follower::new(config.log.clone(), config.settings.clone());
        let outage = match follower.compare(&config.tablets, PEER_WAIT).await {
            Ok(_) => None,
            Err(error) => Some(config.outage(error.into()).await?),
        };
        check_map(&follower, &config)?;

        let shared = rounds::shared(&config.log).map_err(RecoveryError::from)?.clone();
        let election = watch::Sender::new(Election::new(config.profile.clone(), shared.timing));
        let mut checks = JoinSet::new();
        let (hazard_sender, hazards) = watch::channel(Vec::new());
        checks.spawn(rounds::check_sources(config.sources.clone(), election.clone()));
        checks.spawn(rounds::check_hazards(config.log.clone(), hazard_sender));
        checks.spawn(Arc::clone(&config.removed).record_log(config.tablets.clone()));
        let (backlog_sender, backlog) = watch::channel(Vec::new());
        checks.spawn(backlog::report(config.sources.clone(), election.clone(), backlog_sender));
        let started = Instant::now();
        let rounds = start_rounds(&config.log, shared.clone(), election.clone(), started)?;

        let candidate = Self {
            config,
            shared,
            hazards,
            backlog,
            election,
            started,
            follower,
            applier: None,
            inspector: watch::Sender::default(),
            leader: watch::Sender::default(),
            known_leader: None,
            rounds,
            checks,
        };
        if outage.is_some() {
            candidate.set_error(outage);
            return Ok(candidate);
        }

        // A daemon that may not store its first heartbeat does not start.
        let first_round = |election: &Election| {
            (election.heartbeat().round > 0).then(|| election.round_error().map(str::to_owned))
        };
        if let Some(cause) = until(&candidate.election, first_round).await {
            candidate.config.outage(StartError::Heartbeat(cause)).await?;
        }
        Ok(candidate)
    }

    /// Returns a read-only view of this candidate, for the admin API.
    #[must_use]
    pub fn view(&self) -> CandidateView {
        CandidateView {
            election: self.election.subscribe(),
            inspector: self.inspector.subscribe(),
            hazards: self.hazards.clone(),
            backlog: self.backlog.clone(),
            observed: self.shared.observed.clone(),
            started: self.started,
        }
    }

    /// Returns the transaction leader while this daemon leads, so that it can be served to other
    /// processes.
    #[must_use]
    pub fn leader(&self) -> CurrentLeader {
        self.leader.subscribe()
    }

    /// Alternates between standby and leader until the applier fails. A caller that cancels this
    /// must call [`Candidate::drain`] next.
    ///
    /// # Errors
    /// This daemon cannot use the log, and waiting would not help.
    pub async fn run(&mut self) -> Result<ExitReason, StartError> {
        loop {
            match Box::pin(self.run_term()).await {
                Ok(None) => {}
                Ok(Some(exit)) => return Ok(exit),
                Err(StartError::NotYet(cause)) => {
                    self.set_error(Some(cause));
                    // Wait long enough for the other daemons to see the error and take over first.
                    sleep(TAKEOVER_ROUNDS_MIN * self.shared.timing.heartbeat_interval).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Drains the applier if this daemon leads, and notifies the other daemons that they need not
    /// wait for it.
    pub async fn drain(mut self) -> ExitReason {
        let exit = match self.applier.take() {
            Some(applier) => applier.drain().await,
            None => ExitReason::Drained,
        };
        self.election.send_modify(Election::handle_left);

        // The last round publishes the departure. If it fails, the others notice the silence.
        timeout(PEER_WAIT + self.shared.timing.request_timeout, &mut self.rounds).await.ok();
        exit
    }

    /// Waits as a standby until elected, then leads for one term. Returns an exit reason if the
    /// daemon must exit.
    async fn run_term(&mut self) -> Result<Option<ExitReason>, StartError> {
        let after = self.stand_by().await.map_err(retry_on_outage)?;
        let election = self.election.clone();
        election.send_modify(|election| {
            election.handle_claimed(after, Host::default().clock.now().micros())
        });

        // Lead until the applier exits or the election ends the term. The latter can also happen
        // while the applier is still starting.
        let term_end = until(&election, |election| election.term_end().map(str::to_owned));
        let end = tokio::select! {
            biased;
            why = term_end => TermEnd::Resigned(why),
            result = Box::pin(self.lead(after)) => TermEnd::of(result),
        };

        // Drop the applier, which releases its slots, before telling the others of the resignation.
        self.inspector.send_replace(None);
        self.leader.send_replace(None);
        let has_led = self.applier.take().is_some();
        election.send_modify(Election::handle_resigned);
        match end {
            TermEnd::Resigned(why) if has_led => {
                warn!(why, "this daemon leads no more: it releases its slots and becomes a standby")
            }
            TermEnd::Resigned(why) => info!(why, "this daemon did not take over"),
            TermEnd::Exited(exit) => return Ok(Some(exit)),
            // If the log cannot be taken over and no daemon has ever been seen to lead, treat it as
            // misconfigured.
            TermEnd::Failed(error) if self.known_leader.is_none() => {
                return Err(StartError::NotYet(self.config.outage(error).await?));
            }
            TermEnd::Failed(error) => return Err(retry_on_outage(error)),
        }
        Ok(None)
    }

    /// Follows the log until this daemon should take over, and returns the previous leader's epoch.
    async fn stand_by(&mut self) -> Result<Option<Epoch>, StartError> {
        let elected = |election: &Election| election.is_elected().then(|| election.epoch());
        loop {
            self.log_leader_change()?;
            let is_elected = self.election.borrow().is_elected();
            let has_error = self.election.borrow().heartbeat().fault.is_some();
            let scope = if is_elected || has_error { LogPart::LogAndTablets } else { LogPart::Log };
            self.follow(scope).await?;
            self.set_error(None);

            // Check the election again, because the leader may have come back during the replay.
            if is_elected && let Some(after) = elected(&self.election.borrow()) {
                return Ok(after);
            }

            // Sleep until the next replay is due, or until the leadership changes.
            let known_leader = self.known_leader.as_ref();
            let has_news = |election: &Election| {
                let leader = election.live_leader().map(|leader| &leader.name);
                let has_new_leader = leader.is_some() && leader != known_leader;
                (election.is_elected() || has_new_leader).then_some(())
            };
            let timing = self.shared.timing;
            let interval = timing.follow_every * timing.heartbeat_interval;
            timeout(interval, until(&self.election, has_news)).await.ok();
        }
    }

    /// Replays new entries, and checks that this daemon could take over. Returns early if the
    /// rounds detect an outage.
    async fn follow(&mut self, scope: LogPart) -> Result<(), StartError> {
        let Self { follower, election, config: CandidateConfig { tablets, .. }, .. } = self;
        let read = async {
            if scope == LogPart::Log {
                return Ok(follower.catch_up().await?);
            }
            // Only the tablets can distinguish a restored or empty log from their own.
            match follower.compare(tablets, TAKEOVER_TABLET_TIMEOUT).await? {
                Some(unreachable) => Err(StartError::NotYet(unreachable)),
                None => Ok(()),
            }
        };
        let round_error = until(election, |election| election.round_error().map(str::to_owned));
        tokio::select! {
            biased;
            cause = round_error => return Err(StartError::Heartbeat(cause)),
            read = read => read?,
        }
        check_map(&self.follower, &self.config)?;
        if let Some(replayed) = &self.follower.replayed {
            self.config.removed.follow(&replayed.coordinator);
        }
        self.check_sources()
    }

    /// Refuses to take over with a configuration that lacks a source server. A daemon with the
    /// right one may still come, so this one stays a standby.
    fn check_sources(&self) -> Result<(), StartError> {
        let names = Vec::from_iter(self.config.sources.iter().map(|source| source.name()));
        let Some(replayed) = &self.follower.replayed else { return Ok(()) };
        match replayed.coordinator.missing_source(&names) {
            Some(problem) => Err(StartError::NotYet(problem.to_string())),
            None => Ok(()),
        }
    }

    /// Returns the tablets for a new term.
    ///
    /// The journal of staged rows is taken over before the transaction log, so that it contains
    /// everything that the previous leader has reported. If another daemon then wins the log, that
    /// daemon's term ends at its next write to the journal.
    async fn open_tablets(&mut self, is_fenced: Arc<AtomicBool>) -> Result<Tablets, StartError> {
        let Some(open) = &self.config.open_replica else { return Ok(self.config.tablets.clone()) };

        // Read the replica's progress before the log. Otherwise, a leader that is still writing
        // could make the log appear to be behind the replica.
        let applied =
            try_join_all(self.config.replica_servers.iter().map(way_back::progress)).await;
        let applied = applied.map_err(|problem| StartError::NotYet(problem.to_string()))?;
        let tablets = open(is_fenced).await.map_err(StartError::NotYet)?;
        self.follower.compare_staged(&tablets, applied.iter().flatten()).await?;
        Ok(tablets)
    }

    /// Takes over the log and runs an applier until it exits.
    async fn lead(&mut self, after: Option<Epoch>) -> Result<ExitReason, StartError> {
        let is_fenced = Arc::default();
        let tablets = self.open_tablets(Arc::clone(&is_fenced)).await?;
        let CandidateConfig { profile, log, settings, components, .. } = &self.config;
        let log = txn_log::engine(log.clone()).map_err(RecoveryError::from)?;

        // The applier continues from the standby's replayed state, so it reads only the last
        // entries.
        let succession = Box::new(Succession { after, replayed: self.follower.replayed.take() });
        let leadership = Leadership::Elected { log, settings: settings.clone(), succession };
        let mut components = components(leadership, tablets).map_err(StartError::Sources)?;
        components.owner.clone_from(&profile.name);
        let applier = self.applier.insert(Applier::start(components).await?);

        info!(
            name = profile.name,
            epoch = applier.inspector().epoch().unwrap_or_default().0,
            "this daemon is now the leader"
        );
        // A log's first leader takes over from nobody. Adding 0 still exports the counter.
        let takeovers = if after.is_some() { 1 } else { 0 };
        counter!(TAKEOVERS).increment(takeovers);
        self.known_leader = Some(profile.name.clone());
        self.inspector.send_replace(Some(applier.inspector()));
        self.leader.send_replace(Some(applier.leader()));

        Ok(match applier.wait().await {
            // The replica failed only because another daemon took its journal. That ends the term,
            // but not the process.
            ExitReason::Failed(cause) if is_fenced.load(Ordering::SeqCst) => {
                ExitReason::Fenced(cause)
            }
            exit => exit,
        })
    }

    /// Logs the leader when it changes. Fails if another daemon leads although the tablets are in
    /// this process, because the two could not share them.
    fn log_leader_change(&mut self) -> Result<(), StartError> {
        let Some(leader) = self.election.borrow().live_leader().cloned() else { return Ok(()) };
        if self.config.tablets.are_in_process() {
            return Err(FollowError::from(Mismatch::second_daemon(&leader.name)).into());
        }
        if self.known_leader.as_ref() != Some(&leader.name) {
            info!(
                leader = leader.name,
                admin = leader.admin,
                "another daemon is the leader; this one is a standby"
            );
            self.known_leader = Some(leader.name);
        }
        Ok(())
    }

    /// Publishes why this daemon cannot take over, or that it can again.
    fn set_error(&self, error: Option<String>) {
        if self.election.borrow().heartbeat().fault == error {
            return;
        }
        match &error {
            Some(cause) => warn!(cause, "this daemon cannot take over now"),
            None => info!("this daemon can take over again"),
        }
        self.election.send_modify(|election| election.handle_error(error));
    }
}

impl Drop for Candidate {
    /// Stops the heartbeat thread.
    fn drop(&mut self) {
        self.election.send_modify(Election::handle_left);
    }
}

impl From<FollowError> for StartError {
    fn from(error: FollowError) -> Self {
        match error {
            FollowError::Unreadable(error) => Self::Recovery(error),
            FollowError::Mismatch(Mismatch { what, remedy }) => Self::OtherLog { what, remedy },
        }
    }
}

/// Rejects a configuration that does not match the log now, rather than when the leader has died.
fn check_map(follower: &Follower, config: &CandidateConfig) -> Result<(), StartError> {
    let Some(replayed) = &follower.replayed else { return Ok(()) };
    match replayed.coordinator.config_mismatches(&config.partitioning).into_iter().next() {
        Some(mismatch) => Err(StartError::Configuration(mismatch)),
        None => Ok(()),
    }
}

/// Turns an outage of a log that has responded before into a retryable error.
fn retry_on_outage(error: StartError) -> StartError {
    match &error {
        StartError::Recovery(RecoveryError::Log(
            LogError::Damaged(_) | LogError::Poisoned(_) | LogError::Unusable(_),
        )) => error,
        StartError::Recovery(RecoveryError::Log(_)) | StartError::Heartbeat(_) => {
            StartError::NotYet(error.to_string())
        }
        _ => error,
    }
}
