//! A cut for backups: a WAL position on each server, such that a transaction with a COMMIT PREPARED
//! inside the cut also has every PREPARE inside it.
//!
//! Two rounds of positions are read, `from` and then `upto`. What the servers had flushed at any
//! instant between the rounds is such a cut, because every branch is prepared before any commits.
//! So advancing `from` to each missing PREPARE stops before `upto`, and needs nothing that the
//! streams carry later. It needs no decision either, so it works for every `release` setting.

use super::state::{Branch, Marked, MarkedPart, Transaction};
use crate::coordinator::Coordinator;
use crate::record::SourceTabletId;
use std::collections::BTreeMap;

/// The lower and upper bound of a stream's cut position. Both are ends of WAL records.
#[derive(Clone, Debug)]
pub struct CutBounds {
    /// Equal for databases of one server: they share a WAL, and are restored to one position.
    pub cluster: String,
    pub from: u64,
    pub upto: u64,
}

/// Where one server is cut, and what must be committed after it is restored to there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamCut {
    /// The end of the last WAL record inside the cut.
    pub position: u64,
    /// The gids that are still prepared at this position, but whose transactions have committed on
    /// another server inside the cut.
    pub commit: Vec<String>,
}

type ByStream<T> = BTreeMap<SourceTabletId, T>;

impl Coordinator {
    /// Starts or stops retaining the evicted transactions that [`Self::backup_cut`] needs. Must be
    /// started before `from` is read.
    pub fn retain_evicted(&mut self, retain: bool) {
        self.log.agenda().evicted.set_retaining(retain);
    }

    /// Returns the earliest cut within the bounds, which every stream must have passed, and the
    /// marked transactions that it contains only partially. Returns `None` if not all transactions
    /// were retained.
    #[must_use]
    pub fn backup_cut(
        &self,
        bounds: &ByStream<CutBounds>,
    ) -> Option<(ByStream<StreamCut>, Vec<String>)> {
        let state = self.commits();
        let retained = self.commits().agenda.evicted.retained()?;

        // A cut can split only a committed transaction that has several branches.
        let all = retained.two_phase.iter().chain(state.transactions.iter());
        let committed: Vec<_> =
            all.filter(|t| t.commit.is_some() && t.branches.len() > 1).collect();
        let cut = lowest_cut(&committed, bounds);

        // The parts of a marked transaction commit independently, so the cut is not moved for them.
        // The caller is only told which of these transactions are split.
        let partial = retained
            .marked
            .iter()
            .chain(state.markers.undecided())
            .filter(|marked| is_partial(marked, &cut));
        let partial = partial.filter_map(|marked| marked.id.clone()).collect();
        Some((cut, partial))
    }
}

/// Whether the cut contains some parts of a marked transaction, but not all.
fn is_partial(marked: &Marked, cut: &ByStream<StreamCut>) -> bool {
    let is_inside =
        |part: &MarkedPart| cut.get(&part.stream).is_none_or(|cut| part.at.term <= cut.position);
    marked.parts.iter().any(is_inside)
        && !(marked.is_complete() && marked.parts.iter().all(is_inside))
}

/// Advances the cut of all databases of one server to at least this position.
fn raise(cut: &mut ByStream<StreamCut>, bounds: &ByStream<CutBounds>, cluster: &str, to: u64) {
    // Both maps have the same streams.
    for (stream_cut, bound) in cut.values_mut().zip(bounds.values()) {
        if bound.cluster == cluster {
            stream_cut.position = stream_cut.position.max(to);
        }
    }
}

/// Whether a branch's commit is inside the cut. Everything carried by a stream that has since left
/// counts as inside.
fn has_committed(cut: &ByStream<StreamCut>, branch: &Branch) -> bool {
    branch.ended
        && cut.get(&branch.stream).is_none_or(|cut| branch.last_position.term <= cut.position)
}

/// Returns the earliest cut that has every PREPARE of each transaction with a commit inside it.
fn lowest_cut(committed: &[&Transaction], bounds: &ByStream<CutBounds>) -> ByStream<StreamCut> {
    let mut cut: ByStream<StreamCut> =
        bounds.keys().map(|stream| (*stream, StreamCut::default())).collect();

    // Start at the lower bounds.
    for bound in bounds.values() {
        raise(&mut cut, bounds, &bound.cluster, bound.from);
    }

    // Advancing to a PREPARE may include further commits, so this repeats until none is added.
    let mut outside = committed.to_vec();
    let mut prepared = Vec::new();
    loop {
        let inside: Vec<_> =
            outside.extract_if(.., |t| t.branches.iter().any(|b| has_committed(&cut, b))).collect();
        if inside.is_empty() {
            break;
        }
        for transaction in inside {
            for branch in &transaction.branches {
                let Some(bound) = bounds.get(&branch.stream) else { continue };
                // A PREPARE beyond `upto` belongs to a later use of the gid.
                if branch.opened.term < bound.upto && !has_committed(&cut, branch) {
                    raise(&mut cut, bounds, &bound.cluster, branch.opened.term);
                    prepared.push((transaction, branch));
                }
            }
        }
    }

    // A later step may have included the commit of such a branch after all.
    prepared.retain(|(_, branch)| !has_committed(&cut, branch));
    for (transaction, branch) in prepared {
        let gid = transaction.gid_of(branch);
        cut.entry(branch.stream).or_default().commit.push(gid.into_owned());
    }
    cut
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{HybridTime, OpId, SourceTransactionId, TransactionId};

    /// Cuts two streams between 10 and 100. A transaction is given as its gid, and the positions of
    /// its PREPARE and COMMIT PREPARED in each stream (0 for none).
    fn cut(clusters: [&str; 2], transactions: &[(&str, [(u64, u64); 2])]) -> Vec<String> {
        let branch = |(stream, (prepare, commit)): (u32, (u64, u64))| Branch {
            ended: commit > 0,
            last_position: OpId::new(prepare.max(commit), 1),
            ..Branch::new(SourceTabletId(stream), OpId::new(prepare, 1))
        };
        let transactions =
            Vec::from_iter(transactions.iter().map(|(gid, positions)| Transaction {
                branches: (0..).zip(*positions).map(branch).collect(),
                ..Transaction::new(
                    TransactionId(1),
                    SourceTransactionId::first(gid.as_bytes()),
                    HybridTime::MIN,
                )
            }));
        let bounds =
            clusters.map(|cluster| CutBounds { cluster: cluster.into(), from: 10, upto: 100 });
        let cut = lowest_cut(
            &Vec::from_iter(&transactions),
            &(0..).map(SourceTabletId).zip(bounds).collect(),
        );
        cut.values().map(|cut| format!("{}:{}", cut.position, cut.commit.join(","))).collect()
    }

    #[test]
    fn including_a_prepare_includes_the_commits_before_it() {
        let all = [
            ("outside", [(2, 50), (2, 50)]),
            ("y", [(30, 40), (3, 15)]),
            ("x", [(5, 10), (20, 0)]),
        ];
        assert_eq!(cut(["a", "b"], &all), ["30:y", "20:x"]);
    }

    #[test]
    fn databases_of_one_server_are_cut_at_one_position() {
        assert_eq!(cut(["a", "a"], &[("x", [(5, 10), (20, 0)])]), ["20:", "20:x"]);
    }

    #[test]
    fn a_later_use_of_a_gid_stays_outside() {
        assert_eq!(cut(["a", "b"], &[("x", [(5, 10), (120, 0)])]), ["10:", "10:"]);
    }
}
