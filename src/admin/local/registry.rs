//! The transactions that gRPC clients have begun, by their ids.

use crate::applier::local::{LocalTables, LocalTransaction, TransactionOutcome, already_committed};
use crate::limits::{LOCAL_ENDED_KEPT, LOCAL_HORIZON_EVERY};
use crate::local::{LocalError, Reason};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

#[derive(Default)]
pub struct Registry {
    open: Mutex<HashMap<String, Arc<LocalTransaction>>>,
    /// How the newest ones ended of which the log says nothing. Ids sort by their time.
    ended: Mutex<BTreeMap<String, LocalError>>,
}

impl Registry {
    pub(super) fn add(&self, id: String, transaction: Arc<LocalTransaction>) {
        self.open.lock().insert(id, transaction);
    }

    /// The transaction if it is open; else how it has ended.
    pub(super) async fn find(&self, tables: &LocalTables, id: &str) -> Result<Arc<LocalTransaction>, LocalError> {
        let found = self.open.lock().get(id).cloned();
        let ended = match found {
            Some(transaction) => match transaction.check_open() {
                Ok(()) => return Ok(transaction),
                Err(ended) => Some(ended),
            },
            None => self.ended.lock().get(id).cloned(),
        };
        if let Some(ended) = ended.filter(|ended| ended.reason != Reason::OutcomeUnknown) {
            return Err(ended);
        }
        Err(match tables.outcome(id).await? {
            TransactionOutcome::Committed(time) => already_committed(time),
            TransactionOutcome::Aborted => Reason::Aborted
                .error("the transaction is aborted: it ended a while ago, or with its leader; begin another"),
            TransactionOutcome::Open => Reason::OutcomeUnknown
                .error("the transaction is being committed, or is a console's; ask for its outcome"),
            TransactionOutcome::TooLongAgo => {
                Reason::OutcomeUnknown.error("the transaction ended too long ago to say how")
            }
        })
    }

    /// Whether it committed without a write.
    pub(super) fn has_only_read(&self, id: &str) -> bool {
        self.ended.lock().get(id).is_some_and(|ended| ended.reason == Reason::AlreadyCommitted)
    }

    /// Lets go of a transaction. `ended` is what later calls hear, unless the log tells them.
    pub(super) fn remove(&self, id: &str, ended: Option<LocalError>) {
        if let Some(end) = ended {
            let mut ended = self.ended.lock();
            ended.insert(id.to_owned(), end);
            if ended.len() > LOCAL_ENDED_KEPT {
                ended.pop_first();
            }
        }
        let removed = self.open.lock().remove(id);
        drop(removed);
    }

    /// Lets go of those whose clients have vanished, for as long as it is polled.
    pub async fn keep_tidy(&self) {
        loop {
            tokio::time::sleep(LOCAL_HORIZON_EVERY).await;
            let all: Vec<_> =
                self.open.lock().iter().map(|(id, transaction)| (id.clone(), Arc::clone(transaction))).collect();
            for (id, transaction) in all {
                if let Err(ended) = transaction.check_open() {
                    self.remove(&id, Some(ended).filter(|ended| ended.reason != Reason::AlreadyCommitted));
                }
            }
        }
    }
}
