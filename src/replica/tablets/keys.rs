//! The keys that a tablet persists, listed by kind. A kind's discriminant is the first byte of its
//! keys and never changes.
//!
//! Integers are big-endian, so that they sort. The row key inside a version key is self-delimiting
//! (see [`untorn_core::record::Key`]).
//!
//! `format.rs` defines the values. Bounds are pairs `(from, below)`, of which the first is
//! inclusive and the second exclusive. A *table part* is the rows of one table that come from one
//! stream, and a copy's *base* is the time at which its rows are stored.

use super::store::Space;
use untorn_core::mvcc::Truncation;
use untorn_core::record::{
    BranchId, HybridTime, LogPosition, OpId, SourceTabletId, TableId, TransactionId,
};

/// Kinds of persisted keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum KeyKind {
    /// The transaction log that the tablet is bound to, the tablet's ID, and the highest owner
    /// epoch. A single key.
    Binding = 1,
    /// A stream's stored position and puller epoch, by stream.
    Watermark = 2,
    /// How far the transaction log has been applied. A single key.
    Applied = 3,
    /// A table's schema, by table and version.
    Schema = 4,
    /// A truncation, by table, stream, time and position.
    Truncation = 5,
    /// The oldest retained read point. A single key.
    Horizon = 6,
    /// A branch whose transaction is partially applied, by branch.
    PartlyApplied = 7,
    /// An undecided branch that the source has rolled back, by branch.
    RolledBack = 8,
    /// A stream that writes to a table, by table and stream.
    Writer = 9,
    /// A key for which two streams have a row, by table and key.
    DoubleWrite = 10,
    /// The newest decision that a PostgreSQL server has applied. A single key.
    AppliedAtServer = 11,
    /// A table switch, by table, stream and position.
    TableSwitch = 12,
    /// A copy in progress, by table and stream.
    Copying = 13,
    /// A write whose unchanged cells are waiting for a copy, by table, stream, time and row key.
    PendingFill = 14,
    /// A removal of one of several identical rows that has found no row yet, by table, stream,
    /// time, content and sequence number.
    PendingRemoval = 15,
    /// A provisional record, by branch and number.
    Provisional = 16,
    /// A chunk, by stream, connection, xid and number.
    Chunk = 17,
    /// A time at which a row that a copy in progress may deliver must be reinserted, because
    /// another stream wrote to its key. By table, copied stream, time and row key.
    PendingReinsert = 18,
    /// A copy whose rows all arrived before its start was received, by table and stream.
    EarlyCopy = 19,
    /// The transactions that a copy's snapshot includes, by table, stream and base.
    CopySnapshot = 20,
    /// A run (the provisional records of many small branches), by its last branch.
    Run = 21,
    /// The branches that remain in a run, if not all do, by the run's last branch.
    RunRemaining = 22,
    /// The time up to which garbage collection is complete, and the number of versions that
    /// remained then. A single key.
    Swept = 23,
    /// The transaction log's latest horizon for local transactions, and the oldest time at which
    /// local tables can be read. A single key.
    LocalHorizon = 24,
    /// The time of the last applied local commit. A single key.
    LocalApplied = 25,
    /// The time at which a local table was dropped, by table.
    LocalDropped = 26,
    /// Whether a PostgreSQL replica is held or being rebuilt. A single key.
    Hold = 27,
    /// A decision that waits for the end of a hold, by position and index.
    HeldDecision = 28,
    /// Writes of a held decision, by position, transaction and number.
    HeldWrites = 29,
    /// The schema version of a copy's rows, by table, stream and base.
    CopySchema = 30,
    /// A change of a PostgreSQL replica's table that needs no copy, by position and index.
    Alteration = 31,
    /// A version, by table, key, time descending, stream.
    Version = 32,
    /// The mark of a branch whose chunks are not durable, by stream.
    Volatile = 33,
    /// The mark of a key under which several streams have a row, by table and key.
    Duplicate = 34,
    /// The time before which a table may have had different rows with one key, by table.
    DuplicatesUntil = 35,
    /// What a PostgreSQL replica knows about a source server's schema, by server name, kind and ID.
    SchemaRecord = 40,
    /// A record of the tablet's WAL, by index.
    Wal = 48,
    /// The position of a reader of the tablet's WAL, by reader name.
    WalReader = 49,
    /// The end of the last complete transaction in the tablet's WAL. A single key.
    WalEnd = 50,
    /// The names of the WAL's histories, and where each started. A single key.
    WalHistories = 51,
    /// A fragment of a large value, by value ID and fragment number. Stored in the same space as
    /// the value.
    Fragment = 64,
    /// The header and key of a large value, by value ID. Stored in the same space as the value.
    LargeValue = 65,
}

impl KeyKind {
    /// Returns the space that stores keys of this kind.
    #[must_use]
    pub const fn space(self) -> Space {
        match self {
            Self::Version => Space::Versions,
            Self::Wal | Self::WalReader | Self::WalEnd | Self::WalHistories => Space::Wal,
            _ => Space::Undecided,
        }
    }

    /// Returns the key of a kind that has a single key.
    #[must_use]
    pub fn single_key(self) -> Vec<u8> {
        vec![self as u8]
    }

    /// Returns the bounds of all keys of this kind.
    #[must_use]
    pub fn bounds(self) -> (Vec<u8>, Vec<u8>) {
        (vec![self as u8], vec![self as u8 + 1])
    }
}

/// Starts a key with its kind, and reserves `capacity` bytes for the rest.
fn key(kind: KeyKind, capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + capacity);
    out.push(kind as u8);
    out
}

/// Returns the key of an alteration. `index` counts the alterations of one log entry.
#[must_use]
pub fn alteration(position: LogPosition, index: u32) -> Vec<u8> {
    let mut out = held_from(KeyKind::Alteration, position);
    out.extend(index.to_be_bytes());
    out
}

/// The inverse of [`alteration`].
#[must_use]
pub fn parse_alteration(key: &[u8]) -> Option<(LogPosition, u32)> {
    let (position, index) = key.get(1..)?.split_first_chunk()?;
    Some((LogPosition(u64::from_be_bytes(*position)), u32::from_be_bytes(index.try_into().ok()?)))
}

/// See [`KeyKind::SchemaRecord`]. A server's name has no zero byte.
#[must_use]
pub fn schema_record(server: &str, kind: u8, id: u64) -> Vec<u8> {
    let mut out = key(KeyKind::SchemaRecord, server.len() + 10);
    out.extend(server.as_bytes());
    out.extend([0, kind]);
    out.extend(id.to_be_bytes());
    out
}

/// Returns the server and the ID in a [`schema_record`] key.
#[must_use]
pub fn parse_schema_record(key: &[u8]) -> Option<(&str, u64)> {
    let (rest, id) = key.get(1..)?.split_last_chunk()?;
    // Skip the zero byte that ends the name, and the record's kind.
    let (server, _) = rest.split_last_chunk::<2>()?;
    Some((str::from_utf8(server).ok()?, u64::from_be_bytes(*id)))
}

/// Returns the prefix, and thus the lower bound, of a kind's keys at a log position. The kind must
/// be keyed by position first.
#[must_use]
pub fn held_from(kind: KeyKind, position: LogPosition) -> Vec<u8> {
    let mut out = key(kind, 20);
    out.extend(position.0.to_be_bytes());
    out
}

/// See [`KeyKind::HeldDecision`].
#[must_use]
pub fn held_decision(position: LogPosition, index: u32) -> Vec<u8> {
    let mut out = held_from(KeyKind::HeldDecision, position);
    out.extend(index.to_be_bytes());
    out
}

/// See [`KeyKind::HeldWrites`].
#[must_use]
pub fn held_writes(position: LogPosition, transaction: TransactionId, number: u32) -> Vec<u8> {
    let mut out = held_from(KeyKind::HeldWrites, position);
    out.extend(transaction.0.to_be_bytes());
    out.extend(number.to_be_bytes());
    out
}

/// See [`KeyKind::Fragment`].
#[must_use]
pub fn fragment(value_id: u64, number: u32) -> Vec<u8> {
    let mut out = key(KeyKind::Fragment, 12);
    out.extend(value_id.to_be_bytes());
    out.extend(number.to_be_bytes());
    out
}

/// See [`KeyKind::LargeValue`].
#[must_use]
pub fn large_value(value_id: u64) -> Vec<u8> {
    let mut out = key(KeyKind::LargeValue, 8);
    out.extend(value_id.to_be_bytes());
    out
}

/// See [`KeyKind::Watermark`].
#[must_use]
pub fn watermark(stream: SourceTabletId) -> Vec<u8> {
    let mut out = key(KeyKind::Watermark, 4);
    out.extend(stream.0.to_be_bytes());
    out
}

/// See [`KeyKind::Volatile`].
#[must_use]
pub fn volatile(stream: SourceTabletId) -> Vec<u8> {
    let mut out = key(KeyKind::Volatile, 4);
    out.extend(stream.0.to_be_bytes());
    out
}

/// See [`KeyKind::Schema`].
#[must_use]
pub fn schema(table: TableId, version: u32) -> Vec<u8> {
    let mut out = key(KeyKind::Schema, 8);
    out.extend(table.0.to_be_bytes());
    out.extend(version.to_be_bytes());
    out
}

/// See [`KeyKind::LocalDropped`].
#[must_use]
pub fn local_dropped(table: TableId) -> Vec<u8> {
    let mut out = key(KeyKind::LocalDropped, 4);
    out.extend(table.0.to_be_bytes());
    out
}

/// See [`KeyKind::Truncation`].
#[must_use]
pub fn truncation(table: TableId, stream: SourceTabletId, truncation: Truncation) -> Vec<u8> {
    let mut out = key(KeyKind::Truncation, 24);
    out.extend(table.0.to_be_bytes());
    out.extend(stream.0.to_be_bytes());
    out.extend(truncation.time.to_u64().to_be_bytes());
    out.extend(truncation.position.0.to_be_bytes());
    out
}

/// Returns the prefix that all keys of one kind and table part share.
fn part_prefix(
    kind: KeyKind,
    table: TableId,
    stream: SourceTabletId,
    extra_capacity: usize,
) -> Vec<u8> {
    let mut out = key(kind, 8 + extra_capacity);
    out.extend(table.0.to_be_bytes());
    out.extend(stream.0.to_be_bytes());
    out
}

/// See [`KeyKind::TableSwitch`].
#[must_use]
pub fn switch(table: TableId, stream: SourceTabletId, position: LogPosition) -> Vec<u8> {
    let mut out = part_prefix(KeyKind::TableSwitch, table, stream, 8);
    out.extend(position.0.to_be_bytes());
    out
}

/// See [`KeyKind::CopySnapshot`].
#[must_use]
pub fn copy_snapshot(table: TableId, stream: SourceTabletId, base: HybridTime) -> Vec<u8> {
    let mut out = part_prefix(KeyKind::CopySnapshot, table, stream, 8);
    out.extend(base.to_u64().to_be_bytes());
    out
}

/// See [`KeyKind::CopySchema`].
#[must_use]
pub fn copy_schema(table: TableId, stream: SourceTabletId, base: HybridTime) -> Vec<u8> {
    let mut out = part_prefix(KeyKind::CopySchema, table, stream, 8);
    out.extend(base.to_u64().to_be_bytes());
    out
}

/// See [`KeyKind::Copying`].
#[must_use]
pub fn copying(table: TableId, stream: SourceTabletId) -> Vec<u8> {
    part_prefix(KeyKind::Copying, table, stream, 0)
}

/// See [`KeyKind::EarlyCopy`].
#[must_use]
pub fn early_copy(table: TableId, stream: SourceTabletId) -> Vec<u8> {
    part_prefix(KeyKind::EarlyCopy, table, stream, 0)
}

/// See [`KeyKind::PendingFill`].
#[must_use]
pub fn pending_fill(
    table: TableId,
    stream: SourceTabletId,
    time: HybridTime,
    row: &[u8],
) -> Vec<u8> {
    let mut out = part_prefix(KeyKind::PendingFill, table, stream, 8 + row.len());
    out.extend(time.to_u64().to_be_bytes());
    out.extend(row);
    out
}

/// Returns the bounds of a table part's pending fills.
#[must_use]
pub fn pending_fill_bounds(table: TableId, stream: SourceTabletId) -> (Vec<u8>, Vec<u8>) {
    pending_bounds(KeyKind::PendingFill, table, stream)
}

/// See [`KeyKind::PendingReinsert`].
#[must_use]
pub fn pending_reinsert(
    table: TableId,
    copied: SourceTabletId,
    time: HybridTime,
    row: &[u8],
) -> Vec<u8> {
    let mut out = part_prefix(KeyKind::PendingReinsert, table, copied, 8 + row.len());
    out.extend(time.to_u64().to_be_bytes());
    out.extend(row);
    out
}

/// Returns the bounds of a table part's pending reinserts.
#[must_use]
pub fn pending_reinsert_bounds(table: TableId, copied: SourceTabletId) -> (Vec<u8>, Vec<u8>) {
    pending_bounds(KeyKind::PendingReinsert, table, copied)
}

/// See [`KeyKind::PendingRemoval`].
#[must_use]
pub fn pending_removal(
    table_part: (TableId, SourceTabletId),
    time: HybridTime,
    content: &[u8],
    number: u32,
) -> Vec<u8> {
    let (mut out, _) = pending_removals_of(table_part, time, content);
    out.extend(number.to_be_bytes());
    out
}

/// Returns the bounds of one transaction's pending removals of rows with this content.
#[must_use]
pub fn pending_removals_of(
    (table, stream): (TableId, SourceTabletId),
    time: HybridTime,
    content: &[u8],
) -> (Vec<u8>, Vec<u8>) {
    let mut from = part_prefix(KeyKind::PendingRemoval, table, stream, 12 + content.len());
    from.extend(time.to_u64().to_be_bytes());
    from.extend(content);

    // A four-byte number follows the content, so five bytes of 0xFF sort after every such key.
    let mut below = from.clone();
    below.extend([0xFF; 5]);
    (from, below)
}

/// Returns the bounds of a table part's pending removals, which sort by ascending time.
#[must_use]
pub fn pending_removal_bounds((table, stream): (TableId, SourceTabletId)) -> (Vec<u8>, Vec<u8>) {
    pending_bounds(KeyKind::PendingRemoval, table, stream)
}

/// Returns the bounds of a table part's keys of a kind in which a time follows the part.
fn pending_bounds(kind: KeyKind, table: TableId, stream: SourceTabletId) -> (Vec<u8>, Vec<u8>) {
    let from = part_prefix(kind, table, stream, 0);
    // The upper bound is one byte longer than the highest time, and so sorts after it.
    let mut below = from.clone();
    below.extend([0xFF; 9]);
    (from, below)
}

/// Returns the time and content in a [`pending_removal`] key.
#[must_use]
pub fn parse_pending_removal(key: &[u8]) -> Option<(HybridTime, &[u8])> {
    // Skip the kind (1 byte), the table (4) and the stream (4). The last four bytes are the
    // removal's number.
    let (time, rest) = key.get(9..)?.split_first_chunk::<8>()?;
    let (content, _) = rest.split_last_chunk::<4>()?;
    Some((HybridTime::from_u64(u64::from_be_bytes(*time)), content))
}

/// Returns the bounds of the versions of every row with this content.
#[must_use]
pub fn content_versions(table: TableId, content: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut from = key(KeyKind::Version, 5 + content.len());
    from.extend(table.0.to_be_bytes());
    from.extend(content);
    let mut below = from.clone();
    below.push(0xFF);
    (from, below)
}

/// Returns the prefix that all keys of one kind and branch share.
fn branch(kind: KeyKind, branch: BranchId, extra_capacity: usize) -> Vec<u8> {
    let mut out = key(kind, 20 + extra_capacity);
    out.extend(branch.stream.0.to_be_bytes());
    out.extend(branch.opened.term.to_be_bytes());
    out.extend(branch.opened.index.to_be_bytes());
    out
}

/// See [`KeyKind::PartlyApplied`].
#[must_use]
pub fn partly_applied(id: BranchId) -> Vec<u8> {
    branch(KeyKind::PartlyApplied, id, 0)
}

/// See [`KeyKind::RolledBack`].
#[must_use]
pub fn rolled_back(id: BranchId) -> Vec<u8> {
    branch(KeyKind::RolledBack, id, 0)
}

/// See [`KeyKind::Writer`].
#[must_use]
pub fn writer(table: TableId, stream: SourceTabletId) -> Vec<u8> {
    let mut out = key(KeyKind::Writer, 8);
    out.extend(table.0.to_be_bytes());
    out.extend(stream.0.to_be_bytes());
    out
}

/// See [`KeyKind::DoubleWrite`].
#[must_use]
pub fn double_write(table: TableId, row: &[u8]) -> Vec<u8> {
    let mut out = key(KeyKind::DoubleWrite, 4 + row.len());
    out.extend(table.0.to_be_bytes());
    out.extend(row);
    out
}

/// See [`KeyKind::Duplicate`].
#[must_use]
pub fn duplicate(table: TableId, row: &[u8]) -> Vec<u8> {
    let mut out = key(KeyKind::Duplicate, 4 + row.len());
    out.extend(table.0.to_be_bytes());
    out.extend(row);
    out
}

/// See [`KeyKind::DuplicatesUntil`].
#[must_use]
pub fn duplicates_until(table: TableId) -> Vec<u8> {
    let mut out = key(KeyKind::DuplicatesUntil, 4);
    out.extend(table.0.to_be_bytes());
    out
}

/// Returns the bounds of a table's [`duplicate`] keys. The first is their common prefix.
#[must_use]
pub fn duplicate_bounds(table: TableId) -> (Vec<u8>, Vec<u8>) {
    let below = match table.0.checked_add(1) {
        Some(next) => duplicate(TableId(next), &[]),
        None => KeyKind::Duplicate.bounds().1,
    };
    (duplicate(table, &[]), below)
}

/// See [`KeyKind::Provisional`].
#[must_use]
pub fn provisional(id: BranchId, number: u32) -> Vec<u8> {
    let mut out = branch(KeyKind::Provisional, id, 4);
    out.extend(number.to_be_bytes());
    out
}

/// See [`KeyKind::Run`].
#[must_use]
pub fn run(last: BranchId) -> Vec<u8> {
    branch(KeyKind::Run, last, 0)
}

/// See [`KeyKind::RunRemaining`].
#[must_use]
pub fn run_remaining(last: BranchId) -> Vec<u8> {
    branch(KeyKind::RunRemaining, last, 0)
}

/// See [`KeyKind::Chunk`].
#[must_use]
pub fn chunk(stream: SourceTabletId, connection: u64, xid: u32, number: u64) -> Vec<u8> {
    let mut out = chunks_of((stream, connection, xid));
    out.extend(number.to_be_bytes());
    out
}

/// Returns the prefix of the keys of a transaction's chunks.
#[must_use]
pub fn chunks_of((stream, connection, xid): (SourceTabletId, u64, u32)) -> Vec<u8> {
    let mut out = key(KeyKind::Chunk, 24);
    out.extend(stream.0.to_be_bytes());
    out.extend(connection.to_be_bytes());
    out.extend(xid.to_be_bytes());
    out
}

/// See [`KeyKind::Version`].
#[must_use]
pub fn version(table: TableId, row: &[u8], time: HybridTime, stream: SourceTabletId) -> Vec<u8> {
    let mut out = Vec::with_capacity(17 + row.len());
    append_version(table, row, time, stream, &mut out);
    out
}

/// Like [`version`], but appends to `out`.
pub fn append_version(
    table: TableId,
    row: &[u8],
    time: HybridTime,
    stream: SourceTabletId,
    out: &mut Vec<u8>,
) {
    out.push(KeyKind::Version as u8);
    out.extend(table.0.to_be_bytes());
    out.extend(row);
    // The time is inverted, so that a forward scan finds a row's newest version first.
    out.extend((!time.to_u64()).to_be_bytes());
    out.extend(stream.0.to_be_bytes());
}

/// Returns the bounds of a table's versions.
#[must_use]
pub fn table_versions(table: TableId) -> (Vec<u8>, Vec<u8>) {
    let mut from = key(KeyKind::Version, 4);
    from.extend(table.0.to_be_bytes());
    let below = match table.0.checked_add(1) {
        Some(next) => {
            let mut below = key(KeyKind::Version, 4);
            below.extend(next.to_be_bytes());
            below
        }
        None => KeyKind::Version.bounds().1,
    };
    (from, below)
}

/// Returns a bound before the versions of every row key that starts with these columns, and after
/// those of all smaller keys.
#[must_use]
pub fn before_rows(table: TableId, columns: &[u8]) -> Vec<u8> {
    let mut out = key(KeyKind::Version, 4 + columns.len());
    out.extend(table.0.to_be_bytes());
    out.extend(columns);
    out
}

/// Returns the bounds of one row key's versions at or before a time.
#[must_use]
pub fn row_versions(table: TableId, row: &[u8], time: HybridTime) -> (Vec<u8>, Vec<u8>) {
    (version(table, row, time, SourceTabletId(0)), past_row(table, row))
}

/// Returns a bound after every version of a row key, and before those of the next key.
#[must_use]
pub fn past_row(table: TableId, row: &[u8]) -> Vec<u8> {
    // Times are inverted, so this is the row's last possible key. One more byte sorts just after
    // it.
    let mut out = version(table, row, HybridTime::MIN, SourceTabletId(u32::MAX));
    out.push(0);
    out
}

/// See [`KeyKind::Wal`].
#[must_use]
pub fn wal(index: u64) -> Vec<u8> {
    let mut out = key(KeyKind::Wal, 8);
    out.extend(index.to_be_bytes());
    out
}

/// See [`KeyKind::WalReader`].
#[must_use]
pub fn wal_reader(name: &str) -> Vec<u8> {
    let mut out = key(KeyKind::WalReader, name.len());
    out.extend(name.as_bytes());
    out
}

/// Parses a key from the front. Each method returns `None` if the key is too short.
pub struct KeyReader<'a>(pub &'a [u8]);

impl KeyReader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, tail) = self.0.split_first_chunk::<N>()?;
        self.0 = tail;
        Some(*head)
    }

    pub fn byte(&mut self) -> Option<u8> {
        self.take::<1>().map(|[byte]| byte)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }

    pub fn branch(&mut self) -> Option<BranchId> {
        let stream = SourceTabletId(self.u32()?);
        Some(BranchId { stream, opened: OpId::new(self.u64()?, self.u64()?) })
    }
}

/// A parsed version key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionKey<'a> {
    pub table: TableId,
    pub row: &'a [u8],
    /// The commit's hybrid time.
    pub time: HybridTime,
    pub stream: SourceTabletId,
}

impl<'a> VersionKey<'a> {
    /// The size of the time and the stream, which follow the row key.
    const SUFFIX_BYTES: usize = size_of::<u64>() + size_of::<u32>();

    /// Whether two version keys differ in nothing but time and stream.
    #[must_use]
    pub fn is_same_row(one: &[u8], other: &[u8]) -> bool {
        let prefix_len = one.len().saturating_sub(Self::SUFFIX_BYTES);
        one.len() == other.len() && one[..prefix_len] == other[..prefix_len]
    }

    /// Parses a version key. Returns `None` for any other key.
    #[inline]
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        // The row key's length is not stored: it is what remains between the fixed-size fields.
        let suffix_start = bytes.len().checked_sub(Self::SUFFIX_BYTES)?;
        let (body, tail) = bytes.split_at_checked(suffix_start)?;
        let mut head = KeyReader(body);
        let kind = head.byte()?;
        let table = head.u32()?;
        let mut tail = KeyReader(tail);
        let time = HybridTime::from_u64(!tail.u64()?);
        let stream = SourceTabletId(tail.u32()?);
        if kind != KeyKind::Version as u8 {
            return None;
        }
        Some(Self { table: TableId(table), row: head.0, time, stream })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_core::record::{Key, OpId};

    #[test]
    fn golden_keys() {
        let id = BranchId { stream: SourceTabletId(2), opened: OpId::new(3, 4) };
        assert_eq!(KeyKind::Binding.single_key(), [1]);
        assert_eq!(watermark(SourceTabletId(7)), [2, 0, 0, 0, 7]);
        assert_eq!(KeyKind::Applied.single_key(), [3]);
        assert_eq!(schema(TableId(1), 2), [4, 0, 0, 0, 1, 0, 0, 0, 2]);
        let truncated_at =
            Truncation { time: HybridTime::from_u64(5), position: LogPosition(6), xid: 9 };
        let expected = [5, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6];
        assert_eq!(truncation(TableId(1), SourceTabletId(2), truncated_at), expected);
        assert_eq!(KeyKind::Horizon.single_key(), [6]);
        let table = TableId(1);
        let stream = SourceTabletId(2);
        assert_eq!(
            switch(table, stream, LogPosition(6)),
            [12, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 6]
        );
        assert_eq!(copying(table, stream), [13, 0, 0, 0, 1, 0, 0, 0, 2]);
        assert_eq!(early_copy(table, stream), [19, 0, 0, 0, 1, 0, 0, 0, 2]);
        let expected = [20, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5];
        assert_eq!(copy_snapshot(table, stream, HybridTime::from_u64(5)), expected);
        let expected = [14, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5, b'k', 0, 1];
        assert_eq!(pending_fill(table, stream, HybridTime::from_u64(5), b"k\0\x01"), expected);
        let reinsert_key = pending_reinsert(table, stream, HybridTime::from_u64(5), b"k\0\x01");
        assert_eq!(reinsert_key, [&[18][..], &expected[1..]].concat());
        let (from, below) = pending_reinsert_bounds(table, stream);
        assert!(
            from < reinsert_key
                && reinsert_key < below
                && below < part_prefix(KeyKind::PendingReinsert, table, SourceTabletId(3), 0)
        );
        let (from, below) = pending_fill_bounds(table, stream);
        assert!(
            from < expected.to_vec()
                && below > expected.to_vec()
                && below < part_prefix(KeyKind::PendingFill, table, SourceTabletId(3), 0)
        );
        let branch_key = [0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4];
        assert_eq!(partly_applied(id), [&[7][..], &branch_key].concat());
        assert_eq!(rolled_back(id), [&[8][..], &branch_key].concat());
        assert_eq!(writer(TableId(1), SourceTabletId(2)), [9, 0, 0, 0, 1, 0, 0, 0, 2]);
        assert_eq!(double_write(TableId(1), b"k\0\x01"), [10, 0, 0, 0, 1, b'k', 0, 1]);
        assert_eq!(provisional(id, 9), [&[16][..], &branch_key, &[0, 0, 0, 9]].concat());
        let expected = [17, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 1];
        assert_eq!(chunk(SourceTabletId(2), 8, 7, 1), expected);
        let expected =
            [32, 0, 0, 0, 1, b'k', 0, 1, 255, 255, 255, 255, 255, 255, 255, 250, 0, 0, 0, 2];
        assert_eq!(
            version(TableId(1), b"k\0\x01", HybridTime::from_u64(5), SourceTabletId(2)),
            expected
        );
        assert_eq!(schema_record("a", 1, 2), [40, b'a', 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(wal(258), [48, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(wal_reader("a"), [49, b'a']);
        assert_eq!(KeyKind::WalEnd.single_key(), [50]);
        assert_eq!(KeyKind::AppliedAtServer.single_key(), [11]);
    }

    #[test]
    fn newer_versions_sort_first_within_their_key() {
        let a = Key::from_columns([&b"a"[..]]);
        let ab = Key::from_columns([&b"ab"[..]]);
        let at = |key: &Key, time| {
            version(TableId(1), &key.0, HybridTime::from_u64(time), SourceTabletId(1))
        };
        let keys = [at(&a, 2), at(&a, 1), at(&ab, 9), at(&ab, 3)];
        assert!(keys.is_sorted());
        assert!(past_row(TableId(1), &a.0) > keys[1] && past_row(TableId(1), &a.0) < keys[2]);
        let parsed = VersionKey::parse(&keys[2]).unwrap();
        assert_eq!(
            (parsed.row, parsed.time, parsed.stream),
            (&ab.0[..], HybridTime::from_u64(9), SourceTabletId(1))
        );
    }

    #[test]
    fn only_complete_keys_are_well_formed() {
        for columns in [vec![&b"a"[..]], vec![&b""[..], b"\0"], vec![&b"\0\0x"[..], b"b"]] {
            assert!(Key::is_well_formed(&Key::from_columns(columns).0));
        }
        for broken in [&b""[..], b"a", b"a\0", b"a\0\x02", b"a\0\x01b"] {
            assert!(!Key::is_well_formed(broken), "{broken:?}");
        }
    }
}
