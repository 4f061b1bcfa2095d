//! Handling of streams that join a log after its start phase, and of streams that leave it.
//!
//! A joining stream is pulled and copied while nothing of it is visible. On every tick,
//! `admit_streams` moves it through the phases of `Joining`, until all its tables appear in one
//! entry. A stream that cannot resume *rejoins*: it leaves, and a new stream with the same name
//! joins.

use super::distributed;
use super::distributed::Hide;
use super::replacing::{ReadyCopy, was_visible};
use super::state::TableCopy;
use crate::coordinator::Coordinator;
use crate::coordinator::log::{Awaited, CommitOrder, CopyState, Item};
use crate::coordinator::transactions::state::{Joining, StartPhase, StreamRecord};
use crate::planted::{Bug, planted};
use crate::problem::{Kind, Problem, command};
use crate::record::{HybridTime, OpId, SourceTabletId};

impl Coordinator {
    /// Returns the streams that a configuration with these names would remove. With a common clock
    /// there are none.
    #[must_use]
    pub fn unconfigured(&self, names: &[&str]) -> Vec<(SourceTabletId, String)> {
        if self.state().commits.commit_order == CommitOrder::CommonClock {
            return Vec::new();
        }
        let is_removed = |s: &&StreamRecord| !s.left && !names.contains(&s.name.as_str());
        self.state()
            .commits
            .streams
            .iter()
            .filter(is_removed)
            .map(|s| (s.stream, s.name.clone()))
            .collect()
    }

    /// Returns a server that a configuration with these names lacks, although nobody has asked to
    /// remove it. Such a configuration may be outdated, and would tear that server's transactions.
    /// One without any names removes nothing.
    #[must_use]
    pub fn missing_source(&self, names: &[&str]) -> Option<Problem> {
        if names.is_empty() {
            return None;
        }
        let removable = self.settings.removable.as_ref()?;
        let mut missing = self.unconfigured(names).into_iter().map(|(_, name)| name);
        let name = missing.find(|name| !removable.contains(name))?;
        let rows = if self.settings.read_directly { "keeps" } else { "deletes" };
        let remedy = format!(
            "restore its entry, and restart; or remove it with `{}`, which {rows} its rows (in the \
             chart, list it in removedSources)",
            command("run --remove", &name)
        );
        let message = format!("the configuration is missing source server {name}");
        Some(Problem::new(Kind::ServerRemoval, message).with_remedy(remedy))
    }

    /// Applies the configured list of streams: joins those that the log does not know, and removes
    /// those that are no longer listed. Returns the names of the removed streams.
    pub fn handle_configured(&mut self, now: HybridTime, names: &[&str]) -> Vec<String> {
        let removed = self.unconfigured(names);
        for (stream, _) in &removed {
            self.begin_removal(now, *stream);
        }
        for name in names {
            self.handle_stream_joined(now, name);
        }
        self.settle(now);
        removed.into_iter().map(|(_, name)| name).collect()
    }

    /// Makes a stream leave and join again under the same name, with a new slot, because it cannot
    /// resume. Readers are held until it has joined.
    pub(super) fn rejoin(&mut self, now: HybridTime, stream: SourceTabletId) {
        let name = self.state().stream_name(stream).to_owned();
        let how = if self.was_ever_visible(&name) { Hide::UntilCopied } else { Hide::Permanently };
        let visible = self.state().copies(stream).iter().filter(|copy| was_visible(copy));
        let tables: Vec<_> = visible.map(|copy| copy.table.clone()).collect();

        // The hold must begin before the stream's rows are hidden.
        if self.state().commits.joins_late() {
            self.log.hold_for(now, Awaited::Server(name.clone()));
        }
        distributed::hide_tables_with_shards_on(&mut self.log, now, stream);
        self.remove_stream(now, stream, how);
        self.handle_stream_joined(now, &name);

        // If the replica cannot tell this server's rows from the others', those are copied too.
        for table in &tables {
            self.copy_requests().request_all_parts(now, table);
        }
    }

    /// Whether any rows of a source tablet were ever visible. If not, no reader can miss them.
    pub(super) fn was_ever_visible(&self, name: &str) -> bool {
        let mut of_name = self.state().commits.streams.iter().filter(|stream| stream.name == name);
        of_name.any(|stream| self.state().copies(stream.stream).iter().any(was_visible))
    }

    /// Makes a stream leave, and hides its rows from this entry on.
    pub(super) fn remove_stream(&mut self, now: HybridTime, stream: SourceTabletId, how: Hide) {
        let time = self.log.next_time(now);
        let copies = self.state().copies(stream);
        let tables: Vec<_> = copies.iter().map(|copy| copy.table.clone()).collect();
        let gone = how == Hide::Permanently;
        for table in tables {
            self.log.add(now, Item::CopyHidden { stream, table, time, gone });
        }
        self.log.add(now, Item::StreamLeft { stream });
    }

    /// Advances joining streams: includes them in rounds once they are copied, and makes them
    /// visible once that is safe.
    pub(crate) fn admit_streams(&mut self, now: HybridTime) {
        // A stream that joins late waits for the first cut of the original streams.
        if self.state().commits.start != StartPhase::Complete {
            return;
        }
        let active = self.state().live_streams();
        let joining_streams: Vec<_> =
            active.filter_map(|s| Some((s.stream, s.joining.clone()?))).collect();
        for (stream, joining) in joining_streams {
            let Some(record) = self.state().stream(stream) else { continue };
            match joining {
                Joining::Copying => {
                    let copied = self
                        .state()
                        .copies(record.stream)
                        .iter()
                        .all(|c| matches!(c.state, CopyState::Done { .. }));
                    if record.slot.is_some() && copied {
                        self.log.add(now, Item::StreamCounted { stream });
                    }
                }
                // `source_queries` takes the fence, and the state notices when it is passed.
                Joining::Counted | Joining::Fenced(_) => {}
                Joining::Passed { upto } => {
                    let others = self.ready_copies();
                    if self.may_become_visible(stream, upto, &others) {
                        self.make_stream_visible(now, stream, &others);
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
        others: &[ReadyCopy],
    ) -> bool {
        let copies = self.state().copies(stream);
        // A copy may already be visible if a join was interrupted between two entries, which
        // earlier versions allowed.
        let is_copied = copies.iter().all(|copy| copy.as_ready().is_some() || copy.is_complete());
        let waits = copies.iter().any(|copy| {
            !distributed::is_distributed(self.state(), &copy.table)
                && self.replacement_rules().must_wait(&copy.table, others)
        });

        // The transactions in the copies' snapshots must be decided too. A stream that has left
        // will never advance, so it is not waited for.
        let ready = copies.iter().filter_map(TableCopy::as_ready);
        upto.extend(ready.map(|(_, snapshot)| (stream, snapshot)));
        upto.retain(|(stream, _)| self.state().stream(*stream).is_some_and(|record| !record.left));
        if !is_copied
            || waits
            || self.first_copies_wait_for_parts()
            || self.state().may_duplicate_rows(stream).is_some()
        {
            return false;
        }

        if planted(Bug::JoinVisibleTooEarly) {
            return true;
        }
        upto.into_iter()
            .all(|(stream, at)| self.blockers.is_decided_upto(self.log.commits(), stream, at))
    }

    /// Makes all tables of a joining stream visible in one entry. `others` are the ready copies of
    /// the other streams. Those that replace a table together with this stream's part become
    /// visible with it.
    fn make_stream_visible(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        others: &[ReadyCopy],
    ) {
        let state = self.state();
        let time = self.log.next_time(now);
        // The parts of a distributed table become visible later, all together.
        let is_distributed = |table: &str| distributed::is_distributed(state, table);

        let mut items = Vec::new();
        if self.replacement_rules().replaces_tables() {
            for other in others {
                if state.table_copy(stream, &other.table).is_some() && !is_distributed(&other.table)
                {
                    items.push(other.visible_from(time));
                }
            }
        }

        for copy in state.copies(stream) {
            if let Some((base, _)) = copy.as_ready()
                && !is_distributed(&copy.table)
            {
                items.push(Item::CopyShown { stream, table: copy.table.clone(), base, time });
            }
        }
        items.push(Item::StreamShown { stream, time });
        self.log.add_together(now, items);
    }
}
