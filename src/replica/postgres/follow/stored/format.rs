//! The records in which the notes are stored. Each is a checksum followed by JSON.

use super::versions::Extent;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use untorn_capture::triggers::DEFINITIONS_FORMAT;
use untorn_core::coordinator::SourcePositions;
use untorn_core::record::{Epoch, LogPosition};
use untorn_follow::notes::{Names, Pending};
use untorn_schema::Past;
use untorn_schema::roles::RoleState;

/// The version of the records' format. Increase it when a record changes. Records of another
/// format are discarded.
const FORMAT: u32 = 1;
const CHECKSUM_BYTES: usize = 8;

/// The server name of the records that belong to all servers.
pub(super) const ALL: &str = "";

/// The first part of a header, which every version can read.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Format {
    format: String,
}

impl Format {
    pub(super) fn current() -> Self {
        Self { format: format!("{FORMAT} {DEFINITIONS_FORMAT}") }
    }

    pub(super) fn is_readable(&self) -> bool {
        *self == Self::current()
    }
}

/// The root record, which is saved in the same batch as the records that it describes. It refers to
/// catalogs and publications by their version numbers; see `versions`.
#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    #[serde(flatten)]
    pub(super) format: Format,
    /// The last owner of the staging store that has kept these records.
    pub(super) owner: Epoch,
    /// Definitions cannot be applied without knowing which roles have other names at the replica.
    pub(super) roles: Option<RoleState>,
    pub(super) servers: BTreeMap<String, StoredServer>,
    pub(super) names: Names,
    /// The version of `Notes::published`.
    pub(super) published: Option<u64>,
    pub(super) published_tables: Extent,
    /// The number of `StoredDue` records, which reveals a missing one.
    pub(super) due_count: usize,
}

/// The stored form of a source server's timeline.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredServer {
    /// The timeline, with version numbers in place of its catalogs.
    pub(super) past: Past<u64>,
    pub(super) pending: Pending,
    /// Which records the server's catalogs consist of.
    pub(super) units: Extent,
}

/// The stored form of schemas that are due. See [`untorn_follow::notes::Noted`].
#[derive(Serialize, Deserialize)]
pub(super) struct StoredDue {
    pub(super) position: LogPosition,
    pub(super) until: Option<LogPosition>,
    pub(super) catalogs: BTreeMap<String, u64>,
    pub(super) reached: SourcePositions,
    pub(super) names: Names,
    pub(super) published: u64,
}

/// Serializes a record as its checksum followed by its JSON.
pub(super) fn encode(record: &impl Serialize) -> Vec<u8> {
    // Serializing these types cannot fail. If it did, the empty record would be read as damaged.
    let json = serde_json::to_vec(record).unwrap_or_default();
    [&Sha256::digest(&json)[..CHECKSUM_BYTES], &json].concat()
}

/// Verifies a record's checksum and parses it. Returns `None` if the record is damaged.
pub(super) fn decode<T: DeserializeOwned>(record: &[u8]) -> Option<T> {
    let (checksum, json) = record.split_at_checked(CHECKSUM_BYTES)?;
    if *checksum != Sha256::digest(json)[..CHECKSUM_BYTES] {
        return None;
    }
    serde_json::from_slice(json).ok()
}
