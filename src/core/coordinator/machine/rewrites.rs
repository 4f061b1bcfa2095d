//! Rewrites that only the stream reveals.
//!
//! In the catalog, `VACUUM FULL` can look like `SET LOGGED` or `ALTER TYPE … USING`. An event trigger
//! writes a note for the latter two. So while it fires, a table with a new file keeps its rows until
//! the stream carries such a note.

use super::copy_requests::OldRows;
use super::{Coordinator, Promise};
use crate::coordinator::Awaited;
use crate::coordinator::log::{BindingItem, ColumnHistory, Item, PublishedTable, REWRITTEN, Scope};
use crate::record::{HybridTime, OpId, SourceTabletId};
use std::collections::BTreeSet;

/// How much is known about a transaction whose changes of some tables are not in the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rewrite {
    /// It may never commit. A copy waits for its end, and readers need not.
    Uncommitted,
    Committed,
    /// It has committed, and the publication has been reported since.
    Reported,
}

impl Coordinator {
    /// Remembers that a table got a new file, although that has caused no copy.
    pub(super) fn note_new_file(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: &PublishedTable,
    ) {
        let known = self.state().scope(stream, &table.name);
        if known == table.scope || !Scope::parse(known).relies_on_notes(&Scope::parse(&table.scope))
        {
            return;
        }
        let history = self.current_history(stream, &table.name);
        if !history.has_new_file {
            let history = ColumnHistory { has_new_file: true, ..history };
            let item = BindingItem::History { stream, table: table.name.clone(), history };
            self.log.add(now, Item::Binding(item));
        }
    }

    /// Records that a stream is about to report a transaction which changed these relations' rows
    /// without sending them.
    pub fn handle_rewritten(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        relations: &BTreeSet<u32>,
        rewrite: Rewrite,
    ) -> Promise<()> {
        let state = self.state();
        if !self.copies_per_stream() || state.active_stream(stream).is_err() {
            return self.log.promise(());
        }
        let mut rewritten = Vec::new();
        for copy in state.copies(stream) {
            let is_unnoticed = || {
                state
                    .column_history(stream, &copy.table)
                    .is_some_and(|history| history.has_new_file)
            };
            if relations.contains(&copy.published.relation)
                && (rewrite != Rewrite::Reported || is_unnoticed())
            {
                rewritten.push((copy.table.clone(), copy.visible_base.is_some()));
            }
        }
        for (table, is_visible) in rewritten {
            if is_visible {
                self.copy_reasons.note(&table, REWRITTEN);
            }
            if is_visible && rewrite != Rewrite::Uncommitted {
                self.log.hold_for(now, Awaited::Table(table.clone()));
            }
            self.copy_requests().request_other_parts(now, stream, &table);
            self.copy_requests().request_copy(now, stream, &table, OpId::MAX, OldRows::Keep);
        }
        self.log.promise(())
    }
}
