//! Applying log items to the state. This never fails, whatever the log contains, because an item
//! that could do harm is rejected before it is appended (`check`).

use super::{
    Branch, CommitRecord, CutEvent, Decision, Joining, OpenFence, StartPhase, State, StreamRecord,
    TableEvent, TableSwitch, UnprovedCommit, WorkItem,
};
use crate::coordinator::log::{
    ApplyingFact, CommitOrder, CopyState, Entry, Fact, Involvement, Item, Outcome, Report,
};
use crate::planted::{Bug, planted};
use crate::record::{
    BranchId, HybridTime, LogPosition, OpId, ReplicaTabletId, SourceTabletId, SourceTransactionId,
    TransactionId,
};
use smallvec::SmallVec;

impl State {
    /// Applies a whole entry, during recovery.
    pub(crate) fn apply_entry(&mut self, entry: &Entry) {
        self.begin_entry(entry.position, entry.time);
        for item in &entry.items {
            self.apply(item);
        }
    }

    /// Records that a stream now sends a table with another version of its columns. That version
    /// becomes current, unless the stream merely lags behind another.
    fn apply_columns(&mut self, name: &str, before: u32, version: u32) {
        let Some((table, _)) = self.tables.find(name) else { return };
        let mut copies =
            self.streams.iter().flat_map(|stream| &stream.copies).filter(|copy| copy.table == name);
        let is_first = before == 0 && copies.all(|copy| copy.relation_version.1 <= version);
        self.tables.observe_version(table, version, is_first || version < before);
        self.agenda.schema_changed(table);
    }

    /// Starts an entry, which the items applied from now on belong to.
    pub(crate) fn begin_entry(&mut self, position: LogPosition, time: HybridTime) {
        self.position = position;
        self.time = self.time.max(time);
    }

    /// Applies one item of the current entry.
    pub(crate) fn apply(&mut self, item: &Item) {
        match item {
            Item::Opened { epoch, owner: _, clock_skew_micros } => {
                self.epoch = *epoch;
                self.clock_skew_micros = *clock_skew_micros;
            }
            Item::Created { release: commit_order } => {
                self.commit_order = *commit_order;
                // The safe time of a log without a source does not apply to a source that is added
                // now.
                self.safe = None;
                self.last_time = self.last_time.max(self.local.last().time);
                self.start = if *commit_order == CommitOrder::CommonClock {
                    StartPhase::Complete
                } else {
                    StartPhase::Slots
                };
            }
            Item::Map(map) => {
                self.work.add_tablets(map.tablets.iter().map(|tablet| tablet.id));
                self.map = map.clone();
            }
            Item::StreamJoined { stream, name, at } => {
                debug_assert_eq!(
                    stream.0 as usize,
                    self.streams.len(),
                    "streams are numbered in the order they join"
                );
                self.removals.kept_rows.retain(|(_, server)| server != name);
                let joining = self.joins_late().then_some(Joining::Copying);
                self.streams.push(StreamRecord {
                    joining,
                    ..StreamRecord::new(*stream, name.clone(), *at)
                });
            }
            Item::StreamLeft { stream } => self.apply_left(*stream),
            Item::PullerOpened { stream, epoch } => {
                if let Some(record) = self.stream_mut(*stream) {
                    record.puller = *epoch;
                }
            }
            Item::Table { table, name, version: _, columns } => {
                self.tables.add_version(*table, name, columns);
                self.agenda.schema_changed(*table);
            }
            Item::Slot { stream, start, identity } => {
                if self.commit_order != CommitOrder::CommonClock {
                    self.inherit_unpublished(*stream);
                }
                if let Some(head) = self
                    .stream(*stream)
                    .filter(|record| record.is_taken_over_by(identity))
                    .map(|record| record.head)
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
            Item::Copy { stream, table, state } => self.apply_copy(*stream, table, *state),
            Item::CopyAsked { stream, table, after } => {
                self.note_created(table);
                self.forget_column_history(*stream, table);
                self.incidents.end(*stream, table, |event| matches!(event, TableEvent::Skipped(_)));
                if let Some(copy) = self.table_copy_mut(*stream, table) {
                    (copy.state, copy.after) = (CopyState::Pending, *after);
                }
            }
            Item::Published { stream, table } => {
                // Not on a copy request, because a lagging stream also requests copies of tables
                // that have since left the publication.
                self.incidents.end(*stream, &table.name, TableEvent::is_left);
                if let Some(copy) = self.table_copy_mut(*stream, &table.name) {
                    copy.published = table.clone();
                }
            }
            Item::Scoped { stream, table, scope } => {
                self.record_restriction(*stream, table, scope);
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
                    (_, before) = copy.relation_version;
                    copy.relation_version = (*relation, *version);
                }
                self.apply_columns(table, before, *version);
            }
            Item::CopyHidden { stream, table, time, gone } => {
                self.apply_hidden(*stream, table, *time, *gone)
            }
            Item::CopyShown { stream, table, base, time } => {
                self.apply_copy_visible(*stream, table, *base, *time)
            }
            Item::StreamCounted { stream } => {
                if let Some(record) = self.stream_mut(*stream) {
                    record.joining = Some(Joining::Counted);
                }
            }
            Item::JoinFence { streams, fence } => self.apply_join_fence(streams, fence),
            Item::StreamShown { stream, time } => self.apply_stream_visible(*stream, *time),
            Item::Fence(fence) => {
                self.start = StartPhase::Fenced(OpenFence::new(fence));
                self.advance_start();
            }
            Item::FenceResolved { stream, transactions, position } => {
                self.open_fences_mut()
                    .for_each(|fence| fence.resolve_at(*stream, transactions, *position));
                self.advance_start();
                self.advance_joins();
            }
            Item::Round { begun_after, positions } => {
                self.removals.add_round(*begun_after, positions);
                self.discovery.add_round(*begun_after, positions.clone());
                self.pass_rounds();
            }
            Item::Discovered(transaction) => {
                self.mark_discovered(*transaction);
                let listed: usize =
                    self.discovery.rounds.iter().map(|round| round.waiting.len()).sum();
                if listed > 2 * self.transactions.len() {
                    self.discovery.retain(|id| self.transactions.undiscovered(*id).is_some());
                }
            }
            Item::Report(report) => self.apply_report(report),
            Item::Decision { transaction, outcome } => {
                if self.decide(*transaction, *outcome) {
                    self.work.push(self.position, WorkItem::Decided(*transaction));
                }
            }
            Item::CommittedTogether { transactions, time } => {
                self.apply_committed_together(transactions, *time)
            }
            Item::PartsGivenUp { upto } => self.apply_parts_abandoned(*upto),
            Item::Applied { tablet, through } => self.apply_tablet_progress(*tablet, *through),
            Item::Released { tablet, release, .. } => {
                self.joint_commits.insert(*tablet, *release);
            }
            Item::Cdc(item) => self.apply_cdc(item),
            Item::Local(item) => self.apply_local(item),
            Item::Incident(item) => self.apply_incident(item),
            Item::Hold(item) => self.apply_hold(item),
            Item::Removal(item) => self.apply_removal(item),
            Item::Binding(item) => self.apply_binding(item),
            Item::CurrentColumns { table, version } => {
                self.tables.observe_version(*table, *version, true);
                self.agenda.schema_changed(*table);
            }
            Item::SafeTime { time } => {
                self.safe = Some((self.position, *time));
                self.last_time = self.last_time.max(*time);
                while let Some(&(at, id)) = self.above_safe.first().filter(|(at, _)| at <= time) {
                    self.above_safe.remove(&(at, id));
                    self.evict_if_finished(id);
                }
            }
        }
    }

    fn apply_copy(&mut self, stream: SourceTabletId, table: &str, state: CopyState) {
        let table_id = self.tables.get_or_assign_id(table);
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.state = state;
        }
        if let CopyState::Running { base, .. } = state {
            self.last_time = self.last_time.max(base);
            self.push_switch(stream, table_id, TableSwitch::Started { base });
        }
    }

    fn apply_hidden(
        &mut self,
        stream: SourceTabletId,
        table: &str,
        time: HybridTime,
        is_removed: bool,
    ) {
        let table_id = self.tables.get_or_assign_id(table);
        self.last_time = self.last_time.max(time);
        self.push_switch(stream, table_id, TableSwitch::Hidden { time });
        self.forget_column_history(stream, table);
        if let Some(copy) = self.table_copy_mut(stream, table) {
            copy.visible_base = None;
        }
        let copy = self.table_copy(stream, table);
        let was_visible = copy.is_some_and(|copy| copy.visible_at > LogPosition(0));
        // A lagging stream also mentions tables that the publication no longer listed.
        let was_listed = was_visible || copy.is_some_and(|copy| !copy.published.columns.is_empty());
        if is_removed && was_listed && self.commit_order != CommitOrder::CommonClock {
            self.incidents.record(stream, table, TableEvent::Left { was_visible }, self.position);
        }
        if let Some(record) = self.stream_mut(stream).filter(|_| is_removed) {
            record.copies.retain(|copy| copy.table != table);
        }
        if let Some(scopes) = self.scopes.get_mut(&stream).filter(|_| is_removed) {
            scopes.remove(table);
        }
        if is_removed && self.commit_order != CommitOrder::CommonClock {
            self.note_dropped(table, time);
        }
    }

    fn apply_report(&mut self, report: &Report) {
        for fact in &report.facts {
            if self.disputes.is_skipped(fact) {
                self.apply_skipped(report, fact);
            } else {
                self.apply_fact(report, fact);
            }
        }
        self.disputes.close_passed(report.stream, report.upto);
        let Some(record) = self.stream_mut(report.stream) else { return };
        record.checkpoint = report.upto;
        record.head = record.head.max(report.upto).max(report.head);
        for &(tablet, at) in &report.stored {
            record.record_stored(tablet, at);
        }
        self.apply_acknowledged(report.stream, report.acknowledged);
        self.pass_rounds();
        self.advance_start();
        self.advance_joins();
    }

    /// Applies a fact of a skipped transaction. Only its writes matter, and they are discarded.
    fn apply_skipped(&mut self, report: &Report, fact: &Fact) {
        let Fact::Branch { transaction, opened, tablets, .. } = fact else { return };
        let branch = BranchId { stream: report.stream, opened: *opened };
        // A transaction that was committed before it was skipped stays intact: its decision reaches
        // every tablet first.
        if !tablets.is_empty() {
            self.work
                .push(self.position, WorkItem::Discarded { branch, tablets: tablets[..].into() });
        }
        self.doom_by_source(transaction);
    }

    fn apply_fact(&mut self, report: &Report, fact: &Fact) {
        let stream = report.stream;
        match fact {
            Fact::Created { transaction, at } => {
                let id = self.find_or_create(transaction);
                self.record_position(id, stream, None, *at);
                let found = self.transactions.get_mut(id);
                if let Some(branch) =
                    found.and_then(|t| t.branches.iter_mut().find(|b| b.stream == stream))
                {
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
                self.apply_branch(
                    report,
                    transaction,
                    *opened,
                    *records,
                    (tablets, after),
                    applying.as_ref(),
                );
            }
            Fact::Commit { transaction, branch, at, time, involved } => {
                self.apply_commit(stream, transaction, *branch, *at, *time, involved);
            }
            Fact::Aborted { transaction, branch: None, at } => {
                if let Some(id) = self.transactions.find(transaction) {
                    self.record_position(id, stream, None, *at);
                    self.doom(id);
                }
            }
            Fact::Aborted { transaction, branch: Some(opened), at } => {
                self.apply_rolled_back(stream, transaction, *opened, *at);
            }
            Fact::SafeTime { time } => {
                if let Some(record) = self.stream_mut(stream) {
                    record.safe_time = record.safe_time.max(*time);
                    record.has_safe_time = true;
                }
                self.drop_branch_names(stream, *time);
            }
            Fact::NotRunning { transactions } => {
                for id in transactions
                    .iter()
                    .filter_map(|t| self.transactions.find(t))
                    .collect::<Vec<_>>()
                {
                    self.apply_not_running(stream, id);
                }
            }
            Fact::LastCommit(commit) => drop(self.incidents.last_commits.insert(stream, *commit)),
            Fact::Split { children, at: _ } => self.apply_split(stream, children),
            Fact::Marked { transaction, at, marker } => {
                self.apply_marked(stream, transaction, *at, marker)
            }
        }
    }

    fn apply_branch(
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
        let received = records + known.map_or(0, |t| t.carried_by(stream).records);
        let is_miscounted =
            common_clock && applying.and_then(|a| a.records).is_some_and(|all| all != received);
        if is_miscounted && records == 0 && known.is_none() {
            // An Applying record whose writes were not received is ignored. It repeats a record of
            // an evicted transaction (rule "any order"); if it does not, the transaction waits for
            // this stream, and is never partially visible.
            return;
        }
        let id = if common_clock {
            self.find_or_create(source)
        } else {
            self.find_by_branch(source, stream, opened).unwrap_or_else(|| {
                self.assign_branch(source, BranchId { stream, opened }, prepared_at, None)
            })
        };
        let commit_order = self.commit_order;
        let position = self.position;
        let Some(found) = self.transactions.get_mut(id) else { return };
        let decision = found.decision;
        let complete =
            found.branches.iter().find(|b| b.stream == stream && b.applying && common_clock);
        if let Some(opened) = complete.map(|branch| branch.opened) {
            // A repeated Applying record, perhaps from a puller that does not know where the branch
            // opened.
            self.record_position(id, stream, Some(opened), applying.map_or(report.upto, |a| a.at));
            return;
        }
        let at = applying.map_or(report.upto, |a| a.at);
        let has_ended = common_clock && applying.is_some();
        let applying = applying.filter(|_| !is_miscounted);
        let branch = found.branch_or_new(stream, opened);
        branch.ended |= has_ended;
        branch.prepared_at = branch.prepared_at.max(prepared_at);
        branch.add_writes(records, tablets, after);
        let is_complete = applying.is_some_and(|applying| branch.complete(applying));
        let branch_id = branch.id();
        let all_tablets = branch.tablets.clone();
        match decision.map(|d| d.outcome) {
            None if commit_order == CommitOrder::Atomic => {
                self.by_branch.insert(branch_id, id);
            }
            _ if tablets.is_empty() => {}
            None => {}
            Some(Outcome::Abort) => self
                .work
                .push(position, WorkItem::Discarded { branch: branch_id, tablets: all_tablets }),
            Some(Outcome::Commit(_)) => {
                self.work.push(position, WorkItem::Late { transaction: id, branch: branch_id })
            }
        }
        self.record_position(id, stream, Some(opened), at);
        if is_complete {
            self.apply_branch_complete(id, branch_id);
        }
    }

    /// Records that a stream has carried all of its branch.
    fn apply_branch_complete(&mut self, id: TransactionId, BranchId { stream, opened }: BranchId) {
        if self.commit_order == CommitOrder::Ordered {
            if let Some(record) = self.stream_mut(stream) {
                record.cut_queue.push_back(CutEvent::Prepare { transaction: id, opened });
            }
            self.advance_cut(stream);
        }
        self.agenda.push(id);
        // The first records of a large branch arrived without the time of its PREPARE.
        let committed_at =
            self.transactions.get(id).and_then(|t| t.commit.as_ref()).map(|commit| commit.time);
        if let Some(committed_at) = committed_at {
            self.split_off_later_use(id, committed_at, None);
        }
    }

    fn apply_commit(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        branch: Option<OpId>,
        at: OpId,
        time: HybridTime,
        involved: &Involvement,
    ) {
        let id = match branch {
            Some(opened) => self.find_by_branch(source, stream, opened),
            None if self.is_repeated_commit(source, time) => {
                return self.disputes.record_repeat(source, time);
            }
            None => Some(self.find_or_create(source)),
        };
        let Some(id) = id else { return };
        self.record_position(id, stream, branch, at);
        let listed = self.listed(stream, involved).map(Vec::into_boxed_slice);
        let Some(found) = self.transactions.get_mut(id) else { return };
        let mut was_prepared = true;
        if let Some(branch) = branch.and_then(|opened| found.branch_mut(stream, opened)) {
            branch.ended = true;
            was_prepared = branch.opened.term != at.term || branch.prepared_at != HybridTime::MIN;
            // A PREPARE at the position of its COMMIT PREPARED was sent late: it was prepared
            // before the slot existed, and so precedes everything in the stream. Ordering it by its
            // position would create a cycle of waits.
            branch.inside_cut |= was_prepared
                && *involved == Involvement::Discovered
                && branch.opened.term == at.term;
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
                self.discovery.add_commit(UnprovedCommit {
                    transaction: id,
                    stream,
                    at,
                    logged_at: self.position,
                });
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
                record.cut_queue.push_back(CutEvent::Commit { transaction: id });
            }
            self.advance_cut(stream);
        }
        self.agenda.push(id);
        self.wake_waiters(id);
        self.evict_if_finished(id);
    }

    fn apply_rolled_back(
        &mut self,
        stream: SourceTabletId,
        source: &SourceTransactionId,
        opened: OpId,
        at: OpId,
    ) {
        self.open_fences_mut().for_each(|fence| fence.resolve(stream, source, at));
        let Some(id) = self.find_by_branch(source, stream, opened) else { return };
        self.record_position(id, stream, Some(opened), at);
        let position = self.position;
        let Some(found) = self.transactions.get_mut(id) else { return };
        if found.branches.len() == 1 {
            found.branches[0].ended = true;
            self.doom(id);
            return;
        }
        // The "Rolled back" rule in `uses`: the branch leaves its transaction, which continues with
        // the other branches.
        let mut index =
            found.branches.iter().position(|b| b.stream == stream && b.opened == opened);
        if planted(Bug::RolledBackBranchStays) {
            index = None;
        }
        if let Some(index) = index {
            let branch = found.branches.remove(index);
            self.by_branch.remove(&branch.id());
            self.work.push(
                position,
                WorkItem::Discarded { branch: branch.id(), tablets: branch.tablets },
            );
        }
        self.agenda.push(id);
        self.wake_waiters(id);
    }

    /// Records that the Commit record can no longer arrive on this stream. If no other stream could
    /// carry it, the transaction is aborted (rule "aborts are facts").
    fn apply_not_running(&mut self, stream: SourceTabletId, id: TransactionId) {
        let Some(found) = self.transactions.get(id) else { return };
        if found.commit.is_some() || found.decision.is_some() {
            return;
        }
        let cannot_commit = match self.carrier(found) {
            Some(carrier) => carrier == stream,
            None => {
                let passed = self.not_running.entry(id).or_default();
                passed.insert(stream);
                self.streams.iter().filter(|s| !s.left).all(|s| passed.contains(&s.stream))
            }
        };
        if cannot_commit {
            self.doom(id);
        }
    }

    pub(super) fn apply_split(&mut self, parent: SourceTabletId, children: &[SourceTabletId]) {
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

    pub(super) fn doom_by_source(&mut self, source: &SourceTransactionId) {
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

    /// Applies a decision. Returns whether it creates work for the replica tablets.
    pub(super) fn decide(&mut self, id: TransactionId, outcome: Outcome) -> bool {
        let position = self.position;
        let commit_order = self.commit_order;
        if matches!(outcome, Outcome::Commit(_)) {
            self.split_off_joining_branches(id);
        }
        let Some(found) = self.transactions.get_mut(id).filter(|t| t.decision.is_none()) else {
            return false;
        };
        found.decision = Some(Decision { outcome, position });
        let time = found.commit.as_ref().map(|c| c.time);
        let in_first_cut = found.in_first_cut;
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
            CommitOrder::Ordered => {
                streams.iter().for_each(|branch| self.advance_cut(branch.stream))
            }
            CommitOrder::Atomic => {
                for branch in &streams {
                    self.by_branch.remove(branch);
                }
                self.markers.remove_decided(id, &mut self.agenda);
            }
        }
        self.wake_waiters(id);
        if in_first_cut && let StartPhase::FirstCut { undecided, .. } = &mut self.start {
            *undecided -= 1;
            if *undecided == 0 {
                self.start = StartPhase::Complete;
            }
        }
        if !wrote {
            self.mark_applied(id);
        }
        wrote
    }

    /// Completes discovery for the transactions whose rounds every stream has passed.
    pub(super) fn pass_rounds(&mut self) {
        if self.discovery.rounds.is_empty() {
            return;
        }
        let streams = &self.streams;
        let head =
            |s: SourceTabletId| streams.get(s.0 as usize).filter(|r| !r.left).map(|r| r.head);
        for id in self.discovery.take_passed(head) {
            self.mark_discovered(id);
        }
    }

    fn mark_discovered(&mut self, id: TransactionId) {
        if let Some(commit) = self.transactions.get_mut(id).and_then(|t| t.commit.as_mut()) {
            commit.discovered = true;
            self.agenda.push(id);
        }
    }

    /// Advances the start phase if the fence is passed.
    pub(super) fn advance_start(&mut self) {
        let StartPhase::Fenced(fence) = &mut self.start else { return };
        let streams = &self.streams;
        let head = |s: SourceTabletId| {
            streams.get(s.0 as usize).filter(|r| !r.left).map_or(OpId::MAX, |r| r.head)
        };
        let mut is_passed = fence.is_passed(head);
        if planted(Bug::FenceWithoutPrepared) {
            is_passed = fence.is_reached(head);
        }
        if planted(Bug::StartFenceSkipped) {
            is_passed = true;
        }
        if !is_passed {
            return;
        }
        let fence = fence.fence().clone();
        let waiting: Vec<TransactionId> = self.undecided.iter().map(|(_, id)| *id).collect();
        for &id in &waiting {
            let Some(found) = self.transactions.get_mut(id) else { continue };
            found.in_first_cut = true;
            // A transaction that committed before the prepared transactions were listed needs no
            // round: all of its branches were prepared by then, so each is in the list or ended
            // before the fence. One that committed later may have a branch after another stream's
            // fence position.
            let before = |branch: &Branch| {
                branch.ended && branch.last_position <= fence.before_of(branch.stream)
            };
            let before_list = found.branches.iter().any(before);
            if let Some(commit) = found.commit.as_mut() {
                commit.discovered |= before_list;
            }
            self.agenda.push(id);
        }
        self.start = match waiting.len() as u64 {
            0 => StartPhase::Complete,
            undecided => StartPhase::FirstCut { fence, undecided },
        };
    }
}
