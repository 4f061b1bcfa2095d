//! What is written in one atomic step, and the transaction that it is part of.

use super::row_cache::{RowKey, RowVersion};
use crate::mvcc::{SwitchAt, Truncation};
use crate::record::{BranchId, HybridTime, LogPosition, OpId, SourceTabletId, TableId, TransactionId};
use crate::tablet::store::StoreBatch;
use rustc_hash::FxHashMap;

/// What is to be written next, and what becomes true in memory once it is.
#[derive(Default)]
pub(crate) struct Step {
    pub(crate) batch: StoreBatch,
    pub(crate) finished: Vec<BranchId>,
    pub(crate) truncations: Vec<(TableId, SourceTabletId, Truncation)>,
    pub(crate) unwritten: UnwrittenRows,
    pub(crate) switches: Vec<(TableId, SourceTabletId, SwitchAt)>,
    /// Where it moves the end of the tablet's own WAL.
    pub(crate) wal_end: Option<WalPosition>,
    /// The time of the last local commit that it makes whole.
    pub(crate) local_applied: Option<HybridTime>,
    /// Its versions of tables of one's own.
    pub(crate) local_rows: Vec<(RowKey, RowVersion)>,
    /// The branches that are being applied, if what they do depends on what is there. Whoever finds them after a crash must
    /// know that a part of them was written.
    pub(crate) part_of: Vec<BranchId>,
}

/// The transaction that is being applied.
pub(crate) struct Applying<'a> {
    pub(crate) step: &'a mut Step,
    pub(crate) transaction: TransactionId,
    pub(crate) time: HybridTime,
    pub(crate) position: LogPosition,
    /// The branch whose writes are applied now: set before the first.
    pub(crate) branch: BranchId,
    /// What its server calls its transaction, where the table of the current write is being copied and that tells what the
    /// copy has. Else 0.
    pub(crate) number: u32,
    /// Whether it wrote here through more than one stream.
    pub(crate) several_streams: bool,
    /// Whether a key has one writer.
    pub(crate) one_writer: bool,
    /// Set when a write fills cells from another key, or removes one of several identical rows.
    pub(crate) filling: Option<FillContext>,
    /// How many removals were owed so far.
    pub(crate) owed: u32,
    /// Whether cells that one of its writes leaves unchanged wait for a copy.
    pub(crate) noted: bool,
    /// Whether it wrote a row that a later truncation removes, which was applied before it.
    pub(crate) is_late: bool,
}

impl<'a> Applying<'a> {
    pub(crate) fn new(
        step: &'a mut Step,
        (transaction, time, position): (TransactionId, HybridTime, LogPosition),
        branches: &[BranchId],
        one_writer: bool,
    ) -> Self {
        let several_streams = branches.iter().any(|branch| Some(branch.stream) != branches.first().map(|b| b.stream));
        Self {
            step,
            transaction,
            time,
            position,
            branch: BranchId { stream: SourceTabletId(0), opened: OpId::ZERO },
            number: 0,
            filling: None,
            owed: 0,
            noted: false,
            one_writer,
            several_streams,
            is_late: false,
        }
    }
}

/// Rows that a step writes and nobody can look up yet: whose they are and when, `None` where the key is gone.
pub(crate) type UnwrittenRows = FxHashMap<(TableId, Vec<u8>), Option<(SourceTabletId, HybridTime)>>;

/// A transaction that changes keys: the old key's delete may come before the new key's write is filled from it.
#[derive(Default)]
pub(crate) struct FillContext {
    /// Rows that the transaction wrote and then deleted, by stream, table and key.
    pub(crate) deleted: FxHashMap<(SourceTabletId, TableId, Vec<u8>), Vec<u8>>,
    /// Rows that it wrote, deleted by now or not, whose cells wait for a copy.
    pub(crate) waiting: FxHashMap<(SourceTabletId, TableId, Vec<u8>), WaitingRow>,
}

/// A row whose cells wait for a copy.
#[derive(Clone)]
pub(crate) struct WaitingRow {
    /// The key that it had before the transaction.
    pub(crate) from: Vec<u8>,
    /// Its bytes, with cells to be filled.
    pub(crate) row: Vec<u8>,
}

/// A place in the WAL: the last index at or below it, and the bytes of all records up to there.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct WalPosition {
    pub(crate) index: u64,
    pub(crate) bytes: u64,
}
