//! Copies requested by an operator (`untorn recopy`).

use super::copy_requests::OldRows;
use super::replacing::parts;
use super::{Coordinator, Promise};
use crate::coordinator::log::CommitOrder;
use crate::coordinator::state::StreamRecord;
use crate::record::{HybridTime, LogPosition, OpId, SourceTabletId, matches_table};

/// Pairs of source tablet name and table name.
pub(super) type RecopiedTables = Vec<(String, String)>;

impl Coordinator {
    /// Requests new copies of a stream, of a table, or of one stream's part of a table, and returns
    /// the affected parts. A stopped stream joins again with a new slot, which is how it recovers
    /// from a lost slot.
    ///
    /// # Errors
    /// There is no such stream or table.
    pub fn handle_recopy(
        &mut self,
        now: HybridTime,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<Promise<RecopiedTables>, String> {
        if self.state().commit_order == CommitOrder::CommonClock {
            return self.recopy_source(now, stream, table).map(|tables| self.log.promise(tables));
        }
        let live = self
            .state()
            .streams
            .iter()
            .filter(|s| !s.left && stream.is_none_or(|name| name == s.name));
        let is_stopped =
            |stream| self.pullers.why_stopped(stream).is_some() || self.rewound(stream).is_some();
        let stopped =
            |s: &&StreamRecord| stream.is_some() && table.is_none() && is_stopped(s.stream);
        if let Some(to_rejoin) = live.clone().find(stopped).map(|record| record.stream) {
            return self.rejoin_stopped(now, to_rejoin);
        }
        let copies = live.flat_map(|s| s.copies.iter().map(move |copy| (s, copy)));
        let requested =
            copies.filter(|(_, copy)| table.is_none_or(|name| matches_table(name, &copy.table)));
        let mut requested: Vec<_> =
            requested.map(|(s, copy)| (s.stream, copy.table.clone())).collect();
        if requested.is_empty() {
            return Err(self.describe_unknown(stream, table));
        }
        for (stream, table) in requested.clone() {
            let others = self.replacement_rules().copied_with(stream, &table);
            requested.extend(others.into_iter().map(|other| (other, table.clone())));
        }
        requested.sort_unstable();
        requested.dedup();
        for (stream, table) in &requested {
            // A pending or running copy is also requested again, because some of its rows may have
            // been read before the event that prompted this request.
            let after =
                self.state().table_copy(*stream, table).map_or(OpId::ZERO, |copy| copy.after);
            self.copy_reasons.note(table, "a copy was requested");
            self.copy_requests().request_copy(now, *stream, table, after, OldRows::Keep);
        }
        self.settle(now);
        let named = |(stream, table)| (self.state().stream_name(stream).to_owned(), table);
        Ok(self.log.promise(requested.into_iter().map(named).collect()))
    }

    /// Requests new copies of a table that the replica could not make visible at a position. Parts
    /// whose copies are already being repeated are left alone.
    pub fn handle_lost_copy(
        &mut self,
        now: HybridTime,
        table: &str,
        position: LogPosition,
    ) -> Promise<()> {
        let lost = parts(self.state(), table)
            .filter(|(_, copy)| copy.is_complete() && copy.visible_at <= position);
        for (stream, after) in
            lost.map(|(record, copy)| (record.stream, copy.after)).collect::<Vec<_>>()
        {
            self.copy_reasons.note(table, "the replica could not make its last change visible");
            self.copy_requests().request_other_parts(now, stream, table);
            self.copy_requests().request_copy(now, stream, table, after, OldRows::Keep);
        }
        self.settle(now);
        self.log.promise(())
    }

    /// Returns the error message for a request that matches no table part.
    fn describe_unknown(&self, stream: Option<&str>, table: Option<&str>) -> String {
        let Some(table) = table else {
            let stream = stream.unwrap_or_default();
            return format!("source tablet {stream:?} does not exist, or has no tables");
        };
        let names = self.state().live_streams().flat_map(|s| &s.copies).map(|copy| &copy.table);
        let similar = names
            .filter(|name| *name != table)
            .find(|name| name.rsplit('.').next() == table.rsplit('.').next());
        let hint = similar.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
        let of = stream.map(|stream| format!(" of source tablet {stream:?}")).unwrap_or_default();
        format!("table {table}{of} is not replicated{hint}")
    }

    /// Rejoins a stopped stream, with a new slot.
    fn rejoin_stopped(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
    ) -> Result<Promise<RecopiedTables>, String> {
        let name = self.state().stream_name(stream).to_owned();
        if let Some(cause) = self.refusal_of(stream) {
            // Its slot still exists, so it resumes from its checkpoint once the cause is fixed.
            return Err(format!("source tablet {name:?} does not need another slot: {cause}"));
        }

        let copies = self.state().copies(stream);
        let tables = copies.iter().map(|copy| (name.clone(), copy.table.clone())).collect();
        self.rejoin(now, stream);
        self.settle(now);
        Ok(self.log.promise(tables))
    }
}
