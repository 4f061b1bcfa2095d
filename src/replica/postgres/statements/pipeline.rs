//! Writes ordinary rows in one round trip, or with a COPY afterward for many new rows.
//!
//! A small group's BEGIN, progress row, rows and COMMIT are sent together, so nobody looks at a
//! result before the server commits. Each statement therefore checks its own row count, and raises
//! an error that aborts the transaction. That includes the update of the progress row, so a
//! replaced owner's group fails as a whole (rule "fencing").
//!
//! The statements assume that an inserted key is new, and that an updated one exists. If the server
//! rejects one, the group is repeated statement by statement in [`super::change`], which handles
//! every case.
//!
//! With a source column, they also assume that each row which they find is their own server's.

use super::source_column::{COLUMN, CURRENT, server_name};
use super::sql::{delete, insert, parameters, update, upsert};
use super::write_method::{COPY_ROWS_MIN, UPDATE_ROWS_MIN};
use crate::error::StatementError;
use crate::follow::LOGINS;
use crate::rows::changes::{Changes, ColumnarRows, TableChanges};
use crate::rows::narrow_columns::check_values;
use crate::sessions::advance::Advance;
use crate::sessions::session::ReplicaSession;
use crate::sessions::source_settings::Switching;
use crate::sessions::take_over::to_bigint;
use std::collections::BTreeSet;
use std::sync::LazyLock;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use untorn_core::record::SourceTabletId;
use untorn_pg_client::{Failure, literal};

/// Begins the transaction. If this statement is canceled, each later one would commit on its own.
/// They all check `untorn.in_group`, so that they fail instead.
pub(crate) const BEGIN: &str = "BEGIN; SET LOCAL untorn.in_group = on";

const COMMIT: &str = "SET CONSTRAINTS ALL IMMEDIATE; COMMIT";

/// The beginning of each statement between BEGIN and COMMIT.
pub(crate) const PREFIX: &str = "WITH written AS";

/// Fails unless the server's logins are identified by $1 (rule "rules first").
static CHECK_LOGINS: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{PREFIX} ({LOGINS})
         SELECT pg_catalog.concat('untorn will repeat this transaction; new logins: ', logins)::int
         FROM written WHERE logins <> $1"
    )
});

/// With more new rows in one table, COPY saves more time than its round trips take.
const INSERTED_ROWS_MAX: usize = 1024;

/// One statement of a pipeline.
struct Write<'a> {
    sql: String,
    parameters: Vec<&'a (dyn ToSql + Sync)>,
    /// The least number of rows that it must affect.
    rows: i64,
    /// The expression for what each affected row adds to that number.
    weight: &'static str,
    /// Whether it fails if it affects a row of another source server.
    checks_source: bool,
    /// The rows that it inserts or updates, if any.
    written: Option<&'a ColumnarRows>,
}

impl<'a> Write<'a> {
    /// Creates a statement that may affect any number of rows.
    fn new(sql: String, rows: &'a ColumnarRows) -> Self {
        let parameters = parameters(rows, rows.column_indexes());
        Self {
            sql,
            parameters,
            rows: 0,
            weight: "1",
            checks_source: rows.info.sources.is_some(),
            written: Some(rows),
        }
    }

    fn delete(keys: &'a ColumnarRows) -> Self {
        Self {
            rows: to_bigint(keys.count_expected()),
            written: None,
            ..Self::new(delete(keys), keys)
        }
    }

    /// Creates a statement that fails if it finds one of these keys.
    fn absent(keys: &'a ColumnarRows) -> Self {
        Self { weight: "-1", ..Self::delete(keys) }
    }

    /// Creates an upsert that may insert only the rows which need not exist. It locks a row before
    /// it updates it, so `xmax` is zero only in an inserted row. Each of those counts as minus one.
    fn upsert(rows: &'a ColumnarRows) -> Self {
        let unchecked = Self::new(upsert(rows), rows);
        if !rows.info.expects_old_rows || rows.info.partitioned {
            return unchecked;
        }
        Self {
            rows: -to_bigint(rows.count - rows.count_expected()),
            weight: "-(t.xmax = 0)::int",
            ..unchecked
        }
    }

    /// Creates an UPDATE that must find all of its rows.
    fn update(rows: &'a ColumnarRows) -> Self {
        Self { rows: to_bigint(rows.count), ..Self::new(update(rows), rows) }
    }

    /// Writes complete rows, which are all new or all old.
    fn put(rows: &'a ColumnarRows) -> Self {
        // A partitioned table cannot return `xmax`.
        let prefers_update = rows.count >= UPDATE_ROWS_MIN
            || rows.info.partitioned && rows.count_expected() == rows.count;
        if rows.are_new() {
            Self::new(insert(rows), rows)
        } else if rows.info.has_temporal_key
            || prefers_update && rows.info.has_values() && rows.info.marks_inserts
        {
            Self::update(rows)
        } else {
            Self::upsert(rows)
        }
    }

    /// Returns the statement with its check, which takes the row count as one more parameter.
    ///
    /// Plain SQL cannot raise an error, so the check casts a message to an integer. HAVING produces
    /// the row with that cast only if the check fails.
    fn checked_sql(&self) -> String {
        let mut weight = self.weight.to_owned();
        if self.checks_source {
            weight = format!("CASE WHEN {COLUMN} = {CURRENT} THEN {weight} ELSE {} END", i32::MIN);
        }
        format!(
            "{PREFIX} ({} RETURNING {weight} AS weight)
             SELECT pg_catalog.concat(
                 'untorn will repeat this transaction; rows found: ', pg_catalog.count(*))::int
             FROM written
             HAVING coalesce(pg_catalog.sum(weight), 0) < ${}
                 OR pg_catalog.current_setting('untorn.in_group') <> 'on'",
            self.sql,
            self.parameters.len() + 1
        )
    }
}

/// Whether a table's changes need no result from the server, as far as they show that themselves.
fn is_plain(table: &TableChanges) -> bool {
    let info = &table.info;
    // The entries of a table whose servers have different keys may conflict in any way.
    let is_special = info.is_order_sensitive
        || info.has_citus
        || info.may_lack_rows()
        || info.has_mixed_keys()
        || table.rows().any(|rows| rows.info.columns.is_empty());
    !table.has_special_rows() && !is_special && check_values(table).is_ok()
}

/// Separates the keys that a run has inserted and deleted again from the other deletes, and returns
/// them if they have to be checked. Another server may have such a key, and its row must stay.
fn take_transient_keys(table: &mut TableChanges) -> Option<ColumnarRows> {
    // With a source column, a delete checks whose row it finds.
    if !table.info.has_several_sources || table.info.sources.is_some() {
        return None;
    }
    let keys = table.deletes.take_if(|keys| keys.has_inserted())?;
    let is_transient = keys.inserted();
    table.deletes = Some(keys.without(&is_transient)).filter(|keys| keys.count > 0);
    (!table.info.keeps_versions()).then(|| keys.subset(&is_transient))
}

impl ReplicaSession {
    /// Whether enough rows are new, or guessed to be new, that COPY is faster than a pipeline.
    fn has_many_new_rows(&self, table: &TableChanges) -> bool {
        table.puts.iter().map(ColumnarRows::count_new).sum::<usize>() > INSERTED_ROWS_MAX
            || table.puts.iter().any(|rows| self.may_be_new(rows))
    }

    /// Whether a table's changes can be written without looking at the result of any statement. The
    /// session usually knows that without a query.
    async fn needs_no_results(&mut self, table: &TableChanges) -> Result<bool, StatementError> {
        let TableChanges { info, streams, .. } = table;
        let id = info.schema.table;
        let failed = StatementError::at("untorn.writers");

        // A pipeline does not maintain untorn's own tables. So the table and its writers must be
        // recorded already, and it must have no shared keys.
        if !is_plain(table) || !self.is_relation_noted(info).await.map_err(&failed)? {
            return Ok(false);
        }
        for stream in streams {
            if !self.is_writer(id, *stream).await.map_err(&failed)? {
                return Ok(false);
            }
        }
        let has_displaced_rows = info.sources.is_some()
            && self.tables_with_displaced().await.map_err(&failed)?.contains(&info.schema.name);
        let has_shared_keys = has_displaced_rows || self.has_shared_keys(id).await?;
        Ok(table.is_empty() || !has_shared_keys)
    }

    /// Whether a pipeline can write all of these changes.
    pub(crate) async fn is_plain(&mut self, changes: &Changes) -> Result<bool, StatementError> {
        for table in &changes.tables {
            if !self.needs_no_results(table).await? {
                return Ok(false);
            }
        }
        Ok(changes.row_by_row.is_empty())
    }

    /// Takes out the tables that a pipeline can write. The others are written after them.
    pub(crate) async fn take_plain(
        &mut self,
        changes: &mut Changes,
    ) -> Result<Vec<TableChanges>, StatementError> {
        let mut special = BTreeSet::new();
        for table in &changes.tables {
            if !self.needs_no_results(table).await? {
                special.insert(table.info.schema.table);
            }
        }
        // A function in a CHECK constraint may read the other tables.
        let is_plain = |table: &mut TableChanges| {
            special.is_empty()
                || !special.contains(&table.info.schema.table) && !table.info.has_check_functions
        };
        Ok(changes.tables.extract_if(.., is_plain).collect())
    }

    /// Writes and commits a group of [plain](Self::take_plain) tables.
    ///
    /// # Errors
    /// If the connection has failed, the outcome is unknown.
    pub(crate) async fn commit_pipelined(
        &mut self,
        advance: &Advance,
        mut tables: Vec<TableChanges>,
    ) -> Result<(), Failure> {
        let begin = self.begin_group();
        let copied = self.take_rows_to_copy(&mut tables);
        if copied.is_empty() {
            return self.send_pipeline(&begin, Some(advance), tables, COMMIT).await;
        }
        self.send_pipeline(&begin, Some(advance), tables, "").await?;
        self.copy_new_rows(&copied).await?;
        self.sql.text(COMMIT).await.map(drop)
    }

    /// Writes [plain](Self::take_plain) tables in the open transaction.
    pub(crate) async fn write_pipelined(
        &mut self,
        mut tables: Vec<TableChanges>,
    ) -> Result<(), Failure> {
        if tables.iter().all(TableChanges::is_empty) {
            return Ok(());
        }
        let copied = self.take_rows_to_copy(&mut tables);
        self.send_pipeline("", None, tables, "").await?;
        self.copy_new_rows(&copied).await
    }

    /// Writes rows before their group's turn; see [`crate::rows::independent`].
    pub(crate) async fn write_independent(
        &mut self,
        mut tables: Vec<TableChanges>,
    ) -> Result<(), StatementError> {
        self.has_pipelined = true;
        for table in &mut tables {
            for rows in std::mem::take(&mut table.removes) {
                if let Some(stream) = table.source() {
                    self.set_source(&table.info, stream).await?;
                }
                self.remove(&rows, &table.streams).await?;
            }
        }
        self.write_pipelined(tables).await.map_err(StatementError::at(""))
    }

    async fn copy_new_rows(
        &mut self,
        copied: &[(Option<SourceTabletId>, ColumnarRows)],
    ) -> Result<(), Failure> {
        for (source, rows) in copied {
            if let Some(stream) = *source {
                self.set_source(&rows.info, stream).await.map_err(|error| error.failure)?;
            }
            if self.try_copy(rows).await.map_err(|error| error.failure)? {
                continue;
            }

            // Report a refusal, so that the group is repeated on the path that handles every case.
            if rows.are_new() {
                let message = "the server rejected a new row";
                return Err(Failure::new(SqlState::DATA_EXCEPTION.code(), message));
            }
            // It was only a guess that these rows are new.
            self.merge_rows(rows).await.map_err(|error| error.failure)?;
        }
        Ok(())
    }

    /// Removes and returns the puts for which COPY is faster than a statement in the pipeline,
    /// each with the stream that its source column names.
    fn take_rows_to_copy(
        &self,
        tables: &mut [TableChanges],
    ) -> Vec<(Option<SourceTabletId>, ColumnarRows)> {
        // The copied rows come last, and a CHECK function may need them.
        if tables.iter().any(|table| table.info.has_check_functions) {
            return Vec::new();
        }

        let mut copied = Vec::new();
        for table in tables.iter_mut().filter(|table| self.has_many_new_rows(table)) {
            for puts in std::mem::take(&mut table.puts) {
                let parts = match puts.split_old_and_new() {
                    Some(halves) => Vec::from(halves),
                    None => vec![puts],
                };
                for rows in parts {
                    if (rows.are_new() && rows.count >= COPY_ROWS_MIN) || self.may_be_new(&rows) {
                        copied.push((table.source(), rows));
                    } else {
                        table.puts.push(rows);
                    }
                }
            }
        }
        copied
    }

    /// Sends `begin`, the statements for these changes, and `end` together. With an `advance`, it
    /// first updates the progress row.
    async fn send_pipeline(
        &mut self,
        begin: &str,
        advance: Option<&Advance>,
        mut tables: Vec<TableChanges>,
        end: &str,
    ) -> Result<(), Failure> {
        self.has_pipelined = true;
        let transient = Vec::from_iter(tables.iter_mut().filter_map(take_transient_keys));

        // Updated and inserted rows need different statements. They are split in advance, because
        // the statements borrow them.
        let split = |table: &TableChanges| {
            Vec::from_iter(table.puts.iter().map(ColumnarRows::split_old_and_new))
        };
        let mut tables: Vec<_> = tables.iter().map(|table| (table, split(table))).collect();

        // A function in a CHECK constraint may read other tables, so those are written first.
        tables.sort_by_key(|(table, _)| table.info.has_check_functions);

        // Each write has the entry whose source it needs.
        let mut writes = Vec::new();
        if let Some(advance) = advance {
            let sql = Advance::SQL.to_owned();
            let parameters = advance.parameters();
            let write = Write {
                sql,
                parameters,
                rows: 1,
                weight: "1",
                checks_source: false,
                written: None,
            };
            writes.push((None, write));
        }

        writes.extend(transient.iter().map(|keys| (None, Write::absent(keys))));

        // With a source column, a table has an entry for each server. All deletes come first,
        // because a row may have moved from one to another.
        for entries in tables.chunk_by(|a, b| a.0.info.schema.table == b.0.info.schema.table) {
            for &(table, _) in entries {
                writes.extend(table.deletes.iter().map(|keys| (Some(table), Write::delete(keys))));
            }
            for &(table, ref splits) in entries {
                for (rows, split) in table.puts.iter().zip(splits) {
                    let parts = split.as_ref().map_or(std::slice::from_ref(rows), |both| &both[..]);
                    writes.extend(parts.iter().map(|rows| (Some(table), Write::put(rows))));
                }
                writes.extend(table.patches.iter().map(|rows| (Some(table), Write::update(rows))));
            }
        }

        let mut statements = Vec::new();
        let mut current_source = None;
        let mut settings = Switching::default();
        for (table, write) in &writes {
            if let Some(rows) = write.written {
                for sql in settings.enter(self.switch_for(&rows.info)) {
                    statements.push((self.prepared_switch(&sql).await?, Vec::new()));
                }
            }
            if let Some(table) = table
                && let Some(stream) = table.source()
                && current_source.replace(stream) != Some(stream)
            {
                let server = server_name(&table.info, stream).map_err(|error| error.failure)?;
                let set = format!(
                    "{PREFIX} (SELECT) SELECT pg_catalog.set_config('untorn.source', {}, true)",
                    literal(server)
                );
                statements.push((self.prepared(&set).await?, Vec::new()));
            }
            let mut parameters = write.parameters.clone();
            parameters.push(&write.rows);
            statements.push((self.prepared(&write.checked_sql()).await?, parameters));
        }
        // The settings end with the transaction.
        if end != COMMIT {
            for sql in settings.leave() {
                statements.push((self.prepared_switch(&sql).await?, Vec::new()));
            }
        }
        if let Some(logins) = advance.and_then(|advance| advance.logins.as_ref()) {
            statements.push((self.prepared(&CHECK_LOGINS).await?, vec![logins]));
        }
        self.sql.execute_between(begin, &statements, end).await
    }
}
