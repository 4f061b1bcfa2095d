//! The storage format of a shared log, common to all engines. Every value has a magic prefix, a
//! version byte and a checksum.
//!
//! A log has three kinds of values. The *manifest* names the owner and the current snapshot. Each
//! *entry* is stored under its position. *Parts* are the pieces of a *blob*, which is a snapshot,
//! or an entry that is too large for one value.

use crate::head::Head;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::ops::Range;
use untorn_api::txn_log::LogError;
use untorn_core::record::{Epoch, LogPosition, codec};

/// Distinguishes foreign data from data written by a newer version.
const MAGIC: &[u8] = b"unto";
const FORMAT_VERSION: u8 = 1;

/// A log's metadata. Every takeover, snapshot and trim replaces it; an append does not.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) log_id: String,
    /// One higher than the version of the manifest that it replaces; the first is 1.
    pub(super) version: u64,
    pub(super) epoch: Epoch,
    pub(super) owner: String,
    /// A random value chosen by the process that requested the epoch. It tells that process whether
    /// it won, or a competitor with the same name did.
    pub(super) nonce: u64,
    /// Entries up to and including this position have been trimmed.
    pub(super) trimmed: LogPosition,
    /// The newest snapshot's position, and the blob that contains its state.
    pub(super) snapshot: Option<(LogPosition, Blob)>,
}

impl Manifest {
    /// The placeholder for a log that does not exist yet. It is never stored.
    pub(super) fn empty() -> Self {
        let Head { log_id, epoch, trimmed, .. } = Head::create();
        Self { log_id, version: 0, epoch, owner: String::new(), nonce: 0, trimmed, snapshot: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.version == 0
    }

    /// Returns a copy with the next version, for the caller to modify and store.
    pub(super) fn successor(&self) -> Self {
        Self { version: self.version + 1, ..self.clone() }
    }

    pub(super) fn into_owner(self) -> (Epoch, String) {
        (self.epoch, self.owner)
    }

    /// Returns the name ranges of parts that neither this nor any later manifest needs. Even a
    /// fenced owner may remove them.
    pub(super) fn obsolete_parts(&self) -> [Range<String>; 2] {
        // The ranges exclude their ends. Snapshots with a higher number than the current one are
        // kept too, because they may still be being written.
        let snapshot = self.snapshot.map_or(0, |(_, blob)| blob.owner.number());
        [
            BlobOwner::Entry(0).name()..BlobOwner::Entry(self.trimmed.next().0).name(),
            BlobOwner::Snapshot(0).name()..BlobOwner::Snapshot(snapshot).name(),
        ]
    }
}

/// Data stored in parts, which are written before the entry or manifest that commits them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Blob {
    pub(super) owner: BlobOwner,
    /// The checksum of all the data. It is included in each part's name, so that a repeated write
    /// needs no extra space and a competing write overwrites nothing.
    pub(super) digest: u64,
    /// The number of parts.
    pub(super) parts: usize,
}

/// What a blob belongs to. This determines its parts' names, and when they become obsolete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum BlobOwner {
    /// The entry at this position.
    Entry(u64),
    /// A snapshot, identified by the version of the first manifest that refers to it.
    Snapshot(u64),
}

impl BlobOwner {
    fn number(self) -> u64 {
        let (Self::Entry(number) | Self::Snapshot(number)) = self;
        number
    }

    fn name(self) -> String {
        // The padding makes names sort in numeric order, on which `obsolete_parts` relies.
        match self {
            Self::Entry(position) => format!("entry-{position:020}"),
            Self::Snapshot(version) => format!("snapshot-{version:020}"),
        }
    }
}

impl Blob {
    pub(super) fn part_name(&self, index: usize) -> String {
        format!("{}-{:016x}-{index}", self.owner.name(), self.digest)
    }
}

pub(super) fn digest(bytes: &[u8]) -> u64 {
    SipHasher13::new().hash(bytes)
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredEntry {
    pub(super) position: LogPosition,
    pub(super) epoch: Epoch,
    pub(super) body: EntryBody,
}

#[derive(Serialize, Deserialize)]
pub(super) enum EntryBody {
    Inline(Bytes),
    Parts(Blob),
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes, LogError> {
    let mut bytes = MAGIC.to_vec();
    codec::encode_into(FORMAT_VERSION, value, &mut bytes)
        .map_err(|error| LogError::Damaged(error.to_string()))?;
    Ok(bytes.into())
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, LogError> {
    let bytes = bytes.strip_prefix(MAGIC).ok_or_else(not_a_log)?;
    codec::decode(FORMAT_VERSION, bytes).map_err(|error| LogError::Damaged(error.to_string()))
}

/// Returns the error for a location that contains foreign data.
pub(super) fn not_a_log() -> LogError {
    LogError::Unusable(
        "it contains data that is not a complete transaction log; specify a different log.name"
            .into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let blob = Blob { owner: BlobOwner::Snapshot(2), digest: 9, parts: 1 };
        let epoch = Epoch(3);
        let position = LogPosition(5);
        let snapshot = Some((position, blob));
        let manifest = Manifest {
            log_id: "i".into(),
            version: 2,
            epoch,
            owner: "o".into(),
            nonce: 4,
            trimmed: position,
            snapshot,
        };
        let bytes = encode(&manifest).unwrap();
        assert_eq!(
            (&bytes[..5], &bytes[9..]),
            (&b"unto\x01"[..], &[1, b'i', 2, 3, 1, b'o', 4, 5, 1, 5, 1, 2, 9, 1][..])
        );
        let entry = StoredEntry { position, epoch, body: EntryBody::Inline("e".into()) };
        assert_eq!(encode(&entry).unwrap()[9..], [5, 3, 0, 1, b'e']);
        assert_eq!(blob.part_name(0), "snapshot-00000000000000000002-0000000000000009-0");
    }
}
