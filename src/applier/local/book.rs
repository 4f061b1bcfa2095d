//! What the leader's task shares with those who run local transactions, and what they ask of it.

use crate::applier::host::Clock;
use crate::coordinator::{LocalSettings, State};
use crate::local::{Ledger, LocalError, Moment, Reason, Shape, Ticket, Writes};
use crate::record::{Epoch, HybridTime, LocalColumn, LocalTransactionId, LogPosition, ReplicaTabletId, TableId};
use parking_lot::{Mutex, MutexGuard, RwLock};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The tables of one's own by their full names.
pub(super) type LocalCatalogue = Arc<BTreeMap<Arc<str>, Arc<Shape>>>;

pub(crate) type LocalReply<T> = oneshot::Sender<Result<T, LocalError>>;

/// Each is answered once the log has durably what the answer rests on.
pub(crate) enum LocalCommand {
    Create {
        name: String,
        columns: Vec<LocalColumn>,
        reply: LocalReply<Arc<Shape>>,
    },
    Drop(Arc<Shape>, LocalReply<()>),
    Commit(Box<Commit>, LocalReply<HybridTime>),
    /// Tell the log a horizon now.
    Horizon(LocalReply<LogPosition>),
    Outcome(LocalTransactionId, LocalReply<TransactionOutcome>),
}

/// A transaction whose provisional records are durable.
pub(crate) struct Commit {
    pub(crate) ticket: Ticket,
    pub(crate) id: LocalTransactionId,
    pub(crate) tables: SmallVec<[TableId; 4]>,
    pub(crate) records: Vec<(ReplicaTabletId, u32)>,
    /// For the ledger to keep in mind; none of a large one.
    pub(crate) writes: Writes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransactionOutcome {
    Open,
    Committed(HybridTime),
    Aborted,
    TooLongAgo,
}

pub(crate) struct LocalBook {
    pub(super) settings: LocalSettings,
    ledger: Mutex<Ledger>,
    catalogue: RwLock<LocalCatalogue>,
    clock: Clock,
    began: Instant,
    /// What ids end with: one of another log is not taken for one of this.
    log_mark: u32,
    /// Bytes of the writes that are not committed.
    held: AtomicUsize,
}

impl LocalBook {
    /// # Errors
    /// A table has a type that this version does not know.
    pub(crate) fn open(
        settings: LocalSettings,
        state: &State,
        log_id: &str,
        clock: &Clock,
    ) -> Result<Self, LocalError> {
        let ledger = Ledger::new(settings.clone(), state, Moment { wall: clock.now(), ..Moment::default() });
        let book = Self {
            settings,
            ledger: Mutex::new(ledger),
            catalogue: RwLock::default(),
            clock: clock.clone(),
            began: Instant::now(),
            log_mark: crc32fast::hash(log_id.as_bytes()),
            held: AtomicUsize::new(0),
        };
        for table in state.local.tables.values() {
            book.list(&Arc::new(Shape::of(table.clone())?));
        }
        Ok(book)
    }

    pub(crate) fn now(&self) -> Moment {
        Moment { wall: self.clock.now(), running: self.began.elapsed() }
    }

    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    pub(super) fn catalogue(&self) -> LocalCatalogue {
        Arc::clone(&self.catalogue.read())
    }

    pub(crate) fn list(&self, shape: &Arc<Shape>) {
        Arc::make_mut(&mut self.catalogue.write()).insert(shape.table.name.as_str().into(), Arc::clone(shape));
    }

    pub(crate) fn unlist(&self, shape: &Shape) {
        Arc::make_mut(&mut self.catalogue.write()).remove(shape.table.name.as_str());
    }

    pub(super) fn id_text(&self, id: LocalTransactionId) -> String {
        format!("{}-{}-{:08x}", id.time, id.node.0, self.log_mark)
    }

    pub(super) fn parse_id(&self, text: &str) -> Result<LocalTransactionId, LocalError> {
        let mut parts = text.splitn(3, '-');
        let mut number = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        let (Some(time), Some(node), Some(mark)) = (number(10), number(10), number(16)) else {
            return Err(
                Reason::UnknownTransaction.error("this is no transaction's id; pass the one that Begin answered")
            );
        };
        if mark != u64::from(self.log_mark) {
            return Err(Reason::UnknownTransaction.error("another replica gave this transaction's id; ask that one"));
        }
        Ok(LocalTransactionId { time: HybridTime::from_u64(time), node: Epoch(node) })
    }

    pub(super) fn hold(&self, bytes: usize) -> Result<Room<'_>, LocalError> {
        let most = self.settings.memory;
        let taken = self.held.fetch_update(Relaxed, Relaxed, |held| Some(held + bytes).filter(|held| *held <= most));
        taken.map(|_| Room { book: self, bytes }).map_err(|held| {
            Reason::Exhausted.error(format!(
                "these writes take {bytes} bytes beside the {held} of open transactions, and local.memory is {most}: commit in \
                 smaller parts, or raise that key"
            ))
        })
    }

    pub(super) fn release(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn held(&self) -> usize {
        self.held.load(Relaxed)
    }
}

/// Memory for one call's writes. It is given back when this is dropped.
pub(super) struct Room<'a> {
    book: &'a LocalBook,
    bytes: usize,
}

impl Room<'_> {
    /// The transaction held so much before the call, and holds so much now.
    pub(super) fn hand_over(mut self, before: usize, now: usize) {
        self.bytes = self.bytes + before - now;
    }
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        self.book.release(self.bytes);
    }
}
