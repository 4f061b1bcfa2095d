//! Carrying a run to the servers.

use super::sql::{delete, insert, parameters, select, update};
use crate::postgres::Failure;
use crate::postgres::raw::{RawText, given};
use crate::record::SourceTabletId;
use crate::tablet::postgres::error::{NO_ROW, SHARED_TRUNCATE, StatementError};
use crate::tablet::postgres::rows::changes::{Changes, ColumnarRows, MovedRow, TableChanges};
use crate::tablet::postgres::rows::narrow_columns::check_lengths;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::sessions::session::ReplicaSession;
use crate::tablet::postgres::tables::shape::TableShape;
use futures::future::join_all;
use std::collections::BTreeSet;
use tokio_postgres::types::ToSql;

/// How whole rows reach a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutMode {
    /// By COPY, UPDATE or upsert, whichever suits them.
    Merge,
    /// Every key of the run is deleted first, then all rows are inserted: right where values of another unique index
    /// move between rows, because then no two rows ever hold the same.
    Replace,
}

impl Sessions {
    /// Carries a run to the servers, to all of them at once, within the transactions that are open.
    pub(crate) async fn change(&mut self, mut changes: Changes, puts: PutMode) -> Result<(), StatementError> {
        self.complete(&mut changes.tables).await?;
        let tables = self.by_server(changes.tables);
        let work = self.each().zip(tables).map(|(session, tables)| session.change_tables(tables, puts));
        let done = join_all(work).await;
        self.all_done(done)?;
        self.change_in_order(changes.single, puts).await
    }

    /// What a moved row leaves out is where it was, perhaps at another server: until something is deleted there.
    pub(crate) async fn complete(&mut self, tables: &mut [TableChanges]) -> Result<(), StatementError> {
        for table in tables.iter_mut().filter(|table| !table.moved.is_empty()) {
            for mut row in std::mem::take(&mut table.moved) {
                let sharding = &row.shape.sharding;
                let from = sharding.servers()[sharding.of_first(row.from.first().map_or(&[], |text| text))];
                if self.at(from).complete(&mut row).await? {
                    table.moved.push(row);
                }
            }
        }
        Ok(())
    }

    /// What is done at each server.
    pub(crate) fn by_server(&self, changes: Vec<TableChanges>) -> Vec<Vec<TableChanges>> {
        let mut tables: Vec<Vec<TableChanges>> = (0..self.count()).map(|_| Vec::new()).collect();
        changes.into_iter().for_each(|table| tables[table.server].push(table));
        tables
    }
}

impl ReplicaSession {
    /// Carries what is done to these tables to the server, within the transaction that is open.
    pub(crate) async fn change_tables(
        &mut self,
        mut tables: Vec<TableChanges>,
        puts: PutMode,
    ) -> Result<(), StatementError> {
        tables.sort_by_key(|table| table.shape.reads_others);
        for table in tables {
            self.change_table(table, puts).await?;
        }
        Ok(())
    }

    /// The moved rows are complete.
    async fn change_table(&mut self, table: TableChanges, puts: PutMode) -> Result<(), StatementError> {
        let TableChanges {
            shape,
            streams,
            truncated,
            overlap,
            moved,
            deletes,
            removes,
            puts: mut rows,
            mut patches,
            ..
        } = table;
        let table = shape.schema.table;
        // Where nothing else is unique nothing can be in the way, and columns that only the server has keep what they hold.
        let puts = if shape.other_unique { puts } else { PutMode::Merge };
        let is_shared = if self.is_early {
            // Who writes to it is said at the end: another session may have to say the same.
            let asked = self.writers_of_table(table).await;
            asked.map_err(|failure| StatementError { failure, statement: "untorn.writers".to_owned() })?;
            self.writers_of(table) > 1
        } else {
            self.note_writers(&shape, &streams, truncated).await?;
            false
        };
        // Rows of one version of the source's table at a time: another has other columns.
        for moved in moved.chunk_by(|one, next| one.shape.schema.version == next.shape.schema.version) {
            rows.extend(moved.first().and_then(|first| ColumnarRows::of_moved(&first.shape, moved)));
        }
        let fits = rows.iter().chain(&patches).try_for_each(check_lengths);
        fits.map_err(|failure| StatementError { failure, statement: "INSERT".into() })?;
        if truncated {
            // A TRUNCATE would empty it for those, too, who began to read before and see all else as it was; and the server
            // refuses one of a table that another's foreign key names.
            self.run(&format!("DELETE FROM {}", shape.rows), &[]).await?;
        }
        if let Some(key) = &overlap {
            self.note_overlap(&shape, key).await?;
        }
        if puts == PutMode::Replace {
            let mut whole = Vec::with_capacity(patches.len());
            for patch in patches.drain(..) {
                whole.push(self.merge_patch(patch).await?);
            }
            rows.extend(whole);
            for rows in rows.iter().filter(|rows| !rows.shape.key.is_empty()) {
                self.check_inserted_keys(rows).await?;
                self.run(&delete(rows), &parameters(rows, rows.shape.key.iter().copied())).await?;
            }
        }
        if let Some(deletes) = &deletes {
            self.check_inserted_keys(deletes).await?;
            let statement = delete(deletes);
            let found = self.run(&statement, &parameters(deletes, deletes.places())).await?;
            if is_shared && found < deletes.count {
                return Err(not_locked(statement));
            }
        }
        for rows in &removes {
            self.remove(rows).await?;
        }
        for rows in &rows {
            let merge = puts == PutMode::Merge && !rows.shape.key.is_empty();
            // Citus sends all rows of an UPDATE to every shard, and those of an upsert by COPY to their own.
            if puts == PutMode::Merge && !shape.at_citus {
                // A COPY that succeeds has proved that no key was there.
                if self.copied(rows).await? {
                    continue;
                }
                self.check_inserted_keys(rows).await?;
                if self.updated(rows).await? {
                    continue;
                }
            }
            let statement = insert(rows, merge);
            let found = self.run(&statement, &parameters(rows, rows.places())).await?;
            if is_shared && found < rows.count {
                return Err(not_locked(statement));
            }
        }
        for patch in &patches {
            let statement = update(patch);
            let found = self.run(&statement, &parameters(patch, patch.places())).await?;
            if found != patch.count && !patch.shape.may_lack_rows() {
                return Err(self.missing_row(patch, statement).await);
            }
        }
        Ok(())
    }

    /// Keeps which streams write to a table. A TRUNCATE means the rows of its own server, and the replica's rows do not say
    /// whose they are.
    pub(crate) async fn note_writers(
        &mut self,
        shape: &TableShape,
        streams: &BTreeSet<SourceTabletId>,
        truncated: bool,
    ) -> Result<(), StatementError> {
        let table = shape.schema.table;
        let refused = |failure| StatementError { failure, statement: "untorn.writers".to_owned() };
        self.note_relation(shape).await.map_err(refused)?;
        for &stream in streams {
            if self.is_writer(table, stream).await.map_err(refused)? {
                continue;
            }
            if let Some(rule) = shape.sharding.rule() {
                self.keep_rule(&shape.schema, rule).await.map_err(refused)?;
            }
            self.add_writer(table, stream).await.map_err(refused)?;
            if shape.unlogged {
                self.note_unlogged(table).await.map_err(refused)?;
            }
        }
        if truncated && self.writers_of(table) > 1 {
            let message = format!(
                "several source servers write to table {}, and one of them emptied it. The replica cannot tell which rows came \
                 from that server",
                shape.quoted
            );
            let mut failure = Failure::new(SHARED_TRUNCATE, message);
            failure.origin.table.clone_from(&shape.schema.name);
            return Err(StatementError { failure, statement: String::new() });
        }
        Ok(())
    }

    pub(crate) async fn run(
        &mut self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, StatementError> {
        let ran = self.execute(statement, parameters).await;
        ran.map_err(|failure| StatementError { failure, statement: statement.to_owned() })
    }

    /// Takes a moved row's unchanged cells from where the server holds it now; `false` where it may have been left out there.
    pub(crate) async fn complete(&mut self, row: &mut MovedRow) -> Result<bool, StatementError> {
        let statement = select(&row.shape);
        let texts: Vec<RawText> = row.from.iter().cloned().map(RawText).collect();
        let found = self.query(&statement, &given(&texts)).await;
        let found = found.map_err(|failure| StatementError { failure, statement: statement.clone() })?;
        let Some(found) = found.first() else {
            if row.shape.may_lack_rows() {
                return Ok(false);
            }
            return Err(StatementError { failure: no_row(&row.shape, &in_words(&texts)), statement });
        };
        for (place, cell) in row.cells.iter_mut().enumerate() {
            if cell.is_none() {
                let text: Option<RawText> = found.get(place);
                *cell = Some(text.map(|RawText(text)| text));
            }
        }
        Ok(true)
    }

    /// Makes whole rows of a patch's, with what the server holds.
    async fn merge_patch(&mut self, patch: ColumnarRows) -> Result<ColumnarRows, StatementError> {
        let mut rows = Vec::with_capacity(patch.count as usize);
        for (number, key) in patch.keys().enumerate() {
            let from = key.columns().unwrap_or_default();
            let given = patch.given.iter().scan(0, |next, given| {
                let column = given.then(|| patch.texts[*next].get(number).map(<[u8]>::to_vec));
                *next += usize::from(*given);
                Some(column)
            });
            let mut row = MovedRow { shape: patch.shape.clone(), cells: given.collect(), from };
            if self.complete(&mut row).await? {
                rows.push(row);
            }
        }
        ColumnarRows::of_moved(&patch.shape, &rows)
            .ok_or_else(|| StatementError { failure: Failure::lost("a row is too long"), statement: String::new() })
    }

    /// Which row of a patch the server does not hold.
    pub(crate) async fn missing_row(&mut self, patch: &ColumnarRows, statement: String) -> StatementError {
        let select = select(&patch.shape);
        for key in patch.keys() {
            let texts: Vec<RawText> = key.columns().unwrap_or_default().into_iter().map(RawText).collect();
            match self.query(&select, &given(&texts)).await {
                Ok(found) if found.is_empty() => {
                    return StatementError { failure: no_row(&patch.shape, &in_words(&texts)), statement };
                }
                Ok(_) => {}
                Err(failure) => return StatementError { failure, statement },
            }
        }
        StatementError { failure: no_row(&patch.shape, "?"), statement }
    }
}

/// A transaction that is written early is to hold every key that it writes locked, where other streams write to the table, too.
pub(super) fn not_locked(statement: String) -> StatementError {
    let message = "a key that is written early cannot be locked";
    StatementError { failure: Failure::new(NO_ROW, message), statement }
}

/// A row that an update leaves cells unchanged in is not there: PostgreSQL's code for "no data".
fn no_row(shape: &TableShape, key: &str) -> Failure {
    Failure::new(
        NO_ROW,
        format!("the row ({key}) of {} is not there, and its unchanged cells were not sent", shape.quoted),
    )
}

/// A key's columns, for people.
fn in_words(texts: &[RawText]) -> String {
    texts.iter().map(|RawText(text)| String::from_utf8_lossy(text)).collect::<Vec<_>>().join(",")
}
