//! `untorn demo`: the entire product in one process, under a workload designed to expose any torn
//! read. That is the *embedded* demo; `postgres` has the one on real servers.
//!
//! Only the source is specific to the demo ([`source`], [`workload`], [`bank`]): in-memory tablets
//! with bank accounts, served by the product's CDC service over loopback gRPC, each stream with a
//! different delay. Everything downstream is the product: pullers, router, coordinator, transaction
//! log and replica tablets. The [`auditor`] reads the replica like any other reader and checks it
//! against the source's balances; at the end, every version is compared. `--without-gate` disables
//! one check in the product, and the auditor, unaware of that, counts the torn reads that result.

pub mod args;
pub mod auditor;
pub mod bank;
pub mod change;
#[cfg(feature = "sql")]
mod console;
pub mod directory;
mod endpoints;
pub mod history;
#[cfg(test)]
mod naive;
pub mod output;
pub mod pipeline;
mod postgres;
pub mod progress;
pub mod replica;
pub mod report;
pub mod screen;
pub mod source;
pub mod users;
pub mod workload;

pub use args::DemoArgs;

use crate::SpawnWorker;
use auditor::FinalComparison;
use bank::Bank;
use directory::{DemoDir, DemoDirError};
use endpoints::{serve_admin, serve_console};
use futures::future::LocalBoxFuture;
use output::ProgressOutput;
use parking_lot::Mutex;
use pipeline::{Pipeline, PipelineError};
use progress::DemoProgress;
use replica::Replica;
use report::DemoReport;
use screen::DemoView;
use source::DemoSource;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::server::TcpIncoming;
use untorn_api::tablet::TabletError;
use untorn_control::terminal::Format;
use untorn_core::coordinator::ReadPoint;
use untorn_core::record::{HybridTime, LogPosition};
use untorn_store::cdc_service::cdc_service;
use workload::Workload;

/// The number of accounts: enough that transfers seldom conflict, few enough to read all of them 60
/// times per second.
const ACCOUNTS: u32 = 500;
/// A fixed seed makes runs repeatable, as far as threads and clocks allow.
const SEED: u64 = 1808;
/// The default duration when the output is not interactive.
const SECONDS: u64 = 20;
/// How long the replica may take to make the last transaction visible. Anything still missing then
/// counts as lost.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

const WITHOUT_POSTGRES: &str = "\
The programs of PostgreSQL 15 or newer were not found, so this demo uses a simulated source.
For the demo on real servers, install them (on Debian: apt-get install postgresql), or name their
directory with --pg-bin.
";

/// The configuration of the demo's replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The directory of the transaction log and the tablets.
    pub data_dir: PathBuf,
    /// Where the CDC service listens; its tablets have a common clock.
    pub source: SocketAddr,
    /// The names of the source tablets, which are also the names of their streams.
    pub source_tablets: Vec<String>,
    /// How many replica tablets to embed.
    pub replica_tablets: u16,
    /// Whether a transaction waits for all its Applying records.
    pub gate: bool,
}

/// Why the demo could not finish.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    #[error(transparent)]
    Directory(#[from] DemoDirError),
    #[error("{0} lacks initdb and postgres of PostgreSQL 15 or newer; correct --pg-bin")]
    Programs(PathBuf),
    /// An I/O error on a listener, the terminal or the output.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Latency(#[from] progress::HistogramError),
    /// The source's CDC service failed.
    #[error("the demo source's CDC service failed: {0}")]
    Source(tonic::transport::Error),
    /// The source's CDC service exited unexpectedly.
    #[error("the demo source's CDC service exited unexpectedly")]
    SourceEnded,
    /// The admin service failed.
    #[error("the admin service failed: {0}")]
    Admin(io::Error),
    /// The user interrupted the demo before the final comparison.
    #[error("interrupted before the replica was compared with its source")]
    Interrupted,
    /// The replica failed to start.
    #[error("the replica failed: {0}")]
    ReplicaStart(PipelineError),
    /// The replica exited while the demo was running.
    #[error("the replica failed: {reason}")]
    ReplicaExited { reason: String },
    /// The replica could not be read for the final comparison.
    #[error("the replica failed: {0}")]
    ReplicaRead(TabletError),
}

/// Runs the demo. Prints the report and returns the exit code: 0 if every guarantee held, or if the
/// gate was disabled.
pub fn run(args: DemoArgs, spawn: SpawnWorker) -> LocalBoxFuture<'static, ExitCode> {
    Box::pin(async move {
        match run_chosen(&args, spawn).await {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                // The terminal may be gone, in which case `eprintln!` would panic.
                writeln!(io::stderr(), "untorn demo: {error}").ok();
                ExitCode::FAILURE
            }
        }
    })
}

/// Runs the demo on PostgreSQL or the embedded one, and returns whether it has succeeded.
async fn run_chosen(args: &DemoArgs, spawn: SpawnWorker) -> Result<bool, DemoError> {
    if args.wants_postgres() {
        if let Some(pg_bin) = postgres::programs::find(args.pg_bin.as_deref()) {
            return postgres::run(args, &pg_bin).await;
        }
        if let Some(named) = &args.pg_bin {
            return Err(DemoError::Programs(named.clone()));
        }
        writeln!(io::stderr(), "{WITHOUT_POSTGRES}")?;
    }
    let start = async |plan| Pipeline::start(plan, spawn).await;
    let report = Box::pin(run_and_print(args, start)).await?;
    // Without the gate, torn reads are the expected result.
    Ok(args.without_gate || report.is_correct())
}

async fn run_and_print<R: Replica>(
    args: &DemoArgs,
    start: impl AsyncFnOnce(Plan) -> Result<R, PipelineError>,
) -> Result<DemoReport, DemoError> {
    let report = demo(args, start).await?;
    let text = match args.format {
        Format::Text => format!("\n{report}"),
        Format::Json => serde_json::to_string(&report).map_err(io::Error::from)?,
    };
    writeln!(io::stdout(), "{text}")?;
    Ok(report)
}

/// Starts the source, the replica and the replica's endpoints, and serves them until the demo ends.
async fn demo<R: Replica>(
    args: &DemoArgs,
    start: impl AsyncFnOnce(Plan) -> Result<R, PipelineError>,
) -> Result<DemoReport, DemoError> {
    let dir = DemoDir::open(args.dir.as_deref())?;
    let source = Arc::new(DemoSource::new(args.source_tablets, ACCOUNTS, SEED));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let plan = Plan {
        data_dir: dir.path().to_owned(),
        source: listener.local_addr()?,
        source_tablets: source.names().to_vec(),
        replica_tablets: args.replica_tablets,
        gate: !args.without_gate,
    };
    let server = untorn_api::proto::transport::server()
        .add_service(cdc_service(Arc::clone(&source) as _))
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
    let report = async {
        let replica = start(plan).await.map_err(DemoError::ReplicaStart)?;
        let token = untorn_api::access::Token::open(dir.path())?;
        let (admin, serve) = serve_admin(replica.inspect(), token.clone()).await?;
        let (psql, console) = serve_console(replica.inspect(), token).await?;
        let report = tokio::select! {
            report = watch_replica(args, &source, &replica, admin, psql) => report,
            never = console => never,
            error = serve => Err(DemoError::Admin(error)),
        };
        replica.stop().await;
        report
    };
    tokio::select! {
        result = server => Err(result.map_or_else(DemoError::Source, |()| DemoError::SourceEnded)),
        report = report => report,
    }
}

/// Runs the workload, the auditor and the display, then compares the replica with the source.
async fn watch_replica(
    args: &DemoArgs,
    source: &DemoSource,
    replica: &dyn Replica,
    admin: Option<String>,
    psql: Option<String>,
) -> Result<DemoReport, DemoError> {
    let bank = Mutex::new(Bank::new(ACCOUNTS));
    let progress = DemoProgress::new()?;
    let (stop, stopped) = watch::channel(false);
    let (notice, notices) = watch::channel(Some("starting"));
    let view = DemoView {
        source_tablets: args.source_tablets.into(),
        replica_tablets: args.replica_tablets.into(),
        gate: !args.without_gate,
        admin,
        psql,
        ..DemoView::default()
    };
    let default_seconds = if output::is_interactive(args.format) { None } else { Some(SECONDS) };
    let seconds = args.seconds.or(default_seconds);
    let mut signal = signal(SignalKind::terminate())?;
    let mut display = ProgressOutput::new(args.format);

    // The end of the time, or a first signal, only stops the workload. The final comparison still
    // runs.
    let interrupted = async {
        let clock = async {
            progress.wait_for_start().await;
            notice.send_replace(None);
            match seconds {
                Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = clock => {}
            _ = signal.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        stop.send_replace(true);
        // A second signal aborts without waiting for the replica.
        tokio::select! {
            _ = signal.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    };
    let work = async {
        let workload = Workload::new(args.source_tablets, ACCOUNTS, SEED);
        users::run_workload(workload, source, &bank, &progress, stopped).await;
        notice.send_replace(Some("workload finished; comparing every row version"));

        // Let the replica catch up, or transactions still in flight would count as lost.
        let last = bank.lock().committed();
        match timeout(CATCH_UP_TIMEOUT, replica.safe_above(last.previous())).await {
            Ok(safe) => progress.visible(safe.unwrap_or_default()),
            Err(_) => tracing::warn!(
                seconds = CATCH_UP_TIMEOUT.as_secs(),
                "timed out waiting for the last transaction to become visible"
            ),
        }
        progress.end();
    };
    let audit = auditor::audit(replica, change::TABLE, &bank, &progress, SEED);

    // Normally `work` finishes first. `audit` and `follow` never do.
    tokio::select! {
        () = work => {}
        () = interrupted => return Err(DemoError::Interrupted),
        () = audit => {}
        () = follow(replica, &progress) => {}
        reason = replica.failed() => return Err(DemoError::ReplicaExited { reason }),
        result = display.run(view, &progress, replica, notices, &stop) => {
            result?;
            // The user pressed a quit key while the demo was already stopping.
            return Err(DemoError::Interrupted);
        }
    }

    // A replica without any read point is compared as if it were empty.
    let origin = ReadPoint { position: LogPosition(0), time: HybridTime::MIN };
    let at = replica.safe().or_else(|| replica.latest()).unwrap_or(origin);
    let compared = auditor::compare(replica, replica.table(change::TABLE), at, &bank).await;
    drop(display);
    let FinalComparison { difference, equal } = compared.map_err(DemoError::ReplicaRead)?;
    Ok(DemoReport::new(&progress.stats(), difference, equal))
}

/// Reports each new safe time to `progress`. Never returns.
async fn follow(replica: &dyn Replica, progress: &DemoProgress) {
    let mut safe = HybridTime::MIN;
    while let Some(now) = replica.safe_above(safe).await {
        safe = now;
        progress.visible(safe);
    }
    // The replica has exited; `failed` reports why.
    std::future::pending().await
}
