//! A hold keeps readers at the last consistent point, for example while a visible table is copied
//! again (rule "hold"). Meanwhile, decisions are queued in the staging store. When the hold ends,
//! all of them are applied in one server transaction.
//!
//! That transaction is open only while the queue is applied, not during the whole hold, so it
//! blocks neither VACUUM nor a migration for long. Its groups are ordinary ones, with savepoints in
//! place of commits. If it fails, nothing has changed, and it is repeated from the queue.

use super::cleanup::Cleaner;
use super::release::ReleaseWriter;
use crate::copies::direct::{CopyCheck, LostCopyCheck};
use crate::follow::{Follower, log_alterations};
use crate::options::ReplicaOptions;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::conflicts::is_conflict;
use crate::state::connection::Connection;
use crate::state::group_size::GroupSize;
use crate::state::history::{Span, TableHistory};
use crate::state::incomplete::IncompleteTables;
use crate::state::large_transactions::LargeTransactions;
use crate::state::tables::ReplicaTables;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;
use untorn_api::tablet::{Decided, HoldChange, TabletError, Work};
use untorn_core::record::{LogPosition, TableId};
use untorn_store::staging::Staging;

/// Applies decisions through the queue of a hold.
pub(crate) struct HeldApplier {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    follower: Option<Arc<Follower>>,
    large_transactions: Arc<LargeTransactions>,
    history: Arc<TableHistory>,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    connection: Arc<Connection>,
    cleaner: Arc<Cleaner>,

    lost_copies: Arc<LostCopyCheck>,
    release: ReleaseWriter,
}

impl HeldApplier {
    pub(crate) fn new(
        shared: &Shared,
        connection: &Arc<Connection>,
        cleaner: &Arc<Cleaner>,

        lost_copies: &Arc<LostCopyCheck>,
        release: ReleaseWriter,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            follower: shared.follower.clone(),
            large_transactions: Arc::clone(&shared.large_transactions),
            history: Arc::clone(&shared.history),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            connection: Arc::clone(connection),
            cleaner: Arc::clone(cleaner),

            lost_copies: Arc::clone(lost_copies),
            release,
        }
    }

    /// Queues decisions, and applies as much of the queue as readers may see.
    pub(super) async fn apply_held(
        &self,
        server: &mut ServerState,
        work: Vec<Decided>,
        through: LogPosition,
    ) -> Result<(), TabletError> {
        // The queue continues from the server's position, so the server must not lose that.
        self.connection.sync_server(server).await?;
        self.large_transactions.clear();
        let work: Arc<[Decided]> = work.into();
        // If a hold only begins in this batch, the rows that can be applied now precede both the
        // hold and its cause.
        let may_end_hold = server.is_held()
            || work.iter().any(|decided| matches!(decided.work, Work::Hold(HoldChange::End)));
        server.hold =
            self.staging.queue_held(Arc::clone(&work), through, server.progress.position).await?;
        let to = server.hold.consistent_through(server.hold.queued_through);
        let conflicts = &self.incomplete.conflicts;
        if to > server.progress.position
            && to >= server.inconsistent_until
            && conflicts.allow_attempt()
        {
            let from = server.progress.position;
            let began_at = Instant::now();
            let released = self.release(server, to, may_end_hold).await;
            self.tables.refresh_hidden_parts(server);
            if released.as_ref().is_err_and(is_conflict) {
                // The batch is safe in the queue, and only later ones can settle the conflict.
                conflicts.pause(began_at);
            } else {
                released?;
                if let Some(follower) = &self.follower {
                    follower.end_migration(server.progress.position);
                }
                log_alterations(&self.history, (from, server.progress.position));
                server.copies_applied_at = Some(server.progress.position);
                self.connection.sync_server(server).await?;
            }
        }

        self.cleaner.note_applied(server, &work);
        server.note_durable();
        server.wait_for_cleanup().await?;
        server.cleaned_up = self.cleaner.start_cleanup(server)?.await?.applied;
        Ok(())
    }

    /// Applies the queue up to `to` in one transaction. Does nothing while a lost copy has yet to
    /// be repeated.
    async fn release(
        &self,
        server: &mut ServerState,
        to: LogPosition,
        may_end_hold: bool,
    ) -> Result<(), TabletError> {
        let mut session = self.connection.take_sessions(server).await?;
        let CopyCheck::Ready { omitted } =
            self.lost_copies.check_copy_tables(&mut session, server.progress.position, to).await?
        else {
            server.session = Some(session);
            return Ok(());
        };

        // The groups record their progress in a scratch state, because none of it counts before the
        // commit.
        let mut trial = ServerState {
            owner: server.owner.clone(),
            progress: server.progress,
            group_size: GroupSize::UNLIMITED,
            is_copying: true,
            to_skip: server.to_skip.clone(),
            releasing_to: to,
            transient: self.transient_copies((server.progress.position, to)),
            adaptations: server.adaptations,
            alters_first: server.alters_first,
            ..ServerState::default()
        };
        let _selection = self.tables.reset_selection_on_drop();
        // After an error, dropping the session rolls back the earlier groups.
        if let Err(error) =
            self.release.write(&mut trial, &mut session, &omitted, may_end_hold).await
        {
            // Keep only what a skip or the next attempt needs to know.
            server.refused = trial.refused;
            server.alters_first |= !trial.copied_ahead.is_empty();
            return Err(error);
        }

        server.progress = trial.progress;
        server.to_skip = trial.to_skip;
        server.alters_first = false;
        server.needs_sync = !self.options.synchronous_commit;
        server.session = Some(session);
        Ok(())
    }

    /// Returns the copies that no reader would see, because all parts of their table are replaced
    /// or leave within the same span. The catalogs no longer describe them.
    fn transient_copies(&self, (from, to): Span) -> BTreeSet<(TableId, LogPosition)> {
        if self.follower.is_none() {
            return BTreeSet::new();
        }
        let mut switches = self.history.row_switches(from);
        switches.retain(|(.., switch)| switch.position <= to);
        let mut transient = BTreeSet::new();

        // The switches are grouped by table, and within a table by stream.
        for of_table in switches.chunk_by(|(one, ..), (next, ..)| one == next) {
            let parts = of_table.chunk_by(|(_, one, _), (_, next, _)| one == next);
            // Take the last switch of each part. A copy that precedes all of those is superseded.
            let settled_at =
                parts.filter_map(|part| part.last()).map(|(.., switch)| switch.position).min();
            let Some(settled_at) = settled_at else { continue };
            for (table, _, switch) in of_table {
                if from < switch.position && switch.position < settled_at {
                    transient.insert((*table, switch.position));
                }
            }
        }
        transient
    }
}
