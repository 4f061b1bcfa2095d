//! Rows that record their source server (`replica.source_column`).
//!
//! The column's default reads a session variable, so the ordinary statements fill it without naming
//! it. Each server's changes are applied separately.
//!
//! While a row moves, two servers have its key, and their streams arrive in any order. The table
//! can store only one of the rows, so the other is *displaced* to `untorn.displaced_rows`. Before a
//! server's changes are applied, it *claims* their keys: other servers' rows are displaced, and its
//! own displaced rows are *restored* to the table. After a delete, a displaced row takes the free
//! key. No order of the streams loses a row. A displaced row is a problem only while it differs
//! from the table's.

use super::change::not_locked;
use super::sql::{KeyJoin, key_condition, key_grouping, key_hash, key_join, key_of, parameters};
use crate::error::{ReplicaError, StatementError};
use crate::rows::changes::{ColumnarRows, TableChanges};
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use crate::tables::names::quoted;
use crate::tables::policy::LookupPolicy;
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use untorn_api::tablet::schema::TableProblems;
use untorn_api::tablet::{Sources, TabletError};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::SourceTabletId;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, literal};
use untorn_schema::additions::add_source_column;

pub(crate) use untorn_schema::additions::{CURRENT_SOURCE as CURRENT, SOURCE_COLUMN as COLUMN};

/// The entry in `columns` that marks a displaced row as equal to the table's. No column has this
/// name.
const EQUAL: &str = "''";

/// Defines `tables`, with the name of each table that has displaced rows, and one NULL. It steps
/// from one name to the next in the index, because a table may have millions of such rows.
const DISPLACED_TABLES: &str = "WITH RECURSIVE tables(name) AS (
    SELECT pg_catalog.min(table_name) FROM untorn.displaced_rows
    UNION ALL
    SELECT (SELECT pg_catalog.min(table_name) FROM untorn.displaced_rows WHERE table_name > name)
    FROM tables WHERE name IS NOT NULL)";

/// Some of a table's rows.
pub(crate) enum RowScope {
    All,
    /// The rows of the servers with these names. The empty name selects the rows that untorn did
    /// not write.
    Servers(Vec<String>),
}

impl RowScope {
    /// Selects the rows of one stream's server.
    pub(crate) fn of(info: &TableInfo, stream: SourceTabletId) -> Result<Self, StatementError> {
        Ok(Self::Servers(vec![server_name(info, stream)?.to_owned()]))
    }

    /// Selects the rows of all servers that have not been removed.
    fn live(sources: &Sources) -> Self {
        Self::Servers(sources.live_names().map(str::to_owned).collect())
    }

    pub(crate) fn includes(&self, info: &TableInfo, stream: SourceTabletId) -> bool {
        let Self::Servers(names) = self else { return true };
        server_name(info, stream).is_ok_and(|name| names.iter().any(|other| other == name))
    }

    /// Returns the condition on an expression for a row's server.
    fn condition_on(&self, server: &str) -> String {
        let Self::Servers(names) = self else { return "true".to_owned() };
        let names: Vec<String> = names.iter().map(|name| literal(name)).collect();
        format!("{server} = ANY (ARRAY[{}]::text[])", names.join(", "))
    }

    /// Returns the condition on a replicated table.
    pub(crate) fn condition(&self) -> String {
        self.condition_on(&format!("coalesce({COLUMN}, '')"))
    }

    /// Returns the condition on `untorn.displaced_rows AS d`.
    fn displaced(&self, info: &TableInfo) -> String {
        format!(
            "d.table_name = {} AND {}",
            literal(&info.schema.name),
            self.condition_on("d.source")
        )
    }
}

/// Returns the name that the source column has in a stream's rows.
pub(crate) fn server_name(
    info: &TableInfo,
    stream: SourceTabletId,
) -> Result<&str, StatementError> {
    // The retry begins with an announcement, which describes the sources again.
    let unknown = || Failure::connection(format!("the server of stream {stream} is not known yet"));
    let name = info.sources.as_ref().and_then(|sources| sources.names.get(&stream));
    name.map(String::as_str).ok_or_else(unknown).map_err(StatementError::at(COLUMN))
}

/// Returns the expression for a column's value in the displaced row `d`.
fn displaced_value(column: &str, type_name: &str) -> String {
    format!("(d.columns ->> {})::{type_name}", literal(column))
}

/// Returns `keys` if displaced rows can be found by their hashes. Returns `None` if equal keys may
/// have different texts, and so different hashes. All displaced rows must then be examined.
fn hashed(keys: &ColumnarRows) -> Option<&ColumnarRows> {
    keys.info.ambiguous_keys.is_empty().then_some(keys)
}

/// Returns the condition that the displaced row `d` has one of these keys.
fn has_one_of(keys: &ColumnarRows) -> String {
    let KeyJoin { from, values, .. } = key_join(keys);
    format!("d.key_hash = ANY (ARRAY(SELECT {} FROM {from}))", key_hash(&values))
}

/// Returns the condition that a server's row with this key is displaced.
pub(super) fn is_displaced(info: &TableInfo, sources: &Sources, key: &[String]) -> String {
    format!(
        "EXISTS (SELECT FROM untorn.displaced_rows AS d WHERE {} AND d.key_hash = {})",
        RowScope::live(sources).displaced(info),
        key_hash(key)
    )
}

/// Returns the expressions for the key of the displaced row `d`.
fn displaced_key(info: &TableInfo) -> Vec<String> {
    let value = |&index: &usize| {
        displaced_value(&info.schema.columns[index].name, &info.columns[index].type_name)
    };
    info.key.iter().map(value).collect()
}

/// Builds the query for the row `t` that has the key of the displaced row `d`.
fn row_with_key(info: &TableInfo) -> String {
    let key = info.key.iter().copied().zip(displaced_key(info));
    let condition = key_condition(info, &Vec::from_iter(key));
    format!("SELECT FROM {} AS t WHERE {condition}", info.relation_expr)
}

impl ReplicaSession {
    /// Adds the column or its default, if the table lacks it.
    pub(crate) async fn ensure_source_column(
        &mut self,
        info: &TableInfo,
        policy: LookupPolicy,
    ) -> Result<(), ReplicaError> {
        let table = &info.quoted;
        let label = self.label().clone();
        let problem = |kind, what: &str| {
            label.problem(kind, format!("table {table} {what}")).with_table(&info.schema.name)
        };
        let refuse = |problem| Err(TabletError::Refused(problem).into());
        if info.has_citus || info.schema.columns.iter().any(|column| column.name == COLUMN) {
            let why = if info.has_citus { "the replica has Citus" } else { "the source sends it" };
            let remedy =
                "set replica.source_column = false, restart, and run `untorn recopy --all`";
            return refuse(
                problem(
                    Kind::TableDefinition,
                    &format!("cannot get the column {COLUMN}, because {why}"),
                )
                .with_remedy(remedy),
            );
        }

        // A partition has the columns of its root.
        let root = info.ancestors.last().map_or_else(|| table.clone(), |root| quoted(root));
        let query = include_str!("source_column.sql");
        let found = self.query(query, &[table, &root, &COLUMN]).await?;
        let exists = found.first().is_some_and(|row| row.get("has_column"));
        let is_owned = found.first().is_some_and(|row| row.get("is_owned"));
        if exists {
            return Ok(());
        }

        let alter = add_source_column(&root);
        let lacks = problem(Kind::ColumnMissing, "lacks the column for replica.source_column")
            .with_sql(&alter);

        // The servers of existing rows are unknown, so only a full copy can fill the new column.
        if !policy.is_full_copy() && self.has_writers(info.schema.table).await? {
            return refuse(lacks.with_recopy(&info.schema.name));
        }

        if !is_owned || self.is_early() {
            return refuse(lacks);
        }
        self.sql.text(&briefly(&alter)).await?;
        Ok(())
    }

    /// Sets the session variable from which inserted rows get their source server, until the end of
    /// the transaction. Does nothing if the table has no source column.
    pub(crate) async fn set_source(
        &mut self,
        info: &TableInfo,
        stream: SourceTabletId,
    ) -> Result<(), StatementError> {
        if info.sources.is_some() {
            let set = "SELECT pg_catalog.set_config('untorn.source', $1, true)";
            self.run(set, &[&server_name(info, stream)?]).await?;
        }
        Ok(())
    }

    /// Prepares for a stream's changes to these rows: afterward their keys have only its server's
    /// rows.
    pub(crate) async fn claim(
        &mut self,
        info: &TableInfo,
        stream: SourceTabletId,
        all: Vec<&ColumnarRows>,
    ) -> Result<(), StatementError> {
        if all.is_empty() {
            return Ok(());
        }
        self.set_source(info, stream).await?;
        let writers = self
            .all_writers_of(info.schema.table)
            .await
            .map_err(StatementError::at("untorn.writers"))?;

        // No other server has rows in this table.
        if writers.iter().all(|writer| *writer == stream) {
            return Ok(());
        }

        if self.is_early() {
            return Err(not_locked(COLUMN.to_owned()));
        }
        let own = RowScope::of(info, stream)?;
        for rows in all.into_iter().filter(|rows| !rows.info.key.is_empty()) {
            self.displace(rows, &own).await?;
            self.restore(&rows.info, Some(rows), &own).await?;
        }
        Ok(())
    }

    /// Displaces the rows with these keys, except those in `own`.
    async fn displace(
        &mut self,
        rows: &ColumnarRows,
        own: &RowScope,
    ) -> Result<(), StatementError> {
        let info = &rows.info;
        let KeyJoin { from, condition, .. } = key_join(rows);
        let table = &info.relation_expr;
        let keys = parameters(rows, info.key.iter().copied());
        let foreign = format!("{from} WHERE {condition} AND NOT {}", own.condition());

        // Usually no other server has any of the keys, and one query settles that.
        if self.run(&format!("SELECT FROM {table} AS t, {foreign}"), &keys).await? == 0 {
            return Ok(());
        }

        if self.freezes {
            let message = "a row that was written with COPY FREEZE would be displaced";
            let failure = Failure::new(SqlState::UNIQUE_VIOLATION.code(), message);
            return Err(StatementError { failure, statement: COLUMN.to_owned() });
        }

        // Saving and deleting are separate statements, because a table with rules cannot be changed
        // in a WITH query.
        let save = self.displacement_sql(info, &format!("{table} AS t, {foreign}")).await?;
        self.run(&save, &keys).await?;
        self.run(&format!("DELETE FROM {table} AS t USING {foreign}"), &keys).await.map(drop)
    }

    /// Returns the statement that saves the rows `t` of a FROM clause as displaced. The caller must
    /// run it.
    pub(crate) async fn displacement_sql(
        &mut self,
        info: &TableInfo,
        from: &str,
    ) -> Result<String, StatementError> {
        let stored = self.stored_columns(info).await?;
        let pairs: Vec<String> = stored
            .iter()
            .map(|(name, _)| format!("{}, t.{}::text", literal(name), info.stored_name(name)))
            .collect();
        let key = key_of(info, "t");
        let name = literal(&info.schema.name);
        let hash = key_hash(&key);
        let key = key.join(", ");
        let pairs = pairs.join(", ");

        self.note_displacement();
        if !info.has_exact_keys() {
            self.records.shared_spellings += 1;
        }
        // A row occurs once for each spelling of its key that a run has deleted.
        Ok(format!(
            "INSERT INTO untorn.displaced_rows
             SELECT DISTINCT {name}, {hash}, coalesce(t.{COLUMN}, ''), ROW({key})::text,
                 pg_catalog.jsonb_object(ARRAY[{pairs}])
             FROM {from}
             ON CONFLICT (table_name, source, key_hash) DO UPDATE SET columns = excluded.columns"
        ))
    }

    /// Gives the keys that these changes have freed to displaced rows, and compares those that
    /// remain.
    pub(crate) async fn restore_after(
        &mut self,
        changes: &TableChanges,
    ) -> Result<(), StatementError> {
        let Some(sources) = &changes.info.sources else { return Ok(()) };
        if changes.truncated {
            return self.restore_all(&changes.info).await;
        }
        let live = RowScope::live(sources);
        let is_affected =
            changes.deletes.is_some() || self.writer_count(changes.info.schema.table) > 1;
        if !is_affected
            || !self.has_displaced(&changes.info, &live.displaced(&changes.info)).await?
        {
            return Ok(());
        }

        if let Some(keys) = &changes.deletes {
            self.restore(&keys.info, hashed(keys), &live).await?;
        }
        for rows in changes.rows() {
            self.compare_displaced(&rows.info, Some(rows)).await?;
        }
        Ok(())
    }

    /// Records which displaced rows equal the table's, among those with `keys` if given.
    pub(crate) async fn compare_displaced(
        &mut self,
        info: &TableInfo,
        keys: Option<&ColumnarRows>,
    ) -> Result<(), StatementError> {
        let Some(sources) = &info.sources else { return Ok(()) };
        let keys = keys.and_then(hashed);
        let mut wanted = RowScope::live(sources).displaced(info);
        if self.writer_count(info.schema.table) < 2 || !self.has_displaced(info, &wanted).await? {
            return Ok(());
        }

        if let Some(keys) = keys {
            wanted += &format!(" AND {}", has_one_of(keys));
        }

        // Columns that only the replica has, including the source column, are not compared.
        let mut stored = self.stored_columns(info).await?;
        stored.retain(|(name, _)| info.source_columns().any(|own| own == name));
        let is_equal = |(name, value): &(String, String)| {
            let name = info.stored_name(name);
            format!(r#" AND t.{name}::text COLLATE "C" IS NOT DISTINCT FROM ({value})::text"#)
        };

        // Flip the mark only where it disagrees with the comparison, so that the row count shows
        // whether anything has changed.
        let toggle = format!(
            "UPDATE untorn.displaced_rows AS d SET columns = CASE WHEN d.columns ? {EQUAL}
                 THEN d.columns - {EQUAL}
                 ELSE d.columns || pg_catalog.jsonb_build_object({EQUAL}, 'equal') END
             WHERE {wanted} AND (d.columns ? {EQUAL}) <> EXISTS ({}{})",
            row_with_key(info),
            String::from_iter(stored.iter().map(is_equal))
        );
        let keys = keys.map(|keys| parameters(keys, info.key.iter().copied())).unwrap_or_default();
        if self.run(&toggle, &keys).await? > 0 {
            self.records.are_findings_known = false;
        }
        Ok(())
    }

    /// Returns the names of the tables that have displaced rows.
    pub(crate) async fn tables_with_displaced(&mut self) -> Result<&BTreeSet<String>, Failure> {
        let tables = match self.records.displaced_tables.take() {
            Some(tables) => tables,
            None => {
                let query =
                    format!("{DISPLACED_TABLES} SELECT name FROM tables WHERE name IS NOT NULL");
                self.query(&query, &[]).await?.iter().map(|row| row.get("name")).collect()
            }
        };
        Ok(self.records.displaced_tables.insert(tables))
    }

    /// Records that rows have been displaced, restored or forgotten.
    fn note_displacement(&mut self) {
        self.records.are_findings_known = false;
        self.records.displaced_tables = None;
    }

    /// Whether any displaced row `d` satisfies `condition`. A table without a key has none.
    async fn has_displaced(
        &mut self,
        info: &TableInfo,
        condition: &str,
    ) -> Result<bool, StatementError> {
        let any = format!("SELECT FROM untorn.displaced_rows AS d WHERE {condition} LIMIT 1");
        Ok(!info.key.is_empty() && self.run(&any, &[]).await? > 0)
    }

    /// Gives all free keys to displaced rows. Those of removed servers stay where they are.
    pub(crate) async fn restore_all(&mut self, info: &TableInfo) -> Result<(), StatementError> {
        let Some(sources) = &info.sources else { return Ok(()) };
        self.restore(info, None, &RowScope::live(sources)).await?;
        self.compare_displaced(info, None).await
    }

    /// Returns displaced rows to the table if their keys are free, and are among `keys` if given.
    async fn restore(
        &mut self,
        info: &TableInfo,
        keys: Option<&ColumnarRows>,
        scope: &RowScope,
    ) -> Result<(), StatementError> {
        let mut wanted = scope.displaced(info);
        if !self.has_displaced(info, &wanted).await? {
            return Ok(());
        }
        // A key's hash is that of its text, and so is computed before the INSERT.
        let mut hashes: Vec<Vec<u8>> = Vec::new();
        let mut arguments: Vec<&(dyn ToSql + Sync)> = Vec::new();
        if let Some(keys) = keys {
            let find = format!(
                "SELECT d.key_hash FROM untorn.displaced_rows AS d WHERE {wanted} AND {}",
                has_one_of(keys)
            );
            let found = self.query(&find, &parameters(keys, info.key.iter().copied())).await;
            let found = found.map_err(StatementError::at("untorn.displaced_rows"))?;
            hashes.extend(found.iter().map(|row| row.get::<_, Vec<u8>>("key_hash")));
            if hashes.is_empty() {
                return Ok(());
            }
            wanted += " AND d.key_hash = ANY ($1)";
            arguments.push(&hashes);
        }

        let has_key = row_with_key(info);
        let stored = self.stored_columns(info).await?;
        let (names, values): (Vec<_>, Vec<_>) =
            stored.iter().map(|(name, value)| (info.stored_name(name), value.as_str())).unzip();
        let table = &info.quoted;
        let names = names.join(", ");
        let values = values.join(", ");
        let key = key_grouping(info, &displaced_key(info));

        // Several servers may have displaced rows with one key. DISTINCT ON restores one of them,
        // and only that server's record is deleted afterward.
        let insert = format!(
            "INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE
             SELECT DISTINCT ON ({key}) {values} FROM untorn.displaced_rows AS d
             WHERE {wanted} AND NOT EXISTS ({has_key})"
        );
        let forget = format!(
            "DELETE FROM untorn.displaced_rows AS d
             WHERE {wanted} AND EXISTS ({has_key} AND t.{COLUMN} = d.source)"
        );
        if self.write(info, &insert, &arguments).await? > 0 {
            self.note_displacement();
            self.run(&forget, &arguments).await?;
        }
        Ok(())
    }

    /// Returns each column that is not generated, with the expression for its value in a displaced
    /// row. Another server may have more columns than `info`, and the table may gain some
    /// meanwhile.
    async fn stored_columns(
        &mut self,
        info: &TableInfo,
    ) -> Result<Vec<(String, String)>, StatementError> {
        let query = include_str!("stored_columns.sql");
        let rows = self.query(query, &[&info.quoted]).await.map_err(StatementError::at(query))?;
        Ok(rows.iter().map(|row| (row.get("name"), row.get("displaced_value"))).collect())
    }

    /// Deletes the table's rows in `scope`.
    pub(crate) async fn delete_scope(
        &mut self,
        info: &TableInfo,
        scope: &RowScope,
    ) -> Result<(), StatementError> {
        let delete = format!("DELETE FROM {} WHERE {}", info.relation_expr, scope.condition());
        self.run(&delete, &[]).await.map(drop)
    }

    /// Deletes the table's displaced rows in `scope`.
    pub(crate) async fn forget_displaced(
        &mut self,
        info: &TableInfo,
        scope: &RowScope,
    ) -> Result<(), StatementError> {
        let delete =
            format!("DELETE FROM untorn.displaced_rows AS d WHERE {}", scope.displaced(info));
        self.note_displacement();
        self.run(&delete, &[]).await.map(drop)
    }

    /// Deletes the displaced rows of a table that no server has any more.
    pub(crate) async fn forget_all_displaced(&mut self, table: &str) -> Result<(), Failure> {
        self.note_displacement();
        self.execute("DELETE FROM untorn.displaced_rows WHERE table_name = $1", &[&table]).await?;
        Ok(())
    }

    /// Returns a problem for each table that lacks a row because it is displaced.
    pub(crate) async fn displaced_problems(
        &mut self,
        sources: &Sources,
    ) -> Result<TableProblems, Failure> {
        let query = format!(
            "{DISPLACED_TABLES}
             SELECT name, source, pg_catalog.left(key, 200) AS key
             FROM tables, LATERAL (
                 SELECT source, key FROM untorn.displaced_rows
                 WHERE table_name = name AND source = ANY ($1) AND NOT columns ? {EQUAL}
                 LIMIT 1) AS d"
        );
        let live_names: Vec<_> = sources.live_names().collect();

        let mut problems = TableProblems::new();
        for row in self.query(&query, &[&live_names]).await? {
            let table: &str = row.get("name");
            let server: &str = row.get("source");
            let key: &str = row.get("key");
            let message = format!(
                "table {table} cannot have the row {key} of {server}, because another source \
                 server has a different row with the same key"
            );
            let remedy = "at the sources, make the rows equal or delete one, or name the server \
                          whose rows count in [[source.shared]], restart, and copy the table again";
            let problem =
                Problem::new(Kind::KeyOverlap, message).with_table(table).with_remedy(remedy);
            problems.insert(table.to_owned(), problem);
        }
        Ok(problems)
    }
}
