//! How a local transaction begins, gets its ID and ends. `reading` and `writing` have its other
//! methods.
//!
//! A transaction has two read points, one for local tables and one for replicated tables. It gets
//! an ID only when it writes or its client asks for one, so a reader never needs an entry in the
//! transaction log.

use super::context::LocalContext;
use super::shared::{LocalCatalog, LocalCommand};
use super::table::AnyTable;
use crate::{NotReady, ScanAt};
use ::metrics::counter;
use parking_lot::Mutex;
use std::sync::Arc;
use untorn_api::metrics::{LOCAL_TRANSACTIONS, STATUS};
use untorn_core::coordinator::ReadPoint;
use untorn_core::local::{LocalError, Reason, Ticket, Writes};
use untorn_core::record::{HybridTime, LocalTransactionId, TableId};

/// A snapshot of all tables, overlaid with the transaction's own writes. Dropping it rolls it back.
pub struct LocalTransaction {
    pub(super) context: Arc<LocalContext>,
    /// Identifies the transaction in the lock table, even before it has an ID.
    pub(super) ticket: Ticket,
    /// The read point for local tables.
    pub(super) snapshot: ReadPoint,
    /// The initial read point for replicated tables. It does not expire with the transaction,
    /// because their tablets retain history independently.
    pub(super) replicated: Result<ReadPoint, NotReady>,
    /// The read point for replicated tables, fixed at the first read; see
    /// [`Self::replicated_point`].
    pub(super) fixed: tokio::sync::OnceCell<ReadPoint>,
    /// The read point that the client asked for. With a time, the transaction is read-only.
    pub(super) requested: ScanAt,
    /// The local tables as they were when the transaction began.
    catalog: LocalCatalog,
    pub(super) progress: Mutex<Progress>,
    /// Serializes writes and the commit.
    pub(super) write_lock: tokio::sync::Mutex<()>,
}

/// The state that changes while a transaction is open.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) writes: Writes,
    /// Bytes of `local.memory` that the transaction has reserved.
    pub(super) reserved: usize,
    /// `None` until `assign_id` is first called.
    id: Option<LocalTransactionId>,
    /// Replicated tables that were checked and found complete.
    pub(super) readable: Vec<TableId>,
    /// Once the transaction has ended, the error that every call returns.
    pub(super) end: Option<LocalError>,
}

impl Progress {
    pub(super) fn check_not_ended(&self) -> Result<(), LocalError> {
        match &self.end {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

impl LocalTransaction {
    /// Registers a transaction in the lock table, and takes its snapshot.
    pub(super) fn begin(context: &Arc<LocalContext>, at: ScanAt) -> Result<Self, LocalError> {
        let safe = match at {
            ScanAt::Time(_) => context
                .reader
                .safe()
                .ok()
                .map(|safe| safe.time)
                .filter(|time| *time < HybridTime::MAX),
            ScanAt::Safe | ScanAt::Latest => None,
        };

        // A time copied from `untorn status` means safe time itself, although it parses as the end
        // of its microsecond.
        let at = at.or_safe(safe);
        let time = match at {
            ScanAt::Time(time) => Some(time),
            ScanAt::Safe | ScanAt::Latest => None,
        };
        let (ticket, snapshot) = context.shared.lock_table().begin(
            context.shared.now(),
            time,
            safe.unwrap_or_default(),
        )?;
        Ok(Self {
            context: Arc::clone(context),
            ticket,
            snapshot,
            // This point is taken after the snapshot, so it includes all replicated data that the
            // snapshot's commits can have read.
            replicated: context.reader.point(at),
            fixed: tokio::sync::OnceCell::new(),
            requested: at,
            catalog: context.shared.catalog(),
            progress: Mutex::default(),
            write_lock: tokio::sync::Mutex::new(()),
        })
    }

    /// The transaction sees the local commits up to this time.
    #[must_use]
    pub fn snapshot(&self) -> HybridTime {
        self.snapshot.time
    }

    /// Returns a table as it was when the transaction began. A table created since then is empty.
    ///
    /// # Errors
    /// No table has this name.
    pub fn table(&self, name: &str) -> Result<AnyTable, LocalError> {
        self.context
            .table(&self.catalog, name)
            .or_else(|_| self.context.table(&self.context.shared.catalog(), name))
    }

    /// Like [`Self::table`], for a table whose ID is known.
    ///
    /// # Errors
    /// The table was dropped before the transaction began, or was created and dropped since.
    pub fn table_by_id(&self, name: &str, id: TableId) -> Result<AnyTable, LocalError> {
        let find_local = |catalog: &LocalCatalog| {
            catalog.get(name).filter(|layout| layout.id() == id).cloned().map(AnyTable::Local)
        };
        let found = if id.is_local() {
            find_local(&self.catalog).or_else(|| find_local(&self.context.shared.catalog()))
        } else {
            self.context.replicated(id)
        };
        found.ok_or_else(|| Reason::UnknownTable.error(format!("table {name} was dropped")))
    }

    /// Returns the transaction's ID, which the first call assigns. That may wait for the
    /// transaction log.
    ///
    /// # Errors
    /// The transaction has ended, the leader's clock is too far off, or the leader has exited.
    pub async fn id(&self) -> Result<String, LocalError> {
        self.assign_id().await.map(|id| self.context.shared.id_text(id))
    }

    pub(super) async fn assign_id(&self) -> Result<LocalTransactionId, LocalError> {
        if let Some(id) = self.progress.lock().id {
            return Ok(id);
        }
        let shared = &self.context.shared;
        let (id, is_allowed) = shared.lock_table().assign_id(self.ticket, shared.now())?;
        if !is_allowed {
            // A horizon in the log bounds the IDs in use, so that the next leader assigns higher
            // ones. This ID exceeds the last bound, and must wait for a new horizon.
            self.context
                .request(LocalCommand::Horizon)
                .await
                .map_err(LocalContext::into_retryable)?;
        }
        self.progress.lock().id = Some(id);
        Ok(id)
    }

    /// Checks that the transaction is still open, and aborts it if it has expired.
    ///
    /// # Errors
    /// The transaction has ended. The error says how.
    pub fn check_open(&self) -> Result<(), LocalError> {
        let open =
            self.context.shared.lock_table().check_open(self.ticket, self.context.shared.now());

        // A recorded end takes precedence, because it says exactly how the transaction ended.
        self.progress.lock().check_not_ended()?;
        open.map_err(|expired| self.abort(expired))
    }

    /// Rolls the transaction back. Does nothing once the commit has started.
    pub fn rollback(&self) {
        self.abort(Reason::Aborted.error("the transaction was rolled back"));
    }

    /// Aborts the transaction unless it has already ended, and returns the error that says how it
    /// ended.
    pub(super) fn abort(&self, error: LocalError) -> LocalError {
        let mut progress = self.progress.lock();
        if let Some(end) = &progress.end {
            return end.clone();
        }
        progress.end = Some(error.clone());
        self.finish(progress, Some(error.reason));
        error
    }

    /// Releases the transaction's locks and memory, and counts it in the metrics. `failure` is
    /// `None` after a commit.
    pub(super) fn finish(
        &self,
        mut progress: parking_lot::MutexGuard<'_, Progress>,
        failure: Option<Reason>,
    ) {
        let writes = std::mem::take(&mut progress.writes);
        let reserved = std::mem::take(&mut progress.reserved);
        let id = progress.id;
        drop(progress);

        // After a commit, the lock table has already been updated.
        if failure.is_some() {
            self.context.shared.lock_table().abort(self.ticket);
        }

        self.context.shared.release(reserved);
        drop(writes);
        let status = match failure {
            None => "committed",
            Some(Reason::Conflict) => "conflict",
            Some(Reason::Expired) => "expired",
            Some(_) => "aborted",
        };

        // Read-only transactions are not counted.
        if id.is_some() {
            counter!(LOCAL_TRANSACTIONS, STATUS => status).increment(1);
        }
    }
}

impl Drop for LocalTransaction {
    fn drop(&mut self) {
        if self.progress.get_mut().end.is_none() {
            self.finish(self.progress.lock(), Some(Reason::Aborted));
        }
    }
}
