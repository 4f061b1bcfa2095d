//! Deletes staged records once they are durable on the server. The oldest are deleted in batches,
//! concurrently with the server's next work, so that the server never waits. The rows of a copy,
//! which may be many, are deleted in small batches with pauses in between; the storage engine
//! reclaims their space.

use crate::state::{PostgresReplica, ServerState};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::debug;
use untorn_api::tablet::{Applied, TabletError};
use untorn_core::record::{LogPosition, TableId};

/// How long to wait for the server's next work before recording copies as durable without it.
const IDLE_SYNC_AFTER: Duration = Duration::from_secs(2);

impl PostgresReplica {
    /// Makes everything that the server has applied durable, and deletes the oldest of its staged
    /// records.
    pub(crate) async fn sync_and_clean_up(&self) -> Result<Applied, TabletError> {
        let mut server = self.server.lock().await;
        let received = server.received;
        if server.progress.started {
            self.sync_server(&mut server).await?;
            server.note_durable();
            Self::wait_for_cleanup(&mut server).await?;
            self.start_cleanup(&mut server)?.await?;
        }
        server.cleaned_up = self.staging.sync().await?.applied;
        Ok(Applied { received, applied: server.cleaned_up })
    }

    /// Makes the server's asynchronous commits durable.
    pub(crate) async fn sync_server(&self, server: &mut ServerState) -> Result<(), TabletError> {
        if server.needs_sync {
            let mut session = self.take_sessions(server).await?;
            let synced = session.sync().await;
            synced.map_err(|failure| session.tablet_error(&failure))?;
            server.session = Some(session);
            server.needs_sync = false;
        }
        Ok(())
    }

    /// Deletes the staged rows of copies that are durable on the server. Runs for as long as it is
    /// polled.
    pub(crate) async fn clean_up_copies(&self) {
        let copy_tables = async {
            loop {
                sleep(IDLE_SYNC_AFTER).await;
                Box::pin(self.clean_up_copy_tables()).await;
            }
        };
        tokio::join!(copy_tables, self.drop_durable_copies(), self.staging.run_background_work());
    }

    async fn drop_durable_copies(&self) {
        // Start from the position that the previous process recorded.
        let before = self.staging.applied_at_server().await.unwrap_or_default();
        self.durable_copies.send_modify(|position| *position = before.max(*position));
        let mut durable = self.durable_copies.subscribe();
        let mut done = BTreeSet::new();
        loop {
            let through = *durable.borrow_and_update();
            let switches = self
                .staging
                .switches()
                .into_iter()
                .filter(|(_, _, switch)| switch.position <= through);
            let switches = switches.map(|(table, stream, switch)| (table, stream, switch.position));
            let due: Vec<_> = switches.filter(|switch| !done.contains(switch)).collect();
            for table in due.iter().map(|(table, ..)| *table).collect::<BTreeSet<_>>() {
                self.drop_copied_rows(table, through).await;
            }
            done.extend(due);
            self.drop_held_decisions(through).await;
            loop {
                tokio::select! {
                    changed = durable.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                    () = sleep(IDLE_SYNC_AFTER) => self.record_durable_copies().await,
                }
            }
        }
    }

    /// Records that copied rows are durable on the server. Normally that happens along with the
    /// server's next work; this handles an idle server.
    async fn record_durable_copies(&self) {
        {
            let mut server = self.server.lock().await;
            let is_recorded =
                server.copies_applied_at.is_none_or(|since| since <= *self.durable_copies.borrow());
            if is_recorded || !server.progress.started {
                return;
            }
            // They may have been written by a process that exited before the server flushed them.
            server.needs_sync |= !self.options.synchronous_commit;
        }
        if let Err(error) = self.sync_and_clean_up().await {
            debug!(%error, "could not record the copies as durable on the server yet");
        }
    }

    async fn drop_held_decisions(&self, through: LogPosition) {
        let mut from = Vec::new();
        let mut started_at = Instant::now();
        while let Ok(Some(next)) = self.staging.drop_held(through, from).await {
            from = next;
            sleep(started_at.elapsed()).await;
            started_at = Instant::now();
        }
    }

    async fn drop_copied_rows(&self, table: TableId, through: LogPosition) {
        let mut from = Vec::new();
        let mut started_at = Instant::now();
        // Errors of the staging store are reported to its other callers.
        while let Ok(Some(next)) = self.staging.drop_copied(table, through, from).await {
            from = next;
            // Leave the storage to other work for half of the time.
            sleep(started_at.elapsed()).await;
            started_at = Instant::now();
        }
    }
}
