//! Changes that a source cannot tell: it does not send what they need, or cannot decode them.
//!
//! The stream stops there by name. Once somebody asks for a copy of the table, what comes before the copy's snapshot may be left
//! out, because the copy has it, and the stream goes on. Nobody sees the table until that copy is shown: a transaction that
//! changed it and others would be seen in part.
//!
//! A replica tablet, too, may lack what a change needs: a row that came with an attached partition, or that a wider filter lets in,
//! was never sent. Then the table is copied again without being asked.

use super::{Coordinator, Promise, distributed};
use crate::coordinator::log::{CdcItem, CopyState, Item};
use crate::coordinator::state::Refused;
use crate::record::{Epoch, HybridTime, LogPosition, OpId, SourceTabletId, TableId};

impl Coordinator {
    /// Whether a transaction that ends at this position, or is only prepared, may go on without its changes of a table. With `asks` a
    /// copy is asked for where none has them: nobody has to do anything about the stream.
    ///
    /// # Errors
    /// Fenced; [`Refused::Damage`] where no copy has them; or the copy's snapshot is not known yet.
    pub fn handle_left_out(
        &mut self,
        now: HybridTime,
        (stream, puller): (SourceTabletId, Epoch),
        end: Option<OpId>,
        table: &str,
        asks: bool,
    ) -> Result<Promise<()>, Refused> {
        self.check_puller(stream, puller)?;
        let copy = self.state().table_copy(stream, table);
        match copy.map(|copy| copy.state) {
            // Its snapshot is still to be taken, and waits for everything that is prepared by then.
            Some(CopyState::Pending) => {}
            Some(CopyState::Running { .. }) => return Err(Refused::StillCopied(table.to_owned())),
            Some(CopyState::Done { snapshot, .. }) if end.is_some_and(|end| end <= snapshot) => {}
            Some(_) if asks => {
                let after = copy.map_or(OpId::ZERO, |copy| copy.after);
                self.copy_requests().ask_for_copy(now, stream, table, after, true);
                self.copy_requests().ask_for_others(now, stream, table);
                self.settle(now);
                return Ok(self.log.promise(()));
            }
            _ => return Err(Refused::Damage(format!("changes of {table} cannot be told, and no copy has them"))),
        }
        if let Some(copy) = copy.filter(|copy| copy.shown.is_some() && !copy.is_over()) {
            // Hiding a part discards everything of it that is older, also a copy that waits to be shown.
            if copy.state == CopyState::Pending {
                distributed::hide(&mut self.log, now, stream, table, false);
            } else {
                let after = copy.after;
                self.copy_requests().ask_for_copy(now, stream, table, after, true);
            }
            self.settle(now);
        }
        Ok(self.log.promise(()))
    }

    /// A replica tablet lacks a row that the stream changes. The table's copy has it, and is asked for unless it is on its way; until
    /// then nobody sees the table, but for those who read a server by themselves: its other rows go on. The answer is where the log says so: the tablet need not have what stands before.
    pub fn handle_lacks_row(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        table: TableId,
    ) -> Promise<LogPosition> {
        let name = self.state().tables.get(table).map(|table| table.name.clone());
        let copy = name.as_ref().and_then(|name| self.state().table_copy(stream, name));
        if !self.takes_copies() {
            self.log.add(now, Item::Cdc(CdcItem::WriteLost));
        } else if let (Some(name), Some(copy)) = (&name, copy)
            && (copy.shown.is_some() || copy.is_over())
            && !(self.replacing().replaces_tables() && copy.state == CopyState::Pending)
        {
            let after = copy.after;
            let hides = !self.replacing().replaces_tables();
            self.copy_requests().ask_for_copy(now, stream, name, after, hides);
            self.copy_requests().ask_for_others(now, stream, name);
            self.settle(now);
        }
        let promise = self.log.promise(());
        self.log.promise(promise.after)
    }
}
