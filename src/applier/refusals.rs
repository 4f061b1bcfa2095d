//! Operator actions for a write that the replica refuses: inspect it, retry it after fixing the
//! cause, or skip its transaction.
//!
//! These methods are behind `untorn retry` and `untorn skip`. The latter also skips a transaction
//! that a CDC service has sent incorrectly, and accepts differences that the status reports.

use super::inspector::{Inspector, NotLeader};
use super::leader::LeaderCommand;
use super::tablets::{ApplyFailure, NamedTablet};
use std::time::Duration;
use tracing::warn;
use untorn_api::leader::LeaderError;
use untorn_api::tablet::{SkipEffects, TabletError};
use untorn_core::coordinator::{Coordinator, Promise, SkipResult};
use untorn_core::problem::Kind;
use untorn_core::record::{HybridTime, TransactionId, matches_table};

/// Why a transaction could not be skipped, or a table's difference not be accepted.
#[derive(Debug, thiserror::Error)]
pub enum SkipError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error(transparent)]
    Leader(#[from] LeaderError),
    #[error(transparent)]
    Tablet(#[from] TabletError),
    #[error(
        "there is nothing to accept for {table}: it has not left a publication, lacks no changes \
         or rows, and has no copy that waits for permission; see untorn status"
    )]
    NoDifference { table: String },
    #[error(
        "the replica does not refuse {requested}: it refuses {refused}; only a refused \
         transaction, or a marked one that lacks a part, can be skipped"
    )]
    OtherRefused { requested: String, refused: TransactionId },
    #[error(
        "the replica does not refuse {requested}: no transaction is refused; only a refused \
         transaction, or a marked one that lacks a part, can be skipped"
    )]
    NoneRefused { requested: String },
}

/// A transaction that an operator skipped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Skipped {
    pub transaction: TransactionName,
    /// Later transactions that wrote the same rows, as far as they have reached the replica.
    pub dependents: Vec<TransactionName>,
    /// For a CDC service's transaction: what the replica lacks, by source tablet.
    pub left_out: Vec<String>,
    /// The transaction was already partially visible, and skipping only accepted that state.
    pub was_visible: bool,
}

/// What a retry request resumed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Retried {
    /// Replica tablets that were not accepting decisions.
    pub tablets: Vec<String>,
    /// Streams that had stopped or were waiting for their next attempt.
    pub streams: Vec<String>,
    /// Interrupted copies, each in the form `public.orders of shard-a`.
    pub copies: Vec<String>,
}

/// Identifies a transaction by untorn's ID and the source's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionName {
    pub transaction: TransactionId,
    /// The source's ID; empty if the transaction was garbage-collected.
    pub source_id: String,
}

fn transaction_name(coordinator: &Coordinator, transaction: TransactionId) -> TransactionName {
    let found = coordinator.explain(&transaction.to_string());
    TransactionName {
        transaction,
        source_id: found.into_iter().next().map_or_else(String::new, |found| found.source_id),
    }
}

impl Inspector {
    /// Returns the failure of each replica tablet that is not accepting decisions. Empty if another
    /// process leads.
    #[must_use]
    pub fn apply_failures(&self) -> Vec<ApplyFailure> {
        self.apply_queues().iter().filter_map(|queue| queue.failure()).collect()
    }

    /// Returns the transactions that replica tablets currently refuse.
    fn refused_transactions(&self) -> Vec<TransactionId> {
        let writes = self.apply_failures().into_iter().filter_map(|failure| failure.refused);
        writes.map(|write| write.transaction).collect()
    }

    /// Immediately retries everything that is waiting or stopped: replica tablets that do not
    /// accept decisions, and this process's streams and copies. Returns their names.
    pub async fn retry(&self) -> Retried {
        if let Some(view) = &self.local_leader {
            // A stalled transaction log must not keep the rest from being retried.
            let resumed = view.leader.update(Coordinator::handle_retry);
            tokio::time::timeout(Duration::from_secs(2), resumed).await.ok();
        }

        let mut retried = Retried::default();
        for queue in self.apply_queues() {
            if let Some(failure) = queue.failure() {
                queue.request_retry();
                retried.tablets.push(failure.tablet);
            }
        }

        for context in self.streams.iter() {
            let was_waiting = context.request_retry();
            if was_waiting {
                retried.streams.push(context.name.clone());
            }
        }

        for context in self.streams.iter() {
            for table in context.request_copies() {
                retried.copies.push(format!("{table} of {}", context.name));
            }
        }
        retried
    }

    /// Modifies the coordinator, and waits until the change is durable.
    async fn update<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Coordinator, HybridTime) -> Promise<T> + Send + 'static,
    ) -> Result<T, SkipError> {
        let view = self.leader_view()?;
        Ok(view.leader.update(update).await?)
    }

    /// Accepts that a table, or every table with `*`, differs from its source as status reports.
    /// Returns the tables.
    ///
    /// # Errors
    /// Status reports no acceptable difference for that table.
    pub async fn accept_table(&self, table: &str) -> Result<Vec<String>, SkipError> {
        let name = table.to_owned();
        // This comes first, because it fails while the replica is unavailable.
        let mut tables = self.accept_differing_rows(table).await?;
        let closed =
            self.update(move |coordinator, now| coordinator.handle_accept_table(now, &name));
        tables.extend(closed.await?);
        tables.sort_unstable();
        tables.dedup();
        if tables.is_empty() {
            return Err(SkipError::NoDifference { table: table.to_owned() });
        }
        warn!(
            tables = tables.join(", "),
            "an operator accepted that tables differ from their source"
        );
        Ok(tables)
    }

    /// Accepts that rows are missing or differ in a table, or in any with `*`. Returns the tables of
    /// which that is known.
    async fn accept_differing_rows(&self, name: &str) -> Result<Vec<String>, SkipError> {
        let Some(replica) = self.leader_view()?.reader.replica_schema() else {
            return Ok(Vec::new());
        };
        let mut tables = Vec::new();
        for (table, problem) in &replica.row_findings().problems {
            let is_acceptable = matches!(problem.kind, Kind::RowMissing | Kind::RowsDiffer);
            if is_acceptable && (name == "*" || matches_table(name, table)) {
                tables.push(table.clone());
            }
        }
        if !tables.is_empty() {
            replica.accept_differing_rows(&tables).await?;
        }
        Ok(tables)
    }

    /// Accepts that a transaction is or becomes visible without one of its parts. Returns whether
    /// there is such a transaction of this name.
    async fn accept_partial(&self, transaction: &str) -> Result<bool, SkipError> {
        let name = transaction.to_owned();
        self.update(move |coordinator, now| coordinator.handle_accept_partial(now, &name)).await
    }

    /// Skips a CDC service's transaction, if one with this name is blocking a stream or safe time.
    async fn skip_cdc_transaction(&self, transaction: &str) -> Option<Skipped> {
        let leader = &self.local_leader.as_ref()?.leader;
        let transaction = transaction.to_owned();
        let response = leader.request(|reply| LeaderCommand::Skip { transaction, reply }).await;
        let Ok(Some(SkipResult { id, source, omitted: left_out })) = response else { return None };
        warn!(
            source_id = %source,
            left_out = left_out.join("; "),
            "an operator skipped a transaction; it is missing from the replica"
        );

        // Any of the service's streams may have stopped at this transaction.
        for context in self.streams.iter() {
            context.request_retry();
        }

        let transaction =
            TransactionName { transaction: id.unwrap_or_default(), source_id: source.to_string() };
        Some(Skipped { transaction, dependents: Vec::new(), left_out, was_visible: false })
    }

    /// Skips a transaction that a replica tablet refuses, or that a CDC service does not correct.
    ///
    /// # Errors
    /// No tablet refuses the transaction.
    pub async fn skip(&self, transaction: &str) -> Result<Skipped, SkipError> {
        // A transaction that the replica refuses is named by untorn's number, which must not be
        // mistaken for a CDC service's ID.
        let is_refused = self.refused_transactions().iter().any(|id| id.to_string() == transaction);
        if !is_refused && let Some(skipped) = self.skip_cdc_transaction(transaction).await {
            return Ok(skipped);
        }

        // Nothing is left out in this case. The operator only accepts what readers already see.
        if self.accept_partial(transaction).await? {
            let transaction = TransactionName {
                transaction: TransactionId::default(),
                source_id: transaction.to_owned(),
            };
            return Ok(Skipped {
                transaction,
                dependents: Vec::new(),
                left_out: Vec::new(),
                was_visible: true,
            });
        }
        self.skip_refused(transaction).await
    }

    /// Skips a transaction at the replica tablet that refuses it, and lets that tablet continue.
    async fn skip_refused(&self, transaction: &str) -> Result<Skipped, SkipError> {
        // The operator may give the source's ID, which can match several transactions.
        let name = transaction.to_owned();
        let matching = move |coordinator: &Coordinator, _: HybridTime| {
            coordinator.explain(&name).iter().map(|found| found.id).collect::<Vec<_>>()
        };
        let matching = self.query(matching).await?;

        for queue in self.apply_queues() {
            let Some(ApplyFailure { tablet, refused: Some(write), .. }) = queue.failure() else {
                continue;
            };

            // Compare the number directly too. If the transaction was queued at the replica during
            // a hold, the leader has already forgotten it.
            if !matching.contains(&write.transaction)
                && write.transaction.to_string() != transaction
            {
                continue;
            }

            let tablets = self.leader_view()?.reader.tablets.named();
            let Some(tablet) = tablets.iter().find(|named| named.name == tablet) else { continue };
            let skipped = self.skip_at(tablet, write.transaction).await?;

            // Clear the failure now. The next attempt may take long, and the status must not keep
            // telling the operator to skip this transaction.
            queue.set_failure(None);
            queue.request_retry();
            return Ok(skipped);
        }

        let requested = transaction.to_owned();
        match self.refused_transactions().first() {
            Some(&refused) => Err(SkipError::OtherRefused { requested, refused }),
            None => Err(SkipError::NoneRefused { requested }),
        }
    }

    /// Has a tablet skip a transaction, and logs which tables now lack its writes.
    async fn skip_at(&self, tablet: &NamedTablet, id: TransactionId) -> Result<Skipped, SkipError> {
        let SkipEffects { tables, dependents } = tablet.leader.skip(id).await?;
        self.update(move |coordinator, now| coordinator.handle_skipped_at_replica(now, id, tables))
            .await?;

        let describe = move |coordinator: &Coordinator, _: HybridTime| Skipped {
            transaction: transaction_name(coordinator, id),
            dependents: dependents.iter().map(|&id| transaction_name(coordinator, id)).collect(),
            left_out: Vec::new(),
            was_visible: false,
        };
        let skipped = self.query(describe).await?;
        warn!(
            tablet = tablet.name,
            transaction = %skipped.transaction.transaction,
            source_id = %skipped.transaction.source_id,
            dependents = skipped.dependents.len(),
            "an operator skipped the refused transaction"
        );
        Ok(skipped)
    }
}
