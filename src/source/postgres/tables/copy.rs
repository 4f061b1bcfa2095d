//! Copies of the publication's tables, from a snapshot that a slot's creation left.

use super::relation::{self, PublishedRelation, RelationColumn};
use super::rights;
use super::rules::{Renaming, TableRules};
use crate::limits::COPY_PAGE_BYTES;
use crate::postgres::copied::{cells, lines};
use crate::postgres::{Failure, Sql, Target, literal, quote};
use crate::problem::Kind;
use crate::record::{Key, OpId, Row, Seen, TableSchema};
use crate::source::postgres::decoding::charset::{Charset, ENCODING_REMEDY, is_unencodable};
use crate::source::postgres::decoding::long_values::is_too_long;
use crate::source::postgres::decoding::tuple::{ROW_VALUE_BYTES_MAX, Shape};
use crate::source::{Catalog, CopyReader, SnapshotTable, SourceError, SourceSnapshot};
use async_trait::async_trait;
use bytes::BytesMut;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use tokio_postgres::CopyOutStream;
use tokio_postgres::types::Type;

/// What a slot's creation left: a transaction that sees exactly what had committed at its position. Readers take the
/// same snapshot over, each in a session of its own.
pub struct PostgresSnapshot {
    target: Target,
    position: u64,
    seen: Seen,
    /// The snapshot's name, by which other sessions take it over while the holder's transaction lasts.
    name: String,
    rules: Arc<TableRules>,
    published: Vec<PublishedRelation>,
    tables: Vec<SnapshotTable>,
    _holder: Mutex<Sql>,
}

impl PostgresSnapshot {
    /// From a session in a transaction that sees the snapshot.
    ///
    /// # Errors
    /// What the server said.
    pub async fn new(
        target: Target,
        mut holder: Sql,
        publication: &str,
        rules: Arc<TableRules>,
        position: u64,
    ) -> Result<Self, SourceError> {
        let label = target.label();
        let at = |failure: Failure| failure.at(&label);
        let mut published = relation::published(&mut holder, publication).await.map_err(at)?;
        relation::keep(&mut published, &rules)
            .map_err(|clash| SourceError::Stop(label.problem(Kind::SourceError, clash)))?;
        holder.text("SET idle_in_transaction_session_timeout = 0").await.map_err(at)?;
        let name = holder.text("SELECT pg_catalog.pg_export_snapshot()").await.map_err(at)?.unwrap_or_default();
        let seen = seen_now(&mut holder).await.map_err(at)?;
        let tables =
            published.iter().map(|table| SnapshotTable { published: table.described(), estimate: table.estimate });
        let tables = tables.collect();
        Ok(Self { target, position, seen, name, rules, published, tables, _holder: Mutex::new(holder) })
    }
}

#[async_trait]
impl SourceSnapshot for PostgresSnapshot {
    fn position(&self) -> OpId {
        OpId::end_of_term(self.position)
    }

    fn seen(&self) -> &Seen {
        &self.seen
    }

    fn tables(&self) -> &[SnapshotTable] {
        &self.tables
    }

    async fn read(&self, table: &str, catalog: Arc<dyn Catalog>) -> Result<Box<dyn CopyReader>, SourceError> {
        let label = self.target.label();
        let found = self.published.iter().find(|published| published.name == table);
        let Some(published) = found else {
            return Err(SourceError::Retry(
                label.problem(Kind::SourceUnavailable, format!("table {table} has left the publication")),
            ));
        };
        let mut sql = self.target.session().await?;
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {}",
            literal(&self.name)
        );
        sql.text(&begin).await.map_err(|failure| failure.at(&label))?;
        if let Some(distributed) = &published.distributed {
            match distributed.misplaced_row(&mut sql).await {
                Ok(None) => {}
                Ok(Some(cause)) => return Err(SourceError::Stop(label.problem(Kind::SourceError, cause))),
                Err(failure) => return Err(unread(&self.target, published, failure).await),
            }
        }
        let catalog = Renaming { catalog, rules: Arc::clone(&self.rules) };
        Ok(Box::new(TableReader::begin(self.target.clone(), sql, published.clone(), &catalog).await?))
    }
}

/// Where a table was refused for want of rights: the statements that give them.
async fn lacks_rights(target: &Target, table: &PublishedRelation, failure: &Failure) -> Option<SourceError> {
    if failure.code != "42501" {
        return None;
    }
    // The session's transaction has failed.
    let mut sql = target.session().await.ok()?;
    let rights = rights::of(&mut sql, std::slice::from_ref(table)).await.ok()?.remove(&table.relation.id)?;
    let (causes, grants): (Vec<_>, Vec<_>) = rights.missing(target, table).into_iter().unzip();
    let problem = target.label().problem(Kind::SourcePrivilege, causes.join("; ")).with_sql(grants.join("\n"));
    (!causes.is_empty()).then(|| SourceError::Stop(problem.of_table(&table.name)))
}

/// Why a table cannot be read.
async fn unread(target: &Target, table: &PublishedRelation, failure: Failure) -> SourceError {
    let (label, name) = (target.label(), table.relation.quoted());
    // No such table, schema or column: the publication is looked at again, and says what there is by now.
    if matches!(&*failure.code, "42P01" | "3F000" | "42703") {
        let cause = "was altered, renamed or dropped before its copy began";
        return SourceError::Retry(
            label.problem(Kind::SourceUnavailable, format!("table {name} {cause}: {}", failure.message)),
        );
    }
    if let Some(error) = lacks_rights(target, table, &failure).await {
        return error;
    }
    match failure.at(&label) {
        SourceError::Stop(problem) => {
            let message = format!("table {name} cannot be copied: {}", problem.message);
            SourceError::Stop(problem.with_message(message).of_table(&table.name))
        }
        passing => passing,
    }
}

/// Whether a table has generated columns, and the `search_path` under which the functions in its indexes, constraints and
/// statistics are likely to find what they name: their own schemas, then the role's default. NULL without such functions.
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

/// What follows COPY for a table's rows at this server.
///
/// A query makes the planner inline the functions in the table's indexes, whose bodies may name things without a schema.
/// So a whole table is read without a query. A query is planned under a `search_path` that such functions work with, and
/// returns to the session's own before it writes a value.
async fn copied_rows(sql: &mut Sql, table: &PublishedRelation) -> Result<String, Failure> {
    let stored_in = table.stored_in();
    let oids: Vec<u32> = stored_in.iter().map(|(oid, _)| *oid).collect();
    let names: Vec<&str> = table.relation.columns.iter().map(|column| &*column.name).collect();
    let rows = sql.query(PLANNING, &[&oids, &names]).await?;
    let Some(row) = rows.first() else { return Ok(format!("({})", select(table))) };
    let (has_generated, own_path, planning_path): (bool, &str, Option<&str>) = (row.get(0), row.get(1), row.get(2));
    if let [(_, name)] = &stored_in[..]
        && !(table.partitioned || has_generated || names.is_empty() || table.filter.is_some())
    {
        return Ok(format!("{name} ({})", names.into_iter().map(quote).collect::<Vec<_>>().join(", ")));
    }
    let Some(planning_path) = planning_path else { return Ok(format!("({})", select(table))) };
    let set = |path: &str| format!("SELECT pg_catalog.set_config('search_path', {}, false)", literal(path));
    sql.text(&set(&format!("{}, {planning_path}", if own_path.is_empty() { "pg_catalog" } else { own_path }))).await?;
    Ok(format!("(SELECT * FROM ({}) AS t WHERE ({}) IS NOT NULL)", select(table), set(own_path)))
}

/// The query for a table's rows at this server.
fn select(table: &PublishedRelation) -> String {
    let columns = table.relation.columns.iter().map(|column| quote(&column.name)).collect::<Vec<_>>().join(", ");
    // ONLY: a table that inherits is published by itself.
    let only = if table.partitioned { "" } else { "ONLY " };
    let filter = table.filter.as_ref().map(|filter| format!(" WHERE {filter}")).unwrap_or_default();
    let select = |(_, name): &(u32, String)| format!("SELECT {columns} FROM {only}{name}{filter}");
    let selects: Vec<String> = table.stored_in().iter().map(select).collect();
    if selects.is_empty() { "SELECT WHERE false".to_owned() } else { selects.join(" UNION ALL ") }
}

/// The transactions that a session sees.
///
/// # Errors
/// What the server said.
pub async fn seen_now(sql: &mut Sql) -> Result<Seen, Failure> {
    let numbers = sql.text("SELECT pg_catalog.pg_current_snapshot()").await?.unwrap_or_default();
    let nothing = || Failure::lost(format!("the server describes its snapshot as {numbers:?}, which says nothing"));
    seen(&numbers).ok_or_else(nothing)
}

/// What a snapshot sees, from the server's words: `first running:next:running,running,…`, in numbers that do not go round.
fn seen(numbers: &str) -> Option<Seen> {
    // The stream says the lower half of each.
    let number = |text: &str| text.parse::<u64>().ok().map(|number| number as u32);
    let mut parts = numbers.split(':');
    let (ended_below, begun_below) = (number(parts.next()?)?, number(parts.next()?)?);
    let running = parts.next()?.split(',').filter(|number| !number.is_empty());
    let mut running: Vec<u32> = running.map(number).collect::<Option<_>>()?;
    running.sort_unstable();
    Some(Seen { ended_below, begun_below, running })
}

/// A table that is being read, in one statement.
pub struct TableReader {
    target: Target,
    sql: Sql,
    table: PublishedRelation,
    shape: Shape,
    /// `None` once the last row came.
    rows: Option<Pin<Box<CopyOutStream>>>,
    /// The beginning of a line whose end has not come.
    partial: BytesMut,
    count: u64,
    /// How many rows the last page had: about as many as the next.
    page_rows: usize,
    /// Texts come as they are stored.
    charset: Option<Charset>,
}

impl TableReader {
    /// Begins the statement: what it reads is what the session's transaction sees now.
    ///
    /// # Errors
    /// What the server or the catalog said.
    pub async fn begin(
        target: Target,
        mut sql: Sql,
        table: PublishedRelation,
        catalog: &dyn Catalog,
    ) -> Result<Self, SourceError> {
        let label = target.label();
        if let Some(cause) = table.distributed.as_ref().and_then(|table| table.missing_shard()) {
            return Err(SourceError::Stop(label.problem(Kind::SourceError, cause)));
        }
        // A policy would leave rows out without a word; so the server refuses.
        sql.text("SET row_security = off").await.map_err(|failure| failure.at(&label))?;
        let shape = table.relation.clone().shape(&mut sql, &label, catalog, None).await?;
        let charset = Charset::of(&target, &mut sql).await?;
        let raw = if charset.is_some() { " (ENCODING 'SQL_ASCII')" } else { "" };
        let source = copied_rows(&mut sql, &table).await.map_err(|failure| failure.at(&label))?;
        let rows = match sql.copy_out(&format!("COPY {source} TO STDOUT{raw}")).await {
            Ok(rows) => rows,
            Err(failure) => return Err(unread(&target, &table, failure).await),
        };
        Ok(Self {
            target,
            sql,
            table,
            shape,
            rows: Some(rows),
            partial: BytesMut::new(),
            count: 0,
            page_rows: 0,
            charset,
        })
    }

    /// Which row the server could not write as text, as far as lengths tell.
    async fn names_long_value(&mut self, failure: &Failure) -> SourceError {
        let (label, relation) = (self.target.label(), &self.table.relation);
        let key: Vec<String> = relation.columns.iter().filter(|c| c.key).map(|c| quote(&c.name)).collect();
        let bytes = |column: &&RelationColumn| column.type_id == Type::BYTEA.oid();
        let mut found = String::new();
        if let Ok(mut sql) = self.target.session().await {
            for column in relation.columns.iter().filter(bytes) {
                let name = quote(&column.name);
                let long = format!(
                    "SELECT pg_catalog.concat_ws(', ', {}) FROM {} WHERE pg_catalog.octet_length({name}) > {ROW_VALUE_BYTES_MAX} LIMIT 1",
                    if key.is_empty() { "ctid".to_owned() } else { key.join(", ") },
                    relation.quoted()
                );
                if let Ok(Some(row)) = sql.text(&long).await {
                    found = format!(": column {name} of the row ({row})");
                }
            }
        }
        SourceError::Stop(label.problem(Kind::SourceError, format!("table {} holds a value that PostgreSQL cannot write as text, because that takes more than a gibibyte{found}; \
             delete the row, or make the value shorter ({})",
            relation.quoted(),
            failure.message)))
    }

    /// What becomes of a text that the server cannot say in UTF-8: the next attempt reads texts as they are stored.
    fn reads_raw(&self, failure: &Failure) -> SourceError {
        let (label, table) = (self.target.label(), self.table.relation.quoted());
        if self.target.read_raw() {
            return SourceError::Retry(label.problem(
                Kind::SourceUnavailable,
                format!("table {table} is read as it is stored: {}", failure.message),
            ));
        }
        SourceError::Stop(label.problem(
            Kind::SourceError,
            format!("table {table} cannot be copied: {}; {ENCODING_REMEDY}", failure.message),
        ))
    }

    /// Whether what was read is what the snapshot saw. Nobody holds a lock on a table before it is its turn. One that was
    /// written anew meanwhile (`ALTER TABLE … TYPE`, TRUNCATE) has no rows for an earlier snapshot, without an error; and
    /// another may have its name.
    async fn check_whole(&mut self) -> Result<(), SourceError> {
        // The query sees the catalog as of the snapshot; the functions see it as it is.
        let question = "SELECT pg_catalog.to_regclass($2)::oid IS DISTINCT FROM $1 OR $3 AND EXISTS (
                SELECT FROM pg_catalog.pg_class c
                WHERE c.relkind = 'r' AND c.relfilenode <> pg_catalog.pg_relation_filenode(c.oid)
                    AND (c.oid = $1 OR c.oid IN (SELECT relid FROM pg_catalog.pg_partition_tree($1::oid::regclass))))";
        let label = self.target.label();
        // VACUUM FULL keeps the rows for every snapshot: who has seen one has seen all, unless another partition or shard had it.
        let may_be_empty = self.table.partitioned || self.table.distributed.is_some() || self.count == 0;
        for (id, name) in self.table.stored_in() {
            let answer = self.sql.query(question, &[&id, &name, &may_be_empty]).await;
            if answer.map_err(|failure| failure.at(&label))?.first().is_some_and(|row| row.get(0)) {
                let cause = "was rewritten or replaced before its copy began";
                return Err(SourceError::Retry(
                    label.problem(Kind::SourceUnavailable, format!("table {name} {cause}: a new snapshot is taken")),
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
        &self.shape.schema
    }

    async fn next(&mut self) -> Result<Option<(Vec<(Key, Row)>, usize)>, SourceError> {
        let label = self.target.label();
        let (mut page, mut bytes) = (Vec::with_capacity(self.page_rows), 0);
        while let Some(rows) = self.rows.as_mut().filter(|_| bytes < COPY_PAGE_BYTES || page.is_empty()) {
            let piece = match self.sql.next_copied(rows).await {
                Err(failure) if is_too_long(&failure) => return Err(self.names_long_value(&failure).await),
                Err(failure) if is_unencodable(&failure) => return Err(self.reads_raw(&failure)),
                piece => piece.map_err(|failure| failure.at(&label))?,
            };
            let Some(piece) = piece else {
                self.rows = None;
                self.check_whole().await?;
                break;
            };
            bytes += piece.len();
            for line in lines(&mut self.partial, piece) {
                let line = match &self.charset {
                    Some(charset) => charset.text(line),
                    None => line,
                };
                let number = self.count;
                // A table without columns has empty lines, as one empty text has.
                let none = self.shape.schema.columns.is_empty();
                let row = if none { Ok(Vec::new()) } else { cells(&line, self.shape.schema.columns.len()) };
                let copied = |cells| {
                    self.shape
                        .copied(cells, self.target.name(), number)
                        .map_err(|unreadable| unreadable.cause.to_string())
                };
                let row = row.and_then(copied);
                let damage = |e| {
                    SourceError::Stop(
                        label.problem(Kind::SourceError, format!("copying {}: {e}", self.shape.schema.name)),
                    )
                };
                page.push(row.map_err(damage)?);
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
    fn snapshots_say_what_they_see() {
        let some = Seen { ended_below: 753, begun_below: 760, running: vec![753, 755] };
        assert_eq!(seen("753:760:753,755"), Some(some));
        let round = Seen { ended_below: u32::MAX, begun_below: 1, running: vec![0, u32::MAX] };
        assert_eq!(seen("8589934591:8589934593:8589934591,8589934592"), Some(round));
        assert_eq!(seen("9:9:"), Some(Seen { ended_below: 9, begun_below: 9, running: vec![] }));
        assert_eq!((seen(""), seen("9:9"), seen("9:x:")), (None, None, None));
    }
}
