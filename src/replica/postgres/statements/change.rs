//! Applies a run to the servers, statement by statement. Unlike [`super::pipeline`], this handles
//! every case, because it can look at each result before it continues.
//!
//! Rows whose key has changed are completed first, while their old rows still exist. Each table
//! then gets its deletes, its *puts* (complete rows) and its *patches* (rows with unchanged cells
//! that the source did not send), in that order.
//!
//! An *early* transaction writes a large source transaction before it is decided. Where that is
//! unsafe, it fails with `not_locked`, and the rows are written again after the decision.

use super::source_column::RowScope;
use super::sql::{
    delete, existing_keys, insert, insert_empty, insert_missing, parameters, select, update, upsert,
};
use super::write_method::COPY_ROWS_MIN;
use crate::error::{SHARED_TRUNCATE, StatementError};
use crate::rows::changes::{Changes, ColumnarRows, MovedRow, TableChanges};
use crate::rows::coalesce::Origin;
use crate::rows::narrow_columns::check_values;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use futures::future::join_all;
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use untorn_core::record::{Key, SourceTabletId};
use untorn_pg_client::Failure;
use untorn_pg_client::raw::{RawText, as_parameters};

/// How complete rows are written to a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutMode {
    /// With COPY, UPDATE or an upsert, whichever is suitable.
    Merge,
    /// Deletes every key of the run first, then inserts all rows. This is needed if the values of
    /// another unique index move between rows, because it never lets two rows have the same value.
    Replace,
}

/// What an INSERT does with a row whose key exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnConflict {
    Fail,
    Update,
}

impl Sessions {
    /// Applies a run to all servers concurrently, in their open transactions.
    pub(crate) async fn apply_changes(
        &mut self,
        mut changes: Changes,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        self.complete_moved_rows(&mut changes.tables).await?;
        Box::pin(self.locate_rows(&mut changes.tables)).await?;
        let tables = self.by_server(changes.tables);
        Box::pin(self.check_old_rows(&tables)).await?;
        let work = self
            .iter_mut()
            .zip(tables)
            .map(|(session, tables)| session.change_tables(tables, put_mode));
        let results = join_all(work).await;
        self.first_error(results)?;

        // Tables whose triggers or rules observe each change come last.
        self.change_in_order(changes.row_by_row, put_mode).await
    }

    /// Reads the unchanged cells of moved rows from their old location, which may be on another
    /// server. Must run before anything is deleted there.
    pub(crate) async fn complete_moved_rows(
        &mut self,
        tables: &mut [TableChanges],
    ) -> Result<(), StatementError> {
        for table in tables.iter_mut().filter(|table| !table.moved.is_empty()) {
            for mut row in std::mem::take(&mut table.moved) {
                let key = row.old_key();
                let from = self.server_with_key(&row, &key, table.server).await?;
                // Every server has been given this row, and only the one with the old row keeps it.
                if from != table.server && row.is_unplaced() {
                    continue;
                }
                // Several source servers may have the old key. The cells must come from the row of
                // the server that made the change, which need not be the visible one.
                if let Some(stream) = table.source() {
                    let keys = ColumnarRows::from_keys(&row.info, [key].iter(), Origin::default());
                    self.at(from).claim(&row.info, stream, keys.iter().collect()).await?;
                }
                self.at(from).fill_from_own_version(&mut row).await?;
                if self.at(from).complete_moved_row(&mut row).await? {
                    table.moved.push(row);
                }
            }
        }
        Ok(())
    }

    /// Returns the server that has a moved row under its old key, or should have it. If the key
    /// does not determine the server, all are asked, beginning with `likely`.
    async fn server_with_key(
        &mut self,
        row: &MovedRow,
        key: &Key,
        likely: usize,
    ) -> Result<usize, StatementError> {
        let sharding = &row.info.sharding;
        if !sharding.is_outside_key() {
            return Ok(sharding.servers()[sharding.shard_of_key(&key.0)]);
        }
        if row.info.tracks_holders()
            && let Some(Origin { stream, .. }) = row.origin
        {
            let mut recorded = self.recorded_holders(&row.info, &[key.clone()].into()).await?;
            if let Some(server) = recorded.get_mut(key).and_then(|holders| holders.take(stream)) {
                return Ok(server);
            }
        }
        let Some(keys) = ColumnarRows::from_keys(&row.info, [key].into_iter(), Origin::default())
        else {
            return Ok(likely);
        };
        let others = sharding.servers().iter().copied().filter(|server| *server != likely);
        for server in [likely].into_iter().chain(others).collect::<Vec<_>>() {
            if self.at(server).find_rows(&keys, &existing_keys(&keys)).await?.contains(&true) {
                return Ok(server);
            }
        }
        Ok(likely)
    }

    /// Splits the changes by server.
    pub(crate) fn by_server(&self, changes: Vec<TableChanges>) -> Vec<Vec<TableChanges>> {
        let mut tables: Vec<Vec<TableChanges>> = (0..self.count()).map(|_| Vec::new()).collect();
        for table in changes {
            tables[table.server].push(table);
        }
        tables
    }
}

impl ReplicaSession {
    /// Applies the changes to these tables, in the open transaction.
    pub(crate) async fn change_tables(
        &mut self,
        mut tables: Vec<TableChanges>,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        // A function in a CHECK constraint may read other tables, so those are written first.
        tables.sort_by_key(|table| table.info.has_check_functions);
        let same_table = |one: &TableChanges, next: &TableChanges| {
            // A keyless table's entries are applied one after another, because a later entry may
            // remove rows that an earlier one adds.
            one.info.schema.table == next.info.schema.table && !one.info.key.is_empty()
        };
        for by_source in tables.chunk_by_mut(same_table) {
            self.change_table(by_source, put_mode).await?;
        }
        Ok(())
    }

    /// Applies the changes to one table, which may be split by source server. All deletes come
    /// first, because a unique value may move between servers. Moved rows must already be complete.
    async fn change_table(
        &mut self,
        by_source: &mut [TableChanges],
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        // Without another unique constraint nothing can conflict, and merging preserves the values
        // of replica-only columns.
        let has_other_unique = by_source.iter().any(|table| table.info.has_other_unique);
        let put_mode = if has_other_unique { put_mode } else { PutMode::Merge };
        for table in &mut *by_source {
            self.delete_rows(table, put_mode).await?;
            // With a source column, the next source may displace the rows that this one claimed.
            if put_mode == PutMode::Replace && table.source().is_some() {
                self.delete_replaced_rows(table).await?;
            }
        }
        for table in &mut *by_source {
            // Any earlier, a row that moves between sources would be taken for an overlap.
            if put_mode == PutMode::Replace && table.source().is_none() {
                self.delete_replaced_rows(table).await?;
            }
        }
        for table in &*by_source {
            self.write_rows(table, put_mode).await?;
        }

        // With a source column, other servers' displaced rows can now take the keys that are free.
        for table in &*by_source {
            self.restore_after(table).await?;
        }
        Ok(())
    }

    /// Whether this is an early transaction, and other streams also write to the table.
    pub(super) fn must_lock(&self, info: &TableInfo) -> bool {
        self.is_early() && self.writer_count(info.schema.table) > 1
    }

    /// Deletes what the changes delete, and leaves only puts and patches to be written.
    async fn delete_rows(
        &mut self,
        table: &mut TableChanges,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        if self.is_early() && table.info.is_mirrored {
            // The triggers would read other tables, in which earlier transactions are missing.
            return Err(not_locked(String::new()));
        }
        if self.is_early() {
            // Only load the cache of writers. An early transaction records itself at its end,
            // because an uncommitted row in `untorn.writers` would block another session that
            // inserts it too.
            self.has_writers(table.info.schema.table)
                .await
                .map_err(StatementError::at("untorn.writers"))?;
        } else {
            self.note_writers(&table.info, &table.streams).await?;
        }

        // The moved rows are complete by now, and become puts. Each schema version needs its own
        // statement, because versions have different columns.
        let versions =
            table.moved.chunk_by(|one, next| one.info.schema.version == next.info.schema.version);
        for moved in versions {
            if let Some(first) = moved.first()
                && let Some(rows) = ColumnarRows::from_moved(&first.info, moved)
            {
                table.puts.push(rows);
            }
        }
        check_values(table).map_err(StatementError::at("INSERT"))?;
        if table.truncated {
            self.truncate(table).await?;
        }

        // Handle the keys that several source servers have, before any of their rows is deleted.
        if let Some(key) = &table.overlap {
            self.note_overlap(&table.info, key).await?;
        }
        Box::pin(self.find_equal_keys(table)).await?;
        self.resolve_shared_keys(table, put_mode == PutMode::Replace).await?;
        if let Some(stream) = table.source() {
            let deleted = match put_mode {
                PutMode::Replace => table.rows().collect(),
                PutMode::Merge => table.deletes.iter().chain(&table.removes).collect(),
            };
            self.claim(&table.info, stream, deleted).await?;
        }

        if let Some(deletes) = &table.deletes {
            self.check_inserted_keys(deletes).await?;
            let statement = delete(deletes);
            let found =
                self.run(&statement, &parameters(deletes, deletes.column_indexes())).await?;

            // A DELETE locks only the rows that it finds. An earlier transaction could still insert
            // one of the other keys.
            if self.must_lock(&table.info) && found < deletes.count {
                return Err(not_locked(statement));
            }
        }

        self.refuse_merged_keys(table).await?;
        for rows in &table.removes {
            self.remove(rows, &table.streams).await?;
        }
        Ok(())
    }

    /// Deletes the rows that puts and patches replace.
    async fn delete_replaced_rows(
        &mut self,
        table: &mut TableChanges,
    ) -> Result<(), StatementError> {
        // The old rows are about to be deleted, so their unchanged cells must be read first.
        for patch in std::mem::take(&mut table.patches) {
            table.puts.push(self.merge_patch(patch).await?);
        }
        for rows in table.puts.iter().filter(|rows| !rows.info.key.is_empty()) {
            self.check_inserted_keys(rows).await?;
            self.run(&delete(rows), &parameters(rows, rows.info.key.iter().copied())).await?;
        }
        Ok(())
    }

    /// Writes a table's puts and patches.
    async fn write_rows(
        &mut self,
        table: &TableChanges,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        let TableChanges { info, puts, patches, .. } = table;
        if let Some(stream) = table.source() {
            self.claim(info, stream, puts.iter().chain(patches).collect()).await?;
        }
        for rows in puts {
            // Separately, the old rows can use UPDATE and the new ones COPY.
            if rows.count >= COPY_ROWS_MIN
                && let Some([old, new]) = rows.split_old_and_new()
            {
                self.write_puts(&old, put_mode).await?;
                self.write_puts(&new, put_mode).await?;
            } else {
                self.write_puts(rows, put_mode).await?;
            }
        }

        for patch in patches {
            let statement = update(patch);
            let values = parameters(patch, patch.column_indexes());
            let found = self.write(&patch.info, &statement, &values).await?;

            // A patch lacks some values, so a missing row cannot be inserted instead.
            if found != patch.count && !patch.info.may_lack_rows() {
                return Err(self.missing_row_error(patch, statement).await);
            }
        }
        Ok(())
    }

    /// Writes complete rows with the cheapest statement that works.
    async fn write_puts(
        &mut self,
        rows: &ColumnarRows,
        put_mode: PutMode,
    ) -> Result<(), StatementError> {
        let info = &rows.info;
        if info.columns.is_empty() {
            let statement = insert_empty(&info.quoted, rows.count);
            return self.sql.text(&statement).await.map(drop).map_err(StatementError::at("INSERT"));
        }

        if put_mode == PutMode::Replace {
            // `delete_rows` has freed the keys.
            return self.insert_rows(rows, OnConflict::Fail).await;
        }
        let mut rest = None;
        if info.has_citus {
            rest = Box::pin(self.insert_new_keys(rows)).await?;
        } else if self.try_copy(rows).await? {
            // A successful COPY proves that none of the keys existed.
            return Ok(());
        }
        let rows = rest.as_ref().unwrap_or(rows);
        if !self.may_share_keys(info) || !rows.has_inserted() {
            self.check_inserted_keys(rows).await?;
            return self.merge_rows(rows).await;
        }

        if self.is_early() {
            // Another session may insert one of the keys at any time, and only an INSERT notices
            // that.
            let inserted = rows.inserted();
            if !inserted.contains(&false) {
                return self.insert_rows(rows, OnConflict::Fail).await;
            }
            self.merge_rows(&rows.without(&inserted)).await?;
            return self.insert_rows(&rows.subset(&inserted), OnConflict::Fail).await;
        }

        // An inserted key that already exists belongs to another server too. Such rows are recorded
        // as versions, and the others are written as usual.
        match self.share_inserted_keys(rows).await? {
            Some(shared) => self.merge_rows(&rows.without(&shared)).await,
            None => self.merge_rows(rows).await,
        }
    }

    /// Writes rows whose keys may exist.
    pub(super) async fn merge_rows(&mut self, rows: &ColumnarRows) -> Result<(), StatementError> {
        if rows.count == 0 || self.try_update(rows).await? {
            return Ok(());
        }
        self.insert_rows(rows, OnConflict::Update).await
    }

    async fn insert_rows(
        &mut self,
        rows: &ColumnarRows,
        on_conflict: OnConflict,
    ) -> Result<(), StatementError> {
        let parameters = parameters(rows, rows.column_indexes());
        let mut found = 0;
        let statement = if on_conflict == OnConflict::Fail || rows.info.key.is_empty() {
            insert(rows)
        } else if rows.info.has_temporal_key {
            found = self.write(&rows.info, &update(rows), &parameters).await?;
            insert_missing(rows)
        } else {
            upsert(rows)
        };
        found += self.write(&rows.info, &statement, &parameters).await?;

        // An upsert of a table with only key columns does nothing on a conflict, and so takes no
        // lock.
        if self.must_lock(&rows.info) && found < rows.count {
            return Err(not_locked(statement));
        }
        Ok(())
    }

    /// Records which streams write to a table. With a new writer, it also records the table's
    /// sharding rule, and whether a crash would empty it.
    pub(crate) async fn note_writers(
        &mut self,
        info: &TableInfo,
        streams: &BTreeSet<SourceTabletId>,
    ) -> Result<(), StatementError> {
        let table = info.schema.table;
        let refused = |failure| StatementError { failure, statement: "untorn.writers".to_owned() };
        self.note_relation(info).await.map_err(refused)?;
        for &stream in streams {
            if self.is_writer(table, stream).await.map_err(refused)? {
                continue;
            }
            if let Some(rule) = info.sharding.rule() {
                self.store_shard_rule(&info.schema, rule).await.map_err(refused)?;
            }
            self.add_writer(table, stream).await.map_err(refused)?;
            if info.unlogged {
                self.note_unlogged(table).await.map_err(refused)?;
            }
        }
        Ok(())
    }

    /// Applies a source server's TRUNCATE by deleting that server's rows. A real TRUNCATE would
    /// also empty the table for readers with an older snapshot, and fails if a foreign key
    /// references it.
    pub(crate) async fn truncate(&mut self, table: &TableChanges) -> Result<(), StatementError> {
        let info = &table.info;
        if let Some(stream) = table.source() {
            let own = RowScope::of(info, stream)?;
            self.forget_displaced(info, &own).await?;
            return self.delete_scope(info, &own).await;
        }

        // This loads the cache that `writer_count` reads.
        self.has_writers(info.schema.table).await.map_err(StatementError::at("untorn.writers"))?;
        if self.writer_count(info.schema.table) > 1 {
            let message = format!(
                "several source servers write to table {}, and one of them truncated it; the \
                 replica cannot tell which rows came from that server",
                info.quoted
            );
            let mut failure = Failure::new(SHARED_TRUNCATE, message);
            failure.origin.table.clone_from(&info.schema.name);
            return Err(StatementError { failure, statement: String::new() });
        }
        self.delete_scope(info, &RowScope::All).await
    }

    /// Executes a statement, and returns the number of affected rows. An error includes its text.
    pub(crate) async fn run(
        &mut self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, StatementError> {
        let result = self.execute(statement, parameters).await;
        result.map_err(|failure| StatementError { failure, statement: statement.to_owned() })
    }

    /// Fills a moved row's unchanged cells from its current row on the server. Returns `false` if
    /// that row is missing and is allowed to be.
    pub(crate) async fn complete_moved_row(
        &mut self,
        row: &mut MovedRow,
    ) -> Result<bool, StatementError> {
        let statement = select(&row.info);
        let texts: Vec<RawText> = row.from.iter().cloned().map(RawText).collect();
        let found = self.query(&statement, &as_parameters(&texts)).await;
        let found =
            found.map_err(|failure| StatementError { failure, statement: statement.clone() })?;
        let Some(found) = found.first() else {
            if row.info.may_lack_rows() {
                return Ok(false);
            }
            return Err(StatementError {
                failure: no_row(&row.info, &format_key(&texts)),
                statement,
            });
        };
        for (index, cell) in row.cells.iter_mut().enumerate() {
            if cell.is_none() {
                let text: Option<RawText> = found.get(index);
                *cell = Some(text.map(|RawText(text)| text));
            }
        }
        Ok(true)
    }

    /// Turns the rows of a patch into complete rows, using the values on the server.
    async fn merge_patch(&mut self, patch: ColumnarRows) -> Result<ColumnarRows, StatementError> {
        let mut rows = Vec::with_capacity(patch.count as usize);
        // An array can only be read from its start, so each column keeps its own iterator.
        let mut columns = Vec::new();
        for column in &patch.columns {
            columns.push(column.text().cells());
        }
        for key in patch.keys() {
            let from = key.columns().unwrap_or_default();
            let mut cells = vec![None; patch.included.len()];
            for (index, column) in patch.column_indexes().zip(&mut columns) {
                cells[index] = Some(column.next().flatten().map(<[u8]>::to_vec));
            }
            // A patch is completed like a row that has moved from its own key.
            let mut row = MovedRow { info: patch.info.clone(), cells, from, origin: None };
            if self.complete_moved_row(&mut row).await? {
                rows.push(row);
            }
        }
        ColumnarRows::from_moved(&patch.info, &rows).ok_or_else(too_long)
    }

    /// Finds the row of a patch that is missing on the server, and returns the error for it.
    pub(crate) async fn missing_row_error(
        &mut self,
        patch: &ColumnarRows,
        statement: String,
    ) -> StatementError {
        let select = select(&patch.info);
        for key in patch.keys() {
            let texts: Vec<RawText> =
                key.columns().unwrap_or_default().into_iter().map(RawText).collect();
            match self.query(&select, &as_parameters(&texts)).await {
                Ok(found) if found.is_empty() => {
                    return StatementError {
                        failure: no_row(&patch.info, &format_key(&texts)),
                        statement,
                    };
                }
                Ok(_) => {}
                Err(failure) => return StatementError { failure, statement },
            }
        }
        StatementError { failure: no_row(&patch.info, "?"), statement }
    }
}

/// The error for an early transaction that cannot lock a key. It must lock every key that it writes
/// if other streams also write to the table.
pub(super) fn not_locked(statement: String) -> StatementError {
    let message = "a key that is written early cannot be locked";
    StatementError { failure: Failure::new(SqlState::NO_DATA.code(), message), statement }
}

pub(crate) fn too_long() -> StatementError {
    StatementError { failure: Failure::connection("a row is too long"), statement: String::new() }
}

/// The error for an update with unchanged cells whose row does not exist. It has PostgreSQL's
/// SQLSTATE for "no data".
pub(super) fn no_row(info: &TableInfo, key: &str) -> Failure {
    Failure::new(
        SqlState::NO_DATA.code(),
        format!(
            "the row ({key}) of {} does not exist, and its unchanged cells were not sent",
            info.quoted
        ),
    )
}

/// Formats a key's columns for a message.
fn format_key(texts: &[RawText]) -> String {
    texts.iter().map(|RawText(text)| String::from_utf8_lossy(text)).collect::<Vec<_>>().join(",")
}
