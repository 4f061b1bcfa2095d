//! Implements the console's [`Database`] on the running replica.
//!
//! A local table always has a key. A table that SQL creates without one gets a hidden key column at
//! the end, which the console never exposes.
//!
//! The applier's `LocalTables` does the reading and writing, for replicated tables too. This module
//! converts between its types and errors and those of the console.

use super::database::{
    Change, Database, Page, Pages, RowChange, SEQUENCES, Savepoint, Table, TableColumn, TextColumn,
    Transaction, Update, Values,
};
use super::error::{Result, SqlError, SqlState};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, try_unfold};
use rand::RngExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::watch;
use untorn_api::tablet::KeyRange;
use untorn_applier::ScanAt;
use untorn_applier::local::{
    AnyTable, FeedChange, FeedEvent, LocalChange, LocalTables, LocalTransaction,
};
use untorn_control::admin::Inspect;
use untorn_core::local::{LocalError, LocalLayout, Reason};
use untorn_core::record::{HybridTime, Key, LocalColumn, PackedRows, split_table_name, table_name};

/// The name of the hidden key column.
const HIDDEN_KEY: &str = "untorn_row";

/// # Errors
/// Fails if this process is not the leader, or the replica is a PostgreSQL server.
pub fn database(inspect: &dyn Inspect) -> Result<Arc<dyn Database>> {
    Ok(Arc::new(Replica { tables: inspect.local_tables()? }))
}

impl From<LocalError> for SqlError {
    fn from(error: LocalError) -> Self {
        let code = match error.reason {
            Reason::Conflict => SqlState::T_R_SERIALIZATION_FAILURE,
            Reason::Aborted => SqlState::TRANSACTION_ROLLBACK,
            // PostgreSQL 17's `transaction_timeout`, for which `SqlState` has no constant.
            Reason::Expired => SqlState::from_code("25P04"),
            Reason::OutcomeUnknown => SqlState::T_R_STATEMENT_COMPLETION_UNKNOWN,
            Reason::AlreadyCommitted | Reason::UnknownTransaction => {
                SqlState::INVALID_TRANSACTION_STATE
            }
            Reason::UnknownTable => SqlState::UNDEFINED_TABLE,
            Reason::TableExists => SqlState::DUPLICATE_TABLE,
            Reason::Replicated => SqlState::READ_ONLY_SQL_TRANSACTION,
            Reason::DuplicateKey => SqlState::UNIQUE_VIOLATION,
            Reason::NullValue => SqlState::NOT_NULL_VIOLATION,
            Reason::BadValue => SqlState::INVALID_TEXT_REPRESENTATION,
            Reason::OutOfRange => SqlState::NUMERIC_VALUE_OUT_OF_RANGE,
            Reason::TooLong => SqlState::STRING_DATA_RIGHT_TRUNCATION,
            Reason::TooLarge => SqlState::PROGRAM_LIMIT_EXCEEDED,
            Reason::BadRequest => SqlState::FEATURE_NOT_SUPPORTED,
            Reason::TimeNotKept => SqlState::SNAPSHOT_TOO_OLD,
            Reason::Exhausted => SqlState::INSUFFICIENT_RESOURCES,
            Reason::PostgresReplica | Reason::ClockOffset | Reason::Unavailable => {
                SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE
            }
        };
        Self::new(code, error.message)
    }
}

struct Replica {
    tables: LocalTables,
}

fn has_hidden_key(layout: &LocalLayout) -> bool {
    layout.table.columns.last().is_some_and(|last| last.key && last.name == HIDDEN_KEY)
}

fn full_name(table: &Table) -> String {
    table_name(&table.schema, &table.name)
}

/// Returns a local table's columns, without its hidden key.
fn visible_columns(layout: &LocalLayout) -> Vec<TableColumn> {
    let mut columns = Vec::with_capacity(layout.table.columns.len());
    for column in &layout.table.columns {
        let LocalColumn { name, type_name, key, not_null, default } = column.clone();
        columns.push(TableColumn { name, type_name, key, not_null, default });
    }
    if has_hidden_key(layout) {
        columns.pop();
    }
    columns
}

fn replicated_columns(table: &AnyTable) -> Vec<TableColumn> {
    table
        .columns()
        .into_iter()
        .map(|column| TableColumn {
            name: column.name,
            type_name: column.type_name,
            key: column.key,
            not_null: column.key,
            default: None,
        })
        .collect()
}

fn describe_table(table: &AnyTable) -> Arc<Table> {
    let columns = match table {
        AnyTable::Local(layout) => visible_columns(layout),
        AnyTable::Replicated(_) => replicated_columns(table),
    };
    let (schema, name) = split_table_name(table.name()).unwrap_or(("public".into(), table.name()));
    Arc::new(Table {
        id: table.id(),
        schema: schema.into_owned(),
        name: name.to_owned(),
        columns,
        is_local: table.id().is_local(),
    })
}

#[async_trait]
impl Database for Replica {
    fn local_schema(&self) -> String {
        self.tables.settings().schema.clone()
    }

    fn tables(&self) -> Vec<Arc<Table>> {
        self.tables
            .all()
            .iter()
            .map(describe_table)
            .filter(|table| !(table.is_local && table.name == SEQUENCES))
            .collect()
    }

    fn table(&self, schema: &str, name: &str) -> Option<Arc<Table>> {
        let mut table = self.tables.named(&table_name(schema, name));
        // A CDC service may name a table without a schema.
        if table.is_none() && schema == "public" && split_table_name(name).is_none() {
            table = self.tables.named(name);
        }
        table.as_ref().map(describe_table)
    }

    fn catalog_changes(&self) -> watch::Receiver<HybridTime> {
        self.tables.catalog_changes()
    }

    fn begin(&self, at: ScanAt) -> Result<Arc<dyn Transaction>> {
        Ok(ReplicaTransaction::shared(self.tables.begin(at)?, false))
    }

    async fn create_table(&self, name: &str, columns: Vec<TableColumn>) -> Result {
        if columns.iter().any(|column| column.name == HIDDEN_KEY) {
            return Err(SqlError::new(
                SqlState::DUPLICATE_COLUMN,
                format!("column name \"{HIDDEN_KEY}\" conflicts with a system column name"),
            ));
        }
        let column = |TableColumn { name, type_name, key, not_null, default }| LocalColumn {
            name,
            type_name,
            key,
            not_null,
            default,
        };
        let mut columns: Vec<_> = columns.into_iter().map(column).collect();
        if !columns.iter().any(|column| column.key) {
            columns.push(LocalColumn {
                name: HIDDEN_KEY.into(),
                type_name: "text".into(),
                key: true,
                ..LocalColumn::default()
            });
        }
        self.tables
            .create_table(&table_name(&self.tables.settings().schema, name), columns)
            .await?;
        Ok(())
    }

    async fn drop_table(&self, table: &Table) -> Result {
        Ok(self.tables.drop_table(&full_name(table)).await?)
    }

    async fn subscribe(
        &self,
        table: &Table,
        with_rows: bool,
    ) -> Result<BoxStream<'static, Result<Update>>> {
        let width = table.columns.len();
        // Without a key, a subscriber needs all columns of a deleted row to identify it.
        let has_key = table.columns.iter().any(|column| column.key);
        let feed = self
            .tables
            .subscribe(self.tables.table(&full_name(table))?, with_rows, !has_key)
            .await?;

        // The feed's rows may include the hidden key, which is cut off here.
        let fit_to_width = move |mut values: Values| {
            values.resize(width, None);
            values
        };
        let change = move |change| match change {
            FeedChange::Upsert(values) => RowChange::Upsert(fit_to_width(values)),
            FeedChange::Delete(values) => RowChange::Delete(fit_to_width(values)),
        };
        let updates = try_unfold(feed, move |mut feed| async move {
            let update = match feed.next().await? {
                FeedEvent::Rows { time, rows } => {
                    Update::Rows { time, rows: rows.into_iter().map(fit_to_width).collect() }
                }
                FeedEvent::Transaction { time, changes } => {
                    Update::Transaction { time, changes: changes.into_iter().map(change).collect() }
                }
                FeedEvent::Progress(time) => Update::Progress(time),
            };
            Ok(Some((update, feed)))
        });
        Ok(updates.boxed())
    }
}

/// A handle to a transaction. A rollback to a savepoint replaces the handle, but not the
/// transaction.
struct ReplicaTransaction {
    transaction: Arc<LocalTransaction>,
    has_written: AtomicBool,
    /// Locked for the duration of a write. Becomes true once a rollback to a savepoint has replaced
    /// this handle with a new one.
    is_replaced: tokio::sync::Mutex<bool>,
}

impl ReplicaTransaction {
    fn shared(transaction: Arc<LocalTransaction>, has_written: bool) -> Arc<dyn Transaction> {
        Arc::new(Self { transaction, has_written: has_written.into(), is_replaced: false.into() })
    }

    /// Looks up the table, and fails if its columns have changed since the statement was planned.
    fn table(&self, table: &Table) -> Result<AnyTable> {
        let found = self.transaction.table_by_id(&full_name(table), table.id)?;
        if let AnyTable::Replicated(versions) = &found {
            let current = versions
                .last()
                .into_iter()
                .flat_map(|schema| &schema.columns)
                .map(|column| (&column.name, &column.type_name));
            if !current.eq(table.columns.iter().map(|column| (&column.name, &column.type_name))) {
                return Err(SqlError::new(
                    SqlState::T_R_SERIALIZATION_FAILURE,
                    format!(
                        "the columns of {} were changed concurrently; run the statement again",
                        found.name()
                    ),
                ));
            }
        }
        Ok(found)
    }
}

/// Returns the key by which the engine identifies a row. It consists of the key columns' text
/// values, from which a delete can be built.
fn row_key(layout: &LocalLayout, row: &[u8]) -> Key {
    Key::from_columns(layout.key_texts(row).iter().map(|text| &text[..]))
}

/// Returns the key columns' values from a key that `row_key` built.
fn key_texts(key: &Key) -> Vec<Bytes> {
    key.columns().unwrap_or_default().into_iter().map(Bytes::from).collect()
}

/// Converts stored rows to a page that has only the columns at `indexes`.
fn page(table: &AnyTable, rows: &PackedRows, indexes: &[usize], with_keys: bool) -> Page {
    let column = || TextColumn {
        text: Vec::with_capacity(8 * rows.len()),
        ends: Vec::with_capacity(rows.len()),
        is_null: Vec::with_capacity(rows.len()),
    };
    let mut columns: Vec<_> = indexes.iter().map(|_| column()).collect();
    if !indexes.is_empty() {
        for row in rows.iter() {
            table.pick(row.row, indexes, |index, cell| columns[index].push(cell));
        }
    }
    let keys = match table {
        AnyTable::Local(layout) if with_keys => {
            rows.iter().map(|row| row_key(layout, row.row)).collect()
        }
        _ => Vec::new(),
    };
    Page { rows: rows.len(), keys, columns }
}

/// Generates hidden keys for new rows. They increase within a statement, and over time.
fn hidden_keys() -> impl Iterator<Item = Option<Bytes>> {
    let now = super::now_micros();
    // The random part keeps apart statements that start in the same microsecond.
    let statement: u64 = rand::make_rng::<rand::rngs::SmallRng>().random();
    (0_u64..).map(move |row| Some(format!("{now:013x}{statement:016x}{row:08x}").into()))
}

/// Converts the engine's changes to local changes.
///
/// An update that keeps its key becomes a put. Any other update becomes a delete and a new row.
/// Those deletes come before all other changes, so that rows can swap keys. An update always
/// assigns a new hidden key, because subscribers cannot see that key, and need the delete to learn
/// which row was replaced.
fn local_changes(layout: &LocalLayout, changes: Vec<Change>) -> Result<Vec<LocalChange>> {
    let mut hidden = has_hidden_key(layout).then(hidden_keys);
    let mut moved = Vec::new();
    let mut local = Vec::with_capacity(changes.len());
    for change in changes {
        local.push(match (change, &mut hidden) {
            (Change::Delete(key), _) => LocalChange::Delete(key_texts(&key)),
            (Change::Insert(values), None) => LocalChange::Insert(values),
            (Change::Put(values), None) => LocalChange::Put(values),
            // A new hidden key is unique, so there is no need to check for a duplicate.
            (Change::Insert(values) | Change::Put(values), Some(keys)) => {
                LocalChange::Put(values.into_iter().chain(keys.next()).collect())
            }
            (Change::Update(key, values), Some(keys)) => {
                moved.push(LocalChange::Delete(key_texts(&key)));
                LocalChange::Put(values.into_iter().chain(keys.next()).collect())
            }
            (Change::Update(key, values), None)
                if row_key(layout, &layout.put(&values)?.row) == key =>
            {
                LocalChange::Put(values)
            }
            (Change::Update(key, values), None) => {
                moved.push(LocalChange::Delete(key_texts(&key)));
                // Unlike a put, an insert fails if another row has the new key.
                LocalChange::Insert(values)
            }
        });
    }
    moved.append(&mut local);
    Ok(moved)
}

#[async_trait]
impl Transaction for ReplicaTransaction {
    fn scan(&self, table: &Table, columns: &[usize], with_keys: bool) -> Result<Pages> {
        let table = self.table(table)?;
        let indexes = columns.to_vec();
        let scan = self.transaction.scan(&table, KeyRange::default(), None)?;
        // Users expect to see a small local table in order even without ORDER BY.
        let scan = if table.id().is_local() { scan } else { scan.in_any_order() };
        let pages =
            try_unfold((scan, table, indexes), move |(mut scan, table, wanted)| async move {
                let Some(rows) = scan.next().await? else { return Ok(None) };
                Ok(Some((page(&table, &rows, &wanted, with_keys), (scan, table, wanted))))
            });
        Ok(pages.boxed())
    }

    async fn get(&self, table: &Table, key: &[Bytes]) -> Result<Option<(Key, Values)>> {
        let table = self.table(table)?;
        let key = match table.key(key) {
            // A key that is not valid for its column matches no row.
            Err(error)
                if matches!(
                    error.reason,
                    Reason::OutOfRange | Reason::TooLong | Reason::TooLarge
                ) =>
            {
                return Ok(None);
            }
            key => key?,
        };
        let Some(row) = self.transaction.get(&table, &key).await? else { return Ok(None) };

        // A local row's key must have the same form as in a scan, because `write` may receive it.
        let key = table.writable().map_or(key, |layout| row_key(layout, &row));
        Ok(Some((key, table.values(&row))))
    }

    async fn write(&self, table: &Table, changes: Vec<Change>) -> Result {
        let table = self.table(table)?;
        let changes = local_changes(table.writable()?, changes)?;

        // A canceled statement may still be running after its session has rolled back to a
        // savepoint. The lock ensures that its write either precedes the rollback or is refused.
        let is_replaced = self.is_replaced.lock().await;
        if *is_replaced {
            return Err(SqlError::new(SqlState::QUERY_CANCELED, "the statement was canceled"));
        }
        self.has_written.fetch_or(!changes.is_empty(), Relaxed);
        Ok(self.transaction.write(&table, &changes).await?)
    }

    fn savepoint(&self) -> Savepoint {
        self.transaction.savepoint()
    }

    async fn roll_back_to(&self, savepoint: Savepoint) -> Result<Arc<dyn Transaction>> {
        // Taking the lock waits for a write in progress.
        *self.is_replaced.lock().await = true;
        let has_written = self.has_written.load(Relaxed);
        if has_written {
            self.transaction.roll_back_to(savepoint).await?;
        }
        Ok(Self::shared(Arc::clone(&self.transaction), has_written))
    }

    async fn commit(&self) -> Result {
        // A read-only transaction has nothing to commit, so it succeeds however long it took.
        if !self.has_written.load(Relaxed) {
            self.transaction.rollback();
            return Ok(());
        }

        // The error includes the ID, because a failed commit's outcome may be unknown.
        let id = self.transaction.id().await?;
        self.transaction.commit().await.map(drop).map_err(|error| SqlError {
            detail: Some(format!("The transaction ID is {id}.")),
            ..error.into()
        })
    }
}
