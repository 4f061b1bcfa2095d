//! The batches and chunks that a source delivers.
//!
//! A batch has records with their final positions in the stream. A chunk is a fragment of a large
//! transaction that has not ended yet. The batch that ends the transaction *adopts* its chunks,
//! which makes their writes part of the stream.

use super::{HybridTime, OpId, Record, SourceTransactionId, TableSchema, Write, WriteOp};
use std::time::Duration;

/// A batch of consecutive records of one stream.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SourceBatch {
    /// The records in stream order, each with its position. Positions increase, and are all after
    /// the previous batch. Only Schema records may share the position of the record that follows
    /// them.
    pub records: Vec<(OpId, Record)>,
    /// The chunks that this batch adopts: their transaction ends here, but was streamed before its
    /// end.
    pub adopted: Vec<ChunkOrigin>,
    /// The xids of the other transactions whose branches open in this batch, sorted by opening
    /// position, except for [`Record::Ordinary`]. Empty for sources that are never copied.
    pub xids: Vec<(OpId, u32)>,
    /// For a PostgreSQL source: the xids of the transactions that commit in this batch.
    pub committed: Vec<u32>,
    /// The position to resume after once this batch is durable: at or after the last record's.
    pub upto: OpId,
    /// The position that the stream is known to have reached without carrying records (a
    /// keepalive's end position). Valid only once everything before it on its connection is
    /// durable. At least `upto`, or zero.
    pub head: OpId,
    /// The source's clock when it sent the batch, for measuring lag; zero if unknown.
    pub sent_at: HybridTime,
    /// For a PostgreSQL source: the last commit at or before `upto`, if it differs from the
    /// previous batch's.
    pub last_commit: Option<super::LastCommit>,
    /// The records' approximate size in memory.
    pub bytes: usize,
}

impl SourceBatch {
    /// Returns the time of each commit.
    pub fn commit_times(&self) -> impl DoubleEndedIterator<Item = HybridTime> {
        self.records.iter().filter_map(|(_, record)| match record {
            Record::Commit { time, .. } => Some(*time),
            Record::Ordinary(ordinary) => Some(ordinary.commit.time),
            _ => None,
        })
    }

    /// Counts the records, including those that an ordinary transaction stands for.
    #[must_use]
    pub fn record_count(&self) -> usize {
        let count = |(_, record): &(OpId, Record)| match record {
            Record::Ordinary(ordinary) => ordinary.writes.len() + 2,
            _ => 1,
        };
        self.records.iter().map(count).sum()
    }

    /// Returns the age of the batch's newest commit when the source sent its last record, by the
    /// source's clock; `None` if the batch has no commit.
    #[must_use]
    pub fn lateness(&self) -> Option<Duration> {
        let committed = self.commit_times().next_back()?;
        Some(Duration::from_micros(self.sent_at.micros().saturating_sub(committed.micros())))
    }
}

/// Identifies the staged chunks of a transaction that was streamed before its end, and which of
/// them are valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkOrigin {
    /// The transaction that the chunks belong to, by the ID that the batch's records use.
    pub transaction: SourceTransactionId,
    /// Where the transaction's branch opened. The term is the transaction's end position, and the
    /// index is 1.
    pub opened: OpId,
    /// The connection that delivered them; unique among the stream's connections.
    pub connection: u64,
    /// The transaction's ID within that connection (PostgreSQL's xid).
    pub xid: u32,
    /// Subtransactions that were rolled back, whose chunks are ignored.
    pub rolled_back: Vec<u32>,
    /// The number of valid writes in all chunks.
    pub records: u64,
    /// The stream's position just before the transaction, if that commits here and consists of
    /// nothing but its writes. A stream that is opened there delivers the same transaction again.
    pub resendable_after: Option<OpId>,
}

/// A chunk of an unfinished transaction. It has no position yet: it is staged under its connection
/// and discarded with it, and gets its position from the [`ChunkOrigin`] of the batch that ends the
/// transaction.
#[derive(Clone, PartialEq, Debug)]
pub struct StagedChunk {
    /// The connection that delivered it.
    pub connection: u64,
    /// The transaction's ID within that connection.
    pub xid: u32,
    /// The subtransaction that wrote it (equal to `xid` for the top-level transaction).
    pub sub_xid: u32,
    /// The schemas of the tables that it writes to.
    pub schemas: Vec<TableSchema>,
    /// The writes; their positions only give their order (term 0, with the index counting up within
    /// the transaction). A write whose unchanged cells are filled from another key always comes
    /// first, so the row that it is filled from is in an earlier chunk or transaction.
    pub writes: Vec<Write>,
    /// Subtransactions rolled back so far, from whose chunks nothing is filled. Set only if the
    /// first write needs filling.
    pub rolled_back: Vec<u32>,
    /// The writes' approximate size in memory.
    pub bytes: usize,
}

/// Chunks of an unfinished transaction that will never be adopted: the source rolled it back, or
/// resent what was already consumed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DroppedChunks {
    /// The connection that delivered them.
    pub connection: u64,
    /// The transaction's ID within that connection.
    pub xid: u32,
    /// If set, only this subtransaction's chunks are dropped, and others keep arriving; `None`
    /// drops all.
    pub sub_xid: Option<u32>,
}

impl StagedChunk {
    /// Whether the first write is filled from another key.
    #[must_use]
    pub fn begins_with_fill(&self) -> bool {
        matches!(
            self.writes.first(),
            Some(Write { op: WriteOp::Put { fill_from: Some(_), .. }, .. })
        )
    }
}
