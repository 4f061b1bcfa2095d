//! `untorn run`: the daemon from its start to its end.

#[cfg(feature = "console")]
mod console;
mod replicator;

use super::CommandError;
use super::data_dir::DataDir;
use super::signals::Signals;
use crate::access::{self, Keyring, Listener};
use crate::admin::health::Health;
use crate::admin::server;
use crate::applier::leader::grpc::{CurrentLeader, current_leader_service};
use crate::applier::{ExitReason, StartError};
use crate::config::{DaemonConfig, Faults, LeaderConfig, Listen, SourceConfig};
use crate::limits::DRAIN_MS;
use crate::metrics;
use crate::tablet::engine::Worker;
use replicator::Replicator;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::service::Routes;

/// Runs the daemon until a signal or its own end. `spawn` runs a storage worker on a thread of its own.
///
/// # Errors
/// What could not be started or went wrong, for people.
pub async fn run(config: DaemonConfig, spawn: impl Fn(Worker) -> io::Result<()>) -> Result<(), CommandError> {
    let mut signals = Signals::new()?;
    let recorder = metrics::install().map_err(|error| CommandError::Failed(format!("metrics: {error}")))?;
    // Ports before folders: a second daemon on the same configuration fails before it touches anything.
    let mut keys = Keyring::default();
    let listeners = Listeners::bind(&config, &mut keys).await?;
    #[cfg(feature = "console")]
    let console = console::BoundConsole::bind(config.console.as_ref(), &mut keys).await?;
    let folder = DataDir::open(&config.data_dir)?;
    let starting = Replicator::start(&config, &mut keys, &spawn)?;
    let (stop, stopped) = watch::channel(false);
    let (leave, left) = watch::channel(false);
    let health = Health::default();
    // Probes are answered from here on: a process that recovers a long log lives.
    let export = server::metrics(listeners.metrics, recorder, health.clone(), keys, is_set(stopped.clone()));
    let mut export = std::pin::pin!(export);
    let mut replicator = tokio::select! {
        served = &mut export => return Err(listener_failed(served)),
        started = starting => started.map_err(|error| start_failed(&folder, error))?,
        () = signals.terminated() => return Ok(()),
    };
    folder.reserve();
    let lsn = matches!(config.source, SourceConfig::Postgres(_));
    let inspect = replicator.inspect(lsn);
    health.running(Some(Arc::clone(&inspect)));
    #[cfg(feature = "console")]
    let serve_console = console.serve(Arc::clone(&inspect), is_set(left.clone()));
    #[cfg(not(feature = "console"))]
    let serve_console = std::future::ready(Ok(()));
    let serve_leader = serve_leader(listeners.leader, replicator.leader(), is_set(left));
    let serve_admin = server::admin(listeners.admin, inspect, health.clone(), is_set(stopped));
    let servers = async { tokio::try_join!(serve_admin, export, serve_leader, serve_console).map(|_| ()) };
    let mut servers = std::pin::pin!(servers);
    tracing::info!(admin = %config.admin, metrics = %config.metrics, "untorn runs");
    let ended = tokio::select! {
        ended = replicator.run() => ended.map_err(|error| start_failed(&folder, error))?,
        served = &mut servers => return Err(listener_failed(served)),
        () = signals.terminated() => {
            tracing::info!("draining; a second signal stops untorn at once");
            health.draining();
            // While others report, something would always be on its way to the log.
            leave.send_replace(true);
            drain(replicator, servers.as_mut(), &mut signals).await?
        }
    };
    leave.send_replace(true);
    stop.send_replace(true);
    // Answers that are under way, a scan's rows above all, go out before the process ends.
    let _ = timeout(Duration::from_millis(DRAIN_MS), servers).await;
    match ended {
        ExitReason::Drained => {
            tracing::info!("untorn has stopped");
            Ok(())
        }
        ExitReason::NotDrained(what) => {
            tracing::warn!(%what, "not drained in time; it is resumed at the next start");
            Ok(())
        }
        ended => Err(CommandError::Failed(folder.explain(&ended.to_string()))),
    }
}

/// Waits until the applier has drained. A second signal ends it at once.
async fn drain(
    replicator: Replicator,
    servers: Pin<&mut impl Future<Output = io::Result<()>>>,
    signals: &mut Signals,
) -> Result<ExitReason, CommandError> {
    tokio::select! {
        ended = replicator.drain() => Ok(ended),
        _ = servers => Ok(ExitReason::Drained),
        () = signals.terminated() => Err(CommandError::Failed("ended by a second signal".into())),
    }
}

/// Waits until a flag is set, or can no longer be.
async fn is_set(mut flag: watch::Receiver<bool>) {
    let _ = flag.wait_for(|set| *set).await;
}

/// The addresses that a daemon has taken.
struct Listeners {
    admin: Listener,
    metrics: Listener,
    /// For pullers elsewhere.
    leader: Option<Listener>,
}

impl Listeners {
    async fn bind(config: &DaemonConfig, keys: &mut Keyring) -> Result<Self, CommandError> {
        let admin = bind("admin.listen", &config.admin, keys).await?;
        let metrics = bind("metrics.listen", &config.metrics, keys).await?;
        let leader = match &config.leader {
            LeaderConfig::Here { listen: Some(listen), .. } => Some(bind("leader.listen", listen, keys).await?),
            _ => None,
        };
        Ok(Self { admin, metrics, leader })
    }
}

fn start_failed(folder: &DataDir, error: StartError) -> CommandError {
    match error {
        // The log was made with another release or another number of tablets.
        StartError::Configuration(fault) => Faults::one("replica", fault, BEGIN_ANEW).into(),
        error => CommandError::Failed(folder.explain(&error.to_string())),
    }
}

fn listener_failed(served: io::Result<()>) -> CommandError {
    let cause = served.err().map_or_else(|| "it ended".to_owned(), |error| error.to_string());
    CommandError::Failed(format!("a listener failed: {cause}"))
}

/// What to do where the log was made with another configuration.
pub(super) const BEGIN_ANEW: &str = "or start over: drop the slots (untorn source drop), then empty data_dir and remove a log at a server (tables of one's own are lost by that)";

/// What to do where an address cannot be had.
pub(super) const FREE_THE_PORT: &str = "choose a free port or stop the process that uses it";

pub(super) fn cannot_listen(address: SocketAddr, error: &io::Error) -> String {
    format!("cannot listen on {address}: {error}")
}

async fn bind_address(key: &str, address: SocketAddr) -> Result<TcpListener, CommandError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|error| CommandError::Failed(format!("{key}: {}; {FREE_THE_PORT}", cannot_listen(address, &error))))
}

/// Takes an address before anything else begins.
pub(super) async fn bind(key: &str, listen: &Listen, keys: &mut Keyring) -> Result<Listener, CommandError> {
    let bound = bind_address(key, listen.address).await?;
    let Some(tls) = &listen.tls else { return Ok(bound.into()) };
    let loaded = keys.server(tls.files.clone()).map_err(CommandError::of)?;
    Ok(Listener::guarded(bound, loaded, &tls.grants))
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
