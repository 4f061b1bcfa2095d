//! Verifies a table whose source is a CDC service.
//!
//! The table is read once to compute checksums of key ranges, and again to compare the rows of the
//! ranges that differ. Unlike a PostgreSQL server, the service can be read as of the exact time
//! that the replica shows. So concurrent writes cause no differences, and no row has to be
//! rechecked.

use super::digest::{Columns, Digest, DigestKey, Side, Sums};
use super::error::VerifyError;
use super::events::{Events, ProgressReporter};
use super::result::{Difference, Event, TableResult};
use super::settle::DifferenceKind;
use super::window::ComparedServers;
use crate::limits::{
    VERIFY_DIFFERENCES_MAX, VERIFY_JSONB_BYTES_MAX, VERIFY_RANGES_MAX, VERIFY_SLICE_ROWS,
};
use async_trait::async_trait;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_api::source::{LoggedCatalog, Source, SourceError};
use untorn_applier::TableScan;
use untorn_core::coordinator::{CommitOrder, Coordinator, RelationInfo};
use untorn_core::pg_text::json;
use untorn_core::record::{Cell, Column, HybridTime, Key, Row, TableId, TableSchema};

/// A catalog that uses the service's own schema version numbers. A verification cannot have new
/// versions assigned, because it must not write to the transaction log.
struct ServiceVersions;

#[async_trait]
impl LoggedCatalog for ServiceVersions {
    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        info: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError> {
        let version = info.map_or(0, |info| info.relation);
        Ok(TableSchema { table: TableId(0), name: name.to_owned(), version, columns })
    }
}

/// The compared columns of one schema version.
struct Layout {
    columns: Columns,
    /// The indexes of the `jsonb` columns.
    jsonb: Vec<usize>,
}

/// Spells these cells as PostgreSQL does. A service may use any order of keys and any white space.
fn normalize_jsonb(cells: &mut [Cell], indexes: &[usize]) {
    for &index in indexes {
        if let Some(Cell::Text(bytes)) = cells.get_mut(index)
            && let Ok(text) = str::from_utf8(bytes)
            && let Ok(normalized) = json::canonical(text, false, VERIFY_JSONB_BYTES_MAX)
        {
            *bytes = normalized.into();
        }
    }
}

/// A row as one side has it.
struct ReadRow<'a> {
    /// The source tablet, or `None` for the replica.
    tablet: Option<&'a str>,
    key: Key,
    digest: Digest,
    columns: &'a Columns,
    cells: &'a [Cell],
}

impl ReadRow<'_> {
    fn side(&self) -> Side {
        if self.tablet.is_some() { Side::Source } else { Side::Replica }
    }
}

/// The hashes of one key's values on both sides.
#[derive(Default)]
struct BothSides {
    /// The source tablets that have the key. Normally there is exactly one.
    tablets: Vec<String>,
    /// The hash of each non-NULL value at the source, by column name.
    source: BTreeMap<String, u64>,
    /// The corresponding hashes on the replica, or `None` if the replica lacks the key.
    replica: Option<BTreeMap<String, u64>>,
}

impl BothSides {
    /// Returns how the two sides differ, or `None` if they are equal.
    fn difference(self, key: Vec<(String, String)>) -> Option<Difference> {
        let mut columns = BTreeSet::new();
        let kind = match (self.tablets.len(), &self.replica) {
            (0, _) => DifferenceKind::Extra,
            (1, None) => DifferenceKind::Missing,
            (1, Some(replica)) if *replica == self.source => return None,
            (1, Some(replica)) => {
                let names = self.source.keys().chain(replica.keys());
                columns.extend(
                    names.filter(|name| self.source.get(*name) != replica.get(*name)).cloned(),
                );
                DifferenceKind::Changed
            }
            _ => DifferenceKind::Twice,
        };
        Some(Difference { kind, key, servers: self.tablets, columns: Vec::from_iter(columns) })
    }
}

impl ComparedServers {
    /// Whether the source is a CDC service, whose tablets share a clock.
    pub(super) async fn has_common_clock(&self) -> Result<bool, VerifyError> {
        self.query(|coordinator| {
            coordinator.state().commits.commit_order == CommitOrder::CommonClock
        })
        .await
    }

    /// Returns the tablets that have not been split.
    async fn live_tablets(&self) -> Result<Vec<Arc<dyn Source>>, VerifyError> {
        let streams = self.query(Coordinator::streams).await?;
        let sources = self.inspector.sources();
        let mut tablets = Vec::new();
        for stream in streams {
            let Some(source) = sources.iter().find(|source| source.name() == stream.name) else {
                return Err(VerifyError::NotReady(format!(
                    "this process does not read tablet {}",
                    stream.name
                )));
            };
            tablets.push(Arc::clone(source));
        }
        Ok(tablets)
    }

    /// Returns the names of the tables that any of the service's tablets has at safe time.
    pub(super) async fn service_tables(&self) -> Result<Vec<String>, VerifyError> {
        let time = self.safe()?.time;
        let mut tables = BTreeSet::new();
        for tablet in self.live_tablets().await? {
            tablet.check_copies().await.map_err(|error| match error {
                SourceError::Stop(_) => VerifyError::NotReadable,
                error => error.into(),
            })?;
            let snapshot = tablet.snapshot_at(time).await?;
            tables.extend(snapshot.tables().iter().map(|table| table.published.name.clone()));
        }
        Ok(Vec::from_iter(tables))
    }
}

/// A table of a CDC service that is being compared.
pub(super) struct ServiceTable {
    pub(super) servers: ComparedServers,
    pub(super) name: String,
    pub(super) secret: DigestKey,
    /// `None` if no stream has announced the table.
    pub(super) replica: Option<TableSchema>,
}

impl ServiceTable {
    /// Compares the checksums of all ranges, and then the rows of the ranges that differ.
    pub(super) async fn compare(&self, events: &Events) -> Result<TableResult, VerifyError> {
        let mut sums = Sums::new(VERIFY_RANGES_MAX);
        let mut reporter = ProgressReporter::new(events, "comparing checksums", None);
        let at = self
            .read(|row| {
                sums.count(row.side(), row.digest);
                reporter.rows(row.side(), 1);
            })
            .await?;
        let mut result = TableResult {
            source_rows: reporter.progress.source_rows,
            replica_rows: reporter.progress.replica_rows,
            at,
            ..TableResult::default()
        };

        // Examine the differing ranges a slice at a time, to limit the rows kept in memory.
        let mut from = Some(0);
        while let Some(start) = from {
            let (ranges, next) = sums.differing(start, VERIFY_SLICE_ROWS);
            if ranges.is_empty() {
                break;
            }
            let reporter = ProgressReporter::new(events, "narrowing", Some(result.source_rows));
            for (key, sides) in self.read_ranges(&sums, &ranges, reporter).await? {
                let Some(difference) = sides.difference(self.key_columns(&key)) else { continue };
                if result.differing >= VERIFY_DIFFERENCES_MAX as u64 {
                    result.more = true;
                    return Ok(result);
                }
                result.differing += 1;
                // Sending fails only if the client is gone.
                let _ = events.send(Ok(Event::Difference(difference))).await;
            }
            from = next;
        }
        Ok(result)
    }

    /// Reads the table again, and collects the rows of these ranges, which must be sorted.
    async fn read_ranges(
        &self,
        sums: &Sums,
        ranges: &[usize],
        mut reporter: ProgressReporter<'_>,
    ) -> Result<BTreeMap<Key, BothSides>, VerifyError> {
        let mut rows: BTreeMap<Key, BothSides> = BTreeMap::new();
        self.read(|row| {
            reporter.rows(row.side(), 1);
            if ranges.binary_search(&sums.range(row.digest.key_hash)).is_err() {
                return;
            }
            let values = self.secret.by_column(row.columns, row.cells);
            let sides = rows.entry(row.key).or_default();
            match row.tablet {
                Some(tablet) => {
                    sides.tablets.push(tablet.to_owned());
                    sides.source = values;
                }
                None => sides.replica = Some(values),
            }
        })
        .await?;
        Ok(rows)
    }

    /// Passes every row of both sides to `visit`. Returns the time as of which both were read.
    async fn read(
        &self,
        mut visit: impl FnMut(ReadRow<'_>) + Send,
    ) -> Result<HybridTime, VerifyError> {
        let mut visit =
            |tablet: Option<&str>, layouts: &BTreeMap<u32, Layout>, key: Key, mut row: Row| {
                if let Some(Layout { columns, jsonb }) = layouts.get(&row.schema_version) {
                    normalize_jsonb(&mut row.cells, jsonb);
                    let digest = self.secret.digest(&key, columns, &row.cells);
                    visit(ReadRow { tablet, key, digest, columns, cells: &row.cells });
                }
            };

        // The replica comes first, because it determines the time at which to read the service.
        let (mut scan, time) = self.open_replica().await?;
        let schemas = self.servers.reader.schemas();
        let layouts = self.layouts(schemas.iter().filter(|schema| schema.name == self.name));
        while let Some(scan) = &mut scan
            && let Some(page) = scan.next().await?
        {
            for found in page {
                if let Some(row) = found.row {
                    visit(None, &layouts, found.key, row);
                }
            }
            // Reading an embedded tablet never waits, so yield to other tasks.
            tokio::task::yield_now().await;
        }

        for tablet in self.servers.live_tablets().await? {
            let snapshot = tablet.snapshot_at(time).await?;
            if snapshot.tables().iter().all(|table| table.published.name != self.name) {
                continue;
            }
            let mut rows = snapshot.read(&self.name, Arc::new(ServiceVersions)).await?;
            let layouts = self.layouts(rows.other_schemas().iter().chain([rows.schema()]));
            while let Some((page, _)) = rows.next().await? {
                for (key, row) in page {
                    visit(Some(tablet.name()), &layouts, key, row);
                }
            }
        }
        Ok(time)
    }

    /// Opens a scan of the replica's table, and returns it with the source time that it shows. The
    /// scan is `None` if the replica does not know the table.
    async fn open_replica(&self) -> Result<(Option<TableScan>, HybridTime), VerifyError> {
        let reader = &self.servers.reader;
        let safe = self.servers.safe()?;
        let Some(schema) = &self.replica else { return Ok((None, safe.time)) };
        if reader.keeps_versions() {
            return Ok((Some(reader.scan(schema.table, safe, false)), safe.time));
        }

        // A replica without versions can only be read as it is now. Its position in the transaction
        // log then determines the time at which to read the service.
        let (scan, position) = reader.scan_current(schema, safe).await?;
        match self.servers.query(move |coordinator| coordinator.safe_time_at(position)).await? {
            Some(time) => Ok((Some(scan), time)),
            None => Err(VerifyError::NotReady(
                "the replica is too far behind; see untorn status".into(),
            )),
        }
    }

    /// Returns the compared columns by schema version. Older rows may still have values in dropped
    /// columns.
    fn layouts<'a>(&self, schemas: impl Iterator<Item = &'a TableSchema>) -> BTreeMap<u32, Layout> {
        let layout = |schema: &TableSchema| {
            let current = self.replica.as_ref().unwrap_or(schema);
            let columns = self.secret.columns(&schema.columns).restricted_to(&current.columns);
            let types = schema.columns.iter().map(|column| &column.type_name).enumerate();
            let jsonb = types.filter(|(_, name)| *name == "jsonb").map(|(at, _)| at).collect();
            (schema.version, Layout { columns, jsonb })
        };
        schemas.map(layout).collect()
    }

    /// Returns a key as human-readable (column, value) pairs.
    fn key_columns(&self, key: &Key) -> Vec<(String, String)> {
        let mut columns =
            self.replica.iter().flat_map(|schema| &schema.columns).filter(|column| column.key);
        let mut named = Vec::new();
        for text in key.columns().unwrap_or_default() {
            let name = columns.next().map_or("key", |column| &column.name);
            named.push((name.to_owned(), String::from_utf8_lossy(&text).into_owned()));
        }
        named
    }
}
