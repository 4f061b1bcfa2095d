//! The keys and values in which the sled engine stores a log.
//!
//! All values carry a version byte and a checksum.
//!
//! | key | value |
//! |---|---|
//! | `h` | the log's ID and the highest epoch |
//! | `t` | the last trimmed position |
//! | `p` | the newest snapshot: its number, position and part count |
//! | `z` | a restore has started: without `h`, all data is discarded |
//! | `e`, position, part | one part of an entry |
//! | `s`, number, part | one part of a snapshot |

use crate::limits::SLED_VALUE_BYTES;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use untorn_core::record::{Epoch, LogPosition};

/// The version byte of every value.
pub(super) const FORMAT_VERSION: u8 = 1;
pub(super) const HEAD: &[u8] = b"h";
pub(super) const TRIMMED: &[u8] = b"t";
pub(super) const SNAPSHOT: &[u8] = b"p";
/// Sorts after all other keys, so that it is removed last.
pub(super) const RESTORING: &[u8] = b"z";
pub(super) const ENTRIES: u8 = b'e';
pub(super) const STATES: u8 = b's';

#[derive(Serialize, Deserialize)]
pub(super) struct HeadRecord {
    pub(super) log_id: String,
    pub(super) epoch: Epoch,
}

/// The value that makes a snapshot the current one.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SnapshotRecord {
    /// The number in the keys of the snapshot's parts. Each snapshot gets the next number.
    pub(super) number: u64,
    pub(super) position: LogPosition,
    pub(super) parts: u32,
}

/// One part of an entry: the writer's epoch, the entry's part count, and this part's bytes.
#[derive(Serialize, Deserialize)]
pub(super) struct EntryRecord {
    pub(super) epoch: Epoch,
    pub(super) parts: u32,
    pub(super) bytes: Bytes,
}

/// Builds the key of a part. The numbers are big-endian, so that keys sort in numeric order.
pub(super) fn key(kind: u8, number: u64, part: u32) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend(number.to_be_bytes());
    key.extend(part.to_be_bytes());
    key
}

/// Returns the entry's position or the snapshot's number in a key.
pub(super) fn key_number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(1..9)?.try_into().ok()?))
}

/// Returns the number of parts. An empty entry also has one, because part 0 marks the entry as
/// present.
pub(super) fn part_count(bytes: &Bytes) -> u32 {
    u32::try_from(bytes.len().div_ceil(SLED_VALUE_BYTES).max(1)).unwrap_or(u32::MAX)
}

/// Splits bytes into values that are small enough for sled, each with its part number.
pub(super) fn split_into_parts(bytes: &Bytes) -> impl DoubleEndedIterator<Item = (u32, Bytes)> {
    (0..part_count(bytes)).map(|part| {
        let from = part as usize * SLED_VALUE_BYTES;
        (part, bytes.slice(from..bytes.len().min(from + SLED_VALUE_BYTES)))
    })
}
