//! Decides how long a large transaction stays volatile (rule "volatile"), and keeps the decision of a
//! lost one from being applied.
//!
//! A stream stands still behind its volatile transaction. That costs nothing while the transaction is
//! being applied, because its successors would wait for it anyway. But its decision may itself need
//! the stream's later records, or a lock. So the chunks are journaled after all once the transaction
//! has waited for [`VOLATILE_WAIT`] without being applied.

use crate::limits::{VOLATILE_POLL_INTERVAL, VOLATILE_WAIT};
use crate::state::large_transactions::{LargeTransactions, adoptions};
use crate::state::sources::KnownSources;
use crate::state::watches::Watches;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use untorn_api::tablet::volatile::{Resendable, VolatileTransactions};
use untorn_api::tablet::{ApplyBatch, ProvisionalBatch, Result, Stored, TabletError};
use untorn_core::coordinator::Decided;
use untorn_core::pg_text::lsn::lsn;
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::{BranchId, LogPosition, SourceTabletId};
use untorn_store::staging::{Staging, VolatileBranch, VolatileState};

/// Stores the pullers' batches, and looks after their volatile transactions.
pub(crate) struct Intake {
    staging: Arc<dyn Staging>,
    sources: Arc<KnownSources>,
    large_transactions: Arc<LargeTransactions>,
    watches: Arc<Watches>,
    /// The volatile branches of the decisions that are being applied.
    applying: Mutex<Weak<Vec<BranchId>>>,
    /// Notified when a transaction may have become volatile.
    written: Notify,
}

impl Intake {
    pub(crate) fn new(
        staging: &Arc<dyn Staging>,
        sources: &Arc<KnownSources>,
        large_transactions: &Arc<LargeTransactions>,
        watches: &Arc<Watches>,
    ) -> Self {
        Self {
            staging: Arc::clone(staging),
            sources: Arc::clone(sources),
            large_transactions: Arc::clone(large_transactions),
            watches: Arc::clone(watches),
            applying: Mutex::default(),
            written: Notify::new(),
        }
    }

    /// Stores a batch durably, except perhaps for its `last` transaction.
    pub(crate) async fn write(
        &self,
        batch: ProvisionalBatch,
        last: Option<Resendable>,
    ) -> Result<Stored> {
        self.watches.note(batch.branches.iter().flat_map(|branch| &branch.writes));
        let adopted = adoptions(&batch);
        for &(transaction, branch) in &adopted {
            // The write would do this too, but in one step, for which all streams would wait.
            if last.is_none_or(|last| last.branch != branch) {
                self.staging.journal_chunks(transaction).await?;
            }
        }
        let stored = match last {
            Some(last) => self.staging.write_volatile(batch, last).await?,
            None => self.staging.write_provisional(batch).await?,
        };
        // The early writer needs this link to recognize a transaction's decision.
        self.large_transactions.on_adopted(adopted);
        Ok(stored)
    }

    /// Shortens a batch so that it ends before a lost transaction. The decisions up to position
    /// `applied` need no rows. The batch's volatile transactions count as being applied for as long as
    /// the result is kept.
    pub(super) async fn admit(
        &self,
        batch: &mut ApplyBatch,
        applied: LogPosition,
    ) -> Result<Arc<Vec<BranchId>>> {
        let mut applying = Vec::new();
        for VolatileBranch { resendable, state, .. } in self.staging.volatile_branches() {
            let branch = resendable.branch;
            let is_due = |decided: &&Decided| {
                decided.position > applied && decided.work.branches().contains(&branch)
            };
            let Some(&Decided { position, .. }) = batch.work.iter().find(is_due) else { continue };
            match state {
                VolatileState::Present => applying.push(branch),
                VolatileState::Discarded => {}
                // It was the stream's last, so the replica is as if the stream had ended before it.
                VolatileState::Lost if self.has_left(branch.stream) => {
                    self.discard_lost(branch.stream).await?;
                }
                VolatileState::Lost if position == batch.follows.next() => {
                    return Err(TabletError::Indeterminate(self.awaited(branch.stream)));
                }
                VolatileState::Lost => {
                    batch.work.retain(|decided| decided.position < position);
                    batch.through = LogPosition(position.0 - 1);
                    batch.safe = None;
                }
            }
        }
        let applying = Arc::new(applying);
        *self.applying.lock() = Arc::downgrade(&applying);
        Ok(applying)
    }

    fn has_left(&self, stream: SourceTabletId) -> bool {
        let sources = self.sources.current();
        sources.names.contains_key(&stream) && !sources.live.contains(&stream)
    }

    fn server_of(&self, stream: SourceTabletId) -> Server {
        let name = self.sources.current().names.get(&stream).cloned();
        Server::named(&name.unwrap_or_else(|| stream.to_string()))
    }

    fn awaited(&self, stream: SourceTabletId) -> Problem {
        let server = self.server_of(stream);
        let message = format!(
            "untorn was interrupted while it applied a large transaction, and waits until {server} \
             has sent it again"
        );
        let remedy = format!(
            "untorn continues by itself once it can read {server}; if that server is lost, delete \
             its entry, and start with `untorn run --remove NAME`"
        );
        server.problem(Kind::TransactionAwaited, message).with_remedy(remedy)
    }

    /// Describes a transaction that is missing for good.
    fn missing(&self, Resendable { branch, .. }: Resendable) -> Problem {
        let server = self.server_of(branch.stream);
        let commit = lsn(branch.opened.term);
        let message =
            format!("the large transaction that {server} committed at {commit} was not received");
        server.problem(Kind::SlotLost, message)
    }

    /// Returns the transactions whose rows this process does not have.
    pub(crate) fn missing_transactions(&self) -> Vec<(BranchId, Problem)> {
        let branches = self.staging.volatile_branches().into_iter();
        let missing = branches.filter(|branch| branch.state != VolatileState::Present);
        missing.map(|it| (it.resendable.branch, self.missing(it.resendable))).collect()
    }

    /// Makes all volatile transactions durable, for work that may keep a part of their rows.
    pub(super) async fn journal_all(&self) -> Result {
        for branch in self.staging.volatile_branches() {
            self.staging.journal_chunks(branch.transaction).await?;
        }
        Ok(())
    }

    /// Journals the volatile transactions that have waited too long. Runs for as long as it is polled.
    /// The pullers cannot do that, because a stream may be stopped.
    pub(crate) async fn journal_waiting(&self) {
        let mut waited = BTreeMap::<BranchId, Duration>::new();
        loop {
            let mut branches = self.staging.volatile_branches();
            branches.retain(|branch| branch.state == VolatileState::Present);
            if branches.is_empty() {
                waited.clear();
                self.written.notified().await;
                continue;
            }

            let slept_at = Instant::now();
            sleep(VOLATILE_WAIT / 20).await;
            let slept = slept_at.elapsed();
            for VolatileBranch { resendable: Resendable { branch, .. }, transaction, .. } in
                branches
            {
                let waited = waited.entry(branch).or_default();
                if !self.is_applying(branch) {
                    *waited += slept;
                }
                if *waited >= VOLATILE_WAIT {
                    debug!(%branch, "journaling a large transaction that is not being applied");
                    // Errors of the staging store are reported to its other callers.
                    self.staging.journal_chunks(transaction).await.ok();
                }
            }
        }
    }

    fn volatile_branch(&self, stream: SourceTabletId) -> Option<VolatileBranch> {
        let mut branches = self.staging.volatile_branches().into_iter();
        branches.find(|branch| branch.resendable.branch.stream == stream)
    }

    fn is_applying(&self, branch: BranchId) -> bool {
        self.applying.lock().upgrade().is_some_and(|branches| branches.contains(&branch))
    }
}

#[async_trait]
impl VolatileTransactions for Intake {
    async fn write_volatile(&self, batch: ProvisionalBatch, last: Resendable) -> Result<Stored> {
        let stored = self.write(batch, Some(last)).await;
        self.written.notify_one();
        stored
    }

    async fn settle(&self, stream: SourceTabletId) -> Result<Option<Resendable>> {
        // The branch is deleted once the server has it durably.
        while let Some(VolatileBranch { resendable, state, .. }) = self.volatile_branch(stream) {
            match state {
                VolatileState::Present => sleep(VOLATILE_POLL_INTERVAL).await,
                VolatileState::Lost => return Ok(Some(resendable)),
                VolatileState::Discarded => {
                    return Err(TabletError::Refused(self.missing(resendable)));
                }
            }
        }
        self.staging.sync_journal().await?;
        Ok(None)
    }

    async fn make_durable(&self, stream: SourceTabletId) -> Result<Option<Resendable>> {
        if let Some(branch) = self.volatile_branch(stream) {
            self.staging.journal_chunks(branch.transaction).await?;
        }
        self.settle(stream).await
    }

    async fn restore(&self, batch: ProvisionalBatch) -> Result {
        for (transaction, _) in adoptions(&batch) {
            self.staging.journal_chunks(transaction).await?;
        }
        self.staging.restore_lost(batch).await
    }

    async fn discard_lost(&self, stream: SourceTabletId) -> Result {
        if let Some(branch) = self.volatile_branch(stream)
            && branch.state == VolatileState::Lost
        {
            warn!(cause = self.missing(branch.resendable).message, "giving up a transaction");
            self.staging.discard_lost(stream).await?;
        }
        Ok(())
    }

    async fn forget_lost(&self, stream: SourceTabletId) -> Result {
        self.staging.forget_lost(stream).await
    }
}
