//! The table of transaction records, indexed by untorn's ID and by the source's ID, at a few bytes
//! per index entry.
//!
//! A backlog can have a million transactions. So the records are stored once, in the numbered
//! *slots* of an arena, and the two hash tables contain only slot numbers instead of keys.

use super::{Guess, Span, Transaction};
use crate::record::{HybridTime, SourceTransactionId, TransactionId};
use hashbrown::HashTable;
use rustc_hash::FxHasher;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};

/// The number of records per arena chunk. The arena grows by adding chunks and never by
/// reallocating, so that a million waiting transactions do not need the memory of two million.
const CHUNK: usize = 1024;

/// Every transaction that has not been evicted.
#[derive(Clone, Default)]
pub struct Transactions {
    /// The arena. Slot `n` is element `n % CHUNK` of chunk `n / CHUNK`.
    chunks: Vec<Vec<Option<Transaction>>>,
    /// The numbers of the empty slots.
    free: Vec<u32>,
    /// The indexes store only the numbers of slots, and find their keys in the records.
    by_id: HashTable<u32>,
    by_source: HashTable<u32>,
    /// The last ID that was assigned.
    next: u64,
    /// The number of transactions in spans that have no record of their own.
    followers: usize,
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = FxHasher::default();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the record in a slot. It takes only the chunks, so that it can be called while an index
/// is borrowed mutably.
fn slot(chunks: &[Vec<Option<Transaction>>], at: u32) -> Option<&Transaction> {
    chunks.get(at as usize / CHUNK)?.get(at as usize % CHUNK)?.as_ref()
}

/// Hashes the record in a slot, for when a hash table rehashes its entries.
fn id_hash(chunks: &[Vec<Option<Transaction>>], at: u32) -> u64 {
    slot(chunks, at).map_or(0, |t| hash(&t.id.0))
}

fn source_hash(chunks: &[Vec<Option<Transaction>>], at: u32) -> u64 {
    slot(chunks, at).map_or(0, |t| hash(&t.source))
}

impl Transactions {
    /// Returns the number of source transactions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.len() + self.followers
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the record with this ID.
    #[must_use]
    pub fn get(&self, id: TransactionId) -> Option<&Transaction> {
        let at = self
            .by_id
            .find(hash(&id.0), |&at| slot(&self.chunks, at).is_some_and(|t| t.id == id))?;
        slot(&self.chunks, *at)
    }

    /// Returns the record with this ID, if it is committed and may have unknown branches.
    pub(crate) fn undiscovered(&self, id: TransactionId) -> Option<&Transaction> {
        self.get(id).filter(|t| t.commit.as_ref().is_some_and(|commit| !commit.discovered))
    }

    pub(super) fn get_mut(&mut self, id: TransactionId) -> Option<&mut Transaction> {
        let chunks = &self.chunks;
        let at =
            *self.by_id.find(hash(&id.0), |&at| slot(chunks, at).is_some_and(|t| t.id == id))?;
        self.chunks.get_mut(at as usize / CHUNK)?.get_mut(at as usize % CHUNK)?.as_mut()
    }

    /// Returns the ID of the transaction with exactly this source ID and incarnation.
    #[must_use]
    pub fn find(&self, source: &SourceTransactionId) -> Option<TransactionId> {
        let found = self
            .by_source
            .find(hash(source), |&at| slot(&self.chunks, at).is_some_and(|t| t.source == *source));
        found.and_then(|&at| slot(&self.chunks, at)).map(|t| t.id)
    }

    /// Adds a record under the next ID.
    pub(super) fn create(
        &mut self,
        source: SourceTransactionId,
        since: HybridTime,
    ) -> TransactionId {
        self.next += 1;
        let id = TransactionId(self.next);
        self.insert(Transaction::new(id, source, since));
        id
    }

    /// Makes a record stand for a span, whose other transactions take the IDs after its own. No
    /// other record may have those IDs.
    pub(crate) fn set_span(&mut self, id: TransactionId, span: Span) {
        let Some(record) = self.get_mut(id) else { return };
        record.span = Some(Box::new(span));
        let followers = record.count().saturating_sub(1);
        self.followers += followers;
        self.next = self.next.max(id.0.saturating_add(followers as u64));
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = (TransactionId, &Span)> {
        self.iter().filter_map(|record| Some((record.id, record.span.as_deref()?)))
    }

    pub(crate) fn set_guess(&mut self, id: TransactionId, guess: Guess) {
        if let Some(record) = self.get_mut(id) {
            record.guess = Some(guess);
        }
    }

    pub(crate) fn guesses(&self) -> impl Iterator<Item = (TransactionId, &Guess)> {
        self.iter().filter_map(|record| Some((record.id, record.guess.as_ref()?)))
    }

    /// Returns the number of an empty slot, and grows the arena if there is none.
    fn take_empty_slot(&mut self) -> u32 {
        if let Some(at) = self.free.pop() {
            return at;
        }
        if self.chunks.last().is_none_or(|chunk| chunk.len() == CHUNK) {
            self.chunks.push(Vec::with_capacity(CHUNK));
        }
        let last = self.chunks.len() - 1;
        let at = last * CHUNK + self.chunks[last].len();
        self.chunks[last].push(None);
        at as u32
    }

    fn insert(&mut self, transaction: Transaction) {
        let id = hash(&transaction.id.0);
        let source = hash(&transaction.source);
        let at = self.take_empty_slot();
        self.chunks[at as usize / CHUNK][at as usize % CHUNK] = Some(transaction);
        let chunks = &self.chunks;
        self.by_id.insert_unique(id, at, |&at| id_hash(chunks, at));
        self.by_source.insert_unique(source, at, |&at| source_hash(chunks, at));
    }

    /// Removes a record and returns it.
    pub(crate) fn remove(&mut self, id: TransactionId) -> Option<Transaction> {
        let chunks = &self.chunks;
        let entry = self
            .by_id
            .find_entry(hash(&id.0), |&at| slot(chunks, at).is_some_and(|t| t.id == id))
            .ok()?;
        let (at, _) = entry.remove();

        // The second index finds its key in the record, so the slot is emptied last.
        let source = source_hash(chunks, at);
        if let Ok(entry) = self.by_source.find_entry(source, |&other| other == at) {
            entry.remove();
        }
        self.free.push(at);
        let record = self.chunks[at as usize / CHUNK][at as usize % CHUNK].take()?;
        self.followers -= record.count().saturating_sub(1);
        Some(record)
    }

    /// Returns every record, in unspecified order. Callers must sort if the order can affect an
    /// output.
    pub fn iter(&self) -> impl Iterator<Item = &Transaction> {
        self.chunks.iter().flatten().flatten()
    }

    /// Returns every record sorted by ID, so that equal tables give the same result regardless of
    /// the arena's layout.
    fn in_order(&self) -> Vec<&Transaction> {
        let mut all: Vec<_> = self.iter().collect();
        all.sort_unstable_by_key(|t| t.id);
        all
    }
}

/// Prints the contents, independently of the arena's layout.
impl fmt::Debug for Transactions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: BTreeMap<TransactionId, &Transaction> = self.iter().map(|t| (t.id, t)).collect();
        f.debug_struct("Transactions").field("next", &self.next).field("held", &all).finish()
    }
}

impl Hash for Transactions {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.next, self.in_order()).hash(state);
    }
}

impl Serialize for Transactions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.next, self.in_order()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Transactions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (next, all) = <(u64, Vec<Transaction>)>::deserialize(deserializer)?;
        let mut transactions = Self { next, ..Self::default() };
        for transaction in all {
            transactions.insert(transaction);
        }
        Ok(transactions)
    }
}

impl PartialEq for Transactions {
    fn eq(&self, other: &Self) -> bool {
        self.next == other.next
            && self.len() == other.len()
            && self.iter().all(|t| other.get(t.id) == Some(t))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_found_by_both_names_until_they_are_removed() {
        let mut table = Transactions::default();
        let source = |n: u32| SourceTransactionId::first(&n.to_be_bytes());
        let ids: Vec<_> = (0..3000).map(|n| table.create(source(n), HybridTime::MIN)).collect();
        for (n, &id) in ids.iter().enumerate() {
            assert_eq!(table.find(&source(n as u32)), Some(id));
            if n % 2 == 0 {
                assert_eq!(table.remove(id).map(|t| t.id), Some(id));
            }
        }
        assert_eq!(table.len(), 1500);
        assert_eq!(table.find(&source(2)), None);
        assert_eq!(table.get(ids[1]).map(|t| t.id), Some(ids[1]));
        let again = table.create(source(2), HybridTime::MIN);
        assert_eq!(again, TransactionId(3001), "an ID is never reused");
        let bytes = postcard::to_vec(&table).unwrap();
        assert_eq!(postcard::from_bytes::<Transactions>(&bytes).unwrap(), table);
    }
}
