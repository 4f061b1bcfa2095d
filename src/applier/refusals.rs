//! What people do about a write that a replica refuses: they see it, mend it and have it tried again, or give its
//! transaction up.

use super::inspector::Inspector;
use super::leader::LeaderCommand;
use super::tablets::{ApplyQueue, Hold};
use crate::coordinator::{Coordinator, GivenUp, IncidentItem, Promise};
use crate::record::{HybridTime, TransactionId};
use crate::tablet::SkipEffects;
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

/// A transaction that was given up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Skipped {
    pub transaction: TransactionName,
    /// Transactions decided after it that wrote rows that it wrote, as far as they have reached the replica.
    pub dependents: Vec<TransactionName>,
    /// Of a CDC service's transaction: what the replica lacks, by source tablet.
    pub left_out: Vec<String>,
    /// It had become visible in part, and has only been accepted as it is.
    pub was_shown: bool,
}

/// What is tried again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Retried {
    /// Replica tablets that did not take decisions.
    pub tablets: Vec<String>,
    /// Streams that had stopped, or waited for their next attempt.
    pub streams: Vec<String>,
    /// Copies that were cut off, each as `public.orders of shard-a`.
    pub copies: Vec<String>,
}

/// A transaction by untorn's id and the source's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionName {
    pub transaction: TransactionId,
    /// The source's id; empty where it is forgotten.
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
    /// Why replica tablets do not take decisions; none that do, and none where another process leads.
    #[must_use]
    pub fn holds(&self) -> Vec<Hold> {
        self.local_leader
            .iter()
            .flat_map(|local_leader| &local_leader.queues)
            .filter_map(|queue| queue.hold_now())
            .collect()
    }

    /// Has everything tried again at once that waits or stands: replica tablets that do not take decisions, and this process'
    /// streams and copies. Answers their names.
    pub async fn retry(&self) -> Retried {
        if let Some(view) = &self.local_leader {
            // A log that takes nothing must not keep the rest from being tried.
            let resumed = view.leader.update(Coordinator::handle_retry);
            tokio::time::timeout(Duration::from_secs(2), resumed).await.ok();
        }
        let held = self
            .local_leader
            .iter()
            .flat_map(|local_leader| &local_leader.queues)
            .filter_map(|queue| Some((queue, queue.hold_now()?)));
        let again = |(queue, hold): (&Arc<ApplyQueue>, Hold)| {
            queue.request_retry();
            hold.tablet
        };
        let tablets = held.map(again).collect();
        let waiting = self.streams.iter().filter(|context| context.request_retry());
        let streams = waiting.map(|context| context.name.clone()).collect();
        let copies = self.streams.iter().flat_map(|context| {
            context.request_copies().into_iter().map(move |table| format!("{table} of {}", context.name))
        });
        Retried { tablets, streams, copies: copies.collect() }
    }

    async fn update<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Coordinator, HybridTime) -> Promise<T> + Send + 'static,
    ) -> Result<T, String> {
        let view = self.local_leader.as_ref().ok_or("another process leads; ask that one")?;
        view.leader.update(update).await.map_err(|error| error.to_string())
    }

    /// Accepts that a table, or every table with `*`, differs from its source as status reports. Returns the tables.
    ///
    /// # Errors
    /// Status reports nothing of that table that can be accepted.
    pub async fn accept_table(&self, table: &str) -> Result<Vec<String>, String> {
        let name = table.to_owned();
        let tables = self.update(move |coordinator, now| coordinator.handle_accept_table(now, &name)).await?;
        if tables.is_empty() {
            return Err(format!("{table} has not left a publication, and lacks no skipped changes: see untorn status"));
        }
        warn!(tables = tables.join(", "), "an operator has accepted that tables differ from their source");
        Ok(tables)
    }

    /// Accepts the transactions that were shown in part, if this is the latest of them.
    async fn accept_partial(&self, transaction: &str) -> Result<bool, String> {
        let name = transaction.to_owned();
        self.update(move |coordinator, now| coordinator.handle_accept_partial(now, &name)).await
    }

    /// Gives up a CDC service's transaction, if one of this name holds a stream or safe time.
    async fn give_up(&self, transaction: &str) -> Option<Skipped> {
        let (leader, transaction) = (&self.local_leader.as_ref()?.leader, transaction.to_owned());
        let GivenUp { id, source, left_out } =
            leader.ask(|reply| LeaderCommand::GiveUp { transaction, reply }).await.ok()??;
        warn!(source_id = %source, left_out = left_out.join("; "), "an operator gave up a transaction: the replica lacks it");
        self.streams.iter().for_each(|context| _ = context.request_retry());
        let transaction = TransactionName { transaction: id.unwrap_or_default(), source_id: source.to_string() };
        Some(Skipped { transaction, dependents: Vec::new(), left_out, was_shown: false })
    }

    /// Gives up the transaction that a replica tablet refuses, or that a CDC service does not set right.
    ///
    /// # Errors
    /// No tablet refuses it, for people.
    pub async fn skip(&self, transaction: &str) -> Result<Skipped, String> {
        if let Some(skipped) = self.give_up(transaction).await {
            return Ok(skipped);
        }
        if self.accept_partial(transaction).await? {
            let transaction =
                TransactionName { transaction: TransactionId::default(), source_id: transaction.to_owned() };
            return Ok(Skipped { transaction, dependents: Vec::new(), left_out: Vec::new(), was_shown: true });
        }
        let name = transaction.to_owned();
        let fitting = move |coordinator: &Coordinator, _: HybridTime| {
            coordinator.explain(&name).iter().map(|found| found.id).collect::<Vec<_>>()
        };
        let fitting = self.query(fitting).await.map_err(|error| error.to_string())?;
        for queue in self.local_leader.iter().flat_map(|local_leader| &local_leader.queues) {
            let Some(Hold { tablet, refused: Some(write), .. }) = queue.hold_now() else { continue };
            if !fitting.contains(&write.transaction) {
                continue;
            }
            let reader = self.reader();
            let named = reader.iter().flat_map(|reader| reader.tablets.named()).find(|named| named.name == tablet);
            let Some(named) = named else { continue };
            let effects = named.leader.skip(write.transaction).await.map_err(|error| error.to_string())?;
            let SkipEffects { tables, dependents } = effects;
            let skipped = IncidentItem::Skipped { transaction: write.transaction.to_string(), tables };
            self.update(|coordinator, now| coordinator.handle_incident(now, skipped)).await?;
            let names = move |coordinator: &Coordinator, _: HybridTime| Skipped {
                transaction: transaction_name(coordinator, write.transaction),
                dependents: dependents.iter().map(|&dependent| transaction_name(coordinator, dependent)).collect(),
                left_out: Vec::new(),
                was_shown: false,
            };
            let skipped = self.query(names).await.map_err(|error| error.to_string())?;
            warn!(
                tablet, transaction = %skipped.transaction.transaction, source_id = %skipped.transaction.source_id,
                dependents = skipped.dependents.len(), "the refused transaction is skipped on request"
            );
            queue.request_retry();
            return Ok(skipped);
        }
        let refused: Vec<_> = self.holds().into_iter().filter_map(|hold| hold.refused).collect();
        let hint = match refused.first() {
            Some(write) => format!("refused is {}", write.transaction),
            None => "no transaction is refused".to_owned(),
        };
        Err(format!("the replica does not refuse {transaction}: {hint}; only what is refused can be skipped"))
    }
}
