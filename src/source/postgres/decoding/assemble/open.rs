//! Lets other modules inspect and annotate the transaction whose changes are being sent.

use super::{Change, TransactionAssembler};
use crate::postgres::decoding::description::Description;
use crate::postgres::decoding::error::ProtocolError;
use crate::postgres::decoding::transaction::OpenTransaction;
use crate::postgres::decoding::tuple::UnreadableChange;
use untorn_core::record::SourceTransactionId;

impl TransactionAssembler {
    /// Returns the XID of the transaction that is being sent, or `None` between transactions.
    #[must_use]
    pub fn open_xid(&self) -> Option<u32> {
        self.block.or(self.current.as_ref().map(OpenTransaction::xid))
    }

    /// Returns a relation's description as the arriving transaction sees it.
    #[must_use]
    pub fn description(&self, relation: u32) -> Option<&Description> {
        Some(&self.known(relation)?.description)
    }

    /// Returns every description by which a later row may be read.
    pub fn descriptions(&self) -> impl Iterator<Item = &Description> {
        let streamed = self.streamed.values().flat_map(|open| open.relations.values());
        self.relations.values().chain(streamed).map(|known| &*known.description)
    }

    /// Whether an earlier connection has received the PREPARE of this gid's open branch.
    #[must_use]
    pub fn is_inherited(&self, gid: &str) -> bool {
        self.branches.get(gid).is_some_and(|branch| branch.is_inherited)
    }

    /// Makes the transaction's ordinary COMMIT a branch of this gid's transaction. That COMMIT
    /// follows all PREPAREs of the other branches.
    pub fn join(&mut self, gid: &str) {
        let id = SourceTransactionId::first(self.gids.transaction(gid).as_bytes());
        if let Some(open) = self.active_transaction() {
            open.branch_of = Some(id);
        }
    }

    /// Records that the transaction has an unreplicable change of this relation.
    ///
    /// # Errors
    /// Same as [`TransactionAssembler::message`].
    pub fn leave_out_change(
        &mut self,
        relation: u32,
        change: Change,
        cause: UnreadableChange,
    ) -> Result<(), ProtocolError> {
        let Some(layout) = self.layout(relation)? else { return Ok(()) };
        self.leave_out(change.sub_xid, &layout, cause)
    }
}
