//! What a tablet knows of one undecided branch.

use crate::record::{Key, TableId};
use crate::tablet::format::{StoredOp, StoredWrite};

#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub(crate) struct StoredBranch {
    /// Its provisional records are numbered 0 up to this.
    pub(crate) records: u32,
    pub(crate) writes: u64,
    /// Bytes of their values.
    pub(crate) bytes: u64,
    /// Each truncation, and how many of the branch's writes stand before it.
    pub(crate) truncations: Vec<(TableId, u64)>,
    /// Whether what a write does depends on earlier ones: it fills cells from another key, or removes one of several
    /// identical rows.
    pub(crate) looks_back: bool,
    /// Whether one of its provisional records adopts chunks.
    pub(crate) adopts: bool,
    /// Whether the source has rolled it back.
    pub(crate) rolled_back: bool,
    /// What its server calls its transaction; 0 where it gives no numbers.
    pub(crate) number: u32,
}

impl StoredBranch {
    /// Counts a run of writes in.
    pub(crate) fn count<'a>(&mut self, writes: impl IntoIterator<Item = &'a StoredWrite<'a>>) {
        for write in writes {
            match write.op {
                StoredOp::Truncate => self.truncations.push((write.table, self.writes)),
                StoredOp::Fill { from, .. } => self.looks_back |= from.is_some(),
                StoredOp::Delete | StoredOp::Remove(_) => self.looks_back |= Key::is_content(write.key.0),
                StoredOp::Put(_) | StoredOp::Insert(_) => {}
            }
            self.writes += 1;
        }
    }

    /// Counts a chunk in, or other writes that were counted before.
    pub(crate) fn absorb(&mut self, adds: &Self) {
        self.truncations.extend(adds.truncations.iter().map(|&(table, before)| (table, self.writes + before)));
        self.writes += adds.writes;
        self.bytes += adds.bytes;
        self.looks_back |= adds.looks_back;
    }
}

/// Sums over undecided branches, or over what is staged for some.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct ProvisionalTotals {
    pub(crate) writes: u64,
    pub(crate) bytes: u64,
}

impl ProvisionalTotals {
    pub(crate) fn add(&mut self, branch: &StoredBranch) {
        self.writes += branch.writes;
        self.bytes += branch.bytes;
    }

    pub(crate) fn remove(&mut self, branch: &StoredBranch) {
        self.writes -= branch.writes;
        self.bytes -= branch.bytes;
    }
}
