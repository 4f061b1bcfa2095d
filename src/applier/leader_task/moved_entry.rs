//! The last entry of a transaction log that has moved to another location.
//!
//! `untorn log copy` appends it before it creates the new log. A daemon that is still configured
//! with the old location finds the entry during replay, and refuses to start.

use serde::{Deserialize, Serialize};
use untorn_core::record::Epoch;
use untorn_core::record::codec::{self, CodecError};

/// The entry's version byte. An older program that does not know this entry treats it as a newer
/// format, and so also rejects the log.
const MOVED_VERSION: u8 = u8::MAX;

/// Permanently ends a log. It does not affect the replayed state, because the new log has a
/// different entry at its position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MovedEntry {
    /// The human-readable location of the new log.
    pub to: String,
    /// The epoch of the owner that moved the log. No tablet has seen a higher one.
    pub epoch: Epoch,
}

impl MovedEntry {
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(MOVED_VERSION, self)
    }

    /// Returns `None` for any other kind of entry.
    pub(super) fn decode(entry: &[u8]) -> Result<Option<Self>, CodecError> {
        if entry.first() != Some(&MOVED_VERSION) {
            return Ok(None);
        }
        codec::decode(MOVED_VERSION, entry).map(Some)
    }
}
