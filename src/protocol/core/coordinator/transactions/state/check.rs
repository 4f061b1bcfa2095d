//! Validation of reports (rules "gate", "any order", "aborts are facts", "safe time"). An invalid
//! report is rejected as a whole, so that its stream stops before the inconsistency rather than
//! after it.
//!
//! `handle_report` calls `check_report` before it logs a report, and nothing here changes the
//! state. Streams run independently, so a Commit record may arrive before or after the writes that
//! it counts. Most conditions are therefore checked from both sides.

use super::contradiction::Contradiction;
use super::counts::{Counts, Tally, lists};
use super::transaction::Carried;
use super::{CommitState, Refused, StreamRecord, Transaction};
use crate::coordinator::log::{
    ApplyingFact, CommitOrder, Fact, InvolvedStream, Involvement, Outcome, Report,
};
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, OpId, OrdinaryCommit, SourceTabletId, SourceTransactionId};
use rustc_hash::FxHashMap;

/// A Commit record's time, and the streams that it lists.
#[derive(Clone, Copy, PartialEq)]
struct CommitContent<'a> {
    time: HybridTime,
    listed: Option<&'a [InvolvedStream]>,
}

/// The effect of the report's own facts that precede the one being checked.
#[derive(Default)]
struct ReportSoFar<'r> {
    /// Keyed by transaction and opening position. With a common clock a transaction has one branch
    /// per stream, so the position is `None`.
    branches: FxHashMap<(&'r SourceTransactionId, Option<OpId>), ReportedBranch>,
    /// The time and the listed streams of each Commit record.
    commits: FxHashMap<&'r SourceTransactionId, (HybridTime, Option<Vec<InvolvedStream>>)>,
    aborted: Vec<&'r SourceTransactionId>,
    /// The position of the last commit in a span.
    span_end: OpId,
    /// The newest SafeTime record.
    safe_time: HybridTime,
}

/// What the report has said about one branch so far.
#[derive(Clone, Copy, Default)]
struct ReportedBranch {
    records: u64,
    applying: bool,
    /// Whether the count in its Applying record differs from the number of writes received.
    miscounted: bool,
    committed: bool,
    rolled_back: bool,
}

/// What one fact adds to a branch.
#[derive(Clone, Copy)]
struct BranchUpdate<'r> {
    stream: SourceTabletId,
    transaction: &'r SourceTransactionId,
    opened: OpId,
    /// The number of new writes.
    records: u64,
    /// The record that ends the branch's writes, if it came with them.
    applying: Option<&'r ApplyingFact>,
}

impl ReportedBranch {
    /// Returns what the stream has carried of the branch in the log and the report together.
    fn added_to(self, logged: Carried) -> Carried {
        Carried {
            records: logged.records + self.records,
            complete: logged.complete || self.applying,
        }
    }
}

/// Returns a stream whose Applying record had a wrong count, in the log or in `stream`'s report.
fn miscounted_stream(
    known: Option<&Transaction>,
    stream: SourceTabletId,
    reported: ReportedBranch,
) -> Option<SourceTabletId> {
    if let Some(known) = known
        && let Some(branch) = known.branches.iter().find(|branch| branch.is_miscounted())
    {
        return Some(branch.stream);
    }
    reported.miscounted.then_some(stream)
}

impl CommitState {
    /// Returns a stream that the log knows, and whose reports are still accepted.
    ///
    /// # Errors
    /// The stream is unknown, or has left.
    pub(crate) fn active_stream(&self, stream: SourceTabletId) -> Result<&StreamRecord, Refused> {
        match self.stream(stream) {
            None => Err(Refused::UnknownStream(stream.to_string())),
            Some(removed) if removed.is_removed() || stream < self.generation.first => {
                Err(Refused::UnknownStream(removed.name.clone()))
            }
            Some(record) => Ok(record),
        }
    }

    /// Rejects a report that is inconsistent or out of order. Returns its stream.
    pub(crate) fn check_report(&self, report: &Report) -> Result<&StreamRecord, Refused> {
        let stream = self.active_stream(report.stream)?;
        let mut is_fenced = report.puller != stream.puller;
        let mut is_out_of_order = report.follows != stream.checkpoint;
        if planted(Bug::StalePullerReports) && is_fenced {
            is_fenced = false;
            is_out_of_order = false;
        }
        if is_fenced {
            return Err(Refused::Fenced { held: stream.puller });
        }

        // Each report must continue exactly at the checkpoint, or facts would be lost or counted
        // twice.
        if is_out_of_order {
            return Err(Refused::OutOfOrder { held: stream.checkpoint, follows: report.follows });
        }
        if report.upto < report.follows {
            return Err(Refused::Inconsistent(format!(
                "stream {} went back from {} to {}; its server was replaced or restored: check \
                 it, then copy this source tablet again",
                stream.name, report.follows, report.upto
            )));
        }

        // The state changes only once the whole report is accepted, so the effects of its earlier
        // facts are tracked separately.
        let mut so_far = ReportSoFar::default();
        for fact in report.facts.iter().filter(|fact| !self.disputes.is_skipped(fact)) {
            if let Err(contradiction) = self.check_fact(report, fact, &mut so_far) {
                let cause = contradiction.to_string();
                return Err(match self.dispute(report, fact) {
                    Some(dispute) => Refused::Disputed(cause, Box::new(dispute)),
                    None => Refused::Inconsistent(cause),
                });
            }
        }
        Ok(stream)
    }

    /// Checks one fact against the log and the report's earlier facts, and adds it to `so_far`.
    fn check_fact<'r>(
        &self,
        report: &Report,
        fact: &'r Fact,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), Contradiction> {
        let stream = report.stream;
        match fact {
            Fact::Branch { transaction, opened, records, applying, .. } => {
                let update = BranchUpdate {
                    stream,
                    transaction,
                    opened: *opened,
                    records: *records,
                    applying: applying.as_ref(),
                };
                self.check_branch(report, update, so_far)
            }
            Fact::Commit { transaction, branch: Some(opened), .. } => {
                self.check_branch_commit(stream, transaction, *opened, so_far)
            }
            Fact::Commit { transaction, branch: None, time, involved, .. } => {
                self.check_commit(stream, transaction, *time, involved, so_far)
            }
            Fact::Aborted { transaction, branch: None, .. } => {
                let known = self.known(transaction);
                if known.is_some_and(|t| t.commit.is_some())
                    || so_far.commits.contains_key(transaction)
                {
                    return Err(Contradiction::AbortAfterCommit {
                        stream: self.stream_name(stream).to_owned(),
                        transaction: transaction.clone(),
                    });
                }
                so_far.aborted.push(transaction);
                Ok(())
            }
            Fact::Aborted { transaction, branch: Some(opened), .. } => {
                self.check_rolled_back(stream, transaction, *opened, so_far)
            }
            Fact::SafeTime { time } => {
                so_far.safe_time = so_far.safe_time.max(*time);
                Ok(())
            }
            Fact::Span { first, commits, .. } => self.check_span(report, first, commits, so_far),
            Fact::Split { children, .. } => self.check_split(stream, children),
            Fact::Created { .. }
            | Fact::Pending { .. }
            | Fact::Marked { .. }
            | Fact::NotRunning { .. }
            | Fact::LastCommit(_) => Ok(()),
        }
    }

    /// Checks that a span's commits are in order and within its report, and that it gets a record
    /// of its own. A use of its ID that has not committed would adopt its branch instead.
    fn check_span(
        &self,
        report: &Report,
        first: &SourceTransactionId,
        commits: &[OrdinaryCommit],
        so_far: &mut ReportSoFar<'_>,
    ) -> Result<(), Contradiction> {
        let after = report.follows.max(so_far.span_end);
        let positions = [after].into_iter().chain(commits.iter().map(OrdinaryCommit::position));
        so_far.span_end = commits.last().map_or(OpId::MAX, OrdinaryCommit::position);
        if self.commit_order == CommitOrder::Ordered
            && positions.is_sorted_by(|one, next| one.term < next.term)
            && so_far.span_end <= report.upto
            && self.known(first).is_none_or(|known| known.commit.is_some())
        {
            return Ok(());
        }
        Err(Contradiction::InvalidSpan {
            stream: self.stream_name(report.stream).to_owned(),
            transaction: first.clone(),
        })
    }

    /// Checks a branch's new writes and, if it has arrived, its Applying record.
    fn check_branch<'r>(
        &self,
        report: &Report,
        update: BranchUpdate<'r>,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), Contradiction> {
        let BranchUpdate { stream, transaction, opened, records, applying } = update;
        let known = self.branch_transaction(transaction, stream, opened);
        let logged = known.map_or(Carried::default(), |t| self.carried_so_far(t, stream, opened));
        let reported = so_far.branches.entry((transaction, self.branch_key(opened))).or_default();
        if records > 0 {
            self.check_accepts_writes(update, reported.added_to(logged))?;
        }

        reported.records += records;
        reported.applying |= applying.is_some();
        let carried = reported.added_to(logged);
        if applying.is_some() {
            self.check_disputed_count(update, carried.records)?;
        }

        let began_earlier = opened <= report.follows || carried.records == 0;
        if began_earlier && logged.is_empty() && self.commit_order == CommitOrder::CommonClock {
            // The log has none of the branch's earlier writes. They were either evicted with an
            // aborted or repeated transaction, or lost. In both cases `apply_branch` ignores an
            // Applying record with a wrong count, and a Commit record waits for the writes.
            return Ok(());
        }

        if let Some(expected) = applying.and_then(|applying| applying.records)
            && expected != carried.records
        {
            let is_committed = known.is_some_and(|t| t.commit.is_some())
                || so_far.commits.contains_key(transaction);
            let may_lack_writes = self.is_before_copy(stream)
                || self.may_be_partly_evicted(report, transaction, known);
            if may_lack_writes && !is_committed {
                // Missing writes matter only after a commit, which `check_commit` will reject.
                reported.miscounted = true;
                return Ok(());
            }
            return Err(Contradiction::WrongApplyingCount {
                stream: self.stream_name(stream).to_owned(),
                transaction: transaction.clone(),
                expected,
                received: carried.records,
            });
        }

        match known {
            Some(known) => self.check_against_commit(update, known, carried),
            None => Ok(()),
        }
    }

    /// Checks that a branch may get more writes than those that it has `carried`.
    fn check_accepts_writes(
        &self,
        update: BranchUpdate<'_>,
        carried: Carried,
    ) -> Result<(), Contradiction> {
        let BranchUpdate { stream, transaction, .. } = update;
        if carried.complete {
            return Err(Contradiction::WriteAfterApplying {
                stream: self.stream_name(stream).to_owned(),
                transaction: transaction.clone(),
            });
        }
        if let Some(time) = self.disputes.repeated_at(transaction) {
            return Err(Contradiction::WriteBeforeSafeTime {
                stream: self.stream_name(stream).to_owned(),
                transaction: transaction.clone(),
                time,
            });
        }
        Ok(())
    }

    /// Checks that a complete branch has as many writes as a dispute about it says were stored.
    fn check_disputed_count(
        &self,
        update: BranchUpdate<'_>,
        received: u64,
    ) -> Result<(), Contradiction> {
        let BranchUpdate { stream, transaction, .. } = update;
        if let Some(dispute) = self.disputes.find(stream, transaction)
            && let Some(stored) = dispute.stored
            && stored != received
        {
            return Err(Contradiction::ChangedWrites {
                stream: self.stream_name(stream).to_owned(),
                transaction: transaction.clone(),
                received,
                stored,
            });
        }
        Ok(())
    }

    /// Checks a branch against a Commit record that arrived before it. [`Self::check_listed`]
    /// handles the opposite order.
    fn check_against_commit(
        &self,
        update: BranchUpdate<'_>,
        known: &Transaction,
        carried: Carried,
    ) -> Result<(), Contradiction> {
        let BranchUpdate { stream, transaction, records, applying, .. } = update;
        let Some(listed) = known.commit.as_ref().and_then(|commit| commit.listed.as_deref()) else {
            return Ok(());
        };

        // A transaction that was decided on the parent tablet's count alone cannot accept a child's
        // write.
        let is_listed = || {
            if known.decision.is_some() {
                lists(listed, stream)
            } else {
                self.covers(listed, stream)
            }
        };
        if records > 0 && !is_listed() {
            return Err(Contradiction::WriteOfUnlistedStream {
                stream: self.stream_name(stream).to_owned(),
                transaction: transaction.clone(),
            });
        }

        // The number of writes is final only with the Applying record.
        if applying.is_some() {
            self.check_counts(transaction, Some(known), listed, (stream, carried))
        } else {
            Ok(())
        }
    }

    /// Whether some of the transaction's writes may have been evicted with it after an abort.
    ///
    /// A lagging stream's remaining writes create an aborted transaction again, with too low a
    /// count. That cannot have happened if its Created record is known, because that record
    /// precedes the Aborted record. The count matters only if the transaction commits, which
    /// [`CommitState::check_commit`] checks.
    fn may_be_partly_evicted(
        &self,
        report: &Report,
        transaction: &SourceTransactionId,
        known: Option<&Transaction>,
    ) -> bool {
        let created = |fact: &Fact| match fact {
            Fact::Created { transaction: created, .. } => created == transaction,
            _ => false,
        };
        self.commit_order == CommitOrder::CommonClock
            && known.is_none_or(|known| known.carrier().is_none())
            && !report.facts.iter().any(created)
    }

    /// Checks a Commit record that applies to the whole transaction.
    fn check_commit<'r>(
        &self,
        stream: SourceTabletId,
        transaction: &'r SourceTransactionId,
        time: HybridTime,
        involved: &Involvement,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), Contradiction> {
        // A record at or before safe time repeats an evicted transaction, unless this report shows
        // that the transaction is still active.
        let reported = so_far.branches.get(&(transaction, None)).copied().unwrap_or_default();
        let is_new = so_far.commits.contains_key(transaction) || reported.records > 0;
        let is_aborted_in_report = so_far.aborted.contains(&transaction);
        if !is_new && !is_aborted_in_report && self.is_repeated_commit(transaction, time) {
            return Ok(());
        }

        let name = self.stream_name(stream);
        let known = self.known(transaction);
        let is_aborted_in_log = known.is_some_and(|known| {
            known.doomed
                || known.decision.is_some_and(|decision| decision.outcome == Outcome::Abort)
        });
        if is_aborted_in_log || is_aborted_in_report {
            return Err(Contradiction::CommitAfterAbort {
                stream: name.to_owned(),
                transaction: transaction.clone(),
            });
        }

        // A second Commit record must repeat the first, or correct it (rule "any order").
        let listed = self.listed(stream, involved);
        let earlier = match so_far.commits.get(transaction) {
            Some((time, listed)) => Some(CommitContent { time: *time, listed: listed.as_deref() }),
            None => known.and_then(|known| known.commit.as_ref()).map(|commit| CommitContent {
                time: commit.time,
                listed: commit.listed.as_deref(),
            }),
        };
        if let Some(earlier) = earlier {
            let later = CommitContent { time, listed: listed.as_deref() };
            if earlier == later {
                return Ok(());
            }
            self.check_correction(stream, transaction, earlier, later)?;
        }

        // `check_branch` tolerated a wrong count for as long as the transaction had not committed.
        if let Some(other) = miscounted_stream(known, stream, reported) {
            return Err(Contradiction::MiscountedBranch {
                stream: name.to_owned(),
                transaction: transaction.clone(),
                other: self.stream_name(other).to_owned(),
            });
        }

        // A new commit at or before a promised time would change what readers may already have seen
        // (rule "safe time").
        let promised = self.promised_time(stream).max(so_far.safe_time);
        if time <= promised && earlier.is_none() {
            return Err(Contradiction::CommitBeforeSafeTime {
                stream: name.to_owned(),
                transaction: transaction.clone(),
                time,
                promised,
            });
        }

        if let Some(listed) = listed.as_deref() {
            self.check_listed(stream, transaction, known, listed, reported)?;
        }
        so_far.commits.insert(transaction, (time, listed));
        Ok(())
    }

    /// Returns the time up to which the stream may report no new commit, according to the log.
    fn promised_time(&self, stream: SourceTabletId) -> HybridTime {
        let own = self.stream(stream).map_or(HybridTime::MIN, |record| record.safe_time);
        self.safe.map_or(own, |(_, safe)| own.max(safe))
    }

    /// Checks that a Commit record lists every stream that has carried writes, with the right
    /// count.
    fn check_listed(
        &self,
        stream: SourceTabletId,
        transaction: &SourceTransactionId,
        known: Option<&Transaction>,
        listed: &[InvolvedStream],
        reported: ReportedBranch,
    ) -> Result<(), Contradiction> {
        let unlisted = |writer| Contradiction::UnlistedWriter {
            stream: self.stream_name(stream).to_owned(),
            transaction: transaction.clone(),
            other: self.stream_name(writer).to_owned(),
        };

        // Check the writes in the log, and then those earlier in this report.
        for branch in known.into_iter().flat_map(|known| &known.branches) {
            if branch.records > 0 && !self.covers(listed, branch.stream) {
                return Err(unlisted(branch.stream));
            }
        }

        if reported.records > 0 && !self.covers(listed, stream) {
            return Err(unlisted(stream));
        }

        let logged = match known {
            Some(known) => self.carried_so_far(known, stream, OpId::ZERO),
            None => Carried::default(),
        };
        let carried = reported.added_to(logged);
        self.check_counts(transaction, known, listed, (stream, carried))
    }

    /// Checks a Commit record that differs from an earlier one of the same transaction.
    fn check_correction(
        &self,
        stream: SourceTabletId,
        transaction: &SourceTransactionId,
        earlier: CommitContent<'_>,
        later: CommitContent<'_>,
    ) -> Result<(), Contradiction> {
        let is_undecided = self.known(transaction).is_none_or(|known| known.decision.is_none());
        if is_undecided && self.corrects(earlier, later) {
            return Ok(());
        }

        let stream = self.stream_name(stream).to_owned();
        let transaction = transaction.clone();
        let time = later.time;
        if earlier.time == time {
            Err(Contradiction::OtherCommitList { stream, transaction, time })
        } else {
            Err(Contradiction::OtherCommitTime { stream, transaction, time, earlier: earlier.time })
        }
    }

    /// Whether a Commit record may replace an earlier one. The times must be equal. The later
    /// record may omit a tablet only once that tablet has promised to carry nothing more of the
    /// transaction. Then no transaction is torn, even if the later record is the wrong one.
    fn corrects(&self, earlier: CommitContent<'_>, later: CommitContent<'_>) -> bool {
        let Some(before) = earlier.listed else { return false };
        let Some(after) = later.listed else { return false };
        let has_passed = |stream| {
            self.stream(stream)
                .is_some_and(|record| record.left || record.safe_time >= earlier.time)
        };
        earlier.time == later.time
            && before
                .iter()
                .all(|involved| lists(after, involved.stream) || has_passed(involved.stream))
    }

    /// Checks the commit of one branch, which its stream must have carried and not rolled back.
    fn check_branch_commit<'r>(
        &self,
        stream: SourceTabletId,
        transaction: &'r SourceTransactionId,
        opened: OpId,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), Contradiction> {
        let name = self.stream_name(stream);
        let known = self.branch_transaction(transaction, stream, opened);
        let branch = known.and_then(|t| t.branch(stream, opened));
        let before = so_far.branches.get_mut(&(transaction, self.branch_key(opened)));
        if branch.is_none() && before.is_none() {
            return Err(Contradiction::CommitWithoutPrepare {
                stream: name.to_owned(),
                transaction: transaction.clone(),
                opened,
            });
        }

        // A branch that has ended in a doomed transaction was rolled back.
        let doomed = known.is_some_and(|t| t.doomed) && branch.is_some_and(|b| b.ended);
        if doomed || before.as_ref().is_some_and(|before| before.rolled_back) {
            return Err(Contradiction::CommitAfterRollback {
                stream: name.to_owned(),
                transaction: transaction.clone(),
            });
        }
        so_far.branches.entry((transaction, self.branch_key(opened))).or_default().committed = true;
        Ok(())
    }

    /// Checks the rollback of one branch. Neither the branch nor its transaction may be committed.
    fn check_rolled_back<'r>(
        &self,
        stream: SourceTabletId,
        transaction: &'r SourceTransactionId,
        opened: OpId,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), Contradiction> {
        let name = self.stream_name(stream);
        let known = self.branch_transaction(transaction, stream, opened);
        if known.is_some_and(|t| matches!(t.decision.map(|d| d.outcome), Some(Outcome::Commit(_))))
        {
            return Err(Contradiction::MixedOutcomes {
                stream: name.to_owned(),
                transaction: transaction.clone(),
            });
        }

        // A branch that has ended without dooming its transaction was committed.
        let ended =
            known.is_some_and(|t| !t.doomed && t.branch(stream, opened).is_some_and(|b| b.ended));
        let before = so_far.branches.entry((transaction, self.branch_key(opened))).or_default();
        if ended || before.committed {
            return Err(Contradiction::RollbackAfterCommit {
                stream: name.to_owned(),
                transaction: transaction.clone(),
            });
        }
        before.rolled_back = true;
        Ok(())
    }

    /// Checks a Split record. A tablet may be split only into tablets that are active or have been
    /// split themselves, and never into one of its ancestors.
    fn check_split(
        &self,
        stream: SourceTabletId,
        children: &[SourceTabletId],
    ) -> Result<(), Contradiction> {
        let is_valid = |child: &SourceTabletId| {
            !self.is_self_or_ancestor_of(*child, stream)
                && self.stream(*child).is_some_and(|record| !record.is_removed())
        };
        if children.is_empty() || !children.iter().all(is_valid) {
            let names: Vec<&str> = children.iter().map(|child| self.stream_name(*child)).collect();
            return Err(Contradiction::InvalidSplit {
                stream: self.stream_name(stream).to_owned(),
                children: names.join(", "),
            });
        }
        Ok(())
    }

    /// Returns the transaction with exactly this source ID and incarnation, unless it was evicted.
    pub(crate) fn known(&self, source: &SourceTransactionId) -> Option<&Transaction> {
        self.transactions.find(source).and_then(|id| self.transactions.get(id))
    }

    /// Returns the transaction that this branch belongs to.
    fn branch_transaction(
        &self,
        source: &SourceTransactionId,
        stream: SourceTabletId,
        opened: OpId,
    ) -> Option<&Transaction> {
        match self.commit_order {
            CommitOrder::CommonClock => self.known(source),
            CommitOrder::Ordered | CommitOrder::Atomic => {
                self.find_by_branch(source, stream, opened).and_then(|id| self.transactions.get(id))
            }
        }
    }

    /// Returns the key that distinguishes a branch from others of its transaction and stream. With
    /// a common clock there are no others.
    fn branch_key(&self, opened: OpId) -> Option<OpId> {
        (self.commit_order != CommitOrder::CommonClock).then_some(opened)
    }

    /// Returns what the stream has carried of the transaction or, without a common clock, of this
    /// branch.
    fn carried_so_far(
        &self,
        transaction: &Transaction,
        stream: SourceTabletId,
        opened: OpId,
    ) -> Carried {
        match self.commit_order {
            CommitOrder::CommonClock => transaction.carried_by(stream),
            CommitOrder::Ordered | CommitOrder::Atomic => {
                transaction.branch(stream, opened).map_or(Carried::default(), |b| Carried {
                    records: b.records,
                    complete: b.applying,
                })
            }
        }
    }

    /// Returns the streams that a Commit record lists, sorted so that two records can be compared.
    /// Returns `None` if they are found by discovery or if, without a common clock, only the
    /// record's own stream is involved.
    pub(crate) fn listed(
        &self,
        stream: SourceTabletId,
        involved: &Involvement,
    ) -> Option<Vec<InvolvedStream>> {
        match involved {
            Involvement::Listed(listed) => {
                let mut listed = listed.clone();
                listed.sort_unstable_by_key(|involved| (involved.stream, involved.records));
                Some(listed)
            }
            Involvement::OnlyThisStream if self.commit_order == CommitOrder::CommonClock => {
                Some(vec![InvolvedStream { stream, records: None }])
            }
            Involvement::OnlyThisStream | Involvement::Discovered | Involvement::Guessed => None,
        }
    }

    /// Checks the Commit record's counts against the tablets that have sent all their writes.
    /// `here` is the reporting stream with its totals, which include the report so far.
    fn check_counts(
        &self,
        source: &SourceTransactionId,
        known: Option<&Transaction>,
        listed: &[InvolvedStream],
        here: (SourceTabletId, Carried),
    ) -> Result<(), Contradiction> {
        let counts = Counts { state: self, transaction: known, reported: Some(here) };
        for involved in listed {
            if let Some(expected) = involved.records
                && let Tally::Mismatch(received) = counts.tally(involved, listed)
            {
                return Err(Contradiction::WrongCommitCount {
                    stream: self.stream_name(involved.stream).to_owned(),
                    transaction: source.clone(),
                    expected,
                    received,
                });
            }
        }
        Ok(())
    }
}
