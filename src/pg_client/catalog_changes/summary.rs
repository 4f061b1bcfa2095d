//! The form of a catalog's fingerprints that is stored for the next process.
//!
//! The fingerprints of 3,000 tables have 100 kB, which is too much to write for every server and
//! migration. So they are added up in buckets. If a bucket's sum differs, all of its objects count
//! as changed.

use super::{Entry, ROLES};
use serde::{Deserialize, Serialize};

const BUCKETS: u32 = 128;

/// So many consecutive OIDs share a bucket, because a table and its indexes change together.
const NEIGHBORS: u32 = 16;

/// Identifies the state of a catalog, and shows roughly where another state differs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The sum of all hashes.
    pub(super) total: i64,
    buckets: Vec<u32>,
}

/// Each special entry has a bucket of its own, because its change affects many objects.
fn bucket_of(oid: u32) -> usize {
    const FIRST: u32 = ROLES + 1;
    let bucket = if oid < FIRST { oid } else { FIRST + oid / NEIGHBORS % (BUCKETS - FIRST) };
    bucket as usize
}

impl Summary {
    pub(super) fn new(total: i64, entries: &[Entry]) -> Self {
        let mut buckets = vec![0_u32; BUCKETS as usize];
        for entry in entries {
            let sum = &mut buckets[bucket_of(entry.oid)];
            *sum = sum.wrapping_add(entry.hash);
        }
        Self { total, buckets }
    }

    /// Returns those of these objects and of the special entries that may differ in `other`, in
    /// ascending order.
    pub(super) fn differing(&self, other: &Self, oids: impl Iterator<Item = u32>) -> Vec<u32> {
        let differs = |oid: &u32| {
            let bucket = bucket_of(*oid);
            self.buckets.get(bucket) != other.buckets.get(bucket)
        };
        let mut found: Vec<u32> = oids.chain(0..=ROLES).filter(differs).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}
