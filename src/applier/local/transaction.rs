//! A transaction's snapshot, its id and its end.

use super::book::{LocalCatalogue, LocalCommand};
use super::reach::Reach;
use super::table::AnyTable;
use crate::applier::{NotReady, ScanAt};
use crate::coordinator::ReadPoint;
use crate::local::{LocalError, Reason, Ticket, Writes};
use crate::metrics::{LOCAL_TRANSACTIONS, STATUS};
use crate::record::{HybridTime, LocalTransactionId, TableId};
use ::metrics::counter;
use parking_lot::Mutex;
use std::sync::Arc;

/// One moment of all tables, with its own writes on top. Dropping it rolls it back.
pub struct LocalTransaction {
    pub(super) reach: Arc<Reach>,
    pub(super) ticket: Ticket,
    /// Where tables of one's own are read.
    pub(super) snapshot: ReadPoint,
    /// And replicated ones. They do not expire with the transaction: their tablets keep history by themselves.
    pub(super) replicated: Result<ReadPoint, NotReady>,
    /// Where they are read, from the first read on: see [`Self::replicated_point`].
    pub(super) fixed: tokio::sync::OnceCell<ReadPoint>,
    pub(super) is_at_safe: bool,
    pub(super) is_past: bool,
    catalogue: LocalCatalogue,
    pub(super) progress: Mutex<Progress>,
    /// Writes and the commit come one after another.
    pub(super) turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
pub(super) struct Progress {
    pub(super) writes: Writes,
    /// Bytes of `local.memory` that it has taken.
    pub(super) held: usize,
    id: Option<LocalTransactionId>,
    /// Replicated tables that were found whole.
    pub(super) readable: Vec<TableId>,
    /// What every call answers from now on.
    pub(super) end: Option<LocalError>,
}

impl LocalTransaction {
    pub(super) fn begin(reach: &Arc<Reach>, at: ScanAt) -> Result<Self, LocalError> {
        let safe = || reach.reader.safe().ok().map(|safe| safe.time).filter(|time| *time < HybridTime::MAX);
        let (time, safe) = match at {
            ScanAt::Time(time) => (Some(time), safe()),
            ScanAt::Safe | ScanAt::Latest => (None, None),
        };
        // A time that was copied from the status means safe time itself, though it says the end of its microsecond.
        let at = at.or_safe(safe);
        let time = time.map(|time| if at == ScanAt::Time(time) { time } else { safe.unwrap_or(time) });
        let (ticket, snapshot) = reach.book.ledger().begin(reach.book.now(), time, safe.unwrap_or_default())?;
        Ok(Self {
            reach: Arc::clone(reach),
            ticket,
            snapshot,
            // After the snapshot: what a commit in it has read of replicated tables is never newer than this.
            replicated: reach.reader.point(at),
            fixed: tokio::sync::OnceCell::new(),
            is_at_safe: time.is_none() && at == ScanAt::Safe,
            is_past: time.is_some(),
            catalogue: reach.book.catalogue(),
            progress: Mutex::default(),
            turn: tokio::sync::Mutex::new(()),
        })
    }

    /// It sees the local commits up to this time.
    #[must_use]
    pub fn snapshot(&self) -> HybridTime {
        self.snapshot.time
    }

    /// A table as it was when the transaction began. One that was created since is empty.
    ///
    /// # Errors
    /// There is none of this name.
    pub fn table(&self, name: &str) -> Result<AnyTable, LocalError> {
        self.reach.table(&self.catalogue, name).or_else(|_| self.reach.table(&self.reach.book.catalogue(), name))
    }

    /// As [`Self::table`], for one whose number is known.
    ///
    /// # Errors
    /// It was dropped before the transaction began, or it was created since and dropped again.
    pub fn table_numbered(&self, name: &str, id: TableId) -> Result<AnyTable, LocalError> {
        let own = |catalogue: &LocalCatalogue| {
            catalogue.get(name).filter(|shape| shape.id() == id).cloned().map(AnyTable::Local)
        };
        let found = match id.is_local() {
            true => own(&self.catalogue).or_else(|| own(&self.reach.book.catalogue())),
            false => self.reach.replicated(id),
        };
        found.ok_or_else(|| Reason::UnknownTable.error(format!("table {name} was dropped")))
    }

    /// Its id, which it gets with the first call. That may wait for the log.
    ///
    /// # Errors
    /// The transaction has ended, the leader's clock is too far off, or the leader has ended.
    pub async fn id(&self) -> Result<String, LocalError> {
        self.identify().await.map(|id| self.reach.book.id_text(id))
    }

    pub(super) async fn identify(&self) -> Result<LocalTransactionId, LocalError> {
        if let Some(id) = self.progress.lock().id {
            return Ok(id);
        }
        let book = &self.reach.book;
        let (id, is_allowed) = book.ledger().identify(self.ticket, book.now())?;
        if !is_allowed {
            self.reach.ask(LocalCommand::Horizon).await.map_err(Reach::changed_nothing)?;
        }
        self.progress.lock().id = Some(id);
        Ok(id)
    }

    /// # Errors
    /// How it has ended.
    pub fn check_open(&self) -> Result<(), LocalError> {
        let open = self.reach.book.ledger().check_open(self.ticket, self.reach.book.now());
        let end = self.progress.lock().end.clone();
        end.map_or_else(|| open.map_err(|expired| self.abort(expired)), Err)
    }

    /// Does nothing once the commit has begun.
    pub fn rollback(&self) {
        self.abort(Reason::Aborted.error("the transaction was rolled back"));
    }

    /// Ends it unless it has ended; answers how it has.
    pub(super) fn abort(&self, why: LocalError) -> LocalError {
        let mut progress = self.progress.lock();
        if let Some(end) = &progress.end {
            return end.clone();
        }
        progress.end = Some(why.clone());
        self.let_go(progress, Some(why.reason));
        why
    }

    /// Frees what it holds, and counts it. `failure` is `None` after a commit.
    pub(super) fn let_go(&self, mut progress: parking_lot::MutexGuard<'_, Progress>, failure: Option<Reason>) {
        let (writes, held, id) =
            (std::mem::take(&mut progress.writes), std::mem::take(&mut progress.held), progress.id);
        drop(progress);
        if failure.is_some() {
            self.reach.book.ledger().abort(self.ticket);
        }
        self.reach.book.release(held);
        drop(writes);
        let status = match failure {
            None => "committed",
            Some(Reason::Conflict) => "conflict",
            Some(Reason::Expired) => "expired",
            Some(_) => "aborted",
        };
        // Who only reads is not counted.
        if id.is_some() {
            counter!(LOCAL_TRANSACTIONS, STATUS => status).increment(1);
        }
    }
}

impl Drop for LocalTransaction {
    fn drop(&mut self) {
        if self.progress.get_mut().end.is_none() {
            self.let_go(self.progress.lock(), Some(Reason::Aborted));
        }
    }
}
