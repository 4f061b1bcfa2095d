//! Requesting a copy of a stream's part of a table, along with everything that must be hidden or
//! copied with it.

use super::distributed::hide;
use super::pending_log::PendingLog;
use super::replacing::ReplacementRules;
use crate::coordinator::log::Item;
use crate::record::{HybridTime, OpId, SourceTabletId};

pub(super) struct CopyRequests<'a> {
    pub(super) log: &'a mut PendingLog,
    /// See [`super::Settings::read_directly`].
    pub(super) read_directly: bool,
}

impl CopyRequests<'_> {
    /// Requests a copy. Hides the visible rows until then if they no longer match the table.
    pub(super) fn request_copy(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
        after: OpId,
        must_hide: bool,
    ) {
        if must_hide || self.is_visible_without_key(stream, table) {
            hide(self.log, now, stream, table, false);
        }
        self.log.add(now, Item::CopyAsked { stream, table: table.to_owned(), after });
    }

    /// Whether the stream's part of a table without a key is visible. If so, the stream's writes
    /// during a recopy cannot belong to both copies. (Clients that read a replica server directly
    /// see none of those writes before the copy is visible.)
    fn is_visible_without_key(&self, stream: SourceTabletId, table: &str) -> bool {
        let is_visible = self
            .log
            .state()
            .table_copy(stream, table)
            .is_some_and(|copy| copy.visible_base.is_some());
        let version =
            self.log.state().table_copy(stream, table).map_or(0, |copy| copy.relation_version.1);
        let known = self.log.state().tables.find(table);
        let columns =
            known.and_then(|(_, known)| known.columns(version).or_else(|| known.newest()));
        is_visible
            && !self.read_directly
            && columns.is_some_and(|columns| columns.iter().all(|c| !c.key))
    }

    /// Requests copies of the other parts of a table that must be copied together with this
    /// stream's part.
    pub(super) fn request_other_parts(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &str,
    ) {
        let rules = ReplacementRules { state: self.log.state(), read_directly: self.read_directly };
        for other in rules.copied_with(stream, table) {
            let after =
                self.log.state().table_copy(other, table).map_or(OpId::ZERO, |copy| copy.after);
            self.request_copy(now, other, table, after, false);
        }
    }
}
