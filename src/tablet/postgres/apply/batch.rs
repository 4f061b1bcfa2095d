//! A batch of decisions: in groups to the server, while what it has durably is forgotten here.

use super::group::DecisionBatch;
use crate::coordinator::{Decided, Work};
use crate::tablet::postgres::error::{ReplicaError, tablet_error};
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::state::applied::DurableProgress;
use crate::tablet::postgres::state::table_parts::{PartSwitch, parts_shown};
use crate::tablet::postgres::state::{FORGOTTEN_AT_ONCE, PostgresTablet, ServerState};
use crate::tablet::store::Store;
use crate::tablet::{ApplyBatch, TabletError};
use std::pin::pin;

impl<S: Store> PostgresTablet<S> {
    pub(crate) async fn apply_to(&self, server: &mut ServerState, batch: ApplyBatch) -> Result<(), TabletError> {
        if !server.progress.started && server.session.is_none() {
            // Whether a first cut happened whose answer was lost.
            server.session = Some(self.session(server).await?);
        }
        if !server.progress.started {
            return self.apply_before_first_cut(server, batch).await;
        }
        let ApplyBatch { through, mut work, .. } = batch;
        self.apply_to_copies(server, &work).await?;
        let mut parts = parts_shown(&work);
        work.retain(|decided| !matches!(decided.work, Work::TableSwitch { .. }));
        self.leave_out_applied(server, &mut work, &mut parts);
        if work.is_empty() && parts.is_empty() {
            return Ok(());
        }
        self.leave_out_skipped(server, &mut work);
        let mut session = self.session(server).await?;
        // What was committed while an answer was lost.
        self.leave_out_applied(server, &mut work, &mut parts);
        let batch = DecisionBatch { work: &work.into(), parts: &parts, through };
        if let Err(error) = self.apply_and_forget(server, &mut session, batch).await? {
            let tried = batch.tried(server.progress.position);
            return Err(self.failed(server, session, &tried, error).await);
        }
        if !self.options.synchronous_commit {
            let asked = session.first().wal().await;
            let (flushed, written) =
                asked.map_err(|failure| tablet_error(&failure, session.label(), session.role()))?;
            server.unforgotten.durable_at(written, DurableProgress { through, progress: server.progress.position });
            server.unforgotten.flushed(flushed);
        }
        server.session = Some(session);
        Ok(())
    }

    /// Applies decisions, and deletes meanwhile some of what is staged of earlier ones. The inner error is that of the decisions.
    pub(crate) async fn apply_and_forget(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        batch: DecisionBatch<'_>,
    ) -> Result<Result<(), ReplicaError>, TabletError> {
        let mut forgetting = match server.forgetting.take() {
            Some(forgetting) => forgetting,
            None => self.forget(server)?,
        };
        let (done, forgotten) = {
            let mut groups = pin!(self.groups(server, session, batch));
            tokio::select! {
                biased;
                forgotten = &mut forgetting => (groups.await, Some(forgotten)),
                done = &mut groups => (done, None),
            }
        };
        match forgotten {
            Some(forgotten) => server.forgotten = forgotten?.applied,
            None => server.forgetting = Some(forgetting),
        }
        if server.unforgotten.len() > FORGOTTEN_AT_ONCE {
            // It falls behind, and what is staged would grow.
            Self::wait_until_forgotten(server).await?;
        }
        Ok(done)
    }

    /// Takes out what the server has applied and shows already. That is told again when an answer was lost, or when a crash took
    /// what was staged of it: then it was not known until now either.
    pub(crate) fn leave_out_applied(
        &self,
        server: &mut ServerState,
        work: &mut Vec<Decided>,
        parts: &mut Vec<PartSwitch>,
    ) {
        let (told, shown) = (parts.len(), server.progress.position);
        let known = work.partition_point(|decided| decided.position <= shown);
        let known: Vec<Decided> = work.drain(..known).collect();
        self.note_applied(server, &known);
        parts.retain(|part| part.position > shown);
        if parts.len() < told {
            self.find_hidden(shown);
            server.copied = Some(shown);
        }
    }

    /// Takes the writes of the transactions that are to be skipped out.
    pub(crate) fn leave_out_skipped(&self, server: &mut ServerState, work: &mut [Decided]) {
        server.skipped.clear();
        if server.skip.is_empty() {
            return;
        }
        for Decided { position, work } in work {
            if let Work::Commit { transaction, branches, .. } = work
                && server.skip.contains(transaction)
            {
                let cause = "refused by the server, and skipped by an operator".to_owned();
                server.skipped.push((*position, *transaction, cause));
                *work = Work::Discard { branches: std::mem::take(branches) };
            }
        }
    }
}
