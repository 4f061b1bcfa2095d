//! Operator actions for a write that the replica refuses: inspect it, retry it after fixing the
//! cause, or skip its transaction.

use super::inspector::Inspector;
use super::leader::LeaderCommand;
use super::tablets::{ApplyFailure, ApplyQueue};
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;
use untorn_api::tablet::SkipEffects;
use untorn_core::coordinator::{Coordinator, Promise, SkipResult};
use untorn_core::record::{HybridTime, TransactionId};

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
        self.local_leader
            .iter()
            .flat_map(|local_leader| &local_leader.queues)
            .filter_map(|queue| queue.failure())
            .collect()
    }

    /// Immediately retries everything that is waiting or stopped: replica tablets that do not
    /// accept decisions, and this process's streams and copies. Returns their names.
    pub async fn retry(&self) -> Retried {
        if let Some(view) = &self.local_leader {
            // A stalled transaction log must not keep the rest from being retried.
            let resumed = view.leader.update(Coordinator::handle_retry);
            tokio::time::timeout(Duration::from_secs(2), resumed).await.ok();
        }
        let failing = self
            .local_leader
            .iter()
            .flat_map(|local_leader| &local_leader.queues)
            .filter_map(|queue| Some((queue, queue.failure()?)));
        let retry_tablet = |(queue, failure): (&Arc<ApplyQueue>, ApplyFailure)| {
            queue.request_retry();
            failure.tablet
        };
        let tablets = failing.map(retry_tablet).collect();
        let waiting = self.streams.iter().filter(|context| context.request_retry());
        let streams = waiting.map(|context| context.name.clone()).collect();
        let copies = self.streams.iter().flat_map(|context| {
            context
                .request_copies()
                .into_iter()
                .map(move |table| format!("{table} of {}", context.name))
        });
        Retried { tablets, streams, copies: copies.collect() }
    }

    async fn update<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Coordinator, HybridTime) -> Promise<T> + Send + 'static,
    ) -> Result<T, String> {
        let view = self.leader_view()?;
        view.leader.update(update).await.map_err(|error| error.to_string())
    }

    /// Accepts that a table, or every table with `*`, differs from its source as status reports.
    /// Returns the tables.
    ///
    /// # Errors
    /// Status reports no acceptable difference for that table.
    pub async fn accept_table(&self, table: &str) -> Result<Vec<String>, String> {
        let name = table.to_owned();
        let tables = self
            .update(move |coordinator, now| coordinator.handle_accept_table(now, &name))
            .await?;
        if tables.is_empty() {
            return Err(format!(
                "{table} has not left a publication and is not missing skipped changes; see untorn \
                 status"
            ));
        }
        warn!(
            tables = tables.join(", "),
            "an operator accepted that tables differ from their source"
        );
        Ok(tables)
    }

    /// Accepts the partially visible transactions, if this is the latest of them.
    async fn accept_partial(&self, transaction: &str) -> Result<bool, String> {
        let name = transaction.to_owned();
        self.update(move |coordinator, now| coordinator.handle_accept_partial(now, &name)).await
    }

    /// Skips a CDC service's transaction, if one with this name is blocking a stream or safe time.
    async fn skip_cdc_transaction(&self, transaction: &str) -> Option<Skipped> {
        let leader = &self.local_leader.as_ref()?.leader;
        let transaction = transaction.to_owned();
        let SkipResult { id, source, omitted: left_out } =
            leader.request(|reply| LeaderCommand::Skip { transaction, reply }).await.ok()??;
        warn!(
            source_id = %source,
            left_out = left_out.join("; "),
            "an operator skipped a transaction; it is missing from the replica"
        );
        self.streams.iter().for_each(|context| _ = context.request_retry());
        let transaction =
            TransactionName { transaction: id.unwrap_or_default(), source_id: source.to_string() };
        Some(Skipped { transaction, dependents: Vec::new(), left_out, was_visible: false })
    }

    /// Skips a transaction that a replica tablet refuses, or that a CDC service does not correct.
    ///
    /// # Errors
    /// A human-readable message if no tablet refuses the transaction.
    pub async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        // A stream that the replica has stopped names the transaction by its number, which is no ID of a service.
        let is_refused = self
            .apply_failures()
            .into_iter()
            .filter_map(|failure| failure.refused)
            .any(|write| write.transaction.to_string() == transaction);
        if !is_refused && let Some(skipped) = self.skip_cdc_transaction(transaction).await {
            return Ok(skipped);
        }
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
        let name = transaction.to_owned();
        let matching = move |coordinator: &Coordinator, _: HybridTime| {
            coordinator.explain(&name).iter().map(|found| found.id).collect::<Vec<_>>()
        };
        let matching = self.query(matching).await.map_err(|error| error.to_string())?;
        for queue in self.local_leader.iter().flat_map(|local_leader| &local_leader.queues) {
            let Some(ApplyFailure { tablet, refused: Some(write), .. }) = queue.failure() else {
                continue;
            };
            // The leader has forgotten a transaction that waited for the end of a hold.
            if !matching.contains(&write.transaction)
                && write.transaction.to_string() != transaction
            {
                continue;
            }
            let reader = self.reader();
            let named = reader
                .iter()
                .flat_map(|reader| reader.tablets.named())
                .find(|named| named.name == tablet);
            let Some(named) = named else { continue };
            let effects =
                named.leader.skip(write.transaction).await.map_err(|error| error.to_string())?;
            let SkipEffects { tables, dependents } = effects;
            self.update(move |coordinator, now| {
                coordinator.handle_skipped_at_replica(now, write.transaction, tables)
            })
            .await?;
            let names = move |coordinator: &Coordinator, _: HybridTime| Skipped {
                transaction: transaction_name(coordinator, write.transaction),
                dependents: dependents
                    .iter()
                    .map(|&dependent| transaction_name(coordinator, dependent))
                    .collect(),
                left_out: Vec::new(),
                was_visible: false,
            };
            let skipped = self.query(names).await.map_err(|error| error.to_string())?;
            warn!(
                tablet,
                transaction = %skipped.transaction.transaction,
                source_id = %skipped.transaction.source_id,
                dependents = skipped.dependents.len(),
                "an operator skipped the refused transaction"
            );
            // The next attempt may take long, and its remedy must not be followed twice.
            queue.set_failure(None);
            queue.request_retry();
            return Ok(skipped);
        }
        let refused: Vec<_> =
            self.apply_failures().into_iter().filter_map(|failure| failure.refused).collect();
        let hint = match refused.first() {
            Some(write) => format!("it refuses {}", write.transaction),
            None => "no transaction is refused".to_owned(),
        };
        Err(format!(
            "the replica does not refuse {transaction}: {hint}; only a refused transaction can be \
             skipped"
        ))
    }
}
