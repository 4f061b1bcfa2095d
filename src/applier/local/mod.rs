//! Transactions over the tablets. They write local tables, and read all tables in one snapshot.
//! [`untorn_core::local`] describes the protocol.
//!
//! | what | file |
//! |---|---|
//! | state shared with the leader's task | `shared` |
//! | access to the leader and the tablets | `context` |
//! | a local or replicated table, and its rows | `table` |
//! | a transaction's snapshot and end | `transaction` |
//! | its reads | `reading`, `scan` |
//! | its writes and commit | `writing` |
//! | a subscription to a table's committed changes | `feed` |

mod context;
mod feed;
mod reading;
mod scan;
mod shared;
mod table;
mod transaction;
mod writing;

pub use feed::{Feed, FeedChange, FeedEvent};
pub use scan::RowScan;
pub(crate) use shared::{Commit, LocalCommand, LocalReply, LocalShared};
pub use table::AnyTable;
pub use transaction::LocalTransaction;
pub use untorn_core::local::TransactionOutcome;
pub use writing::{LocalChange, already_committed};

use super::leader::LeaderHandle;
use super::tablets::Tablet;
use super::{Reader, ScanAt};
use ::metrics::gauge;
use context::LocalContext;
use std::sync::Arc;
use tokio::sync::watch;
use untorn_api::metrics::{LOCAL_OPEN, LOCAL_WRITE_BYTES};
use untorn_api::tablet::change_log::ChangeLog;
use untorn_api::tablet::{TrimStep, Trimmed};
use untorn_core::coordinator::LocalSettings;
use untorn_core::local::{LocalError, LocalLayout, Reason};
use untorn_core::record::{HybridTime, LocalColumn, split_table_name, table_name};
use untorn_core::router::Router;

/// The tables of a running leader. Clones are cheap.
///
/// A *local* table exists only in the built-in store, and clients write it directly. A *replicated*
/// table comes from a source, and is read-only.
#[derive(Clone)]
pub struct LocalTables(Arc<LocalContext>);

impl LocalTables {
    pub(crate) fn new(
        shared: Arc<LocalShared>,
        leader: LeaderHandle,
        reader: Reader,
        router: Router,
        tablets: Vec<Tablet>,
    ) -> Self {
        Self(Arc::new(LocalContext { shared, leader, reader, router, tablets }))
    }

    #[must_use]
    pub fn settings(&self) -> &LocalSettings {
        &self.0.shared.settings
    }

    /// Subscribes to the time at which a poll last found a source's catalog changed.
    #[must_use]
    pub fn catalog_changes(&self) -> watch::Receiver<HybridTime> {
        self.0.reader.catalog_changed_at.subscribe()
    }

    /// Returns the local tables, ordered by name.
    #[must_use]
    pub fn all_local(&self) -> Vec<Arc<LocalLayout>> {
        self.0.shared.catalog().values().cloned().collect()
    }

    /// Returns the replicated and the local tables.
    #[must_use]
    pub fn all(&self) -> Vec<AnyTable> {
        let schemas = self.0.reader.schemas();
        let replicated = schemas.existing().filter_map(AnyTable::replicated);
        replicated.chain(self.all_local().into_iter().map(AnyTable::Local)).collect()
    }

    /// Returns the table with exactly this qualified name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<AnyTable> {
        let schemas = self.0.reader.schemas();
        let replicated =
            schemas.existing().find(|versions| versions.last().is_some_and(|now| now.name == name));
        replicated
            .and_then(AnyTable::replicated)
            .or_else(|| self.0.shared.catalog().get(name).cloned().map(AnyTable::Local))
    }

    /// Looks up a table by its qualified or unqualified name.
    ///
    /// # Errors
    /// No table has this name.
    pub fn table(&self, name: &str) -> Result<AnyTable, LocalError> {
        self.0.table(&self.0.shared.catalog(), name)
    }

    /// Creates a local table, and returns once that is durable.
    ///
    /// # Errors
    /// The name is taken, the columns are invalid, or a tablet cannot store local tables.
    pub async fn create_table(
        &self,
        name: &str,
        columns: Vec<LocalColumn>,
    ) -> Result<Arc<LocalLayout>, LocalError> {
        let local_schema = &self.settings().schema;
        let (schema, table) = split_table_name(name).unwrap_or((local_schema.into(), name));
        if schema != local_schema.as_str() {
            return Err(Reason::BadRequest.error(format!(
                "local tables must be in the schema {local_schema} (local.schema), not in {schema}"
            )));
        }
        let columns = LocalLayout::validate_columns(table, columns)?;
        let name = table_name(local_schema, table);
        self.0.request(|reply| LocalCommand::Create { name, columns, reply }).await
    }

    /// Drops a local table, and returns once that is durable.
    ///
    /// # Errors
    /// There is no such local table.
    pub async fn drop_table(&self, name: &str) -> Result<(), LocalError> {
        let layout = Arc::clone(self.table(name)?.writable()?);
        self.0.request(|reply| LocalCommand::Drop(layout, reply)).await
    }

    /// Begins a transaction that reads replicated tables at this read point. With an explicit time,
    /// all tables are read at that time and the transaction is read-only.
    ///
    /// # Errors
    /// Too many transactions are open, or the time is in the future.
    pub fn begin(&self, at: ScanAt) -> Result<Arc<LocalTransaction>, LocalError> {
        LocalTransaction::begin(&self.0, at).map(Arc::new)
    }

    /// Returns the outcome of the transaction with this ID.
    ///
    /// # Errors
    /// The ID was never assigned, or the leader has exited.
    pub async fn outcome(&self, id: &str) -> Result<TransactionOutcome, LocalError> {
        let id = self.0.shared.parse_id(id)?;
        let outcome = self.0.request(|reply| LocalCommand::Outcome(id, reply)).await;
        outcome.map_err(LocalContext::into_retryable)
    }

    /// Garbage-collects the versions that are due now.
    ///
    /// # Errors
    /// A tablet does not respond, or the leader has exited.
    pub async fn trim(&self) -> Result<Trimmed, LocalError> {
        let context = &self.0;
        let mut total = Trimmed::default();

        // Without local tables there is nothing to collect, and no reason to log a horizon.
        let has_had_tables = context
            .leader
            .query(|coordinator, _| coordinator.state().commits.local.created > 0)
            .await;
        if has_had_tables == Ok(false) {
            return Ok(total);
        }

        // A horizon tells the tablets the oldest snapshot in use. Log a current one, and have each
        // tablet wait for it before trimming.
        let position =
            context.request(LocalCommand::Horizon).await.map_err(LocalContext::into_retryable)?;
        let oldest = context.shared.lock_table().oldest_reader(context.shared.now());
        for tablet in &context.tablets {
            // A tablet trims in steps, each of which returns where the next continues.
            let mut next = Some(Default::default());
            while let Some(from) = next {
                let step = tablet.leader.trim_local(TrimStep { wait_for: position, from }).await;
                let (trimmed, rest) =
                    step.map_err(|error| context::tablet_error(tablet, &error))?;
                total.add(trimmed);
                next = rest;
            }
        }

        // If a snapshot has kept versions alive, tell the operator whose it is.
        if total.pinned > 0
            && let Some((id, open_for)) = oldest
        {
            let description = match id {
                Some(id) => format!("transaction {}", context.shared.id_text(id)),
                None => "a read-only transaction".to_owned(),
            };
            total
                .pinned_by
                .push(format!("{description}, open for {:.1} s", open_for.as_secs_f64()));
        }
        Ok(total)
    }

    /// Subscribes to a table: its rows if `with_rows` is set, then its changes. `full_deletes`
    /// requests all columns of a deleted row.
    ///
    /// # Errors
    /// The table cannot be read now.
    pub async fn subscribe(
        &self,
        table: AnyTable,
        with_rows: bool,
        full_deletes: bool,
    ) -> Result<Feed, LocalError> {
        Feed::open(Arc::clone(&self.0), table, with_rows, full_deletes).await
    }

    /// Returns the change streams of the tablets in this process, with the names that they have as
    /// a source.
    #[must_use]
    pub fn change_logs(&self) -> Vec<(String, Arc<dyn ChangeLog>)> {
        if self.0.reader.tablets.are_in_process() { self.0.change_logs() } else { Vec::new() }
    }

    /// Returns a time that no commit in the transaction log exceeds.
    ///
    /// # Errors
    /// The leader has exited.
    pub async fn newest_commit(&self) -> Result<HybridTime, LocalError> {
        self.0.newest_commit().await
    }

    /// Returns the number of open transactions, the bytes of their writes, and the number of keys
    /// and commits in the lock table.
    #[must_use]
    pub fn usage(&self) -> [usize; 3] {
        let lock_table = self.0.shared.lock_table();
        [lock_table.open_transactions(), self.0.shared.reserved_bytes(), lock_table.entry_count()]
    }

    pub(super) fn set_gauges(&self) {
        let [open, bytes, _] = self.usage();
        gauge!(LOCAL_OPEN).set(open as f64);
        gauge!(LOCAL_WRITE_BYTES).set(bytes as f64);
    }
}
