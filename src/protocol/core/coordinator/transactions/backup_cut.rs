//! A cut for backups: a WAL position on each server, such that a transaction with a COMMIT PREPARED
//! inside the cut also has every PREPARE inside it.
//!
//! Two rounds of positions are read, `from` and then `upto`. What the servers had flushed at any
//! instant between the rounds is such a cut, because every branch is prepared before any commits.
//! So advancing `from` to each missing PREPARE stops before `upto`, and needs nothing that the
//! streams carry later. It needs no decision either, so it works for every `release` setting.
//!
//! Marked and ambiguous transactions (rule "guesses") give no such bound. The cut is only checked
//! for them, and the caller tries new bounds until it finds a pause.

use super::state::{Branch, CommitState, Marked, MarkedPart, Transaction};
use crate::coordinator::Coordinator;
use crate::problem::command;
use crate::record::SourceTabletId;
use std::collections::{BTreeMap, BTreeSet};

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

/// Why some bounds give no safe cut.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CutObstacle {
    #[error("too many multi-server transactions are waiting or ending; see untorn status")]
    TooManyTransactions,
    /// The only obstacle after which the same bounds may give a cut.
    #[error(
        "transaction {gid:?} has not ended on every server, and its gid may not be unique; commit \
         it or roll it back"
    )]
    Unended { gid: String },
    #[error(
        "marked transaction {name:?} would be split; pause such transactions briefly, or run `{}` \
         if a part is lost",
        command("skip", .name)
    )]
    Marked { name: String },
    #[error(
        "prepared transaction {gid:?} may belong to one that another server has committed under \
         another gid; end it, pause such transactions briefly, or set source.gid_pattern or \
         source.independent_gids"
    )]
    Unmatched { gid: String },
    #[error(
        "the uses of gid {gid:?} overlap; pause them briefly, or set source.gids_reused_in_order"
    )]
    Reused { gid: String },
}

type ByStream<T> = BTreeMap<SourceTabletId, T>;

impl Coordinator {
    /// Starts or stops retaining the evicted transactions that [`Self::backup_cut`] needs. Must be
    /// started before `from` is read.
    pub fn retain_evicted(&mut self, retain: bool) {
        // A forced transaction may have been evicted before its other parts have committed.
        let is_forced = self.commits().guesses.forced.is_some();
        self.log.agenda().evicted.set_retaining(retain && !is_forced);
    }

    /// Returns the earliest cut within the bounds, which every stream must have passed.
    ///
    /// # Errors
    /// That cut may split a transaction.
    pub fn backup_cut(
        &self,
        bounds: &ByStream<CutBounds>,
    ) -> Result<ByStream<StreamCut>, CutObstacle> {
        let state = self.commits();
        let retained = state.agenda.evicted.retained().ok_or(CutObstacle::TooManyTransactions)?;
        let all = retained.two_phase.iter().chain(state.transactions.iter());
        let all = Vec::from_iter(all.filter(|t| t.commit.is_some() || !t.doomed));

        let mut committed = all.clone();
        committed.retain(|t| t.commit.is_some() && t.branches.len() > 1);
        let cut = lowest_cut(&committed, bounds);

        let check = CutCheck { state, bounds, cut: &cut };
        check.markers(&retained.marked)?;
        if bounds.len() > 1 {
            check.unmatched_gids(&all)?;
            check.reused_gids(&all)?;
        }
        check.outcomes(&committed)?;
        Ok(cut)
    }
}

/// Checks a cut for the transactions whose branches `lowest_cut` cannot know.
struct CutCheck<'a> {
    state: &'a CommitState,
    bounds: &'a ByStream<CutBounds>,
    cut: &'a ByStream<StreamCut>,
}

impl CutCheck<'_> {
    /// Whether a branch may belong to a transaction that has a commit inside the cut.
    fn is_early(&self, branch: &Branch) -> bool {
        self.bounds.get(&branch.stream).is_none_or(|bound| branch.opened.term < bound.upto)
    }

    /// Returns an early branch whose commit is not inside the cut.
    fn pending_branch<'t>(&self, transaction: &'t Transaction) -> Option<&'t Branch> {
        transaction.branches.iter().find(|branch| {
            self.cut.contains_key(&branch.stream)
                && self.is_early(branch)
                && !has_committed(self.cut, branch)
        })
    }

    /// Whether a transaction has a commit inside the cut, and a gid that may not be unique.
    fn has_guessed_commit(&self, transaction: &Transaction) -> bool {
        transaction.guess.is_some()
            && transaction.branches.iter().any(|branch| has_committed(self.cut, branch))
    }

    /// Fails if the cut contains only some parts of a marked transaction. Abandoned parts do not
    /// count.
    fn markers(&self, decided: &[Marked]) -> Result<(), CutObstacle> {
        let is_inside = |part: &MarkedPart| {
            self.cut.get(&part.stream).is_none_or(|cut| part.at.term <= cut.position)
        };
        let has_begun = |marked: &&Marked| marked.parts.iter().any(is_inside);
        let open = self.state.markers.open().map(|(_, marked)| marked);
        let all = decided.iter().chain(self.state.markers.undecided());
        let ending_later = all.filter(|marked| !marked.parts.iter().all(is_inside));
        match open.chain(ending_later).find(has_begun) {
            Some(marked) => Err(CutObstacle::Marked { name: marked.name() }),
            None => Ok(()),
        }
    }

    /// Fails if one server has committed a gid that no other has, while another has not yet
    /// committed such a gid.
    fn unmatched_gids(&self, all: &[&Transaction]) -> Result<(), CutObstacle> {
        if self.state.guesses.rules.are_independent {
            return Ok(());
        }
        let mut committers = BTreeSet::new();
        for transaction in all.iter().filter(|t| self.has_guessed_commit(t)) {
            let mut early = transaction.branches.iter().filter(|branch| self.is_early(branch));
            if let (Some(branch), None) = (early.next(), early.next())
                && branch.label().is_none()
            {
                committers.insert(branch.stream);
            }
        }

        for transaction in all.iter().filter(|t| t.guess.is_some() || t.commit.is_none()) {
            if transaction.branches.len() == 1
                && let Some(branch) = self.pending_branch(transaction)
                && branch.label().is_none()
                && committers.iter().any(|stream| *stream != branch.stream)
            {
                let gid = transaction.gid_of(branch).into_owned();
                return Err(CutObstacle::Unmatched { gid });
            }
        }
        Ok(())
    }

    /// Fails if a gid has several uses, and both a commit inside the cut and a pending branch.
    fn reused_gids(&self, all: &[&Transaction]) -> Result<(), CutObstacle> {
        if self.state.guesses.rules.are_reused_in_order {
            return Ok(());
        }
        let mut by_gid: BTreeMap<&[u8], Vec<&Transaction>> = BTreeMap::new();
        for &transaction in all.iter().filter(|t| t.guess.is_some() || t.commit.is_none()) {
            by_gid.entry(&transaction.source.id[..]).or_default().push(transaction);
        }
        for (gid, uses) in by_gid {
            if uses.len() > 1
                && uses.iter().any(|t| self.has_guessed_commit(t))
                && uses.iter().any(|t| self.pending_branch(t).is_some())
            {
                let gid = String::from_utf8_lossy(gid).into_owned();
                return Err(CutObstacle::Reused { gid });
            }
        }
        Ok(())
    }

    /// Fails if a restore would commit a branch that may belong to another transaction.
    fn outcomes(&self, committed: &[&Transaction]) -> Result<(), CutObstacle> {
        for transaction in committed.iter().filter(|t| self.has_guessed_commit(t)) {
            if transaction.decision.is_none()
                && !transaction.is_sealed()
                && let Some(branch) = self.pending_branch(transaction)
            {
                let gid = transaction.gid_of(branch).into_owned();
                return Err(CutObstacle::Unended { gid });
            }
        }
        Ok(())
    }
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
