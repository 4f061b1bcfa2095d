//! `untorn run`: the daemon's lifecycle, from startup to shutdown.

#[cfg(feature = "console")]
mod console;
mod progress;
mod replicator;
mod restart;

use super::data_dir::DataDir;
use super::signals::Signals;
use super::{CommandError, RunArgs, certificates};
use replicator::Replicator;
use restart::Restart;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::service::Routes;
use untorn_api::access::{self, Keyring, Listener};
use untorn_api::metrics;
use untorn_applier::leader::grpc::{CurrentLeader, current_leader_service};
use untorn_applier::{ExitReason, StartError};
use untorn_daemon::admin::health::Health;
use untorn_daemon::admin::installation;
use untorn_daemon::admin::notices::Notices;
use untorn_daemon::admin::server;
use untorn_daemon::config::{ConfigErrors, DaemonConfig, LeaderConfig, Listen, SourceConfig};
use untorn_daemon::kubernetes::{self, LeaderService};
use untorn_daemon::slots::{RemovedServers, SlotList};
use untorn_store::engine::Worker;
use untorn_store::limits::DRAIN_MS;

/// Runs the daemon until it receives a signal or exits by itself. `spawn` runs a storage worker on
/// its own thread.
///
/// # Errors
/// A human-readable description of what failed, at startup or later.
pub async fn run(
    config: DaemonConfig,
    args: RunArgs,
    spawn: impl Fn(Worker) -> io::Result<()>,
) -> Result<(), CommandError> {
    let mut signals = Signals::new()?;
    let mut restart = Restart::new(&config)?;
    let current = tokio::select! {
        current = restart.current_config() => current?,
        () = signals.terminated() => return Ok(()),
    };
    let result = tokio::select! {
        result = Box::pin(serve(&current, args, signals, spawn)) => result,
        error = restart.when_outdated(&current) => return Err(error),
    };
    result.map_err(|error| restart.after_failure(&current).unwrap_or(error))
}

async fn serve(
    config: &DaemonConfig,
    args: RunArgs,
    mut signals: Signals,
    spawn: impl Fn(Worker) -> io::Result<()>,
) -> Result<(), CommandError> {
    let recorder =
        metrics::install().map_err(|error| CommandError::Failed(format!("metrics: {error}")))?;
    // Bind the ports before opening directories, so that a second daemon with the same
    // configuration fails before it touches anything.
    let mut keys = Keyring::default();
    let listeners = Listeners::bind(config, &mut keys).await?;
    #[cfg(feature = "console")]
    let console = console::BoundConsole::bind(config.console.as_ref(), &mut keys).await?;
    let data_dir = DataDir::open(&config.data_dir)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(data_dir.report_space());
    certificates::watch(config, &mut keys);
    if let Some(slots) = &args.removed_slots {
        SlotList::restore(&config.data_dir, slots).map_err(CommandError::Failed)?;
    }
    // Only the transaction log's owner knows which slots it created.
    let has_log = matches!(config.leader, LeaderConfig::InProcess { .. });
    let removed = RemovedServers::open(config, args.drop_removed_slots && has_log);
    let removed = Arc::new(removed.map_err(|error| CommandError::of(data_dir.explain(&error)))?);
    let starting = Replicator::start(config, &removed, &mut keys, &spawn)?;
    let starting = async {
        if let Some(url) = &args.after_tablets {
            kubernetes::wait_for_tablet_servers(url).await;
        }
        starting.await
    };
    let (stop, stopped) = watch::channel(false);
    let (stop_clients, clients_stopped) = watch::channel(false);
    let health = Health::default();
    // Answer probes from here on, so that a process that is recovering a long transaction log
    // counts as alive.
    let export = server::metrics(
        listeners.metrics,
        recorder,
        health.clone(),
        keys,
        wait_until_set(stopped.clone()),
    );
    let mut export = std::pin::pin!(export);
    let mut replicator = tokio::select! {
        served = &mut export => return Err(listener_failed(served)),
        started = starting => started.map_err(|error| start_failed(&data_dir, error))?,
        () = signals.terminated() => return Ok(()),
    };
    data_dir.create_reserve();
    let uses_lsn = matches!(config.source, SourceConfig::Postgres(_));
    let notices = Notices::default();
    let inspect = replicator.inspect(uses_lsn, notices.clone());
    tasks.spawn(removed.drop_slots(Arc::clone(&inspect), notices.clone()));
    if let (Some(name), Some(pod)) = (args.leader_service, args.pod) {
        let service = LeaderService { name, pod, account: args.service_account };
        tasks.spawn(service.run(Arc::clone(&inspect), notices));
    }
    tasks.spawn(progress::show(Arc::clone(&inspect)));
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
        wait_until_set(stopped),
    );
    let servers =
        async { tokio::try_join!(serve_admin, export, serve_leader, serve_console).map(|_| ()) };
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
    match exit_reason {
        ExitReason::Drained => {
            tracing::info!("untorn has stopped");
            Ok(())
        }
        ExitReason::NotDrained(what) => {
            tracing::warn!(%what, "draining timed out; the work resumes at the next start");
            Ok(())
        }
        failure => Err(CommandError::Failed(data_dir.explain(&failure.to_string()))),
    }
}

/// Waits until the applier has drained. A second signal ends the wait immediately.
async fn drain(
    replicator: Replicator,
    servers: Pin<&mut impl Future<Output = io::Result<()>>>,
    signals: &mut Signals,
) -> Result<ExitReason, CommandError> {
    tokio::select! {
        exit_reason = replicator.drain() => Ok(exit_reason),
        _ = servers => Ok(ExitReason::Drained),
        () = signals.terminated() => Err(CommandError::of(SECOND_SIGNAL)),
    }
}

/// Waits until a flag is set, or its sender is dropped.
pub(super) async fn wait_until_set(mut flag: watch::Receiver<bool>) {
    let _ = flag.wait_for(|set| *set).await;
}

/// The listeners that a daemon has bound.
struct Listeners {
    admin: Listener,
    metrics: Listener,
    /// The listener for remote pullers.
    leader: Option<Listener>,
}

impl Listeners {
    async fn bind(config: &DaemonConfig, keys: &mut Keyring) -> Result<Self, CommandError> {
        let admin = bind("admin.listen", &config.admin, keys).await?;
        let metrics = bind("metrics.listen", &config.metrics, keys).await?;
        let leader = match &config.leader {
            LeaderConfig::InProcess { listen: Some(listen), .. } => {
                Some(bind("leader.listen", listen, keys).await?)
            }
            _ => None,
        };
        Ok(Self { admin, metrics, leader })
    }
}

fn start_failed(data_dir: &DataDir, error: StartError) -> CommandError {
    match error {
        // The transaction log was created with a different `replica.release` or a different number
        // of tablets.
        StartError::Configuration(mismatch) => {
            ConfigErrors::one("replica", mismatch, REINITIALIZE_REMEDY).into()
        }
        error => CommandError::Failed(data_dir.explain(&error.to_string())),
    }
}

fn listener_failed(served: io::Result<()>) -> CommandError {
    let cause =
        served.err().map_or_else(|| "it exited unexpectedly".to_owned(), |error| error.to_string());
    CommandError::Failed(format!("a listener failed: {cause}"))
}

/// The remedy when the transaction log was created with a different configuration.
pub(super) const REINITIALIZE_REMEDY: &str = "\
    or reinitialize: drop the slots (untorn source drop), then empty data_dir and remove the \
    transaction log if it is on a server (this deletes all local tables)";

pub(super) const SECOND_SIGNAL: &str = "terminated by a second signal";

/// The remedy when an address cannot be bound.
pub(super) const PORT_IN_USE_REMEDY: &str = "choose a free port or stop the process that uses it";

pub(super) fn cannot_listen(address: SocketAddr, error: &io::Error) -> String {
    format!("cannot listen on {address}: {error}")
}

async fn bind_address(key: &str, address: SocketAddr) -> Result<TcpListener, CommandError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|error| {
        CommandError::Failed(format!(
            "{key}: {}; {PORT_IN_USE_REMEDY}",
            cannot_listen(address, &error)
        ))
    })
}

/// Binds a listener, with TLS if configured. Called before anything else starts.
pub(super) async fn bind(
    key: &str,
    listen: &Listen,
    keys: &mut Keyring,
) -> Result<Listener, CommandError> {
    let bound = bind_address(key, listen.address).await?;
    let Some(tls) = &listen.tls else { return Ok(bound.into()) };
    let loaded = keys.server(tls.files.clone()).map_err(CommandError::of)?;
    Ok(Listener::with_tls(bound, loaded, &tls.grants))
}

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
