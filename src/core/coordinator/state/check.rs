//! Validation of reports (rules "gate", "any order", "aborts are facts", "safe time"). An invalid
//! report is rejected as a whole, so that its stream stops before the inconsistency rather than
//! after it.

use super::counts::{Counts, Tally, lists};
use super::{Carried, Refused, State, StreamRecord, Transaction};
use crate::coordinator::log::{
    ApplyingFact, CommitOrder, Fact, InvolvedStream, Involvement, Outcome, Report,
};
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, OpId, SourceTabletId, SourceTransactionId};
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
    commits: FxHashMap<&'r SourceTransactionId, (HybridTime, Option<Vec<InvolvedStream>>)>,
    aborted: Vec<&'r SourceTransactionId>,
    safe_time: HybridTime,
}

#[derive(Clone, Copy, Default)]
struct ReportedBranch {
    records: u64,
    applying: bool,
    /// Whether the count in its Applying record differs from the number of writes received.
    miscounted: bool,
    committed: bool,
    rolled_back: bool,
}

impl State {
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
        let mut so_far = ReportSoFar::default();
        for fact in report.facts.iter().filter(|fact| !self.disputes.is_skipped(fact)) {
            self.check_fact(report, fact, &mut so_far).map_err(|cause| {
                match self.dispute(report, fact) {
                    Some(dispute) => Refused::Disputed(cause, Box::new(dispute)),
                    None => Refused::Inconsistent(cause),
                }
            })?;
        }
        Ok(stream)
    }

    fn check_fact<'r>(
        &self,
        report: &Report,
        fact: &'r Fact,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), String> {
        let stream = report.stream;
        match fact {
            Fact::Branch { transaction, opened, records, applying, .. } => {
                self.check_branch(report, transaction, *opened, *records, applying.as_ref(), so_far)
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
                    return Err(format!(
                        "stream {} aborts transaction {transaction}, which its source had \
                         committed",
                        self.stream_name(stream)
                    ));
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
            Fact::Split { children, .. } => self.check_split(stream, children),
            Fact::Created { .. }
            | Fact::Pending { .. }
            | Fact::Marked { .. }
            | Fact::NotRunning { .. }
            | Fact::LastCommit(_) => Ok(()),
        }
    }

    fn check_branch<'r>(
        &self,
        report: &Report,
        transaction: &'r SourceTransactionId,
        opened: OpId,
        records: u64,
        applying: Option<&ApplyingFact>,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), String> {
        let &Report { stream, follows, .. } = report;
        let expected = applying.and_then(|applying| applying.records);
        let applying = applying.is_some();
        let name = self.stream_name(stream);
        let known = self.branch_transaction(transaction, stream, opened);
        let logged = known.map_or(Carried::default(), |t| self.carried_so_far(t, stream, opened));
        let before = so_far.branches.entry((transaction, self.branch_key(opened))).or_default();
        if (logged.complete || before.applying) && records > 0 {
            return Err(format!(
                "stream {name} carries a write of transaction {transaction} after its Applying \
                 record"
            ));
        }
        if let Some(time) = self.disputes.repeated_at(transaction).filter(|_| records > 0) {
            return Err(format!(
                "stream {name} carries a write of transaction {transaction}, which commits at \
                 {time}, although its SafeTime record promised that nothing more would commit at \
                 that time"
            ));
        }
        before.records += records;
        before.applying |= applying;
        let here = Carried {
            records: logged.records + before.records,
            complete: logged.complete || before.applying,
        };
        let stored = self.disputes.find(stream, transaction).and_then(|dispute| dispute.stored);
        if let Some(stored) = stored.filter(|stored| applying && *stored != here.records) {
            return Err(format!(
                "stream {name} now carries {} writes of transaction {transaction}, but it carried \
                 {stored} before, which are already stored",
                here.records
            ));
        }
        let began_earlier = opened <= follows || here.records == 0;
        if began_earlier && logged.is_empty() && self.commit_order == CommitOrder::CommonClock {
            // Its earlier writes were either evicted with the transaction, because it was aborted
            // or is a repeat, or they were lost. Its Applying record is then ignored, and a Commit
            // record waits for the writes (see `apply_branch`).
            return Ok(());
        }
        if let Some(expected) = expected.filter(|expected| *expected != here.records) {
            let is_committed = known.is_some_and(|t| t.commit.is_some())
                || so_far.commits.contains_key(transaction);
            if !is_committed
                && (self.is_before_copy(stream)
                    || self.may_be_partly_evicted(report, transaction, known))
            {
                before.miscounted = true;
                return Ok(());
            }
            return Err(format!(
                "stream {name} reports that it carried {expected} writes of transaction \
                 {transaction}, but {} were received",
                here.records
            ));
        }
        let Some(known) = known else { return Ok(()) };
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
            return Err(format!(
                "stream {name} carries a write of transaction {transaction}, whose Commit record \
                 does not list that stream"
            ));
        }
        if applying {
            self.check_counts(transaction, Some(known), listed, (stream, here))
        } else {
            Ok(())
        }
    }

    /// Whether some of the transaction's writes may have been evicted with it after an abort: if a
    /// stream lags or changes puller, the remaining writes create the transaction again. That
    /// cannot have happened if its Created record is known, because that record precedes the
    /// Aborted record. The Applying record's count matters only if the transaction commits, which
    /// [`State::check_commit`] checks.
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

    fn check_commit<'r>(
        &self,
        stream: SourceTabletId,
        transaction: &'r SourceTransactionId,
        time: HybridTime,
        involved: &Involvement,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), String> {
        let here = so_far.branches.get(&(transaction, None));
        let is_new =
            so_far.commits.contains_key(transaction) || here.is_some_and(|here| here.records > 0);
        if !is_new
            && !so_far.aborted.contains(&transaction)
            && self.is_repeated_commit(transaction, time)
        {
            return Ok(());
        }
        let name = self.stream_name(stream);
        let known = self.known(transaction);
        let listed = self.listed(stream, involved);
        let aborted = known
            .is_some_and(|t| t.doomed || t.decision.is_some_and(|d| d.outcome == Outcome::Abort));
        if aborted || so_far.aborted.contains(&transaction) {
            return Err(format!(
                "stream {name} commits transaction {transaction}, which its source had aborted"
            ));
        }
        let logged = known
            .and_then(|t| t.commit.as_ref())
            .map(|commit| CommitContent { time: commit.time, listed: commit.listed.as_deref() });
        let earlier = so_far
            .commits
            .get(transaction)
            .map(|(time, listed)| CommitContent { time: *time, listed: listed.as_deref() })
            .or(logged);
        if let Some(earlier) = earlier {
            let later = CommitContent { time, listed: listed.as_deref() };
            if earlier == later {
                return Ok(());
            }
            let is_undecided = known.is_none_or(|known| known.decision.is_none());
            if !(is_undecided && self.corrects(earlier, later)) {
                let other = if earlier.time == time {
                    "lists different tablets or counts".into()
                } else {
                    format!("has the time {}", earlier.time)
                };
                return Err(format!(
                    "stream {name} commits transaction {transaction} at {time}, but an earlier \
                     Commit record {other}"
                ));
            }
        }
        let miscounted = known
            .into_iter()
            .flat_map(|t| &t.branches)
            .find(|b| b.is_miscounted())
            .map(|b| b.stream);
        if let Some(other) = miscounted.or(here.filter(|branch| branch.miscounted).map(|_| stream))
        {
            return Err(format!(
                "stream {name} commits transaction {transaction}, but the count in the Applying \
                 record of stream {} does not match the writes received",
                self.stream_name(other)
            ));
        }
        let promised = self
            .stream(stream)
            .map_or(HybridTime::MIN, |record| record.safe_time)
            .max(so_far.safe_time);
        let promised = self.safe.map_or(promised, |(_, safe)| promised.max(safe));
        if time <= promised && earlier.is_none() {
            return Err(format!(
                "stream {name} commits transaction {transaction} at {time}, although its SafeTime \
                 record promised that nothing more would commit at or before {promised}"
            ));
        }
        if let Some(listed) = listed.as_deref() {
            let written = known
                .into_iter()
                .flat_map(|t| &t.branches)
                .filter(|b| b.records > 0)
                .map(|b| b.stream);
            let written_here = here.filter(|branch| branch.records > 0).map(|_| stream);
            if let Some(other) =
                written.chain(written_here).find(|other| !self.covers(listed, *other))
            {
                return Err(format!(
                    "stream {name} commits transaction {transaction} but does not list {}, which \
                     carries some of its writes",
                    self.stream_name(other)
                ));
            }
            let carried =
                known.map_or(Carried::default(), |t| self.carried_so_far(t, stream, OpId::ZERO));
            let here = here.copied().unwrap_or_default();
            let here = Carried {
                records: carried.records + here.records,
                complete: carried.complete || here.applying,
            };
            self.check_counts(transaction, known, listed, (stream, here))?;
        }
        so_far.commits.insert(transaction, (time, listed));
        Ok(())
    }

    /// Whether a Commit record may replace an earlier one. It may omit a tablet only once that
    /// tablet has promised to carry nothing more of the transaction, so that nothing is torn even
    /// if it is the wrong one of the two.
    fn corrects(&self, earlier: CommitContent<'_>, later: CommitContent<'_>) -> bool {
        let (Some(before), Some(after)) = (earlier.listed, later.listed) else { return false };
        let has_passed = |stream| {
            self.stream(stream)
                .is_some_and(|record| record.left || record.safe_time >= earlier.time)
        };
        earlier.time == later.time
            && before
                .iter()
                .all(|involved| lists(after, involved.stream) || has_passed(involved.stream))
    }

    fn check_branch_commit<'r>(
        &self,
        stream: SourceTabletId,
        transaction: &'r SourceTransactionId,
        opened: OpId,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), String> {
        let name = self.stream_name(stream);
        let known = self.branch_transaction(transaction, stream, opened);
        let branch = known.and_then(|t| t.branch(stream, opened));
        let before = so_far.branches.get_mut(&(transaction, self.branch_key(opened)));
        if branch.is_none() && before.is_none() {
            return Err(format!(
                "stream {name} commits transaction {transaction}, whose PREPARE at {opened} it \
                 never carried"
            ));
        }
        let doomed = known.is_some_and(|t| t.doomed) && branch.is_some_and(|b| b.ended);
        if doomed || before.as_ref().is_some_and(|before| before.rolled_back) {
            return Err(format!(
                "stream {name} commits a branch of transaction {transaction} that it had rolled \
                 back"
            ));
        }
        so_far.branches.entry((transaction, self.branch_key(opened))).or_default().committed = true;
        Ok(())
    }

    fn check_rolled_back<'r>(
        &self,
        stream: SourceTabletId,
        transaction: &'r SourceTransactionId,
        opened: OpId,
        so_far: &mut ReportSoFar<'r>,
    ) -> Result<(), String> {
        let name = self.stream_name(stream);
        let known = self.branch_transaction(transaction, stream, opened);
        if known.is_some_and(|t| matches!(t.decision.map(|d| d.outcome), Some(Outcome::Commit(_))))
        {
            return Err(format!(
                "stream {name} rolls back its branch of transaction {transaction}, which is \
                 committed: another server committed it and this one did not"
            ));
        }
        let ended =
            known.is_some_and(|t| !t.doomed && t.branch(stream, opened).is_some_and(|b| b.ended));
        let before = so_far.branches.entry((transaction, self.branch_key(opened))).or_default();
        if ended || before.committed {
            return Err(format!(
                "stream {name} rolls back a branch of transaction {transaction} that it had \
                 committed"
            ));
        }
        before.rolled_back = true;
        Ok(())
    }

    /// A tablet may be split only into tablets that are active or have been split themselves, and
    /// never into one of its ancestors.
    fn check_split(
        &self,
        stream: SourceTabletId,
        children: &[SourceTabletId],
    ) -> Result<(), String> {
        let is_valid = |child: &SourceTabletId| {
            !self.is_self_or_ancestor_of(*child, stream)
                && self.stream(*child).is_some_and(|record| !record.is_removed())
        };
        if children.is_empty() || !children.iter().all(is_valid) {
            return Err(format!(
                "stream {} reports that its tablet was split into {}, which are not valid \
                 successor streams",
                self.stream_name(stream),
                children
                    .iter()
                    .map(|child| self.stream_name(*child))
                    .collect::<Vec<_>>()
                    .join(", ")
            ));
        }
        Ok(())
    }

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
            Involvement::OnlyThisStream | Involvement::Discovered => None,
        }
    }

    /// Checks the Commit record's counts against the tablets that have sent all their writes.
    fn check_counts(
        &self,
        source: &SourceTransactionId,
        known: Option<&Transaction>,
        listed: &[InvolvedStream],
        here: (SourceTabletId, Carried),
    ) -> Result<(), String> {
        let counts = Counts { state: self, transaction: known, reported: Some(here) };
        for involved in listed {
            if let (Some(expected), Tally::Mismatch(received)) =
                (involved.records, counts.tally(involved, listed))
            {
                return Err(format!(
                    "the Commit record of transaction {source} says that stream {} carries \
                     {expected} of its writes, but {received} were received",
                    self.stream_name(involved.stream),
                ));
            }
        }
        Ok(())
    }
}
