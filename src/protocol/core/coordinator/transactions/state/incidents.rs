//! Incidents: problems that cannot be detected again by examining the servers, so the log retains
//! them until they are fixed or an operator accepts them.

use super::CommitState;
use crate::coordinator::log::IncidentItem;
use crate::limits::PARTIALS_NAMED_MAX;
use crate::record::{LastCommit, SourceTabletId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The recorded incidents, and the evidence that is needed to detect a rewound server.
#[derive(Clone, Debug, Default, Hash, PartialEq)]
pub struct Incidents {
    /// The commit that each stream's server must still have; see [`LastCommit`].
    pub(crate) last_commits: BTreeMap<SourceTabletId, LastCommit>,
    /// Streams whose servers were rewound, each with a description of the evidence.
    pub(crate) rewound: BTreeMap<SourceTabletId, String>,
    /// Set if transactions became visible without one of their parts, until an operator accepts
    /// that or the replica is rebuilt.
    pub partial: Option<PartialTransactions>,
    /// The names and descriptions of those before the latest, oldest first.
    pub earlier_partials: VecDeque<(String, String)>,
}

/// Transactions that became visible without one of their parts.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialTransactions {
    pub count: u64,
    /// The name of the latest one.
    pub latest: String,
    /// A description of what the latest one lacks.
    pub message: String,
}

impl Incidents {
    pub(crate) fn record_partial(&mut self, latest: String, message: String) {
        let count = self.partial.as_ref().map_or(0, |partial| partial.count) + 1;
        let previous = self.partial.replace(PartialTransactions { count, latest, message });
        self.earlier_partials.extend(previous.map(|partial| (partial.latest, partial.message)));
        if self.earlier_partials.len() >= PARTIALS_NAMED_MAX {
            self.earlier_partials.pop_front();
        }
    }

    /// Forgets one partially visible transaction. The last named one takes the unnamed ones along.
    fn accept_partial(&mut self, transaction: &str) {
        let Some(PartialTransactions { count, latest, message }) = self.partial.take() else {
            return;
        };
        let named = &mut self.earlier_partials;
        named.push_back((latest, message));
        let unnamed = count.saturating_sub(named.len() as u64);
        named.retain(|(name, _)| name != transaction);
        let count = unnamed + named.len() as u64;
        self.partial = named.pop_back().map(|(latest, message)| PartialTransactions {
            count,
            latest,
            message,
        });
    }

    pub(crate) fn close_partials(&mut self) {
        self.partial = None;
        self.earlier_partials.clear();
    }

    /// Returns the name and the description of each partially visible transaction, newest first.
    pub fn partials(&self) -> impl Iterator<Item = (&str, &str)> {
        let latest = self.partial.iter().map(|partial| (&*partial.latest, &*partial.message));
        latest
            .chain(self.earlier_partials.iter().rev().map(|(name, message)| (&**name, &**message)))
    }
}

impl CommitState {
    pub(crate) fn apply_incident(&mut self, item: &IncidentItem) {
        match item {
            IncidentItem::Rewound { stream, message } => {
                self.incidents.rewound.insert(*stream, message.clone());
            }
            IncidentItem::Resumed { stream } => {
                self.incidents.rewound.remove(stream);
            }
            IncidentItem::Skipped { .. }
            | IncidentItem::TableClosed { .. }
            | IncidentItem::Unsent { .. } => {}
            IncidentItem::PartialClosed => self.incidents.close_partials(),
            IncidentItem::PartialAccepted { transaction } => {
                self.incidents.accept_partial(transaction)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_partials(count: usize) -> Incidents {
        let mut incidents = Incidents::default();
        for number in 0..count {
            incidents.record_partial(number.to_string(), String::new());
        }
        incidents
    }

    #[test]
    fn partial_transactions_are_accepted_in_any_order() {
        for order in [["0", "1", "2"], ["2", "1", "0"], ["1", "2", "0"]] {
            let mut incidents = with_partials(3);
            let mut left = vec!["2", "1", "0"];
            for accepted in order {
                incidents.accept_partial(accepted);
                left.retain(|name| *name != accepted);
                assert_eq!(Vec::from_iter(incidents.partials().map(|(name, _)| name)), left);
            }
            assert_eq!(incidents, Incidents::default());
        }
    }

    #[test]
    fn the_oldest_partial_transactions_are_only_counted() {
        let mut incidents = with_partials(PARTIALS_NAMED_MAX + 5);
        assert_eq!(incidents.partials().count(), PARTIALS_NAMED_MAX);
        incidents.accept_partial("5");
        assert_eq!(incidents.partial.unwrap().count, PARTIALS_NAMED_MAX as u64 + 4);
    }
}
