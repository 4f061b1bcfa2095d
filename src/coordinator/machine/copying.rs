//! Copies: asked for, begun, durable, shown.
//! The rule and its reasons stand in `state/copies.rs`.

use super::replacing::Showable;
use super::{Coordinator, Promise, distributed};
use crate::coordinator::log::{CommitOrder, CopyState, Item, PublishedTable, Scope};
use crate::coordinator::state::Refused;
use crate::planted::{Bug, planted};
use crate::record::{Epoch, HybridTime, OpId, SourceTabletId};

impl Coordinator {
    /// Whether each stream's tables are copied by themselves: not with a common clock (`generations`).
    pub(super) fn takes_copies(&self) -> bool {
        self.state().commit_order != CommitOrder::CommonClock
    }

    /// Whether people read the replica by themselves, so that the rows of a stream that leaves stay where they are.
    #[must_use]
    pub fn is_read_directly(&self) -> bool {
        self.settings.read_directly
    }

    /// A stream's slot stands: it carries what commits above this position. Its tables are being copied from its snapshot,
    /// under the base that is the answer.
    ///
    /// # Errors
    /// Fenced.
    pub fn handle_slot(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        start: OpId,
        identity: &str,
        tables: &[PublishedTable],
    ) -> Result<Promise<HybridTime>, Refused> {
        self.check_puller(stream, puller)?;
        for table in tables {
            self.copy_requests().ask_for_copy(now, stream, &table.name, OpId::ZERO, true);
            self.log
                .add(now, Item::Published { stream, table: PublishedTable { scope: String::new(), ..table.clone() } });
            self.add_scope(now, stream, table);
        }
        let names: Vec<_> = tables.iter().map(|table| table.name.clone()).collect();
        let base = self.begin_copies(now, stream, &names);
        if self.state().stream(stream).is_some_and(|record| record.is_taken_over_by(identity)) {
            self.questions.outdate_round();
        }
        self.log.add(now, Item::Slot { stream, start, identity: identity.to_owned() });
        self.settle(now);
        Ok(self.log.promise(base))
    }

    /// Keeps how a table is published, if that is news.
    pub(super) fn add_scope(&mut self, now: HybridTime, stream: SourceTabletId, table: &PublishedTable) {
        let known = self.state().scope(stream, &table.name);
        let scope = Scope::read(known).kept(&Scope::read(&table.scope)).unwrap_or_else(|| table.scope.clone());
        if known != scope {
            let table = table.name.clone();
            self.log.add(now, Item::Scoped { stream, table, scope });
        }
    }

    /// Copies of these tables begin, from a snapshot that is taken once the answer is durable: the base of their rows.
    ///
    /// # Errors
    /// Fenced; or one of them was asked for again since the look that said they may begin: what is read now is not what was
    /// asked for.
    pub fn handle_copy_begun(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        tables: &[String],
    ) -> Result<Promise<HybridTime>, Refused> {
        self.check_puller(stream, puller)?;
        for table in tables {
            let after = self.state().table_copy(stream, table).map_or(OpId::MAX, |copy| copy.after);
            if !self.blockers.is_decided_upto(self.log.state(), stream, after) {
                return Err(Refused::AskedAgain(table.clone()));
            }
        }
        let base = self.begin_copies(now, stream, tables);
        self.settle(now);
        Ok(self.log.promise(base))
    }

    fn begin_copies(&mut self, now: HybridTime, stream: SourceTabletId, tables: &[String]) -> HybridTime {
        let base = self.log.next_time(now);
        for table in tables {
            let state = CopyState::Running { base, snapshot: OpId::ZERO };
            self.log.add(now, Item::Copy { stream, table: table.clone(), state });
        }
        base
    }

    /// Every row of a table's copy is durable at the replica tablets. One that began again since is not meant.
    ///
    /// # Errors
    /// Fenced.
    pub fn handle_copied(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        table: &str,
        (base, snapshot, rows): (HybridTime, OpId, u64),
    ) -> Result<Promise<()>, Refused> {
        self.check_puller(stream, puller)?;
        let copy = self.state().table_copy(stream, table);
        if copy.is_some_and(|copy| matches!(copy.state, CopyState::Running { base: running, .. } if running == base)) {
            let state = CopyState::Done { base, snapshot, rows };
            self.log.add(now, Item::Copy { stream, table: table.to_owned(), state });
            self.pullers.flush_heads(&mut self.log, now);
            self.show_copies(now);
        }
        Ok(self.log.promise(()))
    }

    /// Shows every copy that may be seen now, of streams that take part.
    pub(super) fn show_copies(&mut self, now: HybridTime) {
        if !self.takes_copies() {
            self.advance_source_copy(now);
            return self.settle(now);
        }
        if self.state().safe.is_none() && self.first_copies_wait_for_parts() {
            return self.settle(now);
        }
        let live = self.state().streams.iter().filter(|s| !s.left && s.joining.is_none());
        let done = live.flat_map(|s| s.copies.iter().map(move |copy| (s.stream, copy)));
        let done = done.filter_map(|(stream, copy)| Some((stream, copy.table.clone(), copy.to_show()?)));
        let mut whole = Vec::new();
        for (stream, table, (base, snapshot)) in done.collect::<Vec<_>>() {
            if self.blockers.is_decided_upto(self.log.state(), stream, snapshot) || planted(Bug::CopyShownAtOnce) {
                whole.push((stream, table, base));
            }
        }
        distributed::show_distributed(&mut self.log, now, &mut whole);
        let mut shown: Vec<_> =
            whole.iter().filter(|(_, table, _)| self.replacing().awaited(table, &whole).is_none()).collect();
        if self.replacing().replaces_tables() {
            shown.sort_by_key(|(_, table, _)| table);
        }
        for parts in shown.chunk_by(|(_, one, _), (_, next, _)| one == next) {
            let mut time = self.log.next_time(now);
            let shown = |(stream, table, base): &&Showable| {
                let shown = Item::CopyShown { stream: *stream, table: table.clone(), base: *base, time };
                time = time.next();
                shown
            };
            let shown = parts.iter().map(shown);
            if self.replacing().replaces_tables() {
                self.log.add_together(now, shown);
            } else {
                shown.for_each(|shown| self.log.add(now, shown));
            }
        }
        self.settle(now);
    }
}
