//! Measures durable multi-tablet transactions end to end, including gRPC. The baseline writes the
//! same rows directly to the store, with the same durability and in the same run.

use crate::backlog::{Backlog, BacklogSpec, TABLETS_PER_TRANSACTION, VALUE_BYTES};
use crate::memory::memory_bytes;
use clap::Args;
use fjall::PersistMode;
use serde::Serialize;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::transport::server::TcpIncoming;
use untorn_control::terminal::Format;
use untorn_service::engines::spawn_worker;
use untorn_store::cdc_service::cdc_service;
use untorn_store::embedded::{keyspace_options, memtable_bytes, open_database};
use untorn_tools::bench::CommonArgs;
use untorn_tools::demo::Plan;
use untorn_tools::demo::pipeline::Pipeline;
use untorn_tools::demo::replica::Replica;

/// The options of `embedded`.
#[derive(Args, Debug)]
pub struct EmbeddedArgs {
    /// Transactions per measurement, each with four rows; proportionally fewer when --rows is
    /// larger
    #[arg(
        long,
        value_name = "N",
        default_value_t = 50_000,
        value_parser = clap::value_parser!(u64).range(100..)
    )]
    pub transactions: u64,
    /// Numbers of source tablets; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        num_args = 0..,
        default_values_t = [2, 4, 16, 64],
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub tablets: Vec<u16>,
    /// Numbers of transactions that stay undecided throughout; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        num_args = 0..,
        default_values_t = [10_000, 100_000, 1_000_000]
    )]
    pub waiting: Vec<u64>,
    /// Rows per transaction; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        num_args = 0..,
        default_values_t = [1, 10, 100, 1_000],
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    pub rows: Vec<u64>,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// The time limit for one measurement.
const TIMEOUT: Duration = Duration::from_secs(1_800);
/// The number of replica tablets, and of keyspaces in the baseline.
const REPLICA_TABLETS: u16 = 4;
/// Transactions per sync in the baseline: about as many as untorn's tablets sync together under
/// load.
const TRANSACTIONS_PER_SYNC: u64 = 256;

/// One point of a curve.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct CurvePoint {
    /// Which curve: `tablets`, `waiting` or `rows`.
    pub curve: &'static str,
    pub source_tablets: u64,
    /// Transactions that stayed undecided throughout.
    pub waiting: u64,
    /// Rows of each transaction.
    pub rows_per_transaction: u64,
    /// Transactions that were committed.
    pub transactions: u64,
    /// Seconds from the first record being readable at the source until the last transaction is
    /// visible and durable everywhere.
    pub seconds: f64,
    pub transactions_per_second: f64,
    pub rows_per_second: f64,
    /// Rows per second when writing directly to the store.
    pub store_rows_per_second: f64,
    /// untorn's rows per second as a fraction of the store's.
    pub times_store: f64,
    /// This process's private memory at the end, including both source and replica.
    pub memory_bytes: u64,
}

/// Runs every measurement.
///
/// # Errors
/// Fails if the working directory, the output or the replica fails.
pub async fn embedded(args: &EmbeddedArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let dir = args.output.scratch_dir("embedded");
    if args.output.format == Format::Text {
        writeln!(
            out,
            "curve    tablets   waiting  rows/txn      txn/s     rows/s  store rows/s  × \
             store       MiB"
        )?;
    }

    for (index, (curve, spec)) in workloads(args).into_iter().enumerate() {
        let point = dir.path.join(index.to_string());
        let store = write_directly(spec, &point.join("bare"))?;
        let seconds = replicate(spec, &point.join("untorn")).await?;
        let rate = |count: u64, seconds: f64| count as f64 / seconds;
        let rows = spec.transactions * spec.rows;
        let measured = CurvePoint {
            curve,
            source_tablets: spec.tablets,
            waiting: spec.waiting,
            rows_per_transaction: spec.rows,
            transactions: spec.transactions,
            seconds,
            transactions_per_second: rate(spec.transactions, seconds),
            rows_per_second: rate(rows, seconds),
            store_rows_per_second: rate(rows, store),
            times_store: store / seconds,
            memory_bytes: memory_bytes(std::process::id()),
        };
        std::fs::remove_dir_all(&point)?;
        match args.output.format {
            Format::Json => writeln!(out, "{}", serde_json::to_string(&measured)?)?,
            Format::Text => writeln!(
                out,
                "{curve:<8} {:>7} {:>9} {:>9} {:>10.0} {:>10.0} {:>13.0} {:>8.2} {:>9.0}",
                measured.source_tablets,
                measured.waiting,
                measured.rows_per_transaction,
                measured.transactions_per_second,
                measured.rows_per_second,
                measured.store_rows_per_second,
                measured.times_store,
                measured.memory_bytes as f64 / f64::from(1 << 20),
            )?,
        }
        out.flush()?;
    }
    Ok(())
}

/// Returns the workloads to measure, each with the name of its curve. A curve varies one parameter.
fn workloads(args: &EmbeddedArgs) -> Vec<(&'static str, BacklogSpec)> {
    let base = BacklogSpec {
        tablets: 4,
        waiting: 0,
        transactions: args.transactions,
        rows: TABLETS_PER_TRANSACTION,
    };
    let mut workloads = Vec::new();
    for &tablets in &args.tablets {
        workloads.push(("tablets", BacklogSpec { tablets: tablets.into(), ..base }));
    }
    for &waiting in &args.waiting {
        workloads.push(("waiting", BacklogSpec { waiting, ..base }));
    }
    for &rows in &args.rows {
        // Larger transactions are fewer, so that the total number of rows stays the same.
        let transactions = (base.transactions * base.rows / rows).max(1);
        workloads.push(("rows", BacklogSpec { rows, transactions, ..base }));
    }
    workloads
}

/// Returns the seconds needed to write the rows directly to the store: one atomic batch per
/// transaction, one sync per group.
fn write_directly(spec: BacklogSpec, dir: &Path) -> io::Result<f64> {
    std::fs::create_dir_all(dir)?;
    // The store is configured like the tablets' store, which also syncs only on explicit request.
    let database = open_database(dir).map_err(io::Error::other)?;
    let memtable_bytes = memtable_bytes(REPLICA_TABLETS.into());
    let options = |index: u16| keyspace_options(index.into(), memtable_bytes);
    let space = |index: u16| database.keyspace(&format!("tablet-{index}"), || options(index));
    let spaces =
        (0..REPLICA_TABLETS).map(space).collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
    let value = [b'x'; VALUE_BYTES];
    // A group has the same number of rows, whatever the transaction size.
    let group_size = (TRANSACTIONS_PER_SYNC * TABLETS_PER_TRANSACTION / spec.rows).max(1);

    let started_at = Instant::now();
    for n in 0..spec.transactions {
        let mut batch = database.batch();
        for (key, space) in spec.keys(n).zip(spaces.iter().cycle()) {
            batch.insert(space, key, value);
        }
        batch.commit().map_err(io::Error::other)?;
        if n % group_size == 0 || n + 1 == spec.transactions {
            database.persist(PersistMode::SyncData).map_err(io::Error::other)?;
        }
    }
    Ok(started_at.elapsed().as_secs_f64())
}

/// Returns the seconds that untorn takes to replicate the transactions.
pub(super) async fn replicate(spec: BacklogSpec, dir: &Path) -> io::Result<f64> {
    let drained = async |backlog: Arc<Backlog>, plan| {
        let replica = Pipeline::start(plan, spawn_worker).await.map_err(io::Error::other)?;
        let drained = async {
            let exited = || io::Error::other("the replica exited unexpectedly");
            // The waiting transactions are read before the clock starts.
            replica.safe_above(BacklogSpec::begin().previous()).await.ok_or_else(exited)?;
            let started_at = Instant::now();
            backlog.open();
            replica.safe_above(spec.end().previous()).await.ok_or_else(exited)?;
            Ok(started_at.elapsed().as_secs_f64())
        };
        let seconds = tokio::select! {
            seconds = timeout(TIMEOUT, drained) => seconds.map_err(io::Error::other)?,
            reason = replica.failed() => Err(io::Error::other(reason)),
        };
        replica.stop().await;
        seconds
    };
    with_server(Backlog::new(spec), dir, drained).await
}

/// Serves `backlog` over loopback while `read` runs.
pub(super) async fn with_server<T>(
    backlog: Arc<Backlog>,
    dir: &Path,
    read: impl AsyncFnOnce(Arc<Backlog>, Plan) -> io::Result<T>,
) -> io::Result<T> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let plan = Plan {
        data_dir: dir.to_owned(),
        source: listener.local_addr()?,
        source_tablets: backlog.names().to_vec(),
        replica_tablets: REPLICA_TABLETS,
        gate: true,
    };
    let server = untorn_api::proto::transport::server()
        .add_service(cdc_service(Arc::clone(&backlog) as _))
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
    tokio::select! {
        result = server => Err(io::Error::other(format!("the CDC service exited: {result:?}"))),
        read = read(backlog, plan) => read,
    }
}
