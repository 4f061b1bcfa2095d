//! Transactions of a CDC service that cannot be taken as they are. `state/disputes.rs` has the ways on.

use super::naming::named;
use super::{Coordinator, Promise};
use crate::coordinator::log::{CdcItem, CommitOrder, Dispute, Item, Outcome};
use crate::problem::{Kind, Problem, command};
use crate::record::{HybridTime, SourceTabletId, SourceTransactionId, TransactionId};
use std::collections::BTreeMap;

/// A transaction that was given up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GivenUp {
    /// `None` where the log had not heard of it.
    pub id: Option<TransactionId>,
    pub source: SourceTransactionId,
    /// What the replica lacks, by source tablet, for people.
    pub left_out: Vec<String>,
}

/// What an operator can do about a transaction that its service does not set right.
#[must_use]
pub fn ways_on(stream: &str, transaction: &SourceTransactionId) -> String {
    let (recopy, skip) = (command("recopy --server", stream), command("skip", &transaction.to_string()));
    format!("copy the source again (`{recopy}`), or give the transaction up (`{skip}`)")
}

impl Coordinator {
    /// A report was refused for this cause. Answers what to tell people.
    pub fn handle_disputed(&mut self, now: HybridTime, cause: &str, dispute: Dispute) -> Promise<Problem> {
        let stream = self.state().stream_name(dispute.stream);
        let ways = if self.is_committed(&dispute.transaction) {
            format!(
                "it is committed already; let the service take the record back, or copy the source again (`untorn recopy --server {stream}`)"
            )
        } else {
            format!("let the service correct the record, {}", ways_on(stream, &dispute.transaction))
        };
        let told = Problem::new(Kind::SourceError, format!("{cause} (at {})", dispute.at)).with_remedy(ways);
        if self.state().disputes.find(dispute.stream, &dispute.transaction).is_none() {
            self.log.add(now, Item::Cdc(CdcItem::Disputed(dispute)));
        }
        self.log.promise(told)
    }

    /// The stream that holds safe time for good although it runs, and why.
    #[must_use]
    pub fn overdue(&self) -> Option<(SourceTabletId, Problem)> {
        let (transaction, stream) = self.state().overdue()?;
        let (record, source) = (self.state().stream(stream)?, &transaction.source);
        let cause = format!(
            "stream {} has promised by SafeTime (at or below {}) that all of transaction {source} has come, but writes or its \
             Applying record are missing",
            record.name, record.checkpoint
        );
        let remedy =
            format!("let the service send them or correct the Commit record, {}", ways_on(&record.name, source));
        Some((stream, Problem::new(Kind::SourceError, cause).with_remedy(remedy)))
    }

    /// An operator gives up a transaction that holds a stream or safe time; `None` where none of this name does.
    pub fn handle_give_up(&mut self, now: HybridTime, name: &str) -> Promise<Option<GivenUp>> {
        let mut meant: Vec<_> = named(self.state(), name).into_iter().map(|found| found.source.clone()).collect();
        if !meant.iter().any(|source| self.is_in_the_way(source)) {
            // A text may be the id or its bytes in hex, and only the stream's puller has seen which.
            meant = SourceTransactionId::named(name).collect();
        }
        meant.retain(|source| self.is_in_the_way(source));
        let given_up = meant.first().map(|source| GivenUp {
            id: self.state().transactions.find(source),
            left_out: self.left_out(source),
            source: source.clone(),
        });
        meant.into_iter().for_each(|transaction| self.log.add(now, Item::Cdc(CdcItem::GivenUp { transaction })));
        self.settle(now);
        self.log.promise(given_up)
    }

    /// Then it cannot be given up: what is applied of it would stay.
    fn is_committed(&self, source: &SourceTransactionId) -> bool {
        let decision = self.state().known(source).and_then(|known| known.decision);
        decision.is_some_and(|decision| decision.outcome != Outcome::Abort)
    }

    fn is_in_the_way(&self, source: &SourceTransactionId) -> bool {
        let state = self.state();
        let is_overdue = state.overdue().is_some_and(|(overdue, _)| overdue.source == *source);
        let is_disputed = state.disputes.all().any(|dispute| dispute.transaction == *source);
        state.commit_order == CommitOrder::CommonClock
            && !self.is_committed(source)
            && (is_overdue || is_disputed || self.stopped_at(source).next().is_some())
    }

    /// Streams whose pullers refused a record of the transaction by themselves.
    fn stopped_at(&self, source: &SourceTransactionId) -> impl Iterator<Item = SourceTabletId> {
        let name = Some(source.to_string());
        let streams = self.state().streams.iter().map(|record| record.stream);
        streams.filter(move |stream| self.pullers.why_stopped(*stream).is_some_and(|cause| cause.transaction == name))
    }

    fn left_out(&self, source: &SourceTransactionId) -> Vec<String> {
        let state = self.state();
        let known = state.known(source).filter(|known| known.decision.is_none());
        let listed = known.and_then(|known| known.commit.as_ref()?.listed.as_deref()).unwrap_or_default();
        let unreported = self.stopped_at(source).filter(|stream| state.disputes.find(*stream, source).is_none());
        let named = listed.iter().map(|involved| involved.stream).chain(unreported);
        let checkpoint = |stream| state.stream(stream).map(|record| record.checkpoint).unwrap_or_default();
        let mut parts: BTreeMap<_, _> = named.map(|s| (s, format!("its writes after {}", checkpoint(s)))).collect();
        let writes = |count: u64| format!("{count} {}", if count == 1 { "write" } else { "writes" });
        for branch in known.iter().flat_map(|known| &known.branches).filter(|branch| branch.records > 0) {
            parts.insert(branch.stream, format!("{} from {} on", writes(branch.records), branch.opened));
        }
        for dispute in state.disputes.all().filter(|dispute| dispute.transaction == *source) {
            if let Some(stored) = dispute.stored {
                parts.insert(dispute.stream, format!("{} before {}", writes(stored), dispute.at));
            }
        }
        parts.into_iter().map(|(stream, what)| format!("{}: {what}", state.stream_name(stream))).collect()
    }
}
