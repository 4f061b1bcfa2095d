//! Handling of streams that join a log after its start phase, and of streams that leave it.

use super::Coordinator;
use super::distributed::{self, Hide};
use super::replacing::was_visible;
use crate::coordinator::log::{CommitOrder, CopyState, Item};
use crate::coordinator::state::{Joining, StartPhase, StreamRecord, TableCopy};
use crate::planted::{Bug, planted};
use crate::record::{HybridTime, OpId, SourceTabletId};

impl Coordinator {
    /// Returns the streams that a configuration with these names would remove. With a common clock
    /// there are none.
    #[must_use]
    pub fn unconfigured(&self, names: &[&str]) -> Vec<(SourceTabletId, String)> {
        if self.state().commit_order == CommitOrder::CommonClock {
            return Vec::new();
        }
        let is_removed = |s: &&StreamRecord| !s.left && !names.contains(&s.name.as_str());
        self.state().streams.iter().filter(is_removed).map(|s| (s.stream, s.name.clone())).collect()
    }

    /// Applies the configured list of streams: joins those that the log does not know, and removes
    /// those that are no longer listed. Returns the names of the removed streams.
    pub fn handle_configured(&mut self, now: HybridTime, names: &[&str]) -> Vec<String> {
        let removed = self.unconfigured(names);
        for (stream, _) in &removed {
            self.remove_stream(now, *stream, Hide::Permanently);
        }
        for name in names {
            self.handle_stream_joined(now, name);
        }
        self.settle(now);
        removed.into_iter().map(|(_, name)| name).collect()
    }

    /// Makes a stream leave and join again under the same name, because its slot or server was
    /// replaced and it cannot resume. Its slot is recreated, and its tables are unreadable until
    /// they are visible again ([`crate::coordinator::State::unreadable`]).
    pub(super) fn rejoin(&mut self, now: HybridTime, stream: SourceTabletId) {
        let name = self.state().stream_name(stream).to_owned();
        let how = if self.was_ever_visible(&name) { Hide::UntilCopied } else { Hide::Permanently };
        self.remove_stream(now, stream, how);
        self.handle_stream_joined(now, &name);
        self.settle(now);
    }

    /// Whether any rows of a source tablet were ever visible. If not, no reader can miss them.
    pub(super) fn was_ever_visible(&self, name: &str) -> bool {
        let mut of_name = self.state().streams.iter().filter(|stream| stream.name == name);
        of_name.any(|stream| stream.copies.iter().any(was_visible))
    }

    /// Makes a stream leave, and hides its rows from this entry on.
    fn remove_stream(&mut self, now: HybridTime, stream: SourceTabletId, how: Hide) {
        distributed::hide_tables_with_shards_on(&mut self.log, now, stream);
        let time = self.log.next_time(now);
        let copies = self.state().copies(stream);
        for table in copies.iter().map(|copy| copy.table.clone()).collect::<Vec<_>>() {
            self.log
                .add(now, Item::CopyHidden { stream, table, time, gone: how == Hide::Permanently });
        }
        self.log.add(now, Item::StreamLeft { stream });
    }

    /// Advances joining streams: includes them in rounds once they are copied, and makes them
    /// visible once that is safe.
    pub(super) fn admit_streams(&mut self, now: HybridTime) {
        if self.state().start != StartPhase::Complete {
            return;
        }
        let active = self.state().live_streams();
        let joining_streams: Vec<_> =
            active.filter_map(|s| Some((s.stream, s.joining.clone()?))).collect();
        for (stream, joining) in joining_streams {
            let Some(record) = self.state().stream(stream) else { continue };
            match joining {
                Joining::Copying => {
                    let copied =
                        record.copies.iter().all(|c| matches!(c.state, CopyState::Done { .. }));
                    if record.slot.is_some() && copied {
                        self.log.add(now, Item::StreamCounted { stream });
                    }
                }
                Joining::Counted | Joining::Fenced(_) => {}
                Joining::Passed { upto } => {
                    if self.may_become_visible(stream, upto) {
                        self.make_stream_visible(now, stream);
                    }
                }
            }
        }
    }

    /// Whether a joining stream can be made visible atomically: its copies are finished, none waits
    /// for another stream's copy, and everything that committed before them is decided.
    fn may_become_visible(
        &mut self,
        stream: SourceTabletId,
        mut upto: Vec<(SourceTabletId, OpId)>,
    ) -> bool {
        let copies = self.state().copies(stream);
        // A copy may already be visible if a join was interrupted between two entries, which
        // earlier versions allowed.
        let is_copied = copies.iter().all(|copy| copy.as_ready().is_some() || copy.is_complete());
        let waits = copies.iter().any(|copy| {
            !distributed::is_distributed(self.state(), &copy.table)
                && self.replacement_rules().awaited(&copy.table, &[]).is_some()
        });
        let ready = copies.iter().filter_map(TableCopy::as_ready);
        upto.extend(ready.map(|(_, snapshot)| (stream, snapshot)));
        upto.retain(|(stream, _)| self.state().stream(*stream).is_some_and(|record| !record.left));
        if !is_copied || waits || self.first_copies_wait_for_parts() {
            return false;
        }
        if planted(Bug::JoinVisibleTooEarly) {
            return true;
        }
        upto.into_iter()
            .all(|(stream, at)| self.blockers.is_decided_upto(self.log.state(), stream, at))
    }

    fn make_stream_visible(&mut self, now: HybridTime, stream: SourceTabletId) {
        let time = self.log.next_time(now);
        let copies = self.state().copies(stream);
        let to_item = |copy: &TableCopy| {
            let (base, _) = copy.as_ready()?;
            Some(Item::CopyShown { stream, table: copy.table.clone(), base, time })
        };
        // Its part of a distributed table becomes visible later, together with the other parts.
        let copies =
            copies.iter().filter(|copy| !distributed::is_distributed(self.state(), &copy.table));
        let items: Vec<_> =
            copies.filter_map(to_item).chain([Item::StreamShown { stream, time }]).collect();
        self.log.add_together(now, items);
    }
}
