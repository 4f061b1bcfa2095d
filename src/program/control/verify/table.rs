//! Reads a whole table from the PostgreSQL source servers and from the replica.
//!
//! Each row is reduced to its key and its digest, and passed to a `RowSink`. Every pass of a
//! verification supplies its own sink, which sums checksums, collects keys, or counts equal rows.

use super::digest::{Columns, Digest, DigestKey, Side, full_row_key};
use super::error::VerifyError;
use super::key_order::KeyOrder;
use super::presentation::{self, Findings};
use super::window::ComparedServers;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::limits::PAGE_BYTES;
use untorn_api::presentation::SourcePresentation;
use untorn_api::source::{CopyReader, Source};
use untorn_api::tablet::{ReadRequest, TabletError, VersionedRow};
use untorn_core::coordinator::ReadPoint;
use untorn_core::record::{Cell, Column, Key, TableId, TableSchema};

/// How many of a server's prepared transactions a message names.
const PREPARED_NAMED: usize = 5;

/// What happened to a row on the replica.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Inserted,
    Deleted,
}

/// A consumer of the rows that are read.
pub(super) trait RowSink: Send {
    /// Receives a row from one side.
    fn row(&mut self, side: Side, key: Key, digest: Digest);
    /// Receives a row that was inserted or deleted on the replica between two read points.
    fn changed(&mut self, _: Key, _: Digest, _: Change) {}
    /// Called after each page, with the number of rows that it contained.
    fn page(&mut self, side: Side, rows: u64);
}

/// A table that is being compared.
pub(super) struct ComparedTable {
    pub(super) servers: ComparedServers,
    pub(super) name: String,
    pub(super) secret: DigestKey,
    /// The table's current schema on the replica, or `None` if the replica does not know the table.
    pub(super) replica: Option<TableSchema>,
    /// That schema as the transaction log had it, before any column was added for the comparison.
    logged: Option<TableSchema>,
    /// The columns that any source server has.
    pub(super) columns: Vec<Column>,
    /// The columns of each source server, in the order of `servers.sources`.
    pub(super) source_columns: Vec<Vec<Column>>,
    /// What readers see beyond the replicated values. `columns` includes its generated columns.
    pub(super) findings: Findings,
    /// The index of the only source whose rows count, for a backfill.
    pub(super) only_source: Option<usize>,
}

/// The replica's column layouts of a table, by schema version. A stored row has the layout of the
/// version under which it was written.
pub(super) struct ReplicaColumns {
    by_version: BTreeMap<u32, Columns>,
    pub(super) newest: TableSchema,
}

impl ComparedTable {
    /// Returns a table that has yet to be described.
    pub(super) fn new(servers: ComparedServers, name: String) -> Self {
        let logged = servers.reader.table(&name);
        Self {
            replica: logged.clone(),
            logged,
            servers,
            name,
            secret: DigestKey::random(),
            columns: Vec::new(),
            source_columns: Vec::new(),
            findings: Findings::default(),
            only_source: None,
        }
    }

    /// Whether the table has been migrated since this was created, as far as the log shows that yet.
    pub(super) fn is_outdated(&self) -> bool {
        self.servers.reader.table(&self.name) != self.logged
    }

    /// Returns the sources, each with whether its rows count.
    pub(super) fn sources(&self) -> impl Iterator<Item = (&dyn Source, bool)> {
        let counts = |index| self.only_source.is_none_or(|only| only == index);
        self.servers.sources.iter().enumerate().map(move |(index, it)| (&**it, counts(index)))
    }

    /// Adds the sources' newest columns to the replica's table. The schema in the log is that of the
    /// latest rows, which may predate a column. The check of the definitions must have shown that
    /// the replica has them all.
    pub(super) fn add_unlogged_columns(&mut self) {
        if let Some(logged) = &mut self.replica {
            let is_new =
                |column: &&Column| logged.columns.iter().all(|own| own.name != column.name);
            let new = Vec::from_iter(self.columns.iter().filter(is_new).cloned());
            logged.columns.extend(new);
        }
    }

    async fn partly_dropped_columns(&self) -> Result<BTreeSet<String>, VerifyError> {
        let name = self.name.clone();
        self.servers
            .query(move |coordinator| coordinator.state().tables.partly_dropped_columns(&name))
            .await
    }

    /// Whether a source's rows are read with the default of a column that it has dropped, as if it
    /// had yet to add that column.
    pub(super) async fn fills_dropped_column(&self) -> Result<bool, VerifyError> {
        let layouts = || self.source_columns.iter().filter(|layout| !layout.is_empty());
        let is_in_all = |name: &String| {
            layouts().all(|layout| layout.iter().any(|column| column.name == *name))
        };
        let dropped = self.partly_dropped_columns().await?;
        Ok(dropped.iter().any(is_in_all))
    }

    /// Chooses the columns to compare while only some sources have one. The log's current schema is
    /// that of a single source, and so may lack a column that the replica keeps for the others.
    pub(super) async fn allow_for_dropped_columns(&mut self) -> Result<(), VerifyError> {
        let dropped = self.partly_dropped_columns().await?;
        let is_abandoned = |column: &mut Column| !column.key && dropped.contains(&column.name);
        for Column { name, .. } in self.columns.extract_if(.., is_abandoned) {
            self.findings.uncompared.push(format!("column {name}, which a source has dropped"));
        }

        // The built-in store returns each row with the columns of its own version.
        if self.servers.reader.keeps_versions() {
            return Ok(());
        }
        let Some(mut schema) = self.compared_schema() else { return Ok(()) };
        let schemas = self.servers.reader.schemas();
        let has = |schema: &TableSchema, column: &Column| {
            schema.columns.iter().any(|own| own.name == column.name)
        };
        for column in self.columns.iter().filter(|column| !column.key) {
            let was_logged = schemas.of(schema.table).iter().any(|version| has(version, column));
            if was_logged && !has(&schema, column) {
                schema.columns.push(column.clone());
            }
        }
        self.replica = Some(schema);
        Ok(())
    }

    /// Returns the replica's table without the columns that no source has. Those cannot be compared,
    /// and are not a difference.
    pub(super) fn compared_schema(&self) -> Option<TableSchema> {
        let mut schema = self.replica.clone()?;
        schema.columns.retain(|own| self.columns.iter().any(|column| column.name == own.name));
        Some(schema)
    }

    /// Collects the table's columns from the servers, including the generated ones. Returns the
    /// estimated total number of rows, or `None` if a server has no estimate.
    pub(super) async fn describe(&mut self) -> Result<Option<u64>, VerifyError> {
        let (total, presentations) = self.describe_columns().await?;
        if !self.servers.reader.keeps_versions() {
            // The log keeps a dropped column until the table's next row, but the server does not.
            self.replica = self.compared_schema();
        }
        self.compare_presentations(&presentations).await?;
        Ok(total)
    }

    /// Like [`Self::describe`], for only the replicated columns. Also returns what else readers see.
    pub(super) async fn describe_columns(
        &mut self,
    ) -> Result<(Option<u64>, Vec<SourcePresentation>), VerifyError> {
        let Self { servers, name, .. } = &*self;
        let descriptions = self.sources().map(|(source, counts)| async move {
            if !counts {
                return Ok(None);
            }
            // An empty list of keys returns the schema and the estimate without any rows.
            let Some(mut rows) = servers.rows_of(source, name, Some(&[]), &[]).await? else {
                return Ok(None);
            };
            let description = (rows.schema().columns.clone(), rows.estimate(), rows.presentation());
            // Reading to the end frees the session for the next read.
            rows.next().await?;
            Ok::<_, VerifyError>(Some(description))
        });
        let descriptions = try_join_all(descriptions).await?;
        if descriptions.iter().all(Option::is_none) {
            return Err(VerifyError::UnknownTable(self.name.clone()));
        }

        for description in &descriptions {
            let columns = description.as_ref().map(|(columns, ..)| columns.clone());
            self.source_columns.push(columns.unwrap_or_default());
        }

        let mut total = Some(0);
        let mut presentations = Vec::new();
        for (columns, estimate, presentation) in descriptions.into_iter().flatten() {
            presentations.push(presentation);
            total = total.zip(estimate).map(|(total, estimate)| total + estimate);
            for column in &columns {
                if self.columns.iter().all(|known| known.name != column.name) {
                    self.columns.push(column.clone());
                }
            }
        }
        Ok((total, presentations))
    }

    /// Compares what readers see beyond the replicated values, and adds the generated columns to
    /// those that are read.
    async fn compare_presentations(
        &mut self,
        sources: &[SourcePresentation],
    ) -> Result<(), VerifyError> {
        let Some(schema) = &mut self.replica else { return Ok(()) };
        let ancestors = Vec::from_iter(presentation::all_ancestors(sources).into_iter().cloned());
        let reader = &self.servers.reader;
        let mut replica = reader.presentation(schema, &ancestors).await?;
        self.findings = presentation::compare(sources, replica.as_ref());
        if !self.findings.faults.is_empty() {
            // The replica may have yet to apply a migration.
            let at = self.servers.wait_for_catch_up().await?;
            reader.current_rows(schema, &[], at).await?;
            replica = reader.presentation(schema, &ancestors).await?;
            self.findings = presentation::compare(sources, replica.as_ref());
        }

        for name in &self.findings.generated {
            let column = Column { name: name.clone(), type_name: "text".to_owned(), key: false };
            self.columns.push(column.clone());
            schema.columns.retain(|sent| sent.name != *name);
            schema.columns.push(column);
        }
        Ok(())
    }

    /// Returns the columns in whose order keys are compared. The built-in store keeps each source's
    /// keys as they are, so there is no common order.
    pub(super) fn key_layout(&self) -> &[Column] {
        match &self.replica {
            Some(replica) if !self.servers.reader.keeps_versions() => &replica.columns,
            _ => &[],
        }
    }

    /// Whether the table has no key.
    pub(super) fn is_keyless(&self) -> bool {
        !self.columns.iter().any(|column| column.key)
    }

    /// Returns the replica's column layouts, if it has the table.
    pub(super) fn replica_columns(&self) -> Option<ReplicaColumns> {
        let newest = self.replica.clone()?;
        let schemas = self.servers.reader.schemas();
        let of_table = schemas.of(newest.table).iter();
        let columns = |schema: &TableSchema| {
            self.secret.columns(&schema.columns).restricted_to(&self.columns)
        };
        let mut by_version =
            BTreeMap::from_iter(of_table.map(|schema| (schema.version, columns(schema))));
        by_version.insert(newest.version, columns(&newest));
        Some(ReplicaColumns { by_version, newest })
    }

    /// Reads the entire table: each server from one snapshot, and the replica at a read point that
    /// includes all those snapshots. Returns that read point.
    pub(super) async fn read(&self, sink: &Mutex<impl RowSink>) -> Result<ReadPoint, VerifyError> {
        let opened = self.servers.sources.iter().map(|source| async move {
            // The statement starts here, which fixes the server's snapshot.
            self.servers.rows_of(source.as_ref(), &self.name, None, &self.findings.generated).await
        });
        let opened: Vec<_> = try_join_all(opened).await?.into_iter().flatten().collect();
        let at = self.servers.wait_for_catch_up().await?;
        let sources = try_join_all(opened.into_iter().map(|rows| self.read_source(rows, sink)));
        tokio::try_join!(sources, self.read_replica(at, sink))?;
        Ok(at)
    }

    async fn read_source(
        &self,
        mut rows: Box<dyn CopyReader>,
        sink: &Mutex<impl RowSink>,
    ) -> Result<(), VerifyError> {
        let columns = self.secret.columns(&rows.schema().columns).restricted_to(&self.columns);
        let order = KeyOrder::new(&rows.schema().columns, self.key_layout());
        while let Some((page, _)) = rows.next().await? {
            let count = page.len() as u64;
            let mut sink = sink.lock();
            for (key, row) in page {
                let (key, digest) = self.digest(order.apply(key), &columns, &row.cells);
                sink.row(Side::Source, key, digest);
            }
            sink.page(Side::Source, count);
        }
        Ok(())
    }

    /// Reads only the replica's rows, at the read point `at` or a newer one.
    pub(super) async fn read_replica(
        &self,
        mut at: ReadPoint,
        sink: &Mutex<impl RowSink>,
    ) -> Result<(), VerifyError> {
        let Some(schemas) = self.replica_columns() else { return Ok(()) };
        let consume = |rows: Vec<VersionedRow>| {
            let count = rows.len() as u64;
            let mut sink = sink.lock();
            for row in rows {
                if let Some((key, digest)) = self.replica_digest(&schemas, row) {
                    sink.row(Side::Replica, key, digest);
                }
            }
            sink.page(Side::Replica, count);
        };

        // A PostgreSQL replica has no row versions that could expire, so one scan is enough.
        if !self.servers.reader.keeps_versions() {
            let (mut scan, _) = self.servers.reader.scan_current(&schemas.newest, at).await?;
            while let Some(rows) = scan.next().await? {
                consume(rows);
            }
            return Ok(());
        }

        for tablet in 0..self.servers.reader.tablet_count() {
            let mut after: Option<Key> = None;
            loop {
                let request = ReadRequest {
                    table: schemas.newest.table,
                    at,
                    key: None,
                    after: after.clone(),
                    history: false,
                    max_bytes: PAGE_BYTES,
                };
                let page = match self.servers.reader.page(tablet, request).await {
                    // The read took so long that its versions were garbage-collected. Continue at a
                    // newer read point.
                    Err(TabletError::TooOld { .. }) => {
                        at = self.servers.safe()?;
                        continue;
                    }
                    page => page?,
                };
                consume(page.rows);
                after = page.more_after;
                if after.is_none() {
                    break;
                }
                // Reading an embedded tablet never waits, so yield to other tasks.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Passes to `sink` the rows of a keyless table that were inserted or deleted between two read
    /// points. Returns `false` if the replica no longer has all row versions from that period, in
    /// which case `sink` may have missed changes.
    pub(super) async fn read_changes(
        &self,
        before: ReadPoint,
        after: ReadPoint,
        sink: &Mutex<impl RowSink>,
    ) -> Result<bool, VerifyError> {
        let Some(schemas) = self.replica_columns() else { return Ok(true) };
        let table = schemas.newest.table;
        let mut scan = self.servers.reader.scan(table, after, true);
        loop {
            let versions = match scan.next().await {
                Err(TabletError::TooOld { .. }) => return Ok(false),
                versions => versions?,
            };
            let Some(versions) = versions else { break };
            let mut sink = sink.lock();
            // A page contains all versions of its keys, newest first.
            for row in versions.chunk_by(|one, next| one.key == next.key) {
                // A delete has no values, so the row is identified by a version that has them.
                let Some((key, digest)) =
                    row.iter().find_map(|version| self.replica_digest(&schemas, version.clone()))
                else {
                    continue;
                };
                let newer = |version: &&VersionedRow| {
                    version.position > before.position || version.time > before.time
                };
                for version in row.iter().filter(newer) {
                    let change =
                        if version.row.is_some() { Change::Inserted } else { Change::Deleted };
                    sink.changed(key.clone(), digest, change);
                }
            }
        }
        // Rows deleted before the oldest retained time appear in no history, so check that *before*
        // is still readable.
        self.is_retained(table, before).await
    }

    /// Whether every tablet can still be read at this read point.
    async fn is_retained(&self, table: TableId, before: ReadPoint) -> Result<bool, VerifyError> {
        for tablet in 0..self.servers.reader.tablet_count() {
            // Only the error matters, so read a single, arbitrary key.
            let key = Some(Key::default());
            let request = ReadRequest {
                table,
                at: before,
                key,
                after: None,
                history: false,
                max_bytes: PAGE_BYTES,
            };
            match self.servers.reader.page(tablet, request).await {
                Err(TabletError::TooOld { .. }) => return Ok(false),
                Err(error) => return Err(error.into()),
                Ok(_) => {}
            }
        }
        Ok(true)
    }

    /// Returns the key and digest of a row version on the replica, or `None` for a delete.
    pub(super) fn replica_digest(
        &self,
        schemas: &ReplicaColumns,
        version: VersionedRow,
    ) -> Option<(Key, Digest)> {
        let row = version.row?;
        let columns = schemas.columns(row.schema_version)?;
        Some(self.digest(version.key, columns, &row.cells))
    }

    /// Returns the key under which a row is compared, and its digest. In a table without a key, all
    /// values together serve as the key.
    pub(super) fn digest(&self, key: Key, columns: &Columns, cells: &[Cell]) -> (Key, Digest) {
        let key = if self.is_keyless() {
            full_row_key(&columns.ordered(&self.columns, cells))
        } else {
            key
        };
        let digest = self.secret.digest(&key, columns, cells);
        (key, digest)
    }

    /// Returns a key as human-readable (column, value) pairs.
    pub(super) fn key_columns(&self, key: &Key) -> Vec<(String, String)> {
        let keyless = self.is_keyless();
        let key = &KeyOrder::new(self.key_layout(), &self.columns).apply(key.clone());
        let columns = self.columns.iter().filter(|column| keyless || column.key);
        let mut names = columns.map(|column| column.name.clone());
        let texts = key.columns().unwrap_or_else(|| vec![key.0.to_vec()]);
        let mut pairs = Vec::new();
        for bytes in texts {
            // `full_row_key` has put a marker before each value of a table without a key.
            let value = if keyless { bytes.get(1..).unwrap_or_default() } else { &bytes };
            let name = names.next().unwrap_or_default();
            pairs.push((name, String::from_utf8_lossy(value).into_owned()));
        }
        pairs
    }

    /// Returns the reason why rows cannot be settled.
    pub(super) async fn unsettled_reason(&self) -> Result<String, VerifyError> {
        let mut prepared = Vec::new();
        for source in &self.servers.sources {
            for branch in source.prepared().await?.into_iter().take(PREPARED_NAMED) {
                prepared.push(format!("{:?} on {}", branch.gid, source.name()));
            }
        }
        Ok(if prepared.is_empty() {
            "it changed during every comparison, or a transaction stayed open".to_owned()
        } else {
            format!("prepared transactions have not ended: {}", prepared.join(", "))
        })
    }
}

/// Formats a row's key on one line.
pub(super) fn key_text(key: &[(String, String)]) -> String {
    let key: Vec<String> = key.iter().map(|(name, value)| format!("{name} {value}")).collect();
    key.join(", ")
}

impl ReplicaColumns {
    /// Returns the columns of a schema version, or those of the newest if the version is unknown.
    pub(super) fn columns(&self, version: u32) -> Option<&Columns> {
        self.by_version.get(&version).or_else(|| self.by_version.get(&self.newest.version))
    }
}
