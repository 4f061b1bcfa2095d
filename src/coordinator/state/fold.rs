//! The fold: what each item of the log does to the state. Total: whatever the log says, folding it does not fail, because
//! an item that could do harm was refused before it was appended (`check`).

use super::{
    Branch, CommitRecord, Decision, Joining, OpenFence, Piece, Place, Start, State, StreamRecord, TableEvent,
    TableSwitch, Unproved,
};
use crate::coordinator::log::{ApplyingFact, CommitOrder, CopyState, Entry, Fact, Involvement, Item, Outcome, Report};
use crate::planted::{Bug, planted};
use crate::record::{
    BranchId, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId, TransactionId,
};
use smallvec::SmallVec;

impl State {
    /// Folds a whole entry: recovery.
    pub(crate) fn fold_entry(&mut self, entry: &Entry) {
        self.begin_entry(entry.position, entry.time);
        for item in &entry.items {
            self.fold(item);
        }
    }

    /// A stream has begun to speak of a table with the columns of another version. That is how the table is now, unless the stream
    /// is only not as far yet as another.
    fn fold_columns(&mut self, name: &str, before: u32, version: u32) {
        let Some((table, _)) = self.tables.find(name) else { return };
        let mut copies = self.streams.iter().flat_map(|stream| &stream.copies).filter(|copy| copy.table == name);
        let is_first = before == 0 && copies.all(|copy| copy.spoken.1 <= version);
        self.tables.spoken(table, version, is_first || version < before);
        self.agenda.reshaped(table);
    }

    /// The items folded from here on stand in this entry.
    pub(crate) fn begin_entry(&mut self, position: LogPosition, time: HybridTime) {
        self.position = position;
        self.time = self.time.max(time);
    }

    /// Folds one item of the entry that was begun.
    pub(crate) fn fold(&mut self, item: &Item) {
        match item {
            Item::Opened { epoch, owner: _, clock_skew_micros } => {
                self.epoch = *epoch;
                self.clock_skew_micros = *clock_skew_micros;
            }
            Item::Created { release: commit_order } => {
                self.commit_order = *commit_order;
                // That of a log without a source says nothing of one that comes now.
                self.safe = None;
                self.last_time = self.last_time.max(self.local.last().time);
                self.start = if *commit_order == CommitOrder::CommonClock { Start::Over } else { Start::Slots };
            }
            Item::Map(map) => {
                self.work.expect(map.tablets.iter().map(|tablet| tablet.id));
                self.map = map.clone();
            }
            Item::StreamJoined { stream, name, at } => {
                debug_assert_eq!(stream.0 as usize, self.streams.len(), "streams are numbered in the order they join");
                let joining = self.joins_late().then_some(Joining::Copying);
                self.streams.push(StreamRecord { joining, ..StreamRecord::new(*stream, name.clone(), *at) });
            }
            Item::StreamLeft { stream } => self.fold_left(*stream),
            Item::PullerOpened { stream, epoch } => {
                if let Some(record) = self.stream_mut(*stream) {
                    record.puller = *epoch;
                }
            }
            Item::Table { table, name, version: _, columns } => {
                self.tables.reshape(*table, name, columns);
                self.agenda.reshaped(*table);
            }
            Item::Slot { stream, start, identity } => {
                if let Some(head) =
                    self.stream(*stream).filter(|record| record.is_taken_over_by(identity)).map(|record| record.head)
                {
                    self.discovery.withdraw_beyond(*stream, head);
                }
                if let Some(record) = self.stream_mut(*stream) {
                    record.slot = Some(*start);
                    record.identity.clone_from(identity);
                    record.checkpoint = record.checkpoint.max(*start);
                    record.head = record.head.max(*start);
                    record.acknowledged = record.acknowledged.max(*start);
                }
            }
            Item::Copy { stream, table, state } => self.fold_copy(*stream, table, *state),
            Item::CopyAsked { stream, table, after } => {
                self.incidents.end(*stream, table, |event| matches!(event, TableEvent::Skipped(_)));
                if let Some(copy) = self.table_copy_mut(*stream, table) {
                    (copy.state, copy.after) = (CopyState::Pending, *after);
                }
            }
            Item::Published { stream, table } => {
                // Not when a copy is asked for: a stream that is behind does that for a table that has left since.
                self.incidents.end(*stream, &table.name, |event| *event == TableEvent::Left);
                if let Some(copy) = self.table_copy_mut(*stream, &table.name) {
                    copy.published = table.clone();
                }
            }
            Item::Scoped { stream, table, scope } => {
                self.note_restriction(*stream, table, scope);
                let scopes = self.scopes.entry(*stream).or_default();
                if scope.is_empty() {
                    scopes.remove(table);
                } else {
                    scopes.insert(table.clone(), scope.clone());
                }
            }
            Item::Spoken { stream, table, relation, version } => {
                let mut before = 0;
                if let Some(copy) = self.table_copy_mut(*stream, table) {
                    before = std::mem::replace(&mut copy.spoken, (*relation, *version)).1;
                }
                self.fold_columns(table, before, *version);
            }
            Item::CopyHidden { stream, table, time, gone } => self.fold_hidden(*stream, table, *time, *gone),
            Item::CopyShown { stream, table, base, time } => self.fold_shown(*stream, table, *base, *time),
            Item::StreamCounted { stream } => {
                if let Some(record) = self.stream_mut(*stream) {
                    record.joining = Some(Joining::Counted);
                }
            }
            Item::JoinFence { streams, fence } => self.fold_join_fence(streams, fence),
            Item::StreamShown { stream, time } => self.fold_stream_shown(*stream, *time),
            Item::Fence(fence) => {
                self.start = Start::Fenced(OpenFence::new(fence));
                self.pass_start();
            }
            Item::FenceResolved { stream, transactions, position } => {
                self.open_fences_mut().for_each(|fence| fence.resolve_passed(*stream, transactions, *position));
                self.pass_start();
                self.pass_joins();
            }
            Item::Round { begun_after, positions } => {
                self.discovery.taken(*begun_after, positions.clone());
                self.pass_rounds();
            }
            Item::Report(report) => self.fold_report(report),
            Item::Decision { transaction, outcome } => {
                if self.decide(*transaction, *outcome) {
                    self.work.push(self.position, Piece::Decided(*transaction));
                }
            }
            Item::CommittedTogether { transactions, time } => self.fold_together(transactions, *time),
            Item::PartsGivenUp { upto } => self.fold_parts_given_up(*upto),
            Item::Applied { tablet, through } => self.fold_applied(*tablet, *through),
            Item::Released { tablet, release, .. } => {
                self.released.insert(*tablet, *release);
            }
            Item::Cdc(item) => self.fold_cdc(item),
            Item::Local(item) => self.fold_local(item),
            Item::Incident(item) => self.fold_incident(item),
            Item::CurrentColumns { table, version } => {
                self.tables.spoken(*table, *version, true);
                self.agenda.reshaped(*table);
            }
            Item::SafeTime { time } => {
                self.safe = Some((self.position, *time));
                self.last_time = self.last_time.max(*time);
                while let Some(&(at, id)) = self.above_safe.first().filter(|(at, _)| at <= time) {
                    self.above_safe.remove(&(at, id));
                    self.forget_if_finished(id);
                }
            }
        }
    }

    fn fold_copy(&mut self, stream: SourceTabletId, table: &str, state: CopyState) {
        let number = self.tables.number(table);
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.state = state;
        }
        if let CopyState::Running { base, .. } = state {
            self.last_time = self.last_time.max(base);
            self.switched(stream, number, TableSwitch::Begun { base });
        }
    }

    fn fold_hidden(&mut self, stream: SourceTabletId, table: &str, time: HybridTime, gone: bool) {
        let number = self.tables.number(table);
        self.last_time = self.last_time.max(time);
        self.switched(stream, number, TableSwitch::Hidden { time });
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.shown = None;
        }
        let was_seen = self.table_copy(stream, table).is_some_and(|copy| copy.shown_at > LogPosition(0));
        if gone && was_seen && self.commit_order != CommitOrder::CommonClock {
            self.incidents.note(stream, table, TableEvent::Left, self.position);
        }
        if let Some(record) = self.stream_mut(stream).filter(|_| gone) {
            record.copies.retain(|copy| copy.table != table);
        }
        if let Some(scopes) = self.scopes.get_mut(&stream).filter(|_| gone) {
            scopes.remove(table);
        }
    }

    fn fold_report(&mut self, report: &Report) {
        for fact in &report.facts {
            if self.disputes.is_void(fact) {
                self.fold_given_up(report, fact);
            } else {
                self.fold_fact(report, fact);
            }
        }
        self.disputes.pass(report.stream, report.upto);
        let Some(record) = self.stream_mut(report.stream) else { return };
        record.checkpoint = report.upto;
        record.head = record.head.max(report.upto).max(report.head);
        for &(tablet, at) in &report.stored {
            record.note_stored(tablet, at);
        }
        self.fold_acknowledged(report.stream, report.acknowledged);
        self.pass_rounds();
        self.pass_start();
        self.pass_joins();
    }

    /// Of a transaction that was given up only the writes count, to be discarded.
    fn fold_given_up(&mut self, report: &Report, fact: &Fact) {
        let Fact::Branch { transaction, opened, tablets, .. } = fact else { return };
        let branch = BranchId { stream: report.stream, opened: *opened };
        // What was committed before it was given up stays whole: its decision comes first at every tablet.
        if !tablets.is_empty() {
            self.work.push(self.position, Piece::Discarded { branch, tablets: tablets[..].into() });
        }
        self.doom_named(transaction);
    }

    fn fold_fact(&mut self, report: &Report, fact: &Fact) {
        let stream = report.stream;
        match fact {
            Fact::Created { transaction, at } => {
                let id = self.identified(transaction);
                self.mention(id, stream, None, *at);
                let found = self.transactions.get_mut(id);
                if let Some(branch) = found.and_then(|t| t.branches.iter_mut().find(|b| b.stream == stream)) {
                    branch.carrier = true;
                }
            }
            Fact::Pending { transaction } => {
                let id = self.transactions.find(transaction);
                if let Some(found) = id.and_then(|id| self.transactions.get_mut(id)) {
                    found.pending = true;
                }
            }
            Fact::Branch { transaction, opened, records, tablets, after, applying } => {
                self.fold_branch(report, transaction, *opened, *records, (tablets, after), applying.as_ref());
            }
            Fact::Commit { transaction, branch, at, time, involved } => {
                self.fold_commit(stream, transaction, *branch, *at, *time, involved);
            }
            Fact::Aborted { transaction, branch: None, at } => {
                if let Some(id) = self.transactions.find(transaction) {
                    self.mention(id, stream, None, *at);
                    self.doom(id);
                }
            }
            Fact::Aborted { transaction, branch: Some(opened), at } => {
                self.fold_rolled_back(stream, transaction, *opened, *at);
            }
            Fact::SafeTime { time } => {
                if let Some(record) = self.stream_mut(stream) {
                    record.safe_time = record.safe_time.max(*time);
                    record.safe_time_heard = true;
                }
                self.drop_names(stream, *time);
            }
            Fact::NotRunning { transactions } => {
                for id in transactions.iter().filter_map(|t| self.transactions.find(t)).collect::<Vec<_>>() {
                    self.fold_not_running(stream, id);
                }
            }
            Fact::LastCommit(commit) => drop(self.incidents.last_commits.insert(stream, *commit)),
            Fact::Split { children, at: _ } => self.fold_split(stream, children),
            Fact::Marked { transaction, at, marker } => self.fold_marked(stream, transaction, *at, marker),
        }
    }

    fn fold_branch(
        &mut self,
        report: &Report,
        source: &SourceTransactionId,
        opened: OpId,
        records: u64,
        (tablets, after): (&[ReplicaTabletId], &[BranchId]),
        applying: Option<&ApplyingFact>,
    ) {
        let stream = report.stream;
        let common_clock = self.commit_order == CommitOrder::CommonClock;
        let prepared_at = applying.map_or(HybridTime::MIN, |a| a.prepared_at);
        let known = self.transactions.find(source).and_then(|id| self.transactions.get(id));
        let taken = records + known.map_or(0, |t| t.carried_by(stream).records);
        let is_short = common_clock && applying.and_then(|a| a.records).is_some_and(|all| all != taken);
        if is_short && records == 0 && known.is_none() {
            // An Applying record whose writes were not taken is no report. It repeats one of a transaction that was
            // forgotten (rule "any order"); if it does not, the transaction waits for this stream, and is never shown in part.
            return;
        }
        let id = if common_clock {
            self.identified(source)
        } else {
            self.holder(source, stream, opened)
                .unwrap_or_else(|| self.joined(source, BranchId { stream, opened }, prepared_at, None))
        };
        let (commit_order, position) = (self.commit_order, self.position);
        let Some(found) = self.transactions.get_mut(id) else { return };
        let decision = found.decision;
        let complete = found.branches.iter().find(|b| b.stream == stream && b.applying && common_clock);
        if let Some(opened) = complete.map(|branch| branch.opened) {
            // An Applying record that comes again, perhaps from a puller that does not know where the branch opened.
            self.mention(id, stream, Some(opened), applying.map_or(report.upto, |a| a.at));
            return;
        }
        let at = applying.map_or(report.upto, |a| a.at);
        let has_ended = common_clock && applying.is_some();
        let applying = applying.filter(|_| !is_short);
        let branch = found.branch_or_new(stream, opened);
        branch.ended |= has_ended;
        branch.prepared_at = branch.prepared_at.max(prepared_at);
        branch.take(records, tablets, after);
        let is_complete = applying.is_some_and(|applying| branch.complete(applying));
        let (name, held) = (branch.id(), branch.tablets.clone());
        match decision.map(|d| d.outcome) {
            None if commit_order == CommitOrder::Atomic => {
                self.by_branch.insert(name, id);
            }
            _ if tablets.is_empty() => {}
            None => {}
            Some(Outcome::Abort) => self.work.push(position, Piece::Discarded { branch: name, tablets: held }),
            Some(Outcome::Commit(_)) => self.work.push(position, Piece::Late { transaction: id, branch: name }),
        }
        self.mention(id, stream, Some(opened), at);
        if is_complete {
            self.fold_complete(id, name);
        }
    }

    /// A stream has carried the whole of its branch.
    fn fold_complete(&mut self, id: TransactionId, BranchId { stream, opened }: BranchId) {
        if self.commit_order == CommitOrder::Ordered {
            if let Some(record) = self.stream_mut(stream) {
                record.places.push_back(Place::Prepare { transaction: id, opened });
            }
            self.advance_cut(stream);
        }
        self.agenda.push(id);
        // The first records of a large branch came without the time of its PREPARE.
        let committed_at = self.transactions.get(id).and_then(|t| t.commit.as_ref()).map(|commit| commit.time);
        if let Some(committed_at) = committed_at {
            self.split_off_later_use(id, committed_at, None);
        }
    }

    fn fold_commit(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        branch: Option<OpId>,
        at: OpId,
        time: HybridTime,
        involved: &Involvement,
    ) {
        let id = match branch {
            Some(opened) => self.holder(source, stream, opened),
            None if self.is_finished(source, time) => return self.disputes.repeats(source, time),
            None => Some(self.identified(source)),
        };
        let Some(id) = id else { return };
        self.mention(id, stream, branch, at);
        let listed = self.listed(stream, involved).map(Vec::into_boxed_slice);
        let Some(found) = self.transactions.get_mut(id) else { return };
        let mut was_prepared = true;
        if let Some(branch) = branch.and_then(|opened| found.branch_mut(stream, opened)) {
            branch.ended = true;
            was_prepared = branch.opened.term != at.term || branch.prepared_at != HybridTime::MIN;
            // A PREPARE that takes the place of its COMMIT PREPARED came late: it was prepared before the slot stood, and so
            // lies before everything in the stream. Its place would close a circle of waits.
            branch.inside |= was_prepared && *involved == Involvement::Discovered && branch.opened.term == at.term;
        }
        if *involved == Involvement::Discovered {
            self.split_off_later_use(id, time, branch.map(|opened| BranchId { stream, opened }));
        }
        let Some(found) = self.transactions.get_mut(id) else { return };
        if found.commit.is_none() && found.decision.is_none() {
            let discovered = *involved != Involvement::Discovered;
            found.commit = Some(CommitRecord { time, listed, discovered });
            self.undecided.insert((time, id));
            if *involved == Involvement::Discovered {
                self.discovery.heard(Unproved { transaction: id, stream, at, heard: self.position });
                self.pass_rounds();
            }
        } else if let (Some(commit), None, Some(_)) = (&mut found.commit, found.decision, &listed) {
            commit.listed = listed;
        }
        if was_prepared {
            self.open_fences_mut().for_each(|fence| fence.resolve(stream, source, at));
        }
        if self.commit_order == CommitOrder::Ordered {
            if let Some(record) = self.stream_mut(stream) {
                record.places.push_back(Place::Commit { transaction: id });
            }
            self.advance_cut(stream);
        }
        self.agenda.push(id);
        self.wake_waiters(id);
        self.forget_if_finished(id);
    }

    fn fold_rolled_back(&mut self, stream: SourceTabletId, source: &SourceTransactionId, opened: OpId, at: OpId) {
        self.open_fences_mut().for_each(|fence| fence.resolve(stream, source, at));
        let Some(id) = self.holder(source, stream, opened) else { return };
        self.mention(id, stream, Some(opened), at);
        let position = self.position;
        let Some(found) = self.transactions.get_mut(id) else { return };
        if found.branches.len() == 1 {
            found.branches[0].ended = true;
            self.doom(id);
            return;
        }
        // "Rolled back" in `uses`: the branch leaves its transaction, which goes on with the others.
        let place = found.branches.iter().position(|b| b.stream == stream && b.opened == opened);
        if let Some(place) = place.filter(|_| !planted(Bug::RolledBackBranchStays)) {
            let branch = found.branches.remove(place);
            self.by_branch.remove(&branch.id());
            self.work.push(position, Piece::Discarded { branch: branch.id(), tablets: branch.tablets });
        }
        self.agenda.push(id);
        self.wake_waiters(id);
    }

    /// The Commit record can no longer come by this stream: enough where it is the one that would carry it (rule "aborts are facts").
    fn fold_not_running(&mut self, stream: SourceTabletId, id: TransactionId) {
        let Some(found) = self.transactions.get(id) else { return };
        if found.commit.is_some() || found.decision.is_some() {
            return;
        }
        let gone = match self.carrier(found) {
            Some(carrier) => carrier == stream,
            None => {
                let passed = self.not_running.entry(id).or_default();
                passed.insert(stream);
                self.streams.iter().filter(|s| !s.left).all(|s| passed.contains(&s.stream))
            }
        };
        if gone {
            self.doom(id);
        }
    }

    pub(super) fn fold_split(&mut self, parent: SourceTabletId, children: &[SourceTabletId]) {
        let Some(record) = self.stream_mut(parent) else { return };
        record.left = true;
        record.children = children.to_vec();
        let at = record.safe_time;
        for child in children {
            if let Some(child) = self.stream_mut(*child) {
                child.safe_time = child.safe_time.max(at);
            }
        }
        if self.generation.doubted.remove(&parent).is_some() {
            self.doubt(children);
        }
        let waiting: Vec<_> = self.undecided.iter().map(|(_, id)| *id).collect();
        waiting.into_iter().for_each(|id| self.agenda.push(id));
        self.pass_rounds();
    }

    pub(super) fn doom_named(&mut self, source: &SourceTransactionId) {
        if let Some(id) = self.transactions.find(source) {
            self.doom(id);
        }
    }

    pub(super) fn doom(&mut self, id: TransactionId) {
        if let Some(found) = self.transactions.get_mut(id).filter(|t| t.decision.is_none()) {
            found.doomed = true;
            self.agenda.push(id);
        }
    }

    /// Folds a decision. Answers whether replica tablets have to carry it out.
    pub(super) fn decide(&mut self, id: TransactionId, outcome: Outcome) -> bool {
        let (position, commit_order) = (self.position, self.commit_order);
        if matches!(outcome, Outcome::Commit(_)) {
            self.part_from_streams_on_their_way_in(id);
        }
        let Some(found) = self.transactions.get_mut(id).filter(|t| t.decision.is_none()) else { return false };
        found.decision = Some(Decision { outcome, position });
        let time = found.commit.as_ref().map(|c| c.time);
        let starts = found.starts;
        let streams: SmallVec<[BranchId; 4]> = found.branches.iter().map(Branch::id).collect();
        if let Some(time) = time {
            self.undecided.remove(&(time, id));
        }
        if let Outcome::Commit(time) = outcome {
            self.last_time = self.last_time.max(time);
        }
        self.not_running.remove(&id);
        let wrote = found.branches.iter().any(|branch| !branch.tablets.is_empty());
        match commit_order {
            CommitOrder::CommonClock => {}
            CommitOrder::Ordered => streams.iter().for_each(|branch| self.advance_cut(branch.stream)),
            CommitOrder::Atomic => {
                for branch in &streams {
                    self.by_branch.remove(branch);
                }
                self.markers.decided(id, &mut self.agenda);
            }
        }
        self.wake_waiters(id);
        if starts && let Start::FirstCut { undecided, .. } = &mut self.start {
            *undecided -= 1;
            if *undecided == 0 {
                self.start = Start::Over;
            }
        }
        if !wrote {
            self.fold_all_applied(id);
        }
        wrote
    }

    /// Rounds that every stream has passed prove whoever waited for them.
    pub(super) fn pass_rounds(&mut self) {
        if self.discovery.rounds.is_empty() {
            return;
        }
        let streams = &self.streams;
        let head = |s: SourceTabletId| streams.get(s.0 as usize).filter(|r| !r.left).map(|r| r.head);
        for id in self.discovery.passed(head) {
            self.discovered(id);
        }
    }

    fn discovered(&mut self, id: TransactionId) {
        if let Some(commit) = self.transactions.get_mut(id).and_then(|t| t.commit.as_mut()) {
            commit.discovered = true;
            self.agenda.push(id);
        }
    }

    /// Moves the start on when the fence is passed.
    pub(super) fn pass_start(&mut self) {
        let Start::Fenced(fence) = &mut self.start else { return };
        let streams = &self.streams;
        let head = |s: SourceTabletId| streams.get(s.0 as usize).filter(|r| !r.left).map_or(OpId::MAX, |r| r.head);
        if !fence.is_passed(head, Bug::FenceWithoutPrepared) && !planted(Bug::FenceAtOnce) {
            return;
        }
        let fence = fence.fence().clone();
        let waiting: Vec<TransactionId> = self.undecided.iter().map(|(_, id)| *id).collect();
        for &id in &waiting {
            let Some(found) = self.transactions.get_mut(id) else { continue };
            found.starts = true;
            // What was committed before the prepared transactions were listed needs no round: all of its branches were prepared by
            // then, so each is in the list, or has ended below the fence. One that was committed later may have a branch behind the
            // fence of another stream.
            let before = |branch: &Branch| branch.ended && branch.mentioned <= fence.before_of(branch.stream);
            let before_list = found.branches.iter().any(before);
            if let Some(commit) = found.commit.as_mut() {
                commit.discovered |= before_list;
            }
            self.agenda.push(id);
        }
        self.start = match waiting.len() as u64 {
            0 => Start::Over,
            undecided => Start::FirstCut { fence, undecided },
        };
    }
}
