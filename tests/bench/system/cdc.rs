//! Reads a replaying CDC service three times in one run: discarding the records, validating them as
//! untorn's streams do, and applying them.

use crate::backlog::{Backlog, BacklogSpec, TABLETS_PER_TRANSACTION};
use crate::embedded::{replicate, with_server};
use async_trait::async_trait;
use clap::Args;
use serde::Serialize;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;
use untorn_api::access::Address;
use untorn_api::limits::{BATCH_BYTES, GRPC_MESSAGE_BYTES_MAX};
use untorn_api::proto::cdc::GetCdcRecordsRequest;
use untorn_api::proto::cdc::cdc_service_client::CdcServiceClient;
use untorn_api::source::{LoggedCatalog, Resume, Source, SourceError, StreamEvent};
use untorn_control::terminal::Format;
use untorn_core::coordinator::RelationInfo;
use untorn_core::record::{Column, TableId, TableSchema};
use untorn_service::engines::spawn_worker;
use untorn_tools::bench::CommonArgs;
use untorn_tools::bench::process::cpu_seconds;
use untorn_tools::demo::Plan;
use untorn_tools::demo::pipeline::Pipeline;
use untorn_tools::demo::replica::Replica;

/// The options of `cdc`.
#[derive(Args, Debug)]
pub struct CdcArgs {
    /// Transactions per measurement, each with four rows
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200_000,
        value_parser = clap::value_parser!(u64).range(100..)
    )]
    pub transactions: u64,
    /// Numbers of streams; each value is one measurement
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_values_t = [1, 64],
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub streams: Vec<u16>,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// How long CPU use is measured while the source returns only empty pages.
const IDLE: Duration = Duration::from_secs(3);

/// The result for one number of streams. Each `_times_discarded` field is a rate divided by
/// `discarded_per_second`.
#[derive(Serialize)]
struct CdcResult {
    streams: u16,
    records: u64,
    /// The rate of a client that decodes the responses and drops them.
    discarded_per_second: f64,
    /// The rate of untorn's streams, which decode, validate and batch the records.
    read_per_second: f64,
    read_times_discarded: f64,
    /// The rate at which records become durable and visible in embedded tablets.
    applied_per_second: f64,
    applied_times_discarded: f64,
    /// The fraction of a core that the replica and the service use while every poll immediately
    /// returns an empty page.
    idle_cores: f64,
}

/// Runs every measurement.
///
/// # Errors
/// Fails if the working directory, the output or the replica fails.
pub async fn cdc(args: &CdcArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    if args.output.format == Format::Text {
        writeln!(
            out,
            "streams  discarded/s      read/s  × discarded   applied/s  × discarded  idle cores"
        )?;
    }

    for &streams in &args.streams {
        let dir = args.output.scratch_dir("cdc");
        let spec = BacklogSpec {
            tablets: streams.into(),
            waiting: 0,
            transactions: args.transactions,
            rows: TABLETS_PER_TRANSACTION,
        };
        let (records, discarded) = with_server(Backlog::new(spec), &dir.path, discard).await?;
        let (_, read) = with_server(Backlog::new(spec), &dir.path, read).await?;
        let applied = replicate(spec, &dir.path.join("applied")).await?;
        let measured = CdcResult {
            streams,
            records,
            discarded_per_second: records as f64 / discarded,
            read_per_second: records as f64 / read,
            read_times_discarded: discarded / read,
            applied_per_second: records as f64 / applied,
            applied_times_discarded: discarded / applied,
            idle_cores: with_server(Backlog::new(spec), &dir.path.join("idle"), idle).await?,
        };
        match args.output.format {
            Format::Json => writeln!(out, "{}", serde_json::to_string(&measured)?)?,
            Format::Text => writeln!(
                out,
                "{streams:>7} {:>12.0} {:>11.0} {:>12.2} {:>11.0} {:>12.2} {:>11.3}",
                measured.discarded_per_second,
                measured.read_per_second,
                measured.read_times_discarded,
                measured.applied_per_second,
                measured.applied_times_discarded,
                measured.idle_cores,
            )?,
        }
        out.flush()?;
    }
    Ok(())
}

/// Runs the readers, each until it gets an empty page. Returns the total number of records read and
/// the elapsed seconds.
async fn timed(
    backlog: &Backlog,
    readers: impl IntoIterator<Item = impl Future<Output = io::Result<u64>> + Send + 'static>,
) -> io::Result<(u64, f64)> {
    backlog.open();
    backlog.disable_long_polls();
    let started_at = Instant::now();
    let tasks: JoinSet<_> = readers.into_iter().collect();
    let mut records = 0;
    for count in tasks.join_all().await {
        records += count?;
    }
    Ok((records, started_at.elapsed().as_secs_f64()))
}

/// Reads the backlog with plain gRPC clients, which only count the records.
async fn discard(backlog: Arc<Backlog>, plan: Plan) -> io::Result<(u64, f64)> {
    let readers = plan.source_tablets.into_iter().map(|tablet| async move {
        let channel =
            Address::from(&plan.source.to_string()).channel().map_err(io::Error::other)?;
        let mut client =
            CdcServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let reader = "bench".to_owned();
        let max_bytes = BATCH_BYTES as u64;
        let mut records = 0;
        let mut request = GetCdcRecordsRequest { tablet, reader, max_bytes, ..Default::default() };
        loop {
            let page = client
                .get_cdc_records(request.clone())
                .await
                .map_err(io::Error::other)?
                .into_inner();
            if page.records.is_empty() {
                return Ok(records);
            }
            records += page.records.len() as u64;
            request.after = page.upto;
        }
    });
    timed(&backlog, readers).await
}

/// Reads the backlog through untorn's streams, without applying it.
async fn read(backlog: Arc<Backlog>, plan: Plan) -> io::Result<(u64, f64)> {
    let readers = plan.sources().map_err(io::Error::other)?.into_iter().map(|source| {
        let resume = Resume {
            identity: "bench".to_owned(),
            streams: plan.source_tablets.clone(),
            ..Resume::default()
        };
        async move {
            let (mut stream, background) =
                source.open(resume, Arc::new(OneTable)).await.map_err(io::Error::other)?;
            // The set aborts the stream's background task when this reader ends.
            let _background = JoinSet::from_iter([background]);
            let mut records = 0;
            while let StreamEvent::Batch(batch) = stream.next().await.map_err(io::Error::other)?
                && !batch.records.is_empty()
            {
                records += batch.records.len() as u64;
            }
            Ok(records)
        }
    });
    timed(&backlog, readers).await
}

/// Returns the fraction of a core that this process uses while the source returns empty pages.
async fn idle(backlog: Arc<Backlog>, plan: Plan) -> io::Result<f64> {
    backlog.disable_long_polls();
    let replica = Pipeline::start(plan, spawn_worker).await.map_err(io::Error::other)?;

    // Keep the work of starting up out of the measurement.
    sleep(IDLE / 3).await;
    let before = cpu_seconds(std::process::id());
    sleep(IDLE).await;
    let cores = (cpu_seconds(std::process::id()) - before) / IDLE.as_secs_f64();
    replica.stop().await;
    Ok(cores)
}

/// The catalog of a source with a single table.
struct OneTable;

#[async_trait]
impl LoggedCatalog for OneTable {
    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        _: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError> {
        Ok(TableSchema { table: TableId(0), name: name.to_owned(), version: 1, columns })
    }
}
