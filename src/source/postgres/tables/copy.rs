//! Copies the publication's tables from a snapshot that creating a slot exported.

use super::guard::ReadGuard;
use super::relation::{self, PublishedRelation, RelationColumn};
use super::rules::{RenamingCatalog, TableRules};
use super::{privileges, raw_copy};
use crate::postgres::decoding::charset::{Charset, ENCODING_REMEDY, is_unencodable};
use crate::postgres::decoding::long_values::is_too_long;
use crate::postgres::decoding::tuple::{ROW_VALUE_BYTES_MAX, TableLayout};
use crate::postgres::error::{SourceFailure, fatal, transient};
use crate::postgres::server::session::SourceSessions;
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use tokio_postgres::CopyOutStream;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use untorn_api::direct_copy::RawCopy;
use untorn_api::limits::COPY_PAGE_BYTES;
use untorn_api::source::{Catalog, CopyReader, SnapshotTable, SourceError, SourceSnapshot};
use untorn_core::problem::Kind;
use untorn_core::record::{Key, OpId, Row, TableSchema, XidSnapshot};
use untorn_pg_client::copy_text::{cells, lines};
use untorn_pg_client::{Failure, Sql, Target, literal, quote};

/// The snapshot from creating a slot: a transaction that sees exactly what had committed at the
/// slot's position. Each reader imports it into its own session.
pub struct PostgresSnapshot {
    pub(super) target: Target,
    position: u64,
    visible_xids: XidSnapshot,
    /// The name by which other sessions import the snapshot while the exporting transaction is
    /// open.
    name: String,
    rules: Arc<TableRules>,
    published: Vec<PublishedRelation>,
    tables: Vec<SnapshotTable>,
    sizes: HashMap<String, u64>,
    pub(super) guard: Arc<ReadGuard>,
    _exporter: Mutex<Sql>,
}

impl PostgresSnapshot {
    /// Creates the snapshot from a session whose transaction has imported it.
    pub async fn new(
        target: Target,
        mut exporter: Sql,
        guard: Arc<ReadGuard>,
        publication: &str,
        rules: Arc<TableRules>,
        position: u64,
    ) -> Result<Self, SourceError> {
        let label = target.label();
        let to_error = |failure: Failure| failure.to_source_error(&label);
        // Otherwise the transaction would keep its locks on the catalog for as long as the copies take.
        exporter.text("SAVEPOINT described").await.map_err(to_error)?;
        let mut published =
            relation::published(&mut exporter, publication).await.map_err(to_error)?;
        relation::retain_replicated(&mut published, &rules)
            .map_err(|clash| fatal(&label, clash))?;
        let sizes = raw_copy::sizes(&mut exporter, &published).await.map_err(to_error)?;
        exporter.text("ROLLBACK TO described; RELEASE described").await.map_err(to_error)?;
        let name = exporter
            .text("SELECT pg_catalog.pg_export_snapshot()")
            .await
            .map_err(to_error)?
            .unwrap_or_default();
        let visible_xids = current_snapshot(&mut exporter).await.map_err(to_error)?;
        let tables = published.iter().map(|table| SnapshotTable {
            published: table.to_published_table(),
            estimate: table.estimate,
        });
        let tables = tables.collect();
        Ok(Self {
            sizes,
            guard,
            target,
            position,
            visible_xids,
            name,
            rules,
            published,
            tables,
            _exporter: Mutex::new(exporter),
        })
    }

    /// Makes every table read as empty.
    pub fn omit_rows(&mut self) {
        self.published.iter_mut().for_each(|table| table.filter = Some("false".into()));
    }
}

#[async_trait]
impl SourceSnapshot for PostgresSnapshot {
    fn position(&self) -> OpId {
        OpId::end_of_term(self.position)
    }

    fn visible_xids(&self) -> &XidSnapshot {
        &self.visible_xids
    }

    fn tables(&self) -> &[SnapshotTable] {
        &self.tables
    }

    async fn read(
        &self,
        table: &str,
        catalog: Arc<dyn Catalog>,
    ) -> Result<Box<dyn CopyReader>, SourceError> {
        let (table, catalog) =
            (self.find(table)?, RenamingCatalog { catalog, rules: Arc::clone(&self.rules) });
        let sql = self.session(table).await?;
        let guard = Some(Arc::clone(&self.guard));
        Ok(Box::new(
            TableReader::begin(self.target.clone(), sql, guard, table.clone(), &catalog).await?,
        ))
    }

    fn bytes(&self, table: &str) -> u64 {
        self.sizes.get(table).copied().unwrap_or_default()
    }

    async fn read_raw(
        &self,
        table: &str,
        catalog: Arc<dyn Catalog>,
        ranges: u64,
    ) -> Result<Option<RawCopy>, SourceError> {
        let catalog = RenamingCatalog { catalog, rules: Arc::clone(&self.rules) };
        self.read_ranges(self.find(table)?, &catalog, ranges).await
    }
}

impl PostgresSnapshot {
    fn find(&self, table: &str) -> Result<&PublishedRelation, SourceError> {
        let found = self.published.iter().find(|published| published.name == table);
        found.ok_or_else(|| {
            transient(
                &self.target.label(),
                format!("table {table} is no longer in the publication"),
            )
        })
    }

    /// Opens a session that sees the snapshot, to read this table.
    pub(super) async fn session(&self, published: &PublishedRelation) -> Result<Sql, SourceError> {
        let (label, mut sql) = (self.target.label(), self.target.session().await?);
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {}; {}",
            literal(&self.name),
            self.guard.name.set_sql()
        );
        // The exporting session may have given way, and then the next attempt takes a new snapshot.
        sql.text(&begin).await.map_err(|failure| transient(&label, failure.message))?;
        if let Some(distributed) = &published.distributed {
            match distributed.misplaced_row(&mut sql).await {
                Ok(None) => {}
                Ok(Some(cause)) => {
                    return Err(fatal(&label, cause));
                }
                Err(failure) => return Err(read_error(&self.target, published, failure).await),
            }
        }
        Ok(sql)
    }
}

/// If the failure is due to missing privileges, returns an error with the statements that grant
/// them.
async fn privilege_error(
    target: &Target,
    table: &PublishedRelation,
    failure: &Failure,
) -> Option<SourceError> {
    if failure.code != SqlState::INSUFFICIENT_PRIVILEGE.code() {
        return None;
    }
    // Use a new session, because the original one's transaction has failed.
    let mut sql = target.session().await.ok()?;
    let privileges = privileges::load(&mut sql, std::slice::from_ref(table))
        .await
        .ok()?
        .remove(&table.relation.id)?;
    let (causes, grants): (Vec<_>, Vec<_>) = privileges.missing(target, table).into_iter().unzip();
    let problem = target
        .label()
        .problem(Kind::SourcePrivilege, causes.join("; "))
        .with_sql(grants.join("\n"));
    (!causes.is_empty()).then(|| SourceError::Stop(problem.with_table(&table.name)))
}

/// Converts a failure to read a table.
pub(super) async fn read_error(
    target: &Target,
    table: &PublishedRelation,
    failure: Failure,
) -> SourceError {
    let (label, name) = (target.label(), table.relation.quoted());
    // Undefined table, schema or column: the retry reads the publication again and finds its
    // current tables.
    if matches!(
        SqlState::from_code(&failure.code),
        SqlState::UNDEFINED_TABLE | SqlState::UNDEFINED_SCHEMA | SqlState::UNDEFINED_COLUMN
    ) {
        let cause = "was altered, renamed or dropped before its copy began";
        return transient(&label, format!("table {name} {cause}: {}", failure.message));
    }
    if let Some(error) = privilege_error(target, table, &failure).await {
        return error;
    }
    match failure.to_source_error(&label) {
        SourceError::Stop(problem) => {
            let message = format!("table {name} cannot be copied: {}", problem.message);
            SourceError::Stop(problem.with_message(message).with_table(&table.name))
        }
        retry => retry,
    }
}

/// Returns whether a table has generated columns, and a `search_path` under which the functions in
/// its indexes, constraints and statistics are likely to resolve their names: their own schemas,
/// then the role's default. The path is NULL without such functions.
const PLANNING: &str = "
    WITH RECURSIVE tree(part) AS (
        SELECT pg_catalog.unnest($1::oid[])
        UNION SELECT i.inhrelid FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = part)
    SELECT EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = ANY ($1) AND attgenerated <> '' AND attname = ANY ($2)),
           pg_catalog.current_setting('search_path'),
           (SELECT pg_catalog.string_agg(DISTINCT f.pronamespace::regnamespace::text, ', ') || ', '
                   || (SELECT coalesce(nullif(reset_val, ''), 'public') FROM pg_catalog.pg_settings WHERE name = 'search_path')
            FROM tree JOIN pg_catalog.pg_depend o ON o.refclassid = 'pg_catalog.pg_class'::regclass AND o.refobjid = part
            JOIN pg_catalog.pg_depend u ON (u.classid, u.objid) = (o.classid, o.objid) AND u.refclassid = 'pg_catalog.pg_proc'::regclass
            JOIN pg_catalog.pg_proc f ON f.oid = u.refobjid AND f.provolatile = 'i')";

/// Returns the source clause of the COPY for a table's rows on this server.
///
/// A query makes the planner inline the functions in the table's indexes, whose bodies may use
/// unqualified names. So a complete table is read without a query. If a query is needed, it is
/// planned under a `search_path` that suits such functions, and restores the session's own before
/// it outputs any value.
async fn copy_source(sql: &mut Sql, table: &PublishedRelation) -> Result<String, Failure> {
    let stored_in = table.stored_in();
    let oids: Vec<u32> = stored_in.iter().map(|(oid, _)| *oid).collect();
    let names: Vec<&str> = table.relation.columns.iter().map(|column| &*column.name).collect();
    let rows = sql.query(PLANNING, &[&oids, &names]).await?;
    let Some(row) = rows.first() else { return Ok(format!("({})", select(table))) };
    let (has_generated, own_path, planning_path): (bool, &str, Option<&str>) =
        (row.get(0), row.get(1), row.get(2));
    if let [(_, name)] = &stored_in[..]
        && !(table.partitioned || has_generated || names.is_empty() || table.filter.is_some())
    {
        return Ok(format!(
            "{name} ({})",
            names.into_iter().map(quote).collect::<Vec<_>>().join(", ")
        ));
    }
    let Some(planning_path) = planning_path else { return Ok(format!("({})", select(table))) };
    let set = |path: &str| {
        format!("SELECT pg_catalog.set_config('search_path', {}, false)", literal(path))
    };
    sql.text(&set(&format!(
        "{}, {planning_path}",
        if own_path.is_empty() { "pg_catalog" } else { own_path }
    )))
    .await?;
    Ok(format!("(SELECT * FROM ({}) AS t WHERE ({}) IS NOT NULL)", select(table), set(own_path)))
}

/// Returns the query for a table's rows on this server.
fn select(table: &PublishedRelation) -> String {
    let columns = table
        .relation
        .columns
        .iter()
        .map(|column| quote(&column.name))
        .collect::<Vec<_>>()
        .join(", ");
    // ONLY, because an inheriting table is published separately.
    let only = if table.partitioned { "" } else { "ONLY " };
    let filter = table.filter.as_ref().map(|filter| format!(" WHERE {filter}")).unwrap_or_default();
    let select = |(_, name): &(u32, String)| format!("SELECT {columns} FROM {only}{name}{filter}");
    let selects: Vec<String> = table.stored_in().iter().map(select).collect();
    if selects.is_empty() { "SELECT WHERE false".to_owned() } else { selects.join(" UNION ALL ") }
}

/// Returns the transactions that are visible to a session.
pub async fn current_snapshot(sql: &mut Sql) -> Result<XidSnapshot, Failure> {
    let snapshot = sql.text("SELECT pg_catalog.pg_current_snapshot()").await?.unwrap_or_default();
    let invalid =
        || Failure::connection(format!("the server returned an invalid snapshot: {snapshot:?}"));
    XidSnapshot::parse(&snapshot).ok_or_else(invalid)
}

/// A table that is being read, in one statement.
pub struct TableReader {
    target: Target,
    sql: Sql,
    /// `None` if no rows are read.
    guard: Option<Arc<ReadGuard>>,
    table: PublishedRelation,
    pub(super) layout: TableLayout,
    /// `None` after the last row.
    rows: Option<Pin<Box<CopyOutStream>>>,
    /// The start of an incomplete line.
    partial: BytesMut,
    pub(super) count: u64,
    /// The row count of the last page, as an estimate for the next.
    page_rows: usize,
    /// Set if text arrives in the database's encoding.
    pub(super) charset: Option<Charset>,
}

impl TableReader {
    /// Starts the statement, which reads what the session's transaction currently sees.
    pub async fn begin(
        target: Target,
        sql: Sql,
        guard: Option<Arc<ReadGuard>>,
        table: PublishedRelation,
        catalog: &dyn Catalog,
    ) -> Result<Self, SourceError> {
        let mut reader = Self::new(target, sql, guard, table, catalog).await?;
        reader.start(if reader.charset.is_some() { " (ENCODING 'SQL_ASCII')" } else { "" }).await?;
        Ok(reader)
    }

    pub(super) async fn new(
        target: Target,
        mut sql: Sql,
        guard: Option<Arc<ReadGuard>>,
        table: PublishedRelation,
        catalog: &dyn Catalog,
    ) -> Result<Self, SourceError> {
        let label = target.label();
        if let Some(cause) = table.distributed.as_ref().and_then(|table| table.missing_shard()) {
            return Err(fatal(&label, cause));
        }
        // A policy would silently omit rows. With this setting, the server raises an error instead.
        sql.text("SET row_security = off")
            .await
            .map_err(|failure| failure.to_source_error(&label))?;
        let layout = table.relation.clone().layout(&mut sql, &label, catalog, None).await?;
        let charset = Charset::load(&target, &mut sql).await?;
        Ok(Self {
            target,
            sql,
            guard,
            table,
            layout,
            rows: None,
            partial: BytesMut::new(),
            count: 0,
            page_rows: 0,
            charset,
        })
    }

    pub(super) async fn start(&mut self, options: &str) -> Result<(), SourceError> {
        let source = copy_source(&mut self.sql, &self.table).await;
        let source = source.map_err(|failure| failure.to_source_error(&self.target.label()))?;
        match self.sql.copy_out(&format!("COPY {source} TO STDOUT{options}")).await {
            Ok(rows) => self.rows = Some(rows),
            Err(failure) => return Err(read_error(&self.target, &self.table, failure).await),
        }
        Ok(())
    }

    pub(super) async fn next_message(&mut self) -> Result<Option<Bytes>, SourceError> {
        let Some(rows) = &mut self.rows else { return Ok(None) };
        // The rare paths are boxed, because this future is created for every row.
        match self.sql.next_copy_data(rows).await {
            Ok(Some(data)) => Ok(Some(data)),
            Ok(None) => {
                self.rows = None;
                Box::pin(self.check_complete()).await?;
                self.guard.iter().for_each(|guard| guard.note_finished(&self.table.name));
                Ok(None)
            }
            Err(failure) if is_too_long(&failure) => {
                Err(Box::pin(self.long_value_error(&failure)).await)
            }
            Err(failure) if is_unencodable(&failure) => Err(self.on_unencodable(&failure)),
            Err(failure) => {
                Box::pin(self.check_guard()).await?;
                Err(failure.to_source_error(&self.target.label()))
            }
        }
    }

    /// Fails if the session has given way to a user. Its socket may still have megabytes of rows.
    pub(super) async fn check_guard(&mut self) -> Result<(), SourceError> {
        match &self.guard {
            Some(guard) if self.rows.is_some() => {
                guard.check(&mut self.sql, &self.table.name).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the error for a value that is too long for the text format. It names the row, if
    /// value lengths reveal it.
    async fn long_value_error(&mut self, failure: &Failure) -> SourceError {
        let (label, relation) = (self.target.label(), &self.table.relation);
        let key: Vec<String> =
            relation.columns.iter().filter(|c| c.key).map(|c| quote(&c.name)).collect();
        let bytes = |column: &&RelationColumn| column.type_id == Type::BYTEA.oid();
        let mut found = String::new();
        if let Ok(mut sql) = self.target.session().await {
            for column in relation.columns.iter().filter(bytes) {
                let name = quote(&column.name);
                let long = format!(
                    "SELECT pg_catalog.concat_ws(', ', {}) FROM {} WHERE \
                     pg_catalog.octet_length({name}) > {ROW_VALUE_BYTES_MAX} LIMIT 1",
                    if key.is_empty() { "ctid".to_owned() } else { key.join(", ") },
                    relation.quoted()
                );
                if let Ok(Some(row)) = sql.text(&long).await {
                    found = format!(": column {name} of the row ({row})");
                }
            }
        }
        fatal(
            &label,
            format!(
                "table {} contains a value that PostgreSQL cannot output as text, because it \
                 would exceed 1 GiB{found}; delete the row, or shorten the value ({})",
                relation.quoted(),
                failure.message
            ),
        )
    }

    /// Handles text that the server cannot convert to UTF-8: the next attempt reads text
    /// unconverted.
    fn on_unencodable(&self, failure: &Failure) -> SourceError {
        let (label, table) = (self.target.label(), self.table.relation.quoted());
        if self.target.enable_raw_text() {
            return transient(
                &label,
                format!("retrying table {table} in the database's encoding: {}", failure.message),
            );
        }
        fatal(
            &label,
            format!("table {table} cannot be copied: {}; {ENCODING_REMEDY}", failure.message),
        )
    }

    /// Checks that the rows read are those of the snapshot. A table is not locked until its copy
    /// starts. If it was rewritten before then (`ALTER TABLE … TYPE`, TRUNCATE), it silently
    /// appears empty to an earlier snapshot. Another table may also have taken its name.
    async fn check_complete(&mut self) -> Result<(), SourceError> {
        // The query sees the catalog as of the snapshot; the functions see it as it is.
        let query = "SELECT pg_catalog.to_regclass($2)::oid IS DISTINCT FROM $1 OR $3 AND EXISTS (
                SELECT FROM pg_catalog.pg_class c
                WHERE c.relkind = 'r' AND c.relfilenode <> pg_catalog.pg_relation_filenode(c.oid)
                    AND (c.oid = $1 OR c.oid IN (SELECT relid FROM pg_catalog.pg_partition_tree($1::oid::regclass))))";
        let label = self.target.label();
        // VACUUM FULL preserves the rows for every snapshot. So if any row was read, all were,
        // unless it came from another partition or shard.
        let may_be_empty =
            self.table.partitioned || self.table.distributed.is_some() || self.count == 0;
        for (id, name) in self.table.stored_in() {
            let result = self.sql.query(query, &[&id, &name, &may_be_empty]).await;
            if result
                .map_err(|failure| failure.to_source_error(&label))?
                .first()
                .is_some_and(|row| row.get(0))
            {
                let cause = "was rewritten or replaced before its copy began";
                return Err(transient(
                    &label,
                    format!("table {name} {cause}; retrying with a new snapshot"),
                ));
            }
        }
        Ok(())
    }
}

#[async_trait]
impl CopyReader for TableReader {
    fn estimate(&self) -> Option<u64> {
        self.table.estimate
    }

    fn schema(&self) -> &TableSchema {
        &self.layout.schema
    }

    async fn next(&mut self) -> Result<Option<(Vec<(Key, Row)>, usize)>, SourceError> {
        self.check_guard().await?;
        let label = self.target.label();
        let (mut page, mut bytes) = (Vec::with_capacity(self.page_rows), 0);
        while (bytes < COPY_PAGE_BYTES || page.is_empty())
            && let Some(fragment) = self.next_message().await?
        {
            bytes += fragment.len();
            for line in lines(&mut self.partial, fragment) {
                let line = match &self.charset {
                    Some(charset) => charset.convert_text(line),
                    None => line,
                };
                let number = self.count;
                // A table without columns yields empty lines, just like a single empty string.
                let has_no_columns = self.layout.schema.columns.is_empty();
                let row = if has_no_columns {
                    Ok(Vec::new())
                } else {
                    cells(&line, self.layout.schema.columns.len())
                };
                let copied = |cells| {
                    self.layout
                        .copied_row(cells, self.target.name(), number)
                        .map_err(|unreadable| unreadable.cause.to_string())
                };
                let row = row.and_then(copied);
                let to_error =
                    |e| fatal(&label, format!("could not copy {}: {e}", self.layout.schema.name));
                page.push(row.map_err(to_error)?);
                self.count += 1;
            }
        }
        self.page_rows = page.len();
        Ok((!page.is_empty()).then_some((page, bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_parsed() {
        let some = XidSnapshot { xmin: 753, xmax: 760, running: vec![753, 755] };
        assert_eq!(XidSnapshot::parse("753:760:753,755"), Some(some));
        let round = XidSnapshot { xmin: u32::MAX, xmax: 1, running: vec![0, u32::MAX] };
        assert_eq!(XidSnapshot::parse("8589934591:8589934593:8589934591,8589934592"), Some(round));
        assert_eq!(
            XidSnapshot::parse("9:9:"),
            Some(XidSnapshot { xmin: 9, xmax: 9, running: vec![] })
        );
        assert_eq!(
            (XidSnapshot::parse(""), XidSnapshot::parse("9:9"), XidSnapshot::parse("9:x:")),
            (None, None, None)
        );
    }
}
