//! `untorn run`: the daemon's lifecycle, from startup to shutdown.
//!
//! `run` finds the current direction of replication, and restarts the process when that changes
//! (see `restart`). `serve` binds the ports, opens the data directory, recovers, and then serves
//! until a signal arrives. The daemon then *drains*: it stops pulling, and finishes the work in
//! flight.

mod abandoned;
#[cfg(feature = "console")]
mod console;
pub mod halted;
mod progress;
mod replicator;
mod restart;
mod waiting;

use crate::components::watch_servers;
use crate::data_dir::DataDir;
use crate::error::{REINITIALIZE_REMEDY, ServiceError};
use crate::listeners::Listeners;
use crate::signals::{Signals, wait_until_set};
use crate::{certificates, crashes};
use futures::future::LocalBoxFuture;
use replicator::Replicator;
use restart::Restart;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Uri;
use untorn_api::access::{self, Keyring, Listener};
use untorn_api::metrics;
use untorn_applier::leader::grpc::{CurrentLeader, current_leader_service};
use untorn_applier::{ExitReason, StartError};
use untorn_control::admin::health::Health;
use untorn_control::admin::{installation, server};
use untorn_control::config::{
    ConfigErrors, DaemonConfig, LeaderConfig, ReplicaConfig, SourceConfig,
};
use untorn_control::kubernetes::{self, LeaderService, ValuesWatch};
use untorn_control::slots::{RemovedServers, SlotList, delete_removed_rows};
use untorn_control::status::notices::Notices;
use untorn_control::verify::BackgroundComparisons;
use untorn_store::limits::DRAIN_MS;

/// What a daemon needs to know besides its configuration.
pub struct RunOptions {
    /// The source servers that are removed if the configuration lacks them.
    pub remove: Vec<String>,
    /// Whether to remember the source servers, and drop the slot of one that is no longer
    /// configured.
    pub drop_removed_slots: bool,
    /// The contents of `slots.json`, for a daemon whose data directory does not persist.
    pub removed_slots: Option<String>,
    /// The metrics address of tablet servers that must be upgraded before this daemon starts.
    pub after_tablets: Option<Uri>,
    /// The Kubernetes Service that selects this daemon's pod while it is the leader.
    pub leader_service: Option<LeaderService>,
    /// The Helm values that the configuration should have been derived from.
    pub values: Option<ValuesWatch>,
    /// Receives a line whenever the start or the first copy makes progress.
    pub on_progress: Option<fn(&str)>,
}

/// Runs the daemon until it receives a signal or exits by itself.
///
/// # Errors
/// A human-readable description of what failed, at startup or later.
pub fn run(
    config: DaemonConfig,
    options: RunOptions,
) -> LocalBoxFuture<'static, Result<(), ServiceError>> {
    Box::pin(async move {
        let mut signals = Signals::new()?;
        let mut restart = Restart::new(&config, options.values.clone())?;
        let recorder =
            metrics::install().map_err(|error| ServiceError::other(format!("metrics: {error}")))?;
        tokio::spawn(untorn_control::telemetry::summarize_repeats());
        let current = tokio::select! {
            current = Box::pin(waiting::current_config(&config, &recorder)) => current?,
            () = signals.terminated() => return Ok(()),
            error = restart.when_reconfigured() => return Err(error),
        };

        let result = tokio::select! {
            result = Box::pin(serve(&current, options, recorder, signals)) => result,
            error = restart.when_outdated(&current) => return Err(error),
        };

        if result.is_ok() {
            crashes::note_orderly_stop();
        }

        // A failover of the replica's server can end the daemon before `when_outdated` notices it.
        result.map_err(|error| restart.after_failure(&current).unwrap_or(error))
    })
}

/// Runs the daemon for one direction of replication: starts it, serves requests, and shuts it down.
async fn serve(
    config: &DaemonConfig,
    options: RunOptions,
    recorder: metrics::PrometheusHandle,
    mut signals: Signals,
) -> Result<(), ServiceError> {
    // Bind the ports before opening directories, so that a second daemon with the same
    // configuration fails before it touches anything.
    let mut keys = Keyring::default();
    let listeners = Listeners::bind(config, &mut keys).await?;
    #[cfg(feature = "console")]
    let console = console::BoundConsole::bind(config.console.as_ref(), &mut keys).await?;

    let data_dir = DataDir::open(&config.data_dir)?;
    if data_dir.is_ours {
        crashes::note_start(&config.data_dir);
    }
    // Dropping this set aborts the background tasks.
    let mut tasks = JoinSet::new();
    tasks.spawn(data_dir.report_space());
    certificates::watch(config, &mut keys);
    let removed = open_removed_servers(config, &options, &data_dir)?;
    let servers = watch_servers(config)?;
    tasks.spawn(servers.clone().monitor());
    let starting = Replicator::start(config, &removed, &options.remove, &servers, &mut keys)?;
    let starting = async {
        if let Some(url) = &options.after_tablets {
            kubernetes::wait_for_tablet_servers(url).await;
        }
        starting.await
    };

    // `stop_clients` ends the listeners that bring new work. The admin and metrics listeners keep
    // responding during a drain, until `stop`.
    let (stop, stopped) = watch::channel(false);
    let (stop_clients, clients_stopped) = watch::channel(false);
    let health = Health::default();
    // Answer probes from here on, so that a process that is recovering a long transaction log
    // counts as alive.
    let serve_metrics = server::metrics(
        listeners.metrics,
        recorder,
        health.clone(),
        keys,
        wait_until_set(stopped.clone()),
    );
    let mut serve_metrics = std::pin::pin!(serve_metrics);
    let mut replicator = tokio::select! {
        served = &mut serve_metrics => return Err(listener_failed(served)),
        started = starting => started.map_err(|error| start_failed(&data_dir, error))?,
        () = signals.terminated() => return Ok(()),
    };

    // `DataDir::open` deleted the reserve file to make room for recovery, which is now over.
    data_dir.finish_recovery();

    // Start the background tasks and the listeners that need a running replicator.
    let uses_lsn = matches!(config.source, SourceConfig::Postgres(_));
    let notices = Notices::new(servers);
    let inspect = replicator.inspect(uses_lsn, notices.clone());
    tasks.spawn(removed.drop_slots(Arc::clone(&inspect), notices.clone()));
    if let Some(values) = options.values {
        tasks.spawn(values.report(notices.clone()));
    }
    if let Some(watch) = abandoned::PauseWatch::new(config) {
        tasks.spawn(watch.run(notices.clone()));
    }
    if let ReplicaConfig::Postgres(replica) = &config.replica {
        let comparisons = BackgroundComparisons::new(replica.check_rate as u64, notices.clone());
        tasks.spawn(comparisons.run(Arc::clone(&inspect)));
        tasks.spawn(delete_removed_rows(config.clone(), Arc::clone(&inspect), notices.clone()));
    }
    if let Some(service) = options.leader_service {
        tasks.spawn(service.run(Arc::clone(&inspect), notices));
    }
    if let Some(on_progress) = options.on_progress {
        tasks.spawn(progress::report(Arc::clone(&inspect), on_progress));
    }
    health.set_running(Some(Arc::clone(&inspect)));

    #[cfg(feature = "console")]
    let serve_console = {
        let stop = wait_until_set(clients_stopped.clone());
        let serving = console.map(|console| console.serve(Arc::clone(&inspect), stop));
        async {
            match serving {
                Some(serving) => serving.await,
                None => Ok(()),
            }
        }
    };
    #[cfg(not(feature = "console"))]
    let serve_console = std::future::ready(Ok(()));
    let serve_leader =
        serve_leader(listeners.leader, replicator.leader(), wait_until_set(clients_stopped));
    let serve_admin = server::admin(
        listeners.admin,
        inspect,
        health.clone(),
        installation::of(config),
        Box::pin(wait_until_set(stopped)),
    );
    let servers = async {
        tokio::try_join!(serve_admin, serve_metrics, serve_leader, serve_console).map(|_| ())
    };
    let mut servers = std::pin::pin!(servers);

    tracing::info!(admin = %config.admin, metrics = %config.metrics, "untorn is running");
    let exit_reason = tokio::select! {
        result = replicator.run() => result.map_err(|error| start_failed(&data_dir, error))?,
        served = &mut servers => return Err(listener_failed(served)),
        () = signals.terminated() => {
            tracing::info!("draining; a second signal stops untorn immediately");
            health.set_draining();
            // Stop the leader and console listeners first. As long as remote pullers keep
            // reporting, some entry would always be in flight to the transaction log.
            stop_clients.send_replace(true);
            drain(replicator, servers.as_mut(), &mut signals).await?
        }
    };

    stop_clients.send_replace(true);
    stop.send_replace(true);
    // Let the responses in flight, especially a scan's rows, finish before the process exits.
    let _ = timeout(Duration::from_millis(DRAIN_MS), servers).await;
    report_exit(exit_reason, &data_dir)
}

/// Reads the list of the slots at servers that are no longer configured.
fn open_removed_servers(
    config: &DaemonConfig,
    options: &RunOptions,
    data_dir: &DataDir,
) -> Result<Arc<RemovedServers>, ServiceError> {
    if let Some(slots) = &options.removed_slots {
        SlotList::restore(&config.data_dir, slots).map_err(ServiceError::other)?;
    }
    // Only the transaction log's owner knows which slots it created.
    let has_log = matches!(config.leader, LeaderConfig::InProcess { .. });
    let removed = RemovedServers::open(config, options.drop_removed_slots && has_log)
        .map_err(|error| data_dir.storage_error(error))?;
    Ok(Arc::new(removed))
}

/// Logs an orderly exit, and turns any other into an error.
fn report_exit(exit_reason: ExitReason, data_dir: &DataDir) -> Result<(), ServiceError> {
    match exit_reason {
        ExitReason::Drained => {
            tracing::info!("untorn has stopped");
            Ok(())
        }
        ExitReason::NotDrained(what) => {
            tracing::warn!(%what, "draining timed out; the work resumes at the next start");
            Ok(())
        }
        failure => Err(data_dir.storage_error(failure)),
    }
}

/// Waits until the applier has drained. A second signal ends the wait immediately.
async fn drain(
    replicator: Replicator,
    servers: Pin<&mut impl Future<Output = io::Result<()>>>,
    signals: &mut Signals,
) -> Result<ExitReason, ServiceError> {
    // The listeners are not spawned, so they respond only while they are polled here.
    tokio::select! {
        exit_reason = replicator.drain() => Ok(exit_reason),
        served = servers => Err(listener_failed(served)),
        () = signals.terminated() => Err(ServiceError::SecondSignal),
    }
}

fn start_failed(data_dir: &DataDir, error: StartError) -> ServiceError {
    match error {
        // The transaction log was created with a different `replica.release` or a different number
        // of tablets.
        StartError::Configuration(mismatch) => {
            ConfigErrors::one("replica", mismatch, REINITIALIZE_REMEDY).into()
        }
        StartError::MissingSource(problem) => {
            let remedy = problem.remedy.clone().unwrap_or_default();
            ConfigErrors::one("source", &problem.message, remedy).into()
        }
        error => data_dir.storage_error(error),
    }
}

fn listener_failed(served: io::Result<()>) -> ServiceError {
    let cause =
        served.err().map_or_else(|| "it exited unexpectedly".to_owned(), |error| error.to_string());
    ServiceError::other(format!("a listener failed: {cause}"))
}

/// Serves remote pullers until `stop` completes. Without a listener, it only waits for that.
async fn serve_leader(
    listener: Option<Listener>,
    leader: CurrentLeader,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let Some(listener) = listener else {
        stop.await;
        return Ok(());
    };
    let routes = Routes::new(current_leader_service(leader)).into_axum_router();
    access::serve(listener, routes, stop).await.map_err(io::Error::other)
}
