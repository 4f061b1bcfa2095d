//! Transactions over the tablets: they write tables of one's own, and read all tables in one snapshot. [`crate::local`] has the protocol.
//!
//! | what | file |
//! |---|---|
//! | what is shared with the leader's task | `book` |
//! | the way to the leader and the tablets | `reach` |
//! | a table of either kind, and its rows | `table` |
//! | a transaction: its snapshot and end; its reads; its writes and commit | `transaction`; `reading`, `scan`; `writing` |
//! | a table's changes as they commit | `feed` |

mod book;
mod feed;
mod reach;
mod reading;
mod scan;
mod table;
mod transaction;
mod writing;

pub use book::TransactionOutcome;
pub(crate) use book::{Commit, LocalBook, LocalCommand, LocalReply};
pub use feed::{Feed, FeedChange, FeedEvent};
pub use scan::RowScan;
pub use table::AnyTable;
pub use transaction::LocalTransaction;
pub use writing::{LocalChange, already_committed};

use super::leader::LeaderHandle;
use super::tablets::Tablet;
use super::{Reader, ScanAt};
use crate::coordinator::LocalSettings;
use crate::local::{LocalError, Reason, Shape};
use crate::metrics::{LOCAL_OPEN, LOCAL_WRITE_BYTES};
use crate::record::{HybridTime, LocalColumn, split_table_name, table_name};
use crate::router::Router;
use crate::tablet::change_log::ChangeLog;
use crate::tablet::{TrimStep, Trimmed};
use ::metrics::gauge;
use reach::Reach;
use std::sync::Arc;

/// The tables of a running leader. Clones are cheap.
#[derive(Clone)]
pub struct LocalTables(Arc<Reach>);

impl LocalTables {
    pub(crate) fn new(
        book: Arc<LocalBook>,
        leader: LeaderHandle,
        reader: Reader,
        router: Router,
        tablets: Vec<Tablet>,
    ) -> Self {
        Self(Arc::new(Reach { book, leader, reader, router, tablets }))
    }

    #[must_use]
    pub fn settings(&self) -> &LocalSettings {
        &self.0.book.settings
    }

    /// The tables of one's own, by name.
    #[must_use]
    pub fn own(&self) -> Vec<Arc<Shape>> {
        self.0.book.catalogue().values().cloned().collect()
    }

    /// Those, and the replicated ones.
    #[must_use]
    pub fn all(&self) -> Vec<AnyTable> {
        let schemas = self.0.reader.schemas();
        let replicated = schemas.tables().filter_map(AnyTable::replicated);
        replicated.chain(self.own().into_iter().map(AnyTable::Local)).collect()
    }

    /// The one of those that has exactly this full name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<AnyTable> {
        let schemas = self.0.reader.schemas();
        let replicated = schemas.tables().find(|versions| versions.last().is_some_and(|now| now.name == name));
        replicated
            .and_then(AnyTable::replicated)
            .or_else(|| self.0.book.catalogue().get(name).cloned().map(AnyTable::Local))
    }

    /// # Errors
    /// There is none of this name.
    pub fn table(&self, name: &str) -> Result<AnyTable, LocalError> {
        self.0.table(&self.0.book.catalogue(), name)
    }

    /// # Errors
    /// The name is taken, the columns are wrong, or a tablet cannot hold it.
    pub async fn create_table(&self, name: &str, columns: Vec<LocalColumn>) -> Result<Arc<Shape>, LocalError> {
        let own = &self.settings().schema;
        let (schema, table) = split_table_name(name).unwrap_or((own.into(), name));
        if schema != own.as_str() {
            return Err(Reason::BadRequest
                .error(format!("tables of one's own stand in the schema {own} (local.schema), not in {schema}")));
        }
        let (columns, name) = (Shape::checked(table, columns)?, table_name(own, table));
        self.0.check_tablets().await?;
        self.0.ask(|reply| LocalCommand::Create { name, columns, reply }).await
    }

    /// # Errors
    /// There is no such table of one's own.
    pub async fn drop_table(&self, name: &str) -> Result<(), LocalError> {
        let shape = Arc::clone(self.table(name)?.writable()?);
        self.0.ask(|reply| LocalCommand::Drop(shape, reply)).await
    }

    /// Replicated tables are read at this read point. At a time, all are, and nothing is written.
    ///
    /// # Errors
    /// Too many transactions are open, or the time has not come.
    pub fn begin(&self, at: ScanAt) -> Result<Arc<LocalTransaction>, LocalError> {
        LocalTransaction::begin(&self.0, at).map(Arc::new)
    }

    /// # Errors
    /// Nobody gave this id, or the leader has ended.
    pub async fn outcome(&self, id: &str) -> Result<TransactionOutcome, LocalError> {
        let id = self.0.book.parse_id(id)?;
        let outcome = self.0.ask(|reply| LocalCommand::Outcome(id, reply)).await;
        outcome.map_err(Reach::changed_nothing)
    }

    /// Collects now what is due.
    ///
    /// # Errors
    /// A tablet does not answer, or the leader has ended.
    pub async fn trim(&self) -> Result<Trimmed, LocalError> {
        let (reach, mut all) = (&self.0, Trimmed::default());
        let has_had_tables = reach.leader.query(|coordinator, _| coordinator.state().local.created > 0).await;
        if has_had_tables == Ok(false) {
            return Ok(all);
        }
        let heard = reach.ask(LocalCommand::Horizon).await.map_err(Reach::changed_nothing)?;
        let oldest = reach.book.ledger().oldest_reader(reach.book.now());
        for tablet in &reach.tablets {
            let mut next = Some(Default::default());
            while let Some(from) = next {
                let trimmed;
                let step = tablet.leader.trim_local(TrimStep { heard, from }).await;
                (trimmed, next) = step.map_err(|error| reach::tablet_error(tablet, &error))?;
                all.add(trimmed);
            }
        }
        if let Some((id, open_for)) = oldest.filter(|_| all.pinned > 0) {
            let who = id.map_or_else(
                || "a transaction that only reads".into(),
                |id| format!("transaction {}", reach.book.id_text(id)),
            );
            all.pinned_by.push(format!("{who}, open for {:.1} s", open_for.as_secs_f64()));
        }
        Ok(all)
    }

    /// A table's rows if asked for, then its changes. `whole_deletes` asks for all columns of a deleted row.
    ///
    /// # Errors
    /// The table cannot be read now.
    pub async fn subscribe(&self, table: AnyTable, with_rows: bool, whole_deletes: bool) -> Result<Feed, LocalError> {
        Feed::open(Arc::clone(&self.0), table, with_rows, whole_deletes).await
    }

    /// The change streams of the tablets that live in this process, by their names as a source.
    #[must_use]
    pub fn change_logs(&self) -> Vec<(String, Arc<dyn ChangeLog>)> {
        if self.0.reader.tablets.are_here() { self.0.change_logs() } else { Vec::new() }
    }

    /// No commit in the log lies above this time.
    ///
    /// # Errors
    /// The leader has ended.
    pub async fn newest_commit(&self) -> Result<HybridTime, LocalError> {
        self.0.newest_commit().await
    }

    /// Open transactions, the bytes of their writes, and the keys and commits that the leader has in mind.
    #[must_use]
    pub fn held(&self) -> [usize; 3] {
        let ledger = self.0.book.ledger();
        [ledger.open_transactions(), self.0.book.held(), ledger.held()]
    }

    pub(super) fn set_gauges(&self) {
        let [open, bytes, _] = self.held();
        gauge!(LOCAL_OPEN).set(open as f64);
        gauge!(LOCAL_WRITE_BYTES).set(bytes as f64);
    }
}
