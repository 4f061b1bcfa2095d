//! The entry point of verification, which the admin API calls for `untorn verify`.
//!
//! It compares a table in `ranges` of its key if possible. Otherwise, a first pass over the whole
//! table computes checksums, and a second pass *narrows* those that differ to individual keys. Either
//! way, the keys are then *settled*: rechecked until concurrent writes are ruled out as the cause.
//! The parent module explains the method.

use super::common_clock::ServiceTable;
use super::deltas::Deltas;
use super::digest::{Digest, DigestKey, Side, Sums};
use super::error::VerifyError;
use super::events::{Events, ProgressReporter};
use super::keyless;
use super::ranges::RangeProgress;
use super::result::{Event, TableResult};
use super::table::{ComparedTable, RowSink};
use super::window::ComparedServers;
use crate::limits::{
    VERIFY_ATTEMPTS, VERIFY_DIFFERENCES_MAX, VERIFY_RANGES_MAX, VERIFY_SLICE_ROWS,
};
use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use untorn_api::source::SourceError;
use untorn_api::tablet::TabletError;
use untorn_applier::Inspector;
use untorn_core::record::{Key, matches_table};

/// How many events are buffered for the client.
const EVENT_BUFFER: usize = 64;

/// The phase in which all rows are read.
const CHECKSUMS: &str = "comparing checksums";

/// How an attempt to compare a table has ended.
enum Attempt {
    Finished,
    /// The table may have been migrated since it was described, and must be described again.
    Outdated,
}

/// Compares a running applier's replica with its sources.
#[derive(Clone)]
pub struct Verifier {
    inspector: Inspector,
}

impl Verifier {
    #[must_use]
    pub fn new(inspector: Inspector) -> Self {
        Self { inspector }
    }

    /// Returns the handles for reading the sources and the replica. Fails if this process cannot
    /// read both.
    pub(super) fn servers(&self) -> Result<ComparedServers, VerifyError> {
        let reader = self.inspector.reader();
        let reader = reader.ok_or_else(|| {
            VerifyError::NotReady("another process is the leader; connect to it instead".into())
        })?;
        let sources = self.inspector.sources();
        if sources.is_empty() {
            return Err(VerifyError::NotReady("this process has no source configured".into()));
        }
        let servers = ComparedServers { inspector: self.inspector.clone(), reader, sources };
        servers.safe()?;
        Ok(servers)
    }

    /// Returns the names of the tables that the servers publish.
    pub async fn tables(&self) -> Result<Vec<String>, VerifyError> {
        let mut tables = BTreeSet::new();
        let servers = self.servers()?;
        if servers.has_common_clock().await? {
            return servers.service_tables().await;
        }
        for source in &servers.sources {
            tables.extend(servers.tables_of(source.as_ref()).await?);
            tables.extend(source.withheld_tables().await?);
        }
        Ok(tables.into_iter().collect())
    }

    /// Compares one table. The last event is the result. Dropping the stream cancels the
    /// verification.
    pub fn verify(&self, table: String) -> BoxStream<'static, Result<Event, VerifyError>> {
        let (events, receiver) = mpsc::channel(EVENT_BUFFER);
        let this = self.clone();
        let work = async move {
            let mut result = this.run(table, &events).await;
            if matches!(result, Err(VerifyError::Tablet(_)))
                && let Some(hold) = this.conflict_hold().await
            {
                result = Err(hold);
            }
            // Sending fails only if the client is gone, which is harmless.
            let _ = events.send(result.map(Event::Finished)).await;
        };
        // The work is polled as a part of the stream rather than spawned, so it ends with the
        // stream.
        let worker = stream::once(work).filter_map(async |()| None);
        stream::select(worker, ReceiverStream::new(receiver)).boxed()
    }

    /// Describes the key conflict, if any, that keeps a PostgreSQL replica from reaching a read
    /// point. The read itself only times out.
    async fn conflict_hold(&self) -> Option<VerifyError> {
        if !self.inspector.is_read_directly() {
            return None;
        }
        let (table, _) = self.inspector.conflicts().await.pop_first()?;
        Some(VerifyError::NotReady(format!(
            "readers are held, because sources have different rows with one key in table {table}; \
             untorn status names the key and the remedy"
        )))
    }

    /// Compares a table. If a read is interrupted, by a migration or because it gave way to a user
    /// who needed its lock (rule "give way"), the comparison continues with that range. It fails if
    /// that would send a difference twice.
    async fn run(&self, name: String, events: &Events) -> Result<TableResult, VerifyError> {
        let mut progress = RangeProgress::default();
        let mut result = TableResult::default();
        let mut attempts = 0;
        let name = self.resolve(&self.servers()?, name).await?;
        loop {
            let ranges = progress.ranges;
            let outcome = self.compare(name.clone(), events, &mut progress, &mut result).await;
            attempts = if progress.ranges > ranges { 1 } else { attempts + 1 };
            let error = match outcome {
                Ok(Attempt::Finished) => return Ok(result),
                Ok(Attempt::Outdated) => None,
                Err(error) if attempts >= VERIFY_ATTEMPTS || !progress.can_resume(&result) => {
                    return Err(error);
                }
                // Both sides reject a query whose columns a migration has just renamed or dropped.
                Err(
                    error @ (VerifyError::Source(SourceError::Retry(_))
                    | VerifyError::Tablet(TabletError::Refused(_))),
                ) => Some(error),
                Err(error) => return Err(error),
            };

            // The next description must agree with the transaction log.
            let caught_up = self.servers()?.of_table(&name).await?.wait_for_catch_up().await;
            caught_up.map_err(|failure| error.unwrap_or(failure))?;
        }
    }

    /// Returns the exact name of a requested table. Listing the publications for each table would
    /// take quadratic time, so that is only done for a name that the transaction log lacks.
    async fn resolve(
        &self,
        servers: &ComparedServers,
        name: String,
    ) -> Result<String, VerifyError> {
        if let Some(schema) = servers.reader.table(&name)
            && !servers.has_common_clock().await?
        {
            return Ok(schema.name);
        }
        let known = self.tables().await?.into_iter().find(|known| matches_table(&name, known));
        known.ok_or(VerifyError::UnknownTable(name))
    }

    /// Makes one attempt to compare a table. `result` is filled in as the comparison proceeds, so
    /// that after an error the caller can tell whether differences were already sent.
    async fn compare(
        &self,
        name: String,
        events: &Events,
        progress: &mut RangeProgress,
        result: &mut TableResult,
    ) -> Result<Attempt, VerifyError> {
        let servers = self.servers()?.of_table(&name).await?;
        if let Some(stream) = servers.copying_stream(&name).await? {
            return Err(VerifyError::NotReady(format!(
                "{stream} is copying {name}; verify it when the copy has finished"
            )));
        }

        let replica = servers.reader.table(&name);
        if servers.has_common_clock().await? {
            let secret = DigestKey::random();
            *result = ServiceTable { servers, name, secret, replica }.compare(events).await?;
            return Ok(Attempt::Finished);
        }
        if replica.is_none() && is_withheld(&servers, &name).await? {
            result.uncompared.push("the whole table, because its columns are withheld".to_owned());
            return Ok(Attempt::Finished);
        }
        let mut table = ComparedTable::new(servers, name);
        let total = table.describe().await?;
        table.allow_for_dropped_columns().await?;
        result.faults.clone_from(&table.findings.faults);
        result.uncompared.clone_from(&table.findings.uncompared);
        let reporter = ProgressReporter::new(events, CHECKSUMS, total);
        let ranges = progress.ranges;
        if table.compare_ranges(progress, reporter, events, result).await? {
            return Ok(Attempt::Finished);
        }
        if progress.ranges > ranges || table.is_outdated() {
            return Ok(Attempt::Outdated);
        }

        if result.differing > 0 {
            return Err(VerifyError::NotReady(format!(
                "the order of {} changed during the comparison; verify it again",
                table.name
            )));
        }
        *progress = RangeProgress::default();
        result.unsettled.clear();
        result.more = false;
        compare_whole_table(&table, total, events, result).await
    }
}

async fn is_withheld(servers: &ComparedServers, name: &str) -> Result<bool, VerifyError> {
    for source in &servers.sources {
        if source.withheld_tables().await?.iter().any(|withheld| withheld == name) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Compares a table that cannot be divided: computes checksums, narrows them to keys, and settles
/// those. `total` is the estimated number of rows.
async fn compare_whole_table(
    table: &ComparedTable,
    total: Option<u64>,
    events: &Events,
    result: &mut TableResult,
) -> Result<Attempt, VerifyError> {
    let checksums = Mutex::new(Checksums {
        sums: Sums::new(VERIFY_RANGES_MAX),
        reporter: ProgressReporter::new(events, CHECKSUMS, total),
    });
    let at = table.read(&checksums).await?;
    // Checksums over different columns would make every row look different.
    if table.is_outdated() {
        return Ok(Attempt::Outdated);
    }
    let Checksums { sums, reporter } = checksums.into_inner();
    result.source_rows = reporter.progress.source_rows;
    result.replica_rows = reporter.progress.replica_rows;
    result.at = at.time;

    // The differing ranges are examined a slice at a time, which bounds the memory for keys.
    let mut from = Some(0);
    let total = Some(result.source_rows);
    while let Some(start) = from {
        let (ranges, next) = sums.differing(start, VERIFY_SLICE_ROWS);
        if ranges.is_empty() {
            break;
        }
        if result.more || result.differing >= VERIFY_DIFFERENCES_MAX as u64 {
            result.more = true;
            break;
        }
        let ranges: BTreeSet<usize> = ranges.into_iter().collect();
        if table.is_keyless() {
            keyless::narrow(table, &sums, &ranges, events, total, result).await?;
        } else {
            let reporter = ProgressReporter::new(events, "narrowing", total);
            let candidates = narrow(table, &sums, &ranges, reporter).await?;
            table.settle(candidates, events, result).await?;
        }
        from = next;
    }
    Ok(Attempt::Finished)
}

/// The first pass, which computes the checksum of every range.
struct Checksums<'a> {
    sums: Sums,
    reporter: ProgressReporter<'a>,
}

impl RowSink for Checksums<'_> {
    fn row(&mut self, side: Side, _: Key, digest: Digest) {
        self.sums.count(side, digest);
    }

    fn page(&mut self, side: Side, rows: u64) {
        self.reporter.rows(side, rows);
    }
}

/// The second pass, which collects the rows of the differing ranges by key. Equal rows cancel each
/// other.
struct DifferingRows<'a> {
    sums: &'a Sums,
    ranges: &'a BTreeSet<usize>,
    rows: Deltas,
    reporter: ProgressReporter<'a>,
}

impl RowSink for DifferingRows<'_> {
    fn row(&mut self, side: Side, key: Key, digest: Digest) {
        if !self.ranges.contains(&self.sums.range(digest.key_hash)) {
            return;
        }
        self.rows.add(side, key, digest);
    }

    fn page(&mut self, side: Side, rows: u64) {
        self.reporter.rows(side, rows);
    }
}

/// Returns the keys in these ranges whose rows differ.
async fn narrow(
    table: &ComparedTable,
    sums: &Sums,
    ranges: &BTreeSet<usize>,
    reporter: ProgressReporter<'_>,
) -> Result<Vec<Key>, VerifyError> {
    let sink = Mutex::new(DifferingRows { sums, ranges, rows: Deltas::default(), reporter });
    table.read(&sink).await?;
    Ok(sink.into_inner().rows.into_differing())
}
