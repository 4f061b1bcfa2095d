//! Reports what a stream's notes say about its published tables, and keeps that across restarts
//! (rule "published tables").
//!
//! A *note* is a message that a source's event trigger writes into the stream. Unlike a query of
//! the catalog, it describes the tables at exactly the stream's position. The source does not
//! resend acknowledged notes, so the resulting list of tables is saved at the replica.
//!
//! The stream waits for this work, but cannot do it itself, because its session may end at any
//! await. So it sends a request to the copier's task.

use super::copier::Copier;
use crate::exit::{ExitReason, SessionError};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{debug, info};
use untorn_api::leader::StreamOpened;
use untorn_api::source::publication::Publication;
use untorn_api::tablet::schema::{RecordKind, SchemaFollower};
use untorn_core::record::{Epoch, SourceTabletId};

/// The stream's requests to the copier, which are numbered from 1.
#[derive(Default)]
pub(super) struct NotedTables {
    /// The number of the last request.
    requested: watch::Sender<u64>,
    /// The number of the last request that has ended.
    served: watch::Sender<u64>,
    /// The stream's ID and the leader's epoch for which the saved tables have been restored.
    restored_for: Mutex<Option<(SourceTabletId, Epoch)>>,
}

impl NotedTables {
    /// Waits until the copier has restored, reported and saved the tables, as far as that is due.
    pub(super) async fn wait(&self) {
        self.requested.send_modify(|count| *count += 1);
        let request = *self.requested.borrow();
        self.served.subscribe().wait_for(|served| *served >= request).await.ok();
    }
}

impl Copier {
    /// Serves [`NotedTables::wait`]. Returns only if the applier must exit.
    pub(super) async fn report_notes_meanwhile(&self) -> ExitReason {
        let NotedTables { requested, served, .. } = &self.context.noted_tables;
        let mut requests = requested.subscribe();
        let mut last = 0;
        loop {
            requests.wait_for(|request| *request > last).await.ok();

            // One pass serves all requests so far.
            last = *requests.borrow();
            if let Err(exit) = self.serve_noted_tables(last).await {
                return exit;
            }
            served.send_replace(last);
        }
    }

    /// Reports and saves the tables for one request.
    async fn serve_noted_tables(&self, request: u64) -> Result<(), ExitReason> {
        let Some((publication, _)) = self.noted_publication() else { return Ok(()) };
        let mut has_reported = false;
        if let Some(opened) = self.context.opened() {
            match self.report_notes(&opened, publication).await {
                Ok(reported) => has_reported = reported,
                Err(SessionError::Exit(exit)) => return Err(exit),
                // The leader may have missed a change, so use no notes until the next reading.
                Err(_) => publication.distrust_notes(),
            }
        }

        // After a report, the stream need not wait for the save. If the process crashes first, the
        // saved tables differ from the log's, and `restore_tables` discards them.
        if has_reported {
            self.context.noted_tables.served.send_replace(request);
        }
        self.save_tables().await;
        Ok(())
    }

    /// Returns the source's publication and the replica, if its schema follows.
    fn noted_publication(&self) -> Option<(&dyn Publication, &dyn SchemaFollower)> {
        let follower = self.tablets.named().first()?.leader.schema()?.follower()?;
        Some((self.context.source.tables()?.publication(), follower))
    }

    /// Reports the tables as the notes have changed them. Returns whether it sent such a report.
    async fn report_notes(
        &self,
        opened: &StreamOpened,
        publication: &dyn Publication,
    ) -> Result<bool, SessionError> {
        self.restore_tables(opened).await?;
        let lock = self.context.reports.lock().await;
        if !publication.has_noted() {
            return Ok(false);
        }

        // A copy is read from a current snapshot, so the leader must know the catalog as it is now.
        if self.leader.has_unfinished_copies(opened.stream).await? {
            // `report_publication` takes the same lock.
            drop(lock);
            self.report_publication(opened).await?;
            if publication.has_noted() {
                publication.distrust_notes();
            }
            return Ok(false);
        }

        let Some(report) = publication.take_noted() else { return Ok(false) };
        let to_copy = self.send_report(opened, report, None).await?;
        if !to_copy.is_empty() {
            self.context.wake_copier();
        }
        Ok(true)
    }

    /// Loads the saved tables into the source's publication, once for each stream ID and leader.
    /// They are kept only if the transaction log has the same tables.
    pub(super) async fn restore_tables(&self, opened: &StreamOpened) -> Result<(), SessionError> {
        let Some((publication, follower)) = self.noted_publication() else { return Ok(()) };
        let restored_for = &self.context.noted_tables.restored_for;
        let _lock = self.context.reports.lock().await;
        if *restored_for.lock() == Some((opened.stream, opened.owner)) {
            return Ok(());
        }

        let name = &self.context.name;
        let records =
            follower.load_records(name, RecordKind::Publication).await.unwrap_or_default();
        if let Some(tables) = publication.restore(&records) {
            let is_logged = self.leader.has_published(opened.stream, tables).await;
            if !matches!(is_logged, Ok(true)) {
                info!(
                    parent: None,
                    stream = name,
                    "the saved tables differ from the transaction log's; reading the publication"
                );
                publication.forget();
            }
        }
        *restored_for.lock() = Some((opened.stream, opened.owner));
        Ok(())
    }

    /// Stores the changes to the reported tables at the replica, for [`Self::restore_tables`].
    pub(super) async fn save_tables(&self) {
        let Some((publication, follower)) = self.noted_publication() else { return };
        let _lock = self.context.reports.lock().await;
        let Some(changes) = publication.unsaved() else { return };
        match follower.save_records(&self.context.name, RecordKind::Publication, changes).await {
            Ok(()) => publication.on_saved(),
            // A storage failure also keeps rows from being staged, so the stream will report it.
            Err(error) => {
                debug!(
                    parent: None,
                    stream = self.context.name,
                    %error,
                    "could not save the tables"
                )
            }
        }
    }
}
