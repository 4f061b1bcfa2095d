//! The statements that read a copy table, in the transaction that makes it visible.
//!
//! A copy table has the columns `c0`, `c1` and so on, with the rows of the source's snapshot. The
//! stream may have changed some since. If it has updated key 2 and deleted key 3 of the keys 1 to
//! 3, for example, 2 and 3 go to `untorn.changed_keys`. Only row 1 is then inserted from here, and
//! the new row 2 comes from the staging store.

use super::{SPARE_ROWS, keyless, table_name};
use crate::error::ReplicaError;
use crate::rows::narrow_columns::SilentLimit;
use crate::sessions::session::ReplicaSession;
use crate::statements::sql::key_of;
use crate::tables::info::TableInfo;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio_postgres::types::ToSql;
use untorn_api::limits::PAGE_BYTES;
use untorn_api::tablet::VersionedRow;
use untorn_core::record::{Cell, Key, LogPosition, Row};
use untorn_pg_client::{Failure, Sql, literal};
use untorn_schema::repairs::changes_value_sql;
use untorn_store::staging::{CopyId, Staging, placeholder};

/// Creates or empties the list of keys whose copied rows are outdated. `locate` fills in `at`, the
/// row's location in the copy table, or `spare_at`. All copies of a transaction share this table, to
/// save locks.
const CHANGED_KEYS: &str = "
    CREATE UNLOGGED TABLE IF NOT EXISTS untorn.changed_keys (key bytea, at tid, spare_at tid);
    DROP INDEX IF EXISTS untorn.changed_keys_key;
    TRUNCATE untorn.changed_keys";

/// Creates or empties the numbered list of rows that untorn reads back from a copy table. It takes
/// the place of a cursor.
const LISTED_ROWS: &str = "
    CREATE UNLOGGED TABLE IF NOT EXISTS untorn.listed_rows
        (number int8 PRIMARY KEY, at text, size int8);
    TRUNCATE untorn.listed_rows";

/// The rows that are about to be inserted. It exists only within the transaction.
const SELECTED_ROWS: &str = "untorn.selected_rows";

/// Common types whose values have the same text under all settings.
const UNFORMATTED_TYPES: [&str; 10] =
    ["bool", "bpchar", "int2", "int4", "int8", "jsonb", "numeric", "text", "uuid", "varchar"];

/// The types of the columns of the copy table $1, which may be the view of a replacement.
const TYPES: &str = "
    SELECT 'pg_catalog.' || pg_catalog.quote_ident(typname) AS type_name
    FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type t ON t.oid = atttypid
    WHERE attrelid = $1::text::regclass AND attnum > 0 AND attname <> 'ctid'
    ORDER BY attnum";

/// The maximum number of rows that one statement looks up.
pub(super) const LOOKUP_ROWS: usize = 4096;

const ADD_CHANGED_KEYS: &str =
    "INSERT INTO untorn.changed_keys SELECT pg_catalog.unnest($1::bytea[])";

/// Which of a copy's unchanged rows are read.
#[derive(Clone, Copy)]
pub(crate) enum Rows {
    All,
    /// Only the rows whose keys already exist in the destination table.
    Existing,
}

/// A direct copy's table on one server.
pub(crate) struct CopyTable {
    pub(crate) id: CopyId,
    pub(crate) info: Arc<TableInfo>,
    /// The relation or subquery from which the rows are read.
    name: String,
    /// The table of the spare rows, if there are any.
    spare: Option<String>,
    /// The SQL types of the columns `c0`, `c1` and so on.
    types: Vec<String>,
    /// Whether `untorn.changed_keys` has been filled for this copy. If not, that table may be
    /// missing, or belong to another copy.
    pub(crate) has_changed_keys: bool,
    are_keys_located: bool,
    /// The progress of reading the rows back, once they are listed.
    reading: Option<Reading>,
}

/// Where a row is in its copy table.
pub(super) struct Location {
    pub(super) ctid: String,
    pub(super) is_spare: bool,
    /// The size of the row's values in bytes.
    pub(super) size: usize,
}

/// A position in `untorn.listed_rows`.
#[derive(Default)]
struct Reading {
    /// The fetched locations whose rows have not been returned yet.
    unread: VecDeque<Location>,
    /// How many locations have been fetched.
    fetched: usize,
}

/// Runs a statement that reads whole tables, with sequential scans and hash joins.
///
/// untorn's sessions normally disable sequential scans. The working tables also have no statistics,
/// so the planner could otherwise choose a nested loop.
pub(crate) async fn scan(sql: &mut Sql, statement: &str) -> Result<(), Failure> {
    let prefer_scans = "SET LOCAL enable_seqscan = on; SET LOCAL enable_nestloop = off; \
        SET LOCAL enable_mergejoin = off";
    let restore = "SET LOCAL enable_seqscan = off; SET LOCAL enable_nestloop = DEFAULT; \
        SET LOCAL enable_mergejoin = DEFAULT";
    sql.text(&format!("{prefer_scans}; {statement}; {restore}")).await?;
    Ok(())
}

/// Runs statements that scan a working table, and find each of its rows in a replicated table by the
/// key's index. Their cost then does not depend on the other sources' rows.
pub(crate) async fn probe(sql: &mut Sql, statements: &str) -> Result<(), Failure> {
    let prefer_lookups = "SET LOCAL enable_seqscan = off; SET LOCAL enable_nestloop = on; \
        SET LOCAL enable_hashjoin = off";
    scan(sql, &format!("{prefer_lookups}; {statements}; SET LOCAL enable_hashjoin = DEFAULT")).await
}

/// Returns how many leading rows of these sizes make a page. The last row may exceed the limit, so
/// that even a huge row gets a page.
pub(super) fn page_len(sizes: impl Iterator<Item = usize>) -> usize {
    let mut count = 0;
    let mut total = 0;
    for size in sizes {
        if total >= PAGE_BYTES {
            break;
        }
        total += size;
        count += 1;
    }
    count
}

fn location(row: &tokio_postgres::Row) -> Location {
    let size: i64 = row.get("size");
    let is_spare = row.try_get("is_spare").unwrap_or(false);
    Location { ctid: row.get("at"), is_spare, size: usize::try_from(size).unwrap_or_default() }
}

impl CopyTable {
    /// Opens a copy table, and lists the keys that its stream has changed up to `position`.
    pub(super) async fn open(
        sql: &mut Sql,
        staging: &dyn Staging,
        id: CopyId,
        position: LogPosition,
        info: Arc<TableInfo>,
    ) -> Result<Self, ReplicaError> {
        let name = table_name(id);
        let types =
            sql.query(TYPES, &[&name]).await?.iter().map(|row| row.get("type_name")).collect();

        let mut keys = staging.changed_keys(id, position, None).await?;
        let mut has_changed_keys = false;
        while !keys.is_empty() {
            let mut changed = Vec::from_iter(keys.iter().map(Vec::as_slice));

            // Without a key, only removals make copied rows outdated. They are identified by a hash
            // of the row's content.
            if info.key.is_empty() {
                changed = changed.into_iter().filter_map(placeholder::removed_content).collect();
            }
            if !changed.is_empty() {
                if !has_changed_keys {
                    has_changed_keys = true;
                    sql.text(CHANGED_KEYS).await?;
                }
                sql.query(ADD_CHANGED_KEYS, &[&changed]).await?;
            }
            keys = staging.changed_keys(id, position, keys.pop()).await?;
        }

        let mut spare = None;
        if has_changed_keys {
            let table = name.clone() + SPARE_ROWS;
            spare = sql.text(&format!("SELECT pg_catalog.to_regclass('{table}')")).await?;
        }
        Ok(Self {
            id,
            info,
            name,
            spare,
            types,
            has_changed_keys,
            are_keys_located: false,
            reading: None,
        })
    }

    /// Drops the working tables.
    pub(super) async fn close_all(sql: &mut Sql) -> Result<(), Failure> {
        let exists = "SELECT coalesce(pg_catalog.to_regclass('untorn.changed_keys'),
            pg_catalog.to_regclass('untorn.listed_rows'))";
        if sql.text(exists).await?.is_some() {
            sql.text("DROP TABLE IF EXISTS untorn.changed_keys, untorn.listed_rows").await?;
        }
        Ok(())
    }

    pub(super) async fn count_changed(sql: &Sql) -> Result<i64, Failure> {
        let rows =
            sql.query_typed("SELECT pg_catalog.count(*) FROM untorn.changed_keys", &[]).await?;
        Ok(rows.first().map_or(0, |row| row.get("count")))
    }

    /// Finds the removed rows of a table without a key. See [`keyless::locate_sql`].
    pub(super) async fn locate_removed(&self, sql: &mut Sql, stream: &str) -> Result<(), Failure> {
        let values = self.each_column(", ", |index| {
            format!("pg_catalog.textsend({}) AS v{index}", self.text(index))
        });
        let columns = &self.info.schema.columns[..self.types.len()];
        scan(sql, &keyless::locate_sql(&self.name, &values, stream, columns)).await
    }

    /// Reads the rows from a query with the same columns from now on, instead of from the table.
    pub(crate) fn read_from(&mut self, query: &str) {
        self.name = format!("({query})");
    }

    /// Returns the SQL for a column's text as the stream would send it. `concat` uses the type's
    /// output function, from which a cast to text may differ. The CASE preserves NULL, which
    /// `concat` would turn into an empty string.
    fn text(&self, index: usize) -> String {
        format!("(CASE pg_catalog.num_nulls(c{index}) WHEN 0 THEN pg_catalog.concat(c{index}) END)")
    }

    /// Returns the SQL for a row's key in the encoding of [`Key`], or for its location if the table
    /// has no key.
    fn key(&self) -> String {
        if self.info.key.is_empty() {
            return keyless::LOCATION.to_owned();
        }
        let column =
            |&index| format!("pg_catalog.textsend({}) || '\\x0001'::bytea", self.text(index));
        self.info.key.iter().map(column).collect::<Vec<_>>().join(" || ")
    }

    fn each_column(&self, separator: &str, expression: impl Fn(usize) -> String) -> String {
        (0..self.types.len()).map(expression).collect::<Vec<_>>().join(separator)
    }

    fn location_and_size(&self) -> String {
        let sizes = self.each_column(" + ", |index| {
            format!("coalesce(pg_catalog.pg_column_size(c{index}), 1)")
        });
        format!("t.ctid::text AS at, 0::int8 + {sizes} AS size")
    }

    /// Returns a FROM item with a WHERE clause that selects the rows whose keys have not changed.
    fn unchanged_rows(&self) -> String {
        if self.has_changed_keys {
            format!(
                "{} t WHERE NOT EXISTS (SELECT FROM untorn.changed_keys WHERE key = {})",
                self.name,
                self.key()
            )
        } else {
            format!("{} t WHERE true", self.name)
        }
    }

    /// Treats rows that have been read and written as changed, so that they are not inserted.
    pub(super) async fn omit(
        &mut self,
        sql: &mut Sql,
        rows: &[VersionedRow],
    ) -> Result<(), Failure> {
        if !self.has_changed_keys {
            self.has_changed_keys = true;
            sql.text(CHANGED_KEYS).await?;
        }
        let keys = Vec::from_iter(rows.iter().map(|row| &row.key.0[..]));
        sql.query(ADD_CHANGED_KEYS, &[&keys]).await?;
        Ok(())
    }

    /// Returns the SQL condition that a copied row's key exists in the destination table.
    fn has_existing_key(&self) -> String {
        let info = &self.info;
        let own = Vec::from_iter(info.key.iter().map(|&index| self.value(index))).join(", ");
        let stored = key_of(info, "stored").join(", ");
        format!("({own}) IN (SELECT {stored} FROM {} AS stored)", info.relation_expr)
    }

    /// Returns the SQL that converts a column to its type in the destination table. A value that
    /// the server would silently truncate or round causes an error instead.
    fn value(&self, index: usize) -> String {
        let text = self.text(index);
        let wanted = &self.info.columns[index].type_name;
        let value = if *wanted == self.types[index] {
            format!("c{index}")
        } else {
            format!("{text}::{wanted}")
        };

        // Each CASE turns an offending value into one that the column's type rejects.
        match SilentLimit::of(&self.info, index) {
            Some(SilentLimit::Length(limit)) => format!(
                "CASE WHEN pg_catalog.length({text}) > {limit} THEN {text} || '.' ELSE {text} END"
            ),
            Some(SilentLimit::ElementLength(limit)) => format!(
                "CASE WHEN {value}::varchar({limit})[] = {value} IS NOT FALSE THEN {value} \
                 ELSE ARRAY[pg_catalog.repeat('.', {limit} + 1)]::{wanted} END"
            ),
            Some(SilentLimit::Inner) => format!(
                "CASE WHEN {} THEN ({text} || ' does not fit')::{wanted} ELSE {value} END",
                changes_value_sql(&text, &self.info.exact_types[index])
            ),
            Some(SilentLimit::Digits(digits)) => {
                let is_changed = digits.changes_sql(&value, &self.info.exact_types[index]);
                format!(
                    "CASE WHEN {is_changed} THEN ({text} || ' has other digits')::{wanted} ELSE \
                     {value} END"
                )
            }
            None => value,
        }
    }

    /// Inserts the unchanged rows with one statement.
    pub(crate) async fn insert_into(
        &self,
        session: &mut ReplicaSession,
        table: &str,
    ) -> Result<(), ReplicaError> {
        let columns = &self.info.columns;
        let mut names = self.each_column(", ", |index| columns[index].name.clone());
        let mut values = self.each_column(", ", |index| self.value(index));

        // Columns that were added after the copy get the value that the source gave its existing
        // rows.
        let copied = self.types.len();
        for (column, fill) in columns.iter().skip(copied).zip(self.info.fills_after(copied)) {
            names += &format!(", {}", column.name);
            values += &format!(", {}::{}", literal(fill), column.type_name);
        }

        session.set_source(&self.info, self.id.stream).await?;
        let switch = session.switch_for(&self.info);
        let insert = format!("INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE");
        let rows = format!("SELECT {values} FROM {}", self.unchanged_rows());
        let statements = if switch.changes_formats && self.prints_formatted_values() {
            // The source's settings would change those texts, so the rows are selected first.
            let insert = switch.around(&format!("{insert} TABLE {SELECTED_ROWS}"));
            format!(
                "CREATE UNLOGGED TABLE {SELECTED_ROWS} ({names}) AS {rows}; {insert};
                 DROP TABLE {SELECTED_ROWS}"
            )
        } else {
            switch.around(&format!("{insert} {rows}"))
        };
        Ok(scan(&mut session.sql, &statements).await?)
    }

    /// Whether selecting the unchanged rows prints a value whose text may depend on a setting.
    fn prints_formatted_values(&self) -> bool {
        let mut columns = self.types.iter().zip(&self.info.columns).enumerate();
        columns.any(|(index, (copied, column))| {
            let is_printed = *copied != column.type_name
                || self.has_changed_keys && self.info.key.contains(&index);
            let name = copied.trim_start_matches("pg_catalog.").trim_matches('"');
            is_printed && !UNFORMATTED_TYPES.contains(&name)
        })
    }

    /// Returns a query for the keys of the unchanged rows, in the encoding of [`Key`].
    pub(crate) fn unchanged_keys(&self) -> String {
        format!("SELECT {} AS key FROM {}", self.key(), self.unchanged_rows())
    }

    /// Returns the next unchanged rows, or `None` at the end.
    pub(super) async fn next_page(
        &mut self,
        sql: &mut Sql,
        wanted: Rows,
    ) -> Result<Option<Vec<VersionedRow>>, Failure> {
        if self.reading.is_none() {
            let mut rows =
                format!("SELECT {} FROM {}", self.location_and_size(), self.unchanged_rows());
            if matches!(wanted, Rows::Existing) {
                rows += &format!(" AND {}", self.has_existing_key());
            }
            // List the rows in a table instead of opening a cursor. The caller may write them with
            // COPY FREEZE, which fails while a cursor is open.
            let list = format!(
                "{LISTED_ROWS}; INSERT INTO untorn.listed_rows SELECT row_number() OVER (), * \
                 FROM ({rows}) AS r"
            );
            scan(sql, &list).await?;
        }

        let Reading { unread, fetched } = self.reading.get_or_insert_default();
        if unread.is_empty() {
            let next = format!(
                "SELECT at, size FROM untorn.listed_rows WHERE number > {fetched} ORDER BY number \
                 LIMIT {LOOKUP_ROWS}"
            );
            unread.extend(sql.query(&next, &[]).await?.iter().map(location));
            *fetched += unread.len();
        }

        if unread.is_empty() {
            return Ok(None);
        }

        let count = page_len(unread.iter().map(|location| location.size));
        let locations = Vec::from_iter(unread.drain(..count));
        let CopyId { stream, base: time, .. } = self.id;
        let version = |(key, row)| VersionedRow {
            key,
            row: Some(row),
            time,
            position: LogPosition(0),
            stream,
        };
        Ok(Some(
            self.fetch(sql, &Vec::from_iter(&locations)).await?.into_iter().map(version).collect(),
        ))
    }

    /// Returns the keys and rows at these locations.
    pub(super) async fn fetch(
        &self,
        sql: &mut Sql,
        locations: &[&Location],
    ) -> Result<Vec<(Key, Row)>, Failure> {
        let cells =
            self.each_column(", ", |index| format!("pg_catalog.textsend({})", self.text(index)));
        let key = self.key();
        let mut query = format!(
            "SELECT {key}, {cells} FROM {} t WHERE ctid = ANY ($1::text[]::tid[])",
            self.name
        );
        let mut own = Vec::new();
        let mut spare = Vec::new();
        for location in locations {
            if location.is_spare { &mut spare } else { &mut own }.push(location.ctid.clone());
        }
        let mut parameters: Vec<&(dyn ToSql + Sync)> = vec![&own];
        if let Some(table) = &self.spare {
            query += &format!(
                " UNION ALL SELECT {key}, {cells} FROM {table} t WHERE ctid = ANY ($2::text[]::tid[])"
            );
            parameters.push(&spare);
        }

        // The key comes first, followed by one cell for each of the table's columns.
        let decode = |row: tokio_postgres::Row| {
            let bytes = |index| row.get::<_, Option<&[u8]>>(index).map(Bytes::copy_from_slice);
            let cells =
                (1..row.len()).map(|index| bytes(index).map_or(Cell::Null, Cell::Text)).collect();
            (
                Key(bytes(0).unwrap_or_default()),
                Row { schema_version: self.info.schema.version, cells },
            )
        };
        Ok(sql.query(&query, &parameters).await?.into_iter().map(decode).collect())
    }

    /// Returns the locations of the copied rows with these changed keys. The first call locates all
    /// changed keys in one scan, because the copy table has no index.
    pub(super) async fn locate(
        &mut self,
        sql: &mut Sql,
        keys: Vec<&[u8]>,
    ) -> Result<HashMap<Vec<u8>, Location>, Failure> {
        if keys.is_empty() {
            return Ok(HashMap::new());
        }
        let name = &self.name;
        let key = self.key();
        let columns = self.location_and_size();
        let select = |table: &str, at: &str, is_spare: bool| {
            format!(
                "SELECT {columns}, key, {is_spare} AS is_spare
                 FROM untorn.changed_keys JOIN {table} t ON t.ctid = {at} WHERE key = ANY ($1)"
            )
        };
        let mut query = select(name, "at", false);
        let mut find =
            format!("UPDATE untorn.changed_keys SET at = t.ctid FROM {name} t WHERE key = {key}");
        if let Some(spare) = &self.spare {
            query += &format!(" UNION ALL {}", select(spare, "spare_at", true));
            find += &format!(
                "; UPDATE untorn.changed_keys SET spare_at = t.ctid FROM {spare} t
                 WHERE at IS NULL AND key = {key}"
            );
        }
        if !self.are_keys_located {
            self.are_keys_located = true;
            let index = "CREATE INDEX changed_keys_key ON untorn.changed_keys USING hash (key)";
            scan(sql, &format!("{find}; {index}")).await?;
        }

        let rows = sql.query(&query, &[&keys]).await?;
        Ok(rows.iter().map(|row| (row.get("key"), location(row))).collect())
    }
}
