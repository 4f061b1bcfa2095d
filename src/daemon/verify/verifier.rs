//! The entry point of verification, which the admin API calls for `untorn verify`.
//!
//! A first pass over a table computes a checksum for each *range* of key hashes. A second pass
//! *narrows* the differing ranges to individual keys. Those keys are then *settled*: rechecked
//! until concurrent writes are ruled out as the cause. The parent module explains the method.

use super::common_clock::ServiceTable;
use super::digest::{Digest, DigestKey, Side, Sums};
use super::error::VerifyError;
use super::events::{Events, ProgressReporter};
use super::keyless;
use super::presentation::Findings;
use super::result::{Event, TableResult};
use super::table::{ComparedTable, RowSink};
use super::window::ComparedServers;
use crate::limits::{
    VERIFY_ATTEMPTS, VERIFY_DIFFERENCES_MAX, VERIFY_RANGES_MAX, VERIFY_SLICE_ROWS,
};
use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use std::collections::{BTreeSet, HashMap};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use untorn_api::source::SourceError;
use untorn_applier::Inspector;
use untorn_core::problem::Kind;
use untorn_core::record::{Key, matches_table};

/// How many events are buffered for the client.
const EVENT_BUFFER: usize = 64;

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
    fn servers(&self) -> Result<ComparedServers, VerifyError> {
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
    #[must_use]
    pub fn verify(&self, table: String) -> BoxStream<'static, Result<Event, VerifyError>> {
        let (events, receiver) = mpsc::channel(EVENT_BUFFER);
        let this = self.clone();
        let work = async move {
            let result = this.run(table, &events).await;
            // Sending fails only if the client is gone, which is harmless.
            let _ = events.send(result.map(Event::Finished)).await;
        };
        // The work is polled as a part of the stream rather than spawned, so it ends with the
        // stream.
        let worker = stream::once(work).filter_map(async |()| None);
        stream::select(worker, ReceiverStream::new(receiver)).boxed()
    }

    /// Compares a table. If a read gave way to a user who needed its lock (rule "give way"), the
    /// comparison starts again. It does not restart once a difference has been sent, because the
    /// client would receive that difference twice.
    async fn run(&self, name: String, events: &Events) -> Result<TableResult, VerifyError> {
        let mut attempts = 1;
        loop {
            let mut result = TableResult::default();
            match self.compare(name.clone(), events, &mut result).await {
                Err(VerifyError::Source(SourceError::Retry(problem)))
                    if problem.kind == Kind::ReadYielded
                        && result.differing == 0
                        && attempts < VERIFY_ATTEMPTS =>
                {
                    attempts += 1
                }
                outcome => return outcome.map(|()| result),
            }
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
        result: &mut TableResult,
    ) -> Result<(), VerifyError> {
        let servers = self.servers()?;
        let name = self.resolve(&servers, name).await?;
        if let Some(stream) = servers.copying_stream(&name).await? {
            return Err(VerifyError::NotReady(format!(
                "{stream} is copying {name}; verify it when the copy has finished"
            )));
        }

        // With a new random key for each attempt, no table contents can make the checksums collide
        // systematically.
        let mut random = StdRng::from_os_rng();
        let secret = DigestKey::new(random.next_u64(), random.next_u64());
        let replica = servers.reader.table(&name);
        if servers.has_common_clock().await? {
            *result = ServiceTable { servers, name, secret, replica }.compare(events).await?;
            return Ok(());
        }
        if replica.is_none() && is_withheld(&servers, &name).await? {
            result.uncompared.push("the whole table, because its columns are withheld".to_owned());
            return Ok(());
        }
        let table = ComparedTable {
            servers,
            name,
            secret,
            replica,
            columns: Vec::new(),
            source_columns: Vec::new(),
            findings: Findings::default(),
        };
        compare_postgres_table(table, events, result).await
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

/// Compares a table of PostgreSQL servers: computes checksums, narrows them to keys, and settles
/// those.
async fn compare_postgres_table(
    mut table: ComparedTable,
    events: &Events,
    result: &mut TableResult,
) -> Result<(), VerifyError> {
    let total = table.describe().await?;
    let checksums = Mutex::new(Checksums {
        sums: Sums::new(VERIFY_RANGES_MAX),
        reporter: ProgressReporter::new(events, "comparing checksums", total),
    });
    let at = table.read(&checksums).await?;
    let Checksums { sums, reporter } = checksums.into_inner();
    *result = TableResult {
        source_rows: reporter.progress.source_rows,
        replica_rows: reporter.progress.replica_rows,
        faults: table.findings.faults.clone(),
        uncompared: table.findings.uncompared.clone(),
        at: at.time,
        ..TableResult::default()
    };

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
            keyless::narrow(&table, &sums, &ranges, events, total, result).await?;
        } else {
            let reporter = ProgressReporter::new(events, "narrowing", total);
            let candidates = narrow(&table, &sums, &ranges, reporter).await?;
            table.settle(candidates, events, result).await?;
        }
        from = next;
    }
    Ok(())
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
    rows: HashMap<Key, Delta>,
    reporter: ProgressReporter<'a>,
}

/// One key's rows on the source minus those on the replica.
#[derive(Default, PartialEq, Eq)]
struct Delta {
    digest_sum: u128,
    rows: i64,
}

impl RowSink for DifferingRows<'_> {
    fn row(&mut self, side: Side, key: Key, digest: Digest) {
        if !self.ranges.contains(&self.sums.range(digest.key_hash)) {
            return;
        }
        let delta = self.rows.entry(key).or_default();
        match side {
            Side::Source => {
                delta.digest_sum = delta.digest_sum.wrapping_add(digest.row);
                delta.rows += 1;
            }
            Side::Replica => {
                delta.digest_sum = delta.digest_sum.wrapping_sub(digest.row);
                delta.rows -= 1;
            }
        }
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
    let sink = Mutex::new(DifferingRows { sums, ranges, rows: HashMap::new(), reporter });
    table.read(&sink).await?;
    let rows = sink.into_inner().rows;
    Ok(rows
        .into_iter()
        .filter(|(_, delta)| *delta != Delta::default())
        .map(|(key, _)| key)
        .collect())
}
