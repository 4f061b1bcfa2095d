//! What an executor does when its tablet rejects a batch.
//!
//! A batch that is out of order is sent again from the tablet's position. For a missing row, the
//! table is copied again. A refusal is narrowed down to one entry and reported to the leader, which
//! stops the streams that carried it.

use super::{AwaitedCopy, Executor};
use crate::exit::SessionError;
use crate::leader::LeaderCommand;
use crate::tablets::QueuedDecisions;
use tracing::warn;
use untorn_api::tablet::{RefusedWrite, TabletError};
use untorn_core::coordinator::{CommitOrder, MissingRow};
use untorn_core::planted::{Bug, planted};
use untorn_core::problem::{Details, Kind, Problem, REBUILD, Server};
use untorn_core::record::{LogPosition, SourceTabletId, TableId, TransactionId};

impl Executor {
    /// Handles the error for a batch with the decisions from `first` to `through`. Returns `Ok` if
    /// the session can continue with another batch.
    pub(super) async fn on_rejected(
        &mut self,
        error: TabletError,
        first: Option<LogPosition>,
        through: LogPosition,
        queued: &QueuedDecisions,
    ) -> Result<(), SessionError> {
        let has_several_entries = first.is_some_and(|first| first < through);
        match error {
            // Retry entry by entry to find the one that the tablet refuses.
            TabletError::Refused(_) | TabletError::MissingRow { .. } if has_several_entries => {
                self.search_through = through;
                Ok(())
            }
            TabletError::Refused(_) | TabletError::RefusedCopies(_) => {
                Err(self.refuse(through, None, error.problem(&self.tablet.name)).await)
            }
            TabletError::MissingRow { stream, table, key } => {
                match self.manual_copy_cause(stream, table, &key).await? {
                    Some(cause) => Err(self.refuse(through, None, cause.into()).await),
                    None => self.await_copy(stream, table, &key).await,
                }
            }
            // This error names its transaction, so no search is needed.
            TabletError::RefusedWrite(write) => Err(self.refuse_write(*write).await),
            // The tablet has less than expected after a restart, and more after a lost response.
            TabletError::ApplyOutOfOrder { received, .. } => {
                self.received = received;
                if planted(Bug::ReceiptAssumed) {
                    self.received = queued.through;
                }
                self.check_not_lost(received)
            }
            error => Err(self.session_error(&error)),
        }
    }

    /// Reports a write that the tablet refuses, and keeps it for `untorn skip`.
    async fn refuse_write(&mut self, mut write: RefusedWrite) -> SessionError {
        // A source with a common clock is a CDC service, which needs another remedy.
        if !self.one_writer && write.problem.kind == Kind::SharedTruncate {
            let remedy = "make the service send deletes or a Recopy record instead, and copy the \
                          source again";
            let details = Details {
                remedy: Some(remedy.to_owned()),
                commands: vec![REBUILD.to_owned()],
                ..write.problem.into_details()
            };
            write.problem = details.into();
        }

        let error =
            self.refuse(write.position, Some(write.transaction), write.problem.clone()).await;
        self.refused_write = Some(write);
        error
    }

    /// Returns the message for a missing row that needs an operator, because a CDC service is never
    /// copied again automatically. Returns `None` for other sources, and if a copy is already under
    /// way.
    async fn manual_copy_cause(
        &self,
        stream: SourceTabletId,
        table: TableId,
        key: &str,
    ) -> Result<Option<String>, SessionError> {
        let key = key.to_owned();
        let response = self.leader.query(move |coordinator, _| {
            let state = coordinator.state();
            if state.commits.commit_order != CommitOrder::CommonClock
                || state.commits.generation.is_joining()
            {
                return None;
            }

            let name = state.stream_name(stream);
            let table = state.tables.get(table).map_or("?", |table| &table.name);
            Some(format!(
                "stream {name} omits unchanged columns of row {key} of {table}, which the replica \
                 does not have; make the service send complete rows, then copy the source again: \
                 `untorn recopy --server {name}`"
            ))
        });
        response.await.map_err(|error| SessionError::Retry(error.to_string().into()))
    }

    /// Handles a changed row that the tablet lacks: its table is copied again. Until then, either
    /// readers are held, or the table may lack rows.
    async fn await_copy(
        &mut self,
        stream: SourceTabletId,
        table: TableId,
        key: &str,
    ) -> Result<(), SessionError> {
        let response =
            self.leader.request(|reply| LeaderCommand::LacksRow { stream, table, reply }).await;
        let MissingRow { position: until, is_held } =
            response.map_err(|error| SessionError::Retry(error.to_string().into()))?;
        let awaited = AwaitedCopy { table, stream, until };

        // The tablet was already told to tolerate this, so sending the batch again would loop.
        if self.awaited.contains(&awaited) {
            return Err(SessionError::Stop(
                format!(
                    "replica tablet {}: row {key} of table {table} is missing, even after the \
                     table was copied again",
                    self.tablet.name
                )
                .into(),
            ));
        }
        warn!(
            parent: None,
            tablet = %self.tablet.name,
            %stream,
            %table,
            key,
            "a changed row is missing from the replica; copying its table again"
        );
        if is_held {
            // The leader can begin a hold only at its own position, which is after the change.
            self.tablet.leader.extend_hold(until).await;
        } else {
            self.awaited.push(awaited);
        }
        Ok(())
    }

    /// Reports that the tablet refuses an entry's decisions, or one of its transactions.
    ///
    /// Returns the error that ends the session.
    async fn refuse(
        &mut self,
        at: LogPosition,
        transaction: Option<TransactionId>,
        cause: Problem,
    ) -> SessionError {
        let cause = cause.at(&Server::tablet(&self.tablet.name));
        self.refused = Some(at);
        self.leader.report_refused(self.tablet.id, at, transaction, cause.clone()).await;
        SessionError::Blocked(cause)
    }
}
