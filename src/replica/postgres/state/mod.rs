//! The in-memory state about the servers and the data that is staged for them.
//!
//! `connection` guards the `ServerState`, to which only one call at a time has access. `tables`,
//! `incomplete`, `large_transactions` and `sources` have locks of their own, because other tasks
//! use them while decisions are being applied.

pub mod applied;
pub mod conflicts;
pub mod connection;
pub mod followed_schema;
pub mod group_size;
pub mod history;
pub mod incomplete;
pub mod installing;
pub mod large_transactions;
pub mod sources;
pub mod table_parts;
pub mod tables;
pub mod watches;
pub mod window_width;

use crate::follow::TriedRemedies;
use crate::limits::CONCURRENT_BATCHES_MAX;
use crate::sessions::all_servers::Sessions;
use crate::sessions::assistants::Assistants;
use crate::sessions::take_over::{Owner, ProgressRow};
use applied::{AppliedDecisions, DurableProgress};
use futures::future::BoxFuture;
use group_size::GroupSize;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::limits::APPLY_BATCH_DECISIONS;
use untorn_api::tablet::{Applied, TabletError};
use untorn_core::coordinator::{Decided, Work};
use untorn_core::record::{Epoch, LogPosition, TableId, TransactionId};
use untorn_follow::rejections::Adaptations;
use untorn_store::staging::HoldState;
use window_width::WindowWidth;

/// The number of decisions whose staged records are deleted during one call. It is more than one
/// call delivers, so that a backlog shrinks.
pub(crate) const CLEANUP_BATCH_DECISIONS: usize =
    2 * CONCURRENT_BATCHES_MAX * APPLY_BATCH_DECISIONS;

/// A pending deletion of staged records that are durable on the server.
pub(crate) type Cleanup = BoxFuture<'static, Result<Applied, TabletError>>;

/// The known state of the server. Only one call at a time has access to it.
#[derive(Default)]
pub struct ServerState {
    /// The process that applies decisions. `None` until it has announced itself.
    pub(crate) owner: Option<Owner>,
    /// `None` until the first session is opened, and after a session is lost.
    pub(crate) session: Option<Sessions>,
    /// The additional sessions that write groups in parallel.
    pub(crate) assistants: Assistants,
    /// The last known contents of `untorn.progress`.
    pub(crate) progress: ProgressRow,
    pub(crate) group_size: GroupSize,
    pub(crate) window_width: WindowWidth,
    /// The log position up to which decisions have been received and applied: on the server or,
    /// before the first cut, in the staging store.
    pub(crate) received: LogPosition,
    /// The decisions that the server has applied. They stay staged until they are durable there.
    pub(crate) awaiting_cleanup: AppliedDecisions,
    /// The position up to which the staging store has reported its cleanup as durable.
    pub(crate) cleaned_up: LogPosition,
    /// The cleanup in progress. It does not delay the visibility of the next decisions.
    pub(crate) cleanup: Option<Cleanup>,
    /// Whether an asynchronous commit has happened since the last sync. This may be a first cut
    /// with copied rows and no decisions.
    pub(crate) needs_sync: bool,
    /// Whether a copy is in progress.
    pub(crate) is_copying: bool,
    /// The position at which copies were written to the server, while their rows may still be
    /// staged. The server's commit may not be durable yet.
    pub(crate) copies_applied_at: Option<LogPosition>,
    /// The transaction that the server refuses.
    pub(crate) refused: Option<RefusedTransaction>,
    pub(crate) adaptations: Adaptations,
    pub(crate) tried_remedies: TriedRemedies,
    /// The refused transactions that an operator chose to skip. One position may have several.
    pub(crate) to_skip: BTreeSet<TransactionId>,
    /// The skips that are not yet recorded on the server.
    pub(crate) skipped: Vec<Skip>,
    pub(crate) hold: HoldState,
    /// Readers must see no position between the server's and this one, because a change in between
    /// does not find its row.
    pub(crate) inconsistent_until: LogPosition,
    /// While held decisions are applied: the position at which their transaction commits.
    pub(crate) releasing_to: LogPosition,
    /// The copies, by table and position, that are skipped when the held decisions are applied. The
    /// changes that follow such a copy are skipped too.
    pub(crate) transient: BTreeSet<(TableId, LogPosition)>,
    /// The tables whose copies were written at the start of the transaction that applies the held
    /// decisions. See `copies::ahead`.
    pub(crate) copied_ahead: BTreeSet<TableId>,
    /// Whether an attempt has failed after writing copies ahead. Later attempts then alter the
    /// tables first. Otherwise a reader that blocks an alteration would cause the copies to be
    /// written again and again.
    pub(crate) alters_first: bool,
}

/// A transaction that an operator has skipped.
#[derive(Clone, Copy)]
pub(crate) struct Skip {
    pub(crate) position: LogPosition,
    pub(crate) transaction: TransactionId,
}

/// Replaces the commits of the transactions in `to_skip` with discards. Returns the skips that
/// occur in `work`.
pub(crate) fn discard_skipped(
    to_skip: &BTreeSet<TransactionId>,
    work: &mut [Decided],
) -> Vec<Skip> {
    let mut skipped = Vec::new();
    for Decided { position, work } in work {
        if let Work::Commit { transaction, branches, .. } = work
            && to_skip.contains(transaction)
        {
            skipped.push(Skip { position: *position, transaction: *transaction });
            *work = Work::Discard { branches: std::mem::take(branches) };
        }
    }
    skipped
}

/// The refused transaction, as an index into the decisions that it was delivered with.
pub(crate) struct RefusedTransaction {
    pub(crate) index: usize,
    pub(crate) work: Arc<[Decided]>,
}

impl ServerState {
    /// Returns the positions to report to the executor. After a failed first cut, the staging store
    /// is ahead of `received`. If the executor knew that, it would take the next retry for a loss.
    pub(crate) fn applied(&self) -> Applied {
        // A promotion or a rebuild resets this state, and `received` is then unknown.
        let applied = match self.owner {
            Some(_) => self.cleaned_up.min(self.received),
            None => self.cleaned_up,
        };
        Applied { received: self.received, applied }
    }

    pub(crate) fn owner(&self) -> Result<Owner, TabletError> {
        self.owner.clone().ok_or_else(TabletError::unannounced)
    }

    /// Records that everything applied so far is durable on the server.
    pub(crate) fn note_durable(&mut self) {
        self.awaiting_cleanup.note_durable(DurableProgress {
            through: self.received,
            progress: self.progress.position,
        });
    }

    /// Waits for the cleanup in progress, if any.
    pub(crate) async fn wait_for_cleanup(&mut self) -> Result<(), TabletError> {
        if let Some(cleanup) = self.cleanup.take() {
            self.cleaned_up = cleanup.await?.applied;
        }
        Ok(())
    }

    /// Removes the skips up to `recorded`, which are now recorded on the server.
    pub(crate) fn remove_recorded_skips(&mut self, recorded: LogPosition) {
        for skip in self.skipped.extract_if(.., |skip| skip.position <= recorded) {
            self.to_skip.remove(&skip.transaction);
        }
    }

    /// Fails unless `owner` is the epoch that has announced itself last (rule "fencing").
    pub(crate) fn check_epoch(&self, owner: Epoch) -> Result<(), TabletError> {
        let epoch = self.owner()?.epoch;
        match owner {
            owner if owner < epoch => Err(TabletError::Fenced { epoch }),
            owner if owner > epoch => Err(TabletError::unannounced()),
            _ => Ok(()),
        }
    }

    /// The position up to which readers of the server see everything.
    pub(crate) fn visible_position(&self) -> LogPosition {
        // Readers see nothing before the first cut. During a hold, decisions are received but only
        // queued.
        if !self.progress.started {
            LogPosition::default()
        } else if self.is_held() {
            self.progress.position
        } else {
            self.received
        }
    }

    /// Whether decisions must be queued, because there is a hold or its queue has not been applied.
    pub(crate) fn is_held(&self) -> bool {
        self.hold.is_held || self.hold.queued_through > self.progress.position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_has_been_reset_reports_no_loss() {
        let synced = ServerState { cleaned_up: LogPosition(5), ..ServerState::default() };
        assert_eq!(synced.applied().applied, LogPosition(5));
    }
}
