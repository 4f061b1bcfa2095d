//! Who wrote each key last. A claim names transactions and says nothing of their state, so one that ends changes nothing here,
//! however many keys it has.

use super::Ticket;
use crate::record::TableId;
use rustc_hash::FxHashMap;
use siphasher::sip128::{Hasher128, SipHasher13};
use std::collections::VecDeque;
use std::hash::Hasher;

/// So many maps grow one by one: nobody waits while millions of claims move.
const SHARDS: usize = 256;
/// Claims that a map keeps room for.
const SPARE: usize = 256;

/// Stands for a key: with 128 bits, two never meet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct KeyHash(u64, u64);

impl KeyHash {
    #[must_use]
    pub fn of(table: TableId, key: &[u8]) -> Self {
        let mut hasher = SipHasher13::new_with_keys(u64::from(table.0), 0);
        hasher.write(key);
        let (low, high) = hasher.finish128().as_u64();
        Self(low, high)
    }
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Claim {
    pub(super) last: Ticket,
    /// The last one that had committed when `last` came.
    pub(super) before: Ticket,
}

#[derive(Debug)]
pub(super) struct Claims {
    shards: Vec<FxHashMap<KeyHash, Claim>>,
    /// The keys of transactions that are over.
    released: VecDeque<Vec<KeyHash>>,
}

impl Default for Claims {
    fn default() -> Self {
        Self { shards: vec![FxHashMap::default(); SHARDS], released: VecDeque::new() }
    }
}

impl Claims {
    pub(super) fn get(&self, key: KeyHash) -> Claim {
        self.shards[key.0 as usize % SHARDS].get(&key).copied().unwrap_or_default()
    }

    pub(super) fn set(&mut self, key: KeyHash, claim: Claim) {
        self.shards[key.0 as usize % SHARDS].insert(key, claim);
    }

    pub(super) fn release(&mut self, keys: Vec<KeyHash>) {
        if !keys.is_empty() {
            self.released.push_back(keys);
        }
    }

    /// Looks at so many released keys, and drops the claims that name nobody who still `counts`.
    pub(super) fn tidy(&mut self, most: usize, counts: impl Fn(Ticket) -> bool) {
        for _ in 0..most {
            let Some(keys) = self.released.front_mut() else { return };
            let Some(key) = keys.pop() else {
                self.released.pop_front();
                continue;
            };
            let shard = &mut self.shards[key.0 as usize % SHARDS];
            if shard.get(&key).is_some_and(|claim| !counts(claim.last) && !counts(claim.before)) {
                shard.remove(&key);
                if shard.capacity() > 8 * shard.len().max(SPARE) {
                    shard.shrink_to(SPARE);
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(FxHashMap::len).sum()
    }
}
