//! The lifecycle of a daemon on a shared log: it watches, leads, resigns, and watches again.

use super::election::Election;
use super::follower::{FollowError, Follower};
use super::heartbeat::Profile;
use super::mismatch::Mismatch;
use super::roster::Roster;
use super::{backlog, rounds};
use crate::limits::{TAKEOVER_ROUNDS_MIN, TAKEOVER_TABLET_TIMEOUT};
use crate::slots::RemovedServers;
use ::metrics::counter;
use futures::future::BoxFuture;
use futures::future::try_join_all;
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
use untorn_txn_log::{EngineConfig, Observed, SharedConfig};

/// Takes over the journal of a replica's staged rows, which fences its previous owner. The flag is
/// set when the replica fails because this has happened again.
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
    pub removed: Arc<RemovedServers>,
    /// Builds an applier's components. Each term starts with new sources, as a new process would.
    pub components: BuildComponents,
}

/// A read-only view of a candidate. Clones are cheap.
#[derive(Clone)]
pub struct CandidateView {
    election: watch::Receiver<Election>,
    inspector: watch::Receiver<Option<Inspector>>,
    hazards: watch::Receiver<Vec<String>>,
    backlog: watch::Receiver<Vec<String>>,
    observed: Observed,
    started: Instant,
}

impl CandidateView {
    #[must_use]
    pub fn roster(&self) -> Roster {
        self.election.borrow().roster()
    }

    /// The log's highest epoch, as last seen.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.election.borrow().epoch().unwrap_or_default()
    }

    /// Whether this daemon would have noticed by now if another one had taken over.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        self.election.borrow().is_up_to_date(self.started.elapsed())
    }

    /// Returns what is wrong with the log's server: failing heartbeats, unsafe settings, and failed
    /// background requests.
    #[must_use]
    pub fn log_warnings(&self) -> Vec<String> {
        // A standby's roster already has the cause.
        let outage = self.election.borrow().round_error().map(str::to_owned);
        let outage = outage.filter(|_| self.inspector.borrow().is_some());
        let hazards = self.hazards.borrow().clone();
        let backlog = self.backlog.borrow().clone();
        outage.into_iter().chain(backlog).chain(hazards).chain(self.observed.failures()).collect()
    }

    /// Returns the applier's inspector while this daemon leads.
    #[must_use]
    pub fn inspector(&self) -> Option<Inspector> {
        self.inspector.borrow().clone()
    }
}

/// A daemon that is either the leader or a standby.
pub struct Candidate {
    config: CandidateConfig,
    shared: SharedConfig,
    hazards: watch::Receiver<Vec<String>>,
    backlog: watch::Receiver<Vec<String>>,
    election: watch::Sender<Election>,
    /// The instant from which the election measures time.
    started: Instant,
    follower: Follower,
    applier: Option<Applier>,
    inspector: watch::Sender<Option<Inspector>>,
    leader: watch::Sender<Option<Arc<dyn TransactionLeader>>>,
    /// The last known leader, which may be this daemon.
    known_leader: Option<String>,
    /// Closed after the last round.
    rounds: oneshot::Receiver<()>,
    #[expect(dead_code, reason = "dropping the candidate aborts these tasks")]
    checks: JoinSet<()>,
}

impl Candidate {
    /// Reads the log and joins its daemons as a standby. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The log is unreachable, unreadable, or belongs to another replica. Nothing has been changed
    /// in that case.
    pub async fn start(config: CandidateConfig) -> Result<Self, StartError> {
        let mut follower = Follower::new(config.log.clone(), config.settings.clone());
        follower.compare(&config.tablets, PEER_WAIT).await?;
        check_map(&follower, &config)?;
        let shared = rounds::shared(&config.log).map_err(RecoveryError::from)?.clone();
        let election = watch::Sender::new(Election::new(config.profile.clone(), shared.timing));
        let mut checks = JoinSet::new();
        let (found, hazards) = watch::channel(Vec::new());
        checks.spawn(rounds::check_sources(config.sources.clone(), election.clone()));
        checks.spawn(rounds::check_hazards(config.log.clone(), found));
        checks.spawn(Arc::clone(&config.removed).record_log(config.tablets.clone()));
        let (found, backlog) = watch::channel(Vec::new());
        checks.spawn(backlog::report(config.sources.clone(), election.clone(), found));
        let started = Instant::now();
        let rounds = start_rounds(&config.log, shared.clone(), election.clone(), started)?;
        let (inspector, leader) = Default::default();
        let candidate = Self {
            config,
            shared,
            hazards,
            backlog,
            election,
            started,
            follower,
            applier: None,
            inspector,
            leader,
            known_leader: None,
            rounds,
            checks,
        };
        let first = |election: &Election| {
            (election.heartbeat().round > 0).then(|| election.round_error().map(str::to_owned))
        };
        match until(&candidate.election, first).await {
            Some(cause) => Err(StartError::Heartbeat(cause)),
            None => Ok(candidate),
        }
    }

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
        let term_end = until(&election, |election| election.term_end().map(str::to_owned));
        let result = tokio::select! {
            biased;
            why = term_end => Ok(why),
            result = Box::pin(self.lead(after)) => match result {
                Ok(fenced @ ExitReason::Fenced(_)) => Ok(fenced.to_string()),
                Err(StartError::Recovery(RecoveryError::Log(fenced @ LogError::Fenced { .. }))) => {
                    Ok(fenced.to_string())
                }
                other => Err(other),
            },
        };
        self.inspector.send_replace(None);
        self.leader.send_replace(None);
        let has_led = self.applier.take().is_some();
        election.send_modify(Election::handle_resigned);
        match result {
            Ok(why) if has_led => {
                warn!(why, "this daemon leads no more: it releases its slots and becomes a standby")
            }
            Ok(why) => info!(why, "this daemon did not take over"),
            // If the log cannot be taken over and no daemon has ever been seen to lead, treat it as
            // misconfigured.
            Err(other) if self.known_leader.is_none() => return other.map(Some),
            Err(other) => return other.map(Some).map_err(retry_on_outage),
        }
        Ok(None)
    }

    /// Follows the log until this daemon should take over, and returns the previous leader's epoch.
    async fn stand_by(&mut self) -> Result<Option<Epoch>, StartError> {
        let elected = |election: &Election| election.is_elected().then(|| election.epoch());
        loop {
            self.log_leader_change()?;
            let (is_elected, has_error) = {
                let election = self.election.borrow();
                (election.is_elected(), election.heartbeat().fault.is_some())
            };
            self.follow(is_elected || has_error).await?;
            self.set_error(None);
            // The leader may have come back meanwhile.
            if is_elected && let Some(after) = elected(&self.election.borrow()) {
                return Ok(after);
            }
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

    /// Replays new entries. With `compare_tablets`, as before a takeover or after an error, also
    /// compares the log with the tablets. Returns early if the rounds detect an outage.
    async fn follow(&mut self, compare_tablets: bool) -> Result<(), StartError> {
        let Self { follower, election, config: CandidateConfig { tablets, .. }, .. } = self;
        let read = async {
            if !compare_tablets {
                return Ok(follower.catch_up().await?);
            }
            // Only the tablets can distinguish a restored or empty log from their own.
            let unreachable = follower.compare(tablets, TAKEOVER_TABLET_TIMEOUT).await?;
            unreachable.map_or(Ok(()), |cause| Err(StartError::NotYet(cause)))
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

    /// Checks that the configuration has all of the log's source servers, because a leader removes
    /// those that it lacks. After another daemon has led, this configuration may be outdated,
    /// unless this daemon once had the server.
    fn check_sources(&self) -> Result<(), StartError> {
        let names = Vec::from_iter(self.config.sources.iter().map(|source| source.name()));
        let replayed = self
            .follower
            .replayed
            .as_ref()
            .filter(|_| self.known_leader.is_some() && !names.is_empty());
        let missing = replayed.map(|replayed| replayed.coordinator.unconfigured(&names));
        match missing.into_iter().flatten().find(|(_, name)| !self.config.removed.contains(name)) {
            Some((_, name)) => Err(StartError::NotYet(format!(
                "its configuration is missing source server {name}; add it and restart, or stop \
                 all daemons to remove that server"
            ))),
            None => Ok(()),
        }
    }

    /// Returns a term's tablets. A journal is taken over before the log: it then has whatever the
    /// previous leader has reported. If another daemon wins the log, its next write ends its term.
    async fn open_tablets(&mut self, is_fenced: Arc<AtomicBool>) -> Result<Tablets, StartError> {
        let Some(open) = &self.config.open_replica else { return Ok(self.config.tablets.clone()) };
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
        let succession = Box::new(Succession { after, replayed: self.follower.replayed.take() });
        let components = components(
            Leadership::Elected { log, settings: settings.clone(), succession },
            tablets,
        );
        let components =
            Components { owner: profile.name.clone(), ..components.map_err(StartError::Sources)? };
        let applier = self.applier.insert(Applier::start(components).await?);
        info!(
            name = profile.name,
            epoch = applier.inspector().epoch().unwrap_or_default().0,
            "this daemon is now the leader"
        );
        counter!(TAKEOVERS).increment(u64::from(after.is_some()));
        self.known_leader = Some(profile.name.clone());
        self.inspector.send_replace(Some(applier.inspector()));
        self.leader.send_replace(Some(applier.leader()));
        Ok(match applier.wait().await {
            ExitReason::Failed(cause) if is_fenced.load(Ordering::SeqCst) => {
                ExitReason::Fenced(cause)
            }
            exit => exit,
        })
    }

    /// Logs the leader when it changes.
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
    let mut mismatches = follower
        .replayed
        .iter()
        .flat_map(|replayed| replayed.coordinator.config_mismatches(&config.partitioning));
    mismatches.next().map_or(Ok(()), |mismatch| Err(StartError::Configuration(mismatch)))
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

/// Starts the heartbeat rounds on their own thread, because all the runtime's threads may be busy
/// for seconds.
fn start_rounds(
    log: &EngineConfig,
    shared: SharedConfig,
    election: watch::Sender<Election>,
    started: Instant,
) -> Result<oneshot::Receiver<()>, StartError> {
    let log = rounds::connect(log).map_err(RecoveryError::from)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (running, finished) = oneshot::channel();
    std::thread::Builder::new().name("heartbeat".into()).spawn(move || {
        runtime.block_on(rounds::run_rounds(log, shared, election, started));
        drop(running);
    })?;
    Ok(finished)
}

/// Waits until `check` returns a value for the election's state.
pub(super) async fn until<T>(
    election: &watch::Sender<Election>,
    check: impl Fn(&Election) -> Option<T>,
) -> T {
    let mut election = election.subscribe();
    loop {
        if let Some(value) = check(&election.borrow_and_update()) {
            return value;
        }
        // This cannot fail, because the sender is borrowed.
        election.changed().await.ok();
    }
}
