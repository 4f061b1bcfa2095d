//! Decisions that come before the first cut are applied in the staging part. `copies::first_cut` has the reasons.

use crate::coordinator::{Decided, ReadPoint, Work};
use crate::tablet::postgres::sessions::take_over::ProgressRow;
use crate::tablet::postgres::state::{PostgresTablet, ServerState};
use crate::tablet::store::Store;
use crate::tablet::{ApplyBatch, TabletError, TabletLeader};

impl<S: Store> PostgresTablet<S> {
    /// Applies decisions where nobody reads yet, and makes the first cut once readers may see something.
    pub(super) async fn apply_before_first_cut(
        &self,
        server: &mut ServerState,
        mut batch: ApplyBatch,
    ) -> Result<(), TabletError> {
        let (safe, heard) = (batch.safe, self.staging.heard());
        let source_progress = self.source_progress(&batch.work);
        let newest = batch.work.iter().filter_map(|Decided { work, .. }| match work {
            Work::Commit { time, .. } => Some(*time),
            Work::TableSwitch { .. } | Work::Discard { .. } | Work::Left { .. } | Work::Local(_) => None,
        });
        let newest = newest.max();
        self.large_transactions.applied(&batch.work);
        if heard < batch.through {
            // A cut that failed after this is told again.
            batch.work.retain(|decided| decided.position > heard);
            server.forgotten = self.staging.apply(ApplyBatch { follows: heard, ..batch }).await?.applied;
        }
        let Some(safe) = safe else { return Ok(()) };
        let to = self.staging.heard();
        let mut session = self.session(server).await?;
        // Before the server has it, and not after: where the answer is lost, or this process ends now, nobody comes back here.
        // Until it has, this changes nothing that is seen.
        let time = newest.map_or(safe.time, |newest| newest.max(safe.time)).next();
        self.staging.carried_to_server(ReadPoint { position: to, time }).await?;
        if let Err(error) = self.first_cut((server.owner()?, server.progress), &mut session, to, &source_progress).await
        {
            return Err(match self.failed(server, session, &[].into(), error).await {
                // Under load a search for the refused entry would never end: none of them is the cause.
                TabletError::Refused(problem) => TabletError::RefusedCopies(problem),
                error => error,
            });
        }
        server.session = Some(session);
        server.progress = ProgressRow { started: true, position: to };
        server.unwritten = !self.options.synchronous_commit;
        server.copying = self.staging.is_copying().await?;
        self.find_hidden(to);
        server.copied = Some(to);
        Ok(())
    }
}
