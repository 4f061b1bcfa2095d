//! The leader task's handlers for commands about local tables, which clients write directly.
//!
//! They connect the *lock table*, which tracks open transactions in memory, to the transaction log.
//! A *horizon* is a periodic log item that aborts the transactions that ended without a commit,
//! names the oldest snapshot, and bounds the IDs that may be assigned. `untorn_core::local`
//! describes the protocol.

use super::task::LeaderTask;
use crate::local::{Commit, LocalCommand, LocalReply};
use std::sync::Arc;
use untorn_core::coordinator::{CreateTableError, LocalOutcome, Promise, ReadPoint};
use untorn_core::limits::LOCAL_TABLES_MAX;
use untorn_core::local::{LocalError, LocalLayout, Reason, TransactionOutcome};
use untorn_core::planted::{Bug, planted};
use untorn_core::record::{LocalColumn, LocalTransactionId, LogPosition};

impl LeaderTask {
    /// Advances the lock table's time, and logs a new horizon if one is due.
    pub(super) fn tick_local(&mut self) {
        let now = self.local.now();
        let is_due = {
            let mut lock_table = self.local.lock_table();
            lock_table.tick(now, self.coordinator.applied_everywhere());
            lock_table.is_horizon_due(now, self.coordinator.state())
        };
        if is_due {
            self.add_horizon();
        }
    }

    /// Runs a command, and arranges for its reply.
    pub(super) fn handle_local(&mut self, command: LocalCommand) {
        match command {
            LocalCommand::Commit(commit, reply) => match self.commit_local(*commit) {
                Ok(at) => self.publish_when_durable(at, move || {
                    reply.send(Ok(at.time)).ok();
                }),
                Err(error) => {
                    reply.send(Err(error)).ok();
                }
            },
            LocalCommand::Create { name, columns, reply } => {
                self.create_local(name, columns, reply)
            }
            LocalCommand::Drop(layout, reply) => self.drop_local(layout, reply),
            LocalCommand::Horizon(reply) => {
                let position = self.add_horizon();
                self.when_durable(position, move || {
                    reply.send(Ok(position)).ok();
                });
            }
            LocalCommand::Outcome(id, reply) => {
                // Even "not committed" is certain only once this owner's entries are durable.
                let outcome = self.local_outcome(id);
                self.when_durable(self.coordinator.state().commits.position, move || {
                    reply.send(outcome).ok();
                });
            }
        }
    }

    /// Logs a horizon, and returns its position. The lock table may use it once it is durable.
    fn add_horizon(&mut self) -> LogPosition {
        let shared = Arc::clone(&self.local);
        let now = self.local.now();
        let horizon = shared.lock_table().horizon(now);
        let position = self.coordinator.handle_local_horizon(now.wall, horizon);
        self.when_durable(position, move || shared.lock_table().allow(&horizon));
        position
    }

    /// Decides a commit, and returns the first read point that includes it. The lock table stays
    /// locked throughout, so the transaction cannot expire between the check and the decision.
    fn commit_local(
        &mut self,
        Commit { ticket, id, tables, records, writes }: Commit,
    ) -> Result<ReadPoint, LocalError> {
        let now = self.local.now();
        let mut lock_table = self.local.lock_table();
        lock_table.check_open(ticket, now)?;
        if tables
            .iter()
            .any(|table| !self.coordinator.state().commits.local.tables.contains_key(table))
        {
            return Err(Reason::Aborted
                .error("a table that the transaction wrote to was dropped concurrently"));
        }
        let at = self.coordinator.handle_local_commit(now.wall, lock_table.time(now), id, records);
        lock_table.committed(ticket, at, &tables, writes);
        Ok(at)
    }

    /// Makes the change visible before responding, so that a client that has the response sees it
    /// in every new snapshot.
    fn publish_when_durable(&mut self, at: ReadPoint, respond: impl FnOnce() + Send + 'static) {
        let shared = Arc::clone(&self.local);
        let mut after = at.position;
        if planted(Bug::LocalVisibleBeforeDurable) {
            after = LogPosition(0);
        }
        self.when_durable(after, move || {
            shared.lock_table().make_visible(at);
            respond();
        });
    }

    /// Logs a new table. Transactions can find the table only once that entry is durable.
    fn create_local(
        &mut self,
        name: String,
        columns: Vec<LocalColumn>,
        reply: LocalReply<Arc<LocalLayout>>,
    ) {
        let created =
            self.coordinator.handle_local_created(self.clock.now(), name.clone(), columns);

        // A refusal waits too, because it may be due to a table that is not durable yet.
        let after = self.coordinator.state().commits.position;
        let created = created.map_err(|refused| match refused {
            CreateTableError::Exists => {
                Reason::TableExists.error(format!("table {name} already exists"))
            }
            CreateTableError::TooMany => Reason::Exhausted.error(format!(
                "the limit of {LOCAL_TABLES_MAX} local tables is reached; drop some"
            )),
            CreateTableError::SchemaIsReplicated(table) => Reason::Replicated.error(format!(
                "{table} is replicated from a source, so local tables need a different schema; set \
                 local.schema"
            )),
        });

        let shared = Arc::clone(&self.local);
        let layout = created.and_then(|Promise { value, .. }| LocalLayout::of(value)).map(Arc::new);
        self.when_durable(after, move || {
            if let Ok(layout) = &layout {
                shared.add_table(layout);
            }
            reply.send(layout).ok();
        });
    }

    /// Logs that a table is dropped, and hides it from new snapshots once that entry is durable.
    fn drop_local(&mut self, layout: Arc<LocalLayout>, reply: LocalReply<()>) {
        let shared = Arc::clone(&self.local);
        let now = self.local.now();
        let mut lock_table = shared.lock_table();
        let time = lock_table.time(now);
        let dropped_at = self.coordinator.handle_local_dropped(now.wall, time, layout.id());
        if let Some(at) = dropped_at {
            lock_table.dropped(at);
        }

        // `publish_when_durable` may run its callback at once, which locks the lock table again.
        drop(lock_table);

        let Some(at) = dropped_at else {
            let message = format!("table {} was dropped concurrently", layout.table.name);
            reply.send(Err(Reason::UnknownTable.error(message))).ok();
            return;
        };

        // Remove the table from the catalog first, so that no later snapshot has it.
        self.when_durable(at.position, move || shared.remove_table(&layout));
        self.publish_when_durable(at, move || {
            reply.send(Ok(())).ok();
        });
    }

    /// Determines what has become of a transaction, from the log and the lock table.
    fn local_outcome(&self, id: LocalTransactionId) -> Result<TransactionOutcome, LocalError> {
        let state = self.coordinator.state();
        let is_open = self.local.lock_table().is_open(id, self.local.now());
        match (state.commits.local.outcome(id), is_open) {
            (LocalOutcome::Committed(time), _) => Ok(TransactionOutcome::Committed(time)),
            // `node` is the epoch of the leader that assigned the ID.
            _ if id.node > state.commits.epoch => Err(Reason::Unavailable.error(
                "only a later leader can have assigned this transaction ID; send the request there",
            )),
            (_, None) => Err(Reason::UnknownTransaction.error("no transaction has this ID")),
            (_, Some(true)) => Ok(TransactionOutcome::Open),
            (LocalOutcome::NotCommitted, Some(false)) => Ok(TransactionOutcome::Aborted),
            (LocalOutcome::Expired, Some(false)) => Ok(TransactionOutcome::TooLongAgo),
        }
    }
}
