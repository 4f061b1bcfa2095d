//! Where the ledger of local transactions meets the log.

use super::task::LeaderTask;
use crate::applier::local::{Commit, LocalCommand, LocalReply, TransactionOutcome};
use crate::coordinator::{LocalOutcome, NotCreated, Promise, ReadPoint};
use crate::limits::LOCAL_TABLES_MAX;
use crate::local::{LocalError, Reason, Shape};
use crate::planted::{Bug, planted};
use crate::record::{LocalColumn, LocalTransactionId, LogPosition};
use std::sync::Arc;

impl LeaderTask {
    pub(super) fn tick_local(&mut self) {
        let now = self.local.now();
        let is_due = {
            let mut ledger = self.local.ledger();
            ledger.tick(now, self.coordinator.applied_everywhere());
            ledger.is_horizon_due(now, self.coordinator.state())
        };
        if is_due {
            self.add_horizon();
        }
    }

    pub(super) fn handle_local(&mut self, command: LocalCommand) {
        match command {
            LocalCommand::Commit(commit, reply) => match self.commit_local(*commit) {
                Ok(at) => self.show_when_durable(at, move || drop(reply.send(Ok(at.time)))),
                Err(error) => drop(reply.send(Err(error))),
            },
            LocalCommand::Create { name, columns, reply } => self.create_local(name, columns, reply),
            LocalCommand::Drop(shape, reply) => self.drop_local(shape, reply),
            LocalCommand::Horizon(reply) => {
                let position = self.add_horizon();
                self.when_durable(position, move || drop(reply.send(Ok(position))));
            }
            LocalCommand::Outcome(id, reply) => {
                // Also that it has not committed is true only once this owner's entries are durable.
                let outcome = self.local_outcome(id);
                self.when_durable(self.coordinator.state().position, move || drop(reply.send(outcome)));
            }
        }
    }

    fn add_horizon(&mut self) -> LogPosition {
        let (book, now) = (Arc::clone(&self.local), self.local.now());
        let horizon = book.ledger().horizon(now);
        let position = self.coordinator.handle_local_horizon(now.wall, horizon);
        self.when_durable(position, move || book.ledger().allow(&horizon));
        position
    }

    /// The ledger is held throughout: the transaction expires before this, or not at all.
    fn commit_local(
        &mut self,
        Commit { ticket, id, tables, records, writes }: Commit,
    ) -> Result<ReadPoint, LocalError> {
        let (now, mut ledger) = (self.local.now(), self.local.ledger());
        ledger.check_open(ticket, now)?;
        if tables.iter().any(|table| !self.coordinator.state().local.tables.contains_key(table)) {
            return Err(Reason::Aborted.error("a table that the transaction wrote to was dropped meanwhile"));
        }
        let at = self.coordinator.handle_local_commit(now.wall, ledger.time(now), id, records);
        ledger.committed(ticket, at, &tables, writes);
        Ok(at)
    }

    /// Whoever has the answer takes snapshots that show it.
    fn show_when_durable(&mut self, at: ReadPoint, answer: impl FnOnce() + Send + 'static) {
        let book = Arc::clone(&self.local);
        let after = if planted(Bug::LocalShownBeforeDurable) { LogPosition(0) } else { at.position };
        self.when_durable(after, move || {
            book.ledger().show(at);
            answer();
        });
    }

    fn create_local(&mut self, name: String, columns: Vec<LocalColumn>, reply: LocalReply<Arc<Shape>>) {
        let created = self.coordinator.handle_local_created(self.clock.now(), name.clone(), columns);
        let after = self.coordinator.state().position;
        let created = created.map_err(|refused| match refused {
            NotCreated::Exists => Reason::TableExists.error(format!("table {name} exists already")),
            NotCreated::TooMany => {
                Reason::Exhausted.error(format!("there are {LOCAL_TABLES_MAX} tables of one's own; drop some"))
            }
            NotCreated::SchemaIsReplicated(table) => Reason::Replicated.error(format!(
                "a source brings {table}, so tables of one's own need another schema: set local.schema"
            )),
        });
        let (book, shape) =
            (Arc::clone(&self.local), created.and_then(|Promise { value, .. }| Shape::of(value)).map(Arc::new));
        self.when_durable(after, move || drop(reply.send(shape.inspect(|shape| book.list(shape)))));
    }

    fn drop_local(&mut self, shape: Arc<Shape>, reply: LocalReply<()>) {
        let (book, now) = (Arc::clone(&self.local), self.local.now());
        let at = {
            let mut ledger = book.ledger();
            self.coordinator
                .handle_local_dropped(now.wall, ledger.time(now), shape.id())
                .inspect(|at| ledger.dropped(*at))
        };
        let Some(at) = at else {
            return drop(
                reply.send(Err(Reason::UnknownTable.error(format!("table {} was dropped just now", shape.table.name)))),
            );
        };
        // First, so that no snapshot of a later time has it.
        self.when_durable(at.position, move || book.unlist(&shape));
        self.show_when_durable(at, move || drop(reply.send(Ok(()))));
    }

    fn local_outcome(&self, id: LocalTransactionId) -> Result<TransactionOutcome, LocalError> {
        let (state, is_open) = (self.coordinator.state(), self.local.ledger().is_open(id, self.local.now()));
        match (state.local.outcome(id), is_open) {
            (LocalOutcome::Committed(time), _) => Ok(TransactionOutcome::Committed(time)),
            _ if id.node > state.epoch => {
                Err(Reason::Unavailable.error("a later leader gave this id, if any did; ask that one"))
            }
            (_, None) => Err(Reason::UnknownTransaction.error("no transaction was given this id")),
            (_, Some(true)) => Ok(TransactionOutcome::Open),
            (LocalOutcome::NotCommitted, Some(false)) => Ok(TransactionOutcome::Aborted),
            (LocalOutcome::TooLongAgo, Some(false)) => Ok(TransactionOutcome::TooLongAgo),
        }
    }
}
