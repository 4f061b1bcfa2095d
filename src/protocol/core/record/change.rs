//! The records that a stream carries.
//!
//! Every kind of source translates its changes into these records. Each stream in which a
//! transaction wrote carries Write records, followed by an Applying record. Those form the stream's
//! *branch* of the transaction. A Commit or Aborted record gives the outcome.

use super::{
    BranchId, EncodedRow, HybridTime, Key, Marker, OpId, OrdinaryTransaction, SourceTransactionId,
    TableId, TableSchema,
};
use serde::{Deserialize, Serialize};

/// What a write does to its key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteOp {
    /// Inserts or replaces the row.
    ///
    /// If an update changed the key and omitted unchanged cells, `fill_from` is the old key. The
    /// cells are filled from that key's newest earlier write. The old key is deleted by a separate
    /// write, which follows this one.
    ///
    /// The first write of a chunk can be filled before it is stored, from whichever replica tablet
    /// has the old key. Any other write is filled when its transaction is applied, so both keys
    /// must be on the same tablet.
    Put {
        row: EncodedRow,
        /// The key that unchanged cells are filled from, if it differs from the write's key.
        fill_from: Option<Key>,
        /// Whether the key did not exist at the source before. Also `false` if that is unknown.
        is_insert: bool,
    },
    /// Deletes the row. If the key identifies only a row's content ([`Key::of_content`]), exactly
    /// one of the identical rows is deleted, and the replica tablet chooses which when it applies
    /// the transaction.
    Delete,
    /// Deletes all rows of the table that this stream wrote; the key is empty. Sent to every
    /// replica tablet.
    Truncate,
    /// Like a delete by content key, but includes the content, so that a replica without such keys
    /// can search for the row.
    ///
    /// With an ordinary key, the row has no cells. Its schema version then says which columns the
    /// key consists of (rule "one key at a time").
    Remove(EncodedRow),
}

/// One write of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write {
    /// Its position in its stream.
    pub at: OpId,
    pub table: TableId,
    /// The key; empty for [`WriteOp::Truncate`].
    pub key: Key,
    /// The operation on the key.
    pub op: WriteOp,
}

/// A source tablet that a Commit record lists as involved, by the source's own name for it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InvolvedTablet {
    /// The source tablet's name.
    pub tablet: String,
    /// How many Write records its stream carries for this transaction, if the source knows.
    pub records: Option<u64>,
}

/// The source tablets involved in a transaction, according to its Commit record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Involved {
    /// The record lists them (`cdc`).
    Listed(Vec<InvolvedTablet>),
    /// Only the stream that carries the record (an ordinary PostgreSQL commit).
    OnlyThisStream,
    /// Unknown, and determined by discovery (a COMMIT PREPARED with a unique gid).
    Discovered,
    /// The same with any other gid, which does not prove which branches belong together.
    Guessed,
}

/// One record of a stream.
#[derive(Clone, PartialEq, Debug)]
pub enum Record {
    /// A whole transaction, at the position of its commit.
    Ordinary(OrdinaryTransaction),
    /// The source began a transaction, and this stream will carry its Commit or Aborted record.
    Created { transaction: SourceTransactionId },
    /// The transaction was still running when this record was written.
    Pending { transaction: SourceTransactionId },
    /// A write of a transaction.
    Write { transaction: SourceTransactionId, write: Write },
    /// This stream has now carried every record of the transaction.
    Applying {
        transaction: SourceTransactionId,
        /// The number of Write records, if the source counts them.
        records: Option<u64>,
        /// When the branch was prepared, by its server's clock.
        prepared_at: Option<HybridTime>,
        /// The full gid, if a pattern has taken the transaction's ID from it. Stored with the open
        /// branch, because a stream that resumes after this record has no other way to find it.
        label: Option<String>,
    },
    /// An ordinary transaction is a part of a marked one. Appears between its Applying and Commit
    /// records.
    Marked { transaction: SourceTransactionId, marker: Marker },
    /// The source committed the transaction.
    Commit {
        transaction: SourceTransactionId,
        /// The branch of this stream that the record ends, for sources whose branches end
        /// individually (PostgreSQL).
        branch: Option<BranchId>,
        /// The source's commit time.
        time: HybridTime,
        involved: Involved,
    },
    /// The source aborted the transaction or, if `branch` is set, rolled back that branch.
    Aborted {
        transaction: SourceTransactionId,
        /// The branch that was rolled back, for sources whose branches end individually.
        branch: Option<BranchId>,
    },
    /// This stream has carried all of its Write, Applying and Commit records for transactions that
    /// committed at or before this time.
    SafeTime { time: HybridTime },
    /// A table's schema, sent before the first write that uses it.
    Schema(TableSchema),
    /// This source tablet was split; its stream ends here.
    Split {
        /// The names of the tablets that replace it.
        children: Vec<String>,
    },
}
