//! Copying tables while replication continues: the state of each copy, and when it may start and
//! become visible.
//!
//! A **copy** transfers one stream's part of one table from a snapshot taken while the stream is
//! running. Versions of that table that the stream carries in the meantime are decided and applied
//! as usual, so the copied rows must be ordered before them, and no reader may see a partial copy.
//! Three log items ensure this:
//!
//! 1. **Requested** ([`CopyState::Pending`]), because the table is new in the publication, was
//!    replaced by another of the same name, has changed its columns, or because an operator asked.
//!    The copy may start once everything is decided that committed in the stream at or before the
//!    position read when the need was noticed: the stream's writes to the table under its old name
//!    or columns then have times before the copy's.
//! 2. **Started** ([`CopyState::Running`]) sets the hybrid time of the copied rows, the **base**,
//!    after every time in the log, and is durable before the snapshot is taken. Whatever is decided
//!    later is after the base, and is applied on top of the copied rows. Whatever was decided
//!    earlier is in the snapshot, including branches that the server had not yet finished: a
//!    snapshot is taken only after every transaction has ended that had written to the table when
//!    it was requested. A transaction that committed between the two points is in the snapshot, and
//!    is also decided after the base. So during a copy every version stores its transaction's xid,
//!    and the copied rows come with the xids that the snapshot sees
//!    ([`crate::record::XidSnapshot`]): versions of those transactions are ignored on top of the
//!    copy. (For readers of an earlier copy they still apply: writing the same complete rows again
//!    changes nothing.) Each attempt has its own base, so the rows of an interrupted attempt are
//!    never visible.
//! 3. **Visible** ([`crate::coordinator::Item::CopyShown`]) once every row is durable and
//!    everything that committed in the stream at or before the snapshot's position is decided. A
//!    decision depends on discovery, which has made every other server's stream pass a position
//!    read after that commit; so this acts as a new start fence for exactly the transactions in the
//!    copy, and none is partially visible. Readers from that entry and time on see the copied rows
//!    and the versions after the base; earlier readers see what they saw before.
//!
//! A table that leaves the publication, or whose rows can no longer be identified as before, is
//! **hidden** from an entry and time on ([`crate::coordinator::Item::CopyHidden`]): nothing that
//! its stream carries for it is visible until a copy is.
//!
//! The initial copies, one per table, use the slot's own snapshot; no reads are served until all of
//! them are visible.

use crate::coordinator::State;
use crate::coordinator::log::{CommitOrder, CopyState};
use crate::coordinator::transactions::state::StreamRecord;
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId};

/// The state of one stream's part of one table.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub struct TableCopy {
    /// `schema.table`.
    pub table: String,
    /// The progress of the copy.
    pub state: CopyState,
    /// The copy may start once every transaction that committed in the stream at or before this
    /// position is decided. `OpId::MAX` until a publication check sets it.
    pub after: OpId,
    /// The base of the visible copy, or `None` while the part is hidden.
    pub visible_base: Option<HybridTime>,
    /// The entry that last made a copy visible; zero if none ever was.
    pub visible_at: LogPosition,
}

impl TableCopy {
    pub(crate) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            state: CopyState::Pending,
            after: OpId::MAX,
            visible_base: None,
            visible_at: LogPosition(0),
        }
    }

    /// Returns the base and snapshot position of a copy whose rows are all durable, but not yet
    /// visible.
    #[must_use]
    pub fn as_ready(&self) -> Option<(HybridTime, OpId)> {
        match self.state {
            CopyState::Done { base, snapshot, .. } if self.visible_base != Some(base) => {
                Some((base, snapshot))
            }
            _ => None,
        }
    }

    /// Returns the position that the stream must reach before the copy may start or become visible,
    /// if known.
    #[must_use]
    pub fn waits_for(&self) -> Option<OpId> {
        match self.state {
            CopyState::Done { .. } => self.as_ready().map(|(_, snapshot)| snapshot),
            CopyState::Pending | CopyState::Running { .. } => {
                Some(self.after).filter(|after| *after != OpId::MAX)
            }
        }
    }

    /// Whether a copy was requested without the position that its stream must reach first.
    pub(crate) fn awaits_reading(&self) -> bool {
        !matches!(self.state, CopyState::Done { .. }) && self.after == OpId::MAX
    }

    /// Whether every row is durable and visible.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        matches!(self.state, CopyState::Done { base, .. } if self.visible_base == Some(base))
    }
}

impl State {
    /// Returns a stream's parts of all tables.
    #[must_use]
    pub fn copies(&self, stream: SourceTabletId) -> &[TableCopy] {
        self.parts.copies.get(&stream).map_or(&[], Vec::as_slice)
    }

    /// Returns a stream's part of a table.
    #[must_use]
    pub fn table_copy(&self, stream: SourceTabletId, table: &str) -> Option<&TableCopy> {
        let copies = self.copies(stream);
        copies
            .binary_search_by(|copy| copy.table.as_str().cmp(table))
            .ok()
            .map(|index| &copies[index])
    }

    /// Like [`State::table_copy`], but creates the part if it is unknown.
    pub(super) fn table_copy_mut(
        &mut self,
        stream: SourceTabletId,
        table: &str,
    ) -> Option<&mut TableCopy> {
        self.stream(stream)?;
        let copies = self.parts.copies.entry(stream).or_default();
        let index = match copies.binary_search_by(|copy| copy.table.as_str().cmp(table)) {
            Ok(index) => index,
            Err(index) => {
                copies.insert(index, TableCopy::new(table));
                index
            }
        };
        copies.get_mut(index)
    }

    /// Returns a stream whose copy keeps the table from being read at this position, or `None` if
    /// it can be read.
    ///
    /// A table is unreadable while a stream that had a part of it rejoins, and while none of its
    /// parts is visible.
    #[must_use]
    pub fn unreadable(&self, table: &str, position: LogPosition) -> Option<SourceTabletId> {
        if self.commits.commit_order == CommitOrder::CommonClock
            || self.parts.holds.was_readable(table, position)
        {
            return None;
        }

        let had_table = |name: &str| {
            let before =
                self.commits.streams.iter().filter(|stream| stream.left && stream.name == name);
            before.flat_map(|stream| self.copies(stream.stream)).any(|copy| copy.table == table)
        };

        // A stream that has finished joining is visible only from some entry on, and these readers
        // may be before that entry.
        let is_missed = |stream: &&StreamRecord| {
            let copies = self.copies(stream.stream);
            stream.joining.is_some()
                || !copies.is_empty() && copies.iter().all(|copy| copy.visible_at > position)
        };
        let mut rejoining =
            self.commits.streams.iter().filter(|stream| !stream.left && had_table(&stream.name));
        if let Some(stream) = rejoining.find(is_missed) {
            return Some(stream.stream);
        }

        // Otherwise one visible part is enough.
        let live = self.live_streams().map(|stream| stream.stream);
        let parts = live.filter_map(|stream| Some((stream, self.table_copy(stream, table)?)));
        let parts: Vec<_> = parts.collect();
        let is_visible = parts
            .iter()
            .any(|(_, copy)| copy.visible_base.is_some() && copy.visible_at <= position);
        if is_visible {
            return None;
        }
        parts.first().map(|(stream, _)| *stream)
    }

    /// Returns the time at which a table appeared, if readers at this position know it but read at
    /// an earlier time.
    #[must_use]
    pub fn appears_later(
        &self,
        table: &str,
        position: LogPosition,
        time: HybridTime,
    ) -> Option<HybridTime> {
        let (id, _) = self.tables.find(table)?;
        let &(at, since) = self.parts.appeared.get(&id)?;
        (at <= position && time < since && since < HybridTime::MAX).then_some(since)
    }

    /// Returns the streams whose part of a table has never been visible, except joining ones.
    pub(super) fn uncopied_parts(&self, table: &str) -> impl Iterator<Item = SourceTabletId> {
        let joined = self.live_streams().filter(|record| record.joining.is_none());
        joined.map(|record| record.stream).filter(move |stream| {
            self.table_copy(*stream, table).is_some_and(|copy| copy.visible_at == LogPosition(0))
        })
    }

    /// Returns a stream whose rows readers at this position lack, because its server may have the
    /// table, but does not send it or has only just begun to.
    #[must_use]
    pub fn unsent_part(&self, table: &str, position: LogPosition) -> Option<SourceTabletId> {
        for record in self.live_streams() {
            let since = self.parts.incidents.unsent_since(record.stream, table);
            if since.is_some_and(|since| since <= position) {
                return Some(record.stream);
            }
        }
        let (id, _) = self.tables.find(table)?;
        let &(at, since) = self.parts.appeared.get(&id)?;
        if at > position || since < HybridTime::MAX {
            return None;
        }
        self.uncopied_parts(table).next()
    }

    /// Whether readers at this position miss rows of any table that were visible before, and will
    /// be again.
    #[must_use]
    pub fn misses_rows(&self, position: LogPosition) -> bool {
        let is_missed = |copy: &TableCopy| {
            copy.visible_at > position
                || copy.visible_base.is_none() && copy.visible_at > LogPosition(0)
        };
        let had_rows = |name: &str| {
            self.commits
                .streams
                .iter()
                .any(|s| s.left && s.name == name && !self.copies(s.stream).is_empty())
        };
        let mut live = self.live_streams();
        live.any(|stream| {
            self.copies(stream.stream).iter().any(is_missed)
                || stream.joining.is_some() && had_rows(&stream.name)
        })
    }

    /// Whether every table of every stream that readers wait for is copied and visible.
    pub(crate) fn are_copies_visible(&self) -> bool {
        let awaited =
            self.commits.streams.iter().filter(|stream| !stream.left && stream.joining.is_none());
        awaited.flat_map(|stream| self.copies(stream.stream)).all(TableCopy::is_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A read point may be older than the machine's state: the part of a rejoined stream is missing
    /// before the entry that makes it visible, even if the stream has since finished joining.
    #[test]
    fn a_table_is_unreadable_before_a_rejoined_part_is_visible() {
        let mut state = State::default();
        state.commits.commit_order = CommitOrder::Ordered;
        for (number, name, visible_at) in [(0, "a", 5), (1, "b", 6), (2, "b", 15)] {
            let mut record =
                StreamRecord::new(SourceTabletId(number), name.into(), HybridTime::MIN);
            record.joining = None;
            record.left = number == 1;
            let mut copy = TableCopy::new("public.t");
            copy.visible_base = Some(HybridTime::MIN);
            copy.visible_at = LogPosition(visible_at);
            state.parts.copies.entry(record.stream).or_default().push(copy);
            state.commits.streams.push(record);
        }
        assert_eq!(state.unreadable("public.t", LogPosition(14)), Some(SourceTabletId(2)));
        assert_eq!(state.unreadable("public.t", LogPosition(15)), None);
        state.commits.streams[2].joining = Some(crate::coordinator::Joining::Counted);
        assert_eq!(state.unreadable("public.t", LogPosition(15)), Some(SourceTabletId(2)));
    }
}
