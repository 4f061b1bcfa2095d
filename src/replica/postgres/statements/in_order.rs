//! Writes to tables whose triggers or rules fire on the replica: each source update is executed as
//! an update and each insert as an insert, once and in order.
//!
//! A complete row becomes an UPDATE if its key exists, and an INSERT otherwise. To avoid a round
//! trip per row, the changes are cut into batches in which no change affects that choice for a
//! later one. The keys of a batch are looked up together, and its statements are then pipelined.

use super::change::PutMode;
use super::sql::{delete, existing_keys, insert, parameters, same_key, update};
use crate::error::StatementError;
use crate::rows::changes::{ColumnarRows, MovedRow, TableChanges};
use crate::rows::narrow_columns::check_values;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::sessions::source_settings::Switching;
use futures::future::join_all;
use rustc_hash::FxHashSet;
use std::collections::VecDeque;
use tokio_postgres::Statement;
use tokio_postgres::types::ToSql;
use untorn_core::record::{Key, TableId};
use untorn_pg_client::Failure;
use untorn_pg_client::raw::{RawText, as_parameters};

/// The maximum number of changes in one pipeline.
const PIPELINE_MAX: usize = 1_024;

/// The operation on a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RowAction {
    Insert,
    Update,
    Delete,
}

/// A statement for one row.
struct RowStatement<'a> {
    action: RowAction,
    rows: &'a ColumnarRows,
    /// Whether the row must exist, because some of its cells were not sent.
    is_patch: bool,
}

impl<'a> RowStatement<'a> {
    fn sql(&self) -> String {
        match self.action {
            RowAction::Insert => insert(self.rows),
            RowAction::Update => update(self.rows),
            RowAction::Delete => delete(self.rows),
        }
    }

    fn parameters(&self) -> Vec<&'a (dyn ToSql + Sync)> {
        match self.action {
            RowAction::Delete => parameters(self.rows, self.rows.info.key.iter().copied()),
            RowAction::Insert | RowAction::Update => {
                parameters(self.rows, self.rows.column_indexes())
            }
        }
    }

    /// Whether both have the same SQL text.
    fn has_same_sql(&self, other: &Self) -> bool {
        self.action == other.action && self.rows.has_same_layout(other.rows)
    }
}

impl Sessions {
    /// Executes changes one by one.
    pub(crate) async fn change_in_order(
        &mut self,
        changes: Vec<TableChanges>,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        if put_mode == PutMode::Replace && !changes.is_empty() {
            // Values that move between rows conflict temporarily, so constraints are checked just
            // before the commit.
            let statement = "SET CONSTRAINTS ALL DEFERRED";
            let deferred = self.run_on_all(statement).await;
            deferred
                .map_err(|failure| StatementError { failure, statement: statement.to_owned() })?;
        }

        let mut rest = VecDeque::from(changes);
        while !rest.is_empty() {
            // If rows record their source server, a batch must come from a single one, because the
            // server's name is passed in a session variable.
            let count = if put_mode == PutMode::Replace {
                1
            } else {
                independent_prefix_len(
                    rest.iter().take_while(|change| change.source() == rest[0].source()),
                )
            };
            let mut batch: Vec<TableChanges> = rest.drain(..count).collect();
            self.complete_moved_rows(&mut batch).await?;
            let batch = self.by_server(batch);
            let results = join_all(
                self.iter_mut().zip(batch).map(|(session, now)| session.change_each(now, put_mode)),
            )
            .await;
            self.first_error(results)?;
        }
        Ok(())
    }
}

impl ReplicaSession {
    /// Executes changes that [`independent_prefix_len`] has batched, on this server.
    async fn change_each(
        &mut self,
        mut changes: Vec<TableChanges>,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        // First do everything that cannot be pipelined.
        for change in &mut changes {
            if change.truncated {
                self.truncate(change).await?;
            }
            let moved = std::mem::take(&mut change.moved);
            change.puts.extend(
                moved.first().and_then(|first| ColumnarRows::from_moved(&first.info, &moved)),
            );
            check_values(change).map_err(StatementError::at("INSERT"))?;
            if let Some(stream) = change.source() {
                self.claim(&change.info, stream, change.rows().collect()).await?;
            }
            for rows in &change.removes {
                self.remove(rows, &change.streams).await?;
            }
            self.skip_delete_of_equal_key(change).await?;
            // An insert that goes to another server deletes its key here.
            if let Some(deletes) = &change.deletes {
                self.check_inserted_keys(deletes).await?;
            }
        }

        // Look up the keys. An inserted key that already exists belongs to another source server
        // too.
        let keyed = keyed_puts(&changes);
        let exists = self.rows_exist(&keyed).await?;
        let mut shares_keys = false;
        for (rows, &key_exists) in keyed.iter().zip(&exists) {
            if key_exists && rows.has_inserted() {
                self.check_inserted_keys(rows).await?;
                shares_keys |= self.may_share_keys(&rows.info);
            }
        }

        for change in &changes {
            shares_keys |= self.has_shared_keys(change.info.schema.table).await?;
        }
        if !shares_keys {
            return self.execute_changes(&changes, exists, put_mode).await;
        }

        // The effect of a write to a shared key depends on the earlier writes, so each change is
        // resolved and executed on its own.
        for mut change in changes {
            self.resolve_shared_keys(&mut change, true).await?;
            self.skip_delete_of_equal_key(&mut change).await?;
            let change = [change];
            let exists = self.rows_exist(&keyed_puts(&change)).await?;
            self.execute_changes(&change, exists, put_mode).await?;
        }
        Ok(())
    }

    /// Executes one statement for each row, in a pipeline.
    ///
    /// `exists` says for each of the [`keyed_puts`] whether the table has its key.
    async fn execute_changes(
        &mut self,
        changes: &[TableChanges],
        exists: Vec<bool>,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        let mut exists = exists.into_iter();
        let mut all = Vec::with_capacity(changes.len());
        for TableChanges { deletes, puts: rows, patches, .. } in changes {
            let statement_for = |action, rows| RowStatement { action, rows, is_patch: false };
            let deleted = deletes.iter().map(|rows| statement_for(RowAction::Delete, rows));
            let put = rows.iter().map(|rows| {
                let is_update = !rows.info.key.is_empty() && exists.next().unwrap_or_default();
                statement_for(if is_update { RowAction::Update } else { RowAction::Insert }, rows)
            });
            let patched = patches.iter().map(|rows| RowStatement {
                is_patch: true,
                ..statement_for(RowAction::Update, rows)
            });
            // A row with a new key may conflict with its old row on a unique value, so the retry
            // deletes the old row first.
            if put_mode == PutMode::Replace {
                all.extend(deleted.chain(put).chain(patched));
            } else {
                all.extend(put.chain(patched).chain(deleted));
            }
        }

        let found = self.run_pipelined(&all).await?;
        for (statement, row_count) in all.iter().zip(found) {
            if statement.is_patch && row_count == 0 && !statement.rows.info.may_lack_rows() {
                return Err(self.missing_row_error(statement.rows, statement.sql()).await);
            }
        }

        for change in changes {
            self.restore_after(change).await?;
        }
        Ok(())
    }

    /// Drops the delete of the old key if the new key is equal to it despite a different text,
    /// because both are the same row.
    async fn skip_delete_of_equal_key(
        &mut self,
        change: &mut TableChanges,
    ) -> Result<(), StatementError> {
        let Some(old) = &change.deletes else { return Ok(()) };
        let Some(new) = change.puts.first() else { return Ok(()) };
        if change.info.ambiguous_keys.is_empty() {
            return Ok(());
        }
        let keys =
            [old, new].into_iter().filter_map(|rows| rows.keys().next()?.columns()).flatten();
        let texts: Vec<RawText> = keys.map(RawText).collect();
        let statement = same_key(&change.info);
        let found = self.query(&statement, &as_parameters(&texts)).await;
        if !found.map_err(|failure| StatementError { failure, statement })?.is_empty() {
            change.deletes = None;
            // The put will find the old row, which must not be taken for another server's.
            for origin in change.puts.iter_mut().flat_map(|rows| &mut rows.origins) {
                origin.is_inserted = false;
            }
        }
        Ok(())
    }

    /// Returns for each row whether it exists, with one query per sequence of rows that have the
    /// same layout.
    async fn rows_exist(&mut self, all: &[&ColumnarRows]) -> Result<Vec<bool>, StatementError> {
        let mut exists = Vec::with_capacity(all.len());
        for same_layout in all.chunk_by(|one, next| one.has_same_layout(next)) {
            let keys = ColumnarRows::keys_of(same_layout).ok_or_else(|| StatementError {
                failure: Failure::connection("a key is too long"),
                statement: String::new(),
            })?;
            exists.extend(self.find_rows(&keys, &existing_keys(&keys)).await?);
        }
        Ok(exists)
    }

    /// Runs statements in a pipeline, and returns the number of rows that each affected.
    async fn run_pipelined(
        &mut self,
        all: &[RowStatement<'_>],
    ) -> Result<Vec<u64>, StatementError> {
        let refused = |failure: Failure, row: &RowStatement<'_>| StatementError {
            failure,
            statement: row.sql(),
        };
        let mut prepared: Vec<(Statement, _)> = Vec::with_capacity(all.len());
        // The row of each prepared statement, or `None` if it changes the settings.
        let mut rows = Vec::with_capacity(all.len());
        let mut settings = Switching::default();
        // Building the SQL text takes longer than executing it.
        for alike in all.chunk_by(RowStatement::has_same_sql) {
            let first = &alike[0];
            for sql in settings.enter(self.switch_for(&first.rows.info)) {
                let statement = self.prepared_switch(&sql).await;
                prepared.push((statement.map_err(StatementError::at("SET"))?, Vec::new()));
                rows.push(None);
            }
            let statement = self.prepared(&first.sql()).await;
            let statement = statement.map_err(|failure| refused(failure, first))?;
            prepared.extend(alike.iter().map(|row| (statement.clone(), row.parameters())));
            rows.extend(alike.iter().map(Some));
        }
        for sql in settings.leave() {
            let statement = self.prepared_switch(&sql).await;
            prepared.push((statement.map_err(StatementError::at("SET"))?, Vec::new()));
            rows.push(None);
        }

        let results = self.sql.execute_pipelined(&prepared).await;
        let results =
            results.map_err(|failure| StatementError { failure, statement: String::new() })?;
        let mut counts = Vec::with_capacity(all.len());
        for (result, row) in results.into_iter().zip(rows) {
            match row {
                Some(row) => counts.push(result.map_err(|failure| refused(failure, row))?),
                None => result.map(drop).map_err(StatementError::at("SET"))?,
            }
        }
        Ok(counts)
    }
}

/// Returns the puts to tables that have a key.
fn keyed_puts(changes: &[TableChanges]) -> Vec<&ColumnarRows> {
    let puts = changes.iter().flat_map(|change| &change.puts);
    puts.filter(|rows| !rows.info.key.is_empty()).collect()
}

/// Returns how many leading changes can be batched: none of them may depend on a row that an
/// earlier one touches.
fn independent_prefix_len<'a>(changes: impl Iterator<Item = &'a TableChanges>) -> usize {
    let mut touched: FxHashSet<(TableId, Key)> = FxHashSet::default();
    // Tables with a delete whose key has several equal text forms: it is not known here which keys
    // the delete affects.
    let mut ambiguous_deletes: FxHashSet<TableId> = FxHashSet::default();
    let mut count = 0;
    for TableChanges { info, truncated, moved, deletes, removes, puts, patches, .. } in
        changes.take(PIPELINE_MAX)
    {
        // These are executed ahead of the pipeline, so they need a batch of their own.
        if *truncated || !removes.is_empty() {
            return count.max(1);
        }

        // Rows without a key are always inserted, and need no lookup.
        if info.key.is_empty() {
            count += 1;
            continue;
        }
        if ambiguous_deletes.contains(&info.schema.table) && !(puts.is_empty() && moved.is_empty())
        {
            return count;
        }
        if deletes.is_some() && !info.ambiguous_keys.is_empty() {
            ambiguous_deletes.insert(info.schema.table);
        }

        // Puts, inserts and moved rows read the table before the batch runs. The result would be
        // outdated if an earlier change in the batch touched the same key.
        let with_table = |key: Key| (info.schema.table, key);
        let from = moved.iter().map(MovedRow::old_key);
        let to = moved.iter().map(MovedRow::new_key);
        let inserted_elsewhere = deletes.iter().filter(|keys| keys.has_inserted());
        let looked_up: Vec<_> = puts
            .iter()
            .chain(inserted_elsewhere)
            .flat_map(ColumnarRows::keys)
            .chain(from)
            .chain(to)
            .map(with_table)
            .collect();
        if looked_up.iter().any(|key| touched.contains(key)) {
            return count;
        }
        touched.extend(looked_up);
        touched.extend(deletes.iter().chain(patches).flat_map(ColumnarRows::keys).map(with_table));
        count += 1;
    }
    count
}
