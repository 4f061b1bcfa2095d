//! Large values, cut into pieces.
//!
//! A store holds each value in memory several times while it writes and merges it: in its journal's buffer, among its newest
//! writes, as a block of a table file, and compressed. So a large value goes there piece by piece, and only then, with the batch
//! that it belongs to, its **head**, which names the pieces. They go with it. What a crash left without a head goes at the
//! next start.
//!
//! No other value begins as a head does: all begin with the version of their format.

use super::keys::{self, KeyKind};
use super::store::{Read, Scanned, Space, Store, StoreBatch, StoreFailed};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The first byte of a head.
const HEAD: u8 = u8::MAX;

#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes above which a value is.
    pub large: usize,
    /// Bytes of a piece.
    pub piece: usize,
}

/// What stands in the place of a large value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PiecesHead {
    id: u64,
    pieces: u32,
    bytes: u64,
}

impl PiecesHead {
    fn write(self) -> Vec<u8> {
        [&[HEAD][..], &self.id.to_be_bytes(), &self.pieces.to_be_bytes(), &self.bytes.to_be_bytes()].concat()
    }

    #[inline]
    fn read(value: &[u8]) -> Option<Self> {
        let (id, rest) = value.strip_prefix(&[HEAD])?.split_first_chunk()?;
        let (pieces, rest) = rest.split_first_chunk()?;
        let bytes = u64::from_be_bytes(rest.try_into().ok()?);
        Some(Self { id: u64::from_be_bytes(*id), pieces: u32::from_be_bytes(*pieces), bytes })
    }

    fn delete(self, space: Space, batch: &mut StoreBatch) {
        (0..self.pieces).for_each(|number| batch.delete(space, keys::piece(self.id, number)));
        batch.delete(space, keys::large(self.id));
    }

    /// The whole value; `None` where a piece is gone.
    #[cold]
    fn whole<R: Read>(self, read: &R, space: Space) -> Result<Option<Vec<u8>>, StoreFailed> {
        let mut whole = Vec::with_capacity(usize::try_from(self.bytes).unwrap_or_default());
        for number in 0..self.pieces {
            match read.get(space, &keys::piece(self.id, number))? {
                Some(piece) => whole.extend_from_slice(piece.as_ref()),
                None => return Ok(None),
            }
        }
        Ok(Some(whole))
    }
}

fn gone() -> StoreFailed {
    StoreFailed("a piece of a large value is gone: the folder is damaged".into())
}

/// Bytes as the store holds them, or put together.
pub enum Value<T> {
    /// As the store holds them.
    Stored(T),
    Whole(Vec<u8>),
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Value<T> {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Stored(stored) => stored.as_ref(),
            Self::Whole(whole) => whole,
        }
    }
}

pub struct PiecesView<V>(V);

impl<V: Read> Read for PiecesView<V> {
    type Slice = Value<V::Slice>;

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Self::Slice>, StoreFailed> {
        self.0.get(space, key)?.map(|value| whole(&self.0, space, value)).transpose()
    }

    fn scan<'a>(&'a self, space: Space, from: &[u8], below: &[u8]) -> impl Iterator<Item = Scanned<Self>> + use<'a, V> {
        scan(&self.0, space, from, below)
    }
}

#[inline]
fn whole<R: Read>(read: &R, space: Space, value: R::Slice) -> Result<Value<R::Slice>, StoreFailed> {
    match PiecesHead::read(value.as_ref()) {
        None => Ok(Value::Stored(value)),
        Some(head) => head.whole(read, space)?.map(Value::Whole).ok_or_else(gone),
    }
}

/// A key and its value.
type PiecedEntry<R> = (Value<<R as Read>::Slice>, Value<<R as Read>::Slice>);

fn scan<'a, R: Read>(
    read: &'a R,
    space: Space,
    from: &[u8],
    below: &[u8],
) -> impl Iterator<Item = Result<PiecedEntry<R>, StoreFailed>> + use<'a, R> {
    read.scan(space, from, below).map(move |entry| {
        let (key, value) = entry?;
        Ok((Value::Stored(key), whole(read, space, value)?))
    })
}

/// The heads that are there, by space and key.
type Heads = FxHashMap<(Space, Vec<u8>), PiecesHead>;

/// A store whose large values are cut into pieces. One writes at a time; whoever reads without a view reads what nobody writes.
#[derive(Clone)]
pub struct Pieces<S> {
    store: S,
    sizes: Sizes,
    heads: Arc<Mutex<Heads>>,
    next: Arc<AtomicU64>,
}

impl<S: Store> Pieces<S> {
    /// Over this store. Pieces without a head are deleted.
    ///
    /// # Errors
    /// When the storage failed.
    pub fn open(store: S, sizes: Sizes) -> Result<Self, StoreFailed> {
        let (mut heads, mut next, mut lost) = (FxHashMap::default(), 0, StoreBatch::default());
        for space in [Space::Undecided, Space::Versions, Space::Wal] {
            let (from, below) = KeyKind::Large.all();
            for entry in store.scan(space, &from, &below) {
                let (_, value) = entry?;
                let (head, key) = value
                    .as_ref()
                    .split_at_checked(PiecesHead { id: 0, pieces: 0, bytes: 0 }.write().len())
                    .ok_or_else(gone)?;
                let head = PiecesHead::read(head).ok_or_else(gone)?;
                next = next.max(head.id + 1);
                let held = store.get(space, key)?.and_then(|value| PiecesHead::read(value.as_ref()));
                if held == Some(head) {
                    heads.insert((space, key.to_vec()), head);
                } else {
                    head.delete(space, &mut lost);
                }
            }
        }
        if !lost.changes.is_empty() {
            store.write(lost)?;
        }
        Ok(Self { store, sizes, heads: Arc::new(Mutex::new(heads)), next: Arc::new(AtomicU64::new(next)) })
    }

    /// Writes a value's pieces.
    fn cut(&self, space: Space, key: &[u8], value: &[u8]) -> Result<PiecesHead, StoreFailed> {
        let pieces = value.chunks(self.sizes.piece.max(1));
        let head =
            PiecesHead { id: self.next.fetch_add(1, Relaxed), pieces: pieces.len() as u32, bytes: value.len() as u64 };
        // First what they are found by, should no head follow.
        let mut batch = StoreBatch::default();
        batch.put(space, keys::large(head.id), [&head.write(), key].concat());
        for (piece, number) in pieces.zip(0..) {
            batch.put(space, keys::piece(head.id, number), piece.to_vec());
            self.store.write(std::mem::take(&mut batch))?;
        }
        Ok(head)
    }

    fn is_large(&self, value: &[u8]) -> bool {
        value.len() > self.sizes.large
    }
}

impl<S: Store> Read for Pieces<S> {
    type Slice = Value<S::Slice>;

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Self::Slice>, StoreFailed> {
        self.store.get(space, key)?.map(|value| whole(&self.store, space, value)).transpose()
    }

    fn scan<'a>(&'a self, space: Space, from: &[u8], below: &[u8]) -> impl Iterator<Item = Scanned<Self>> + use<'a, S> {
        scan(&self.store, space, from, below)
    }
}

impl<S: Store> Store for Pieces<S> {
    type View = PiecesView<S::View>;

    fn view(&self) -> Self::View {
        PiecesView(self.store.view())
    }

    fn write(&self, batch: StoreBatch) -> Result<(), StoreFailed> {
        let mut heads = self.heads.lock();
        let is_large =
            |(_, _, value): &(_, _, Option<Vec<u8>>)| value.as_ref().is_some_and(|value| self.is_large(value));
        if heads.is_empty() && !batch.changes.iter().any(is_large) {
            return self.store.write(batch);
        }
        let mut cut = StoreBatch::default();
        for (space, key, mut value) in batch.changes {
            let place = (space, key);
            if let Some(before) = heads.remove(&place) {
                before.delete(space, &mut cut);
            }
            if let Some(large) = value.take_if(|value| self.is_large(value)) {
                let head = self.cut(space, &place.1, &large)?;
                heads.insert(place.clone(), head);
                value = Some(head.write());
            }
            match value {
                Some(value) => cut.put(space, place.1, value),
                None => cut.delete(space, place.1),
            }
        }
        self.store.write(cut)
    }

    fn run_bytes_in_memory(&self) -> usize {
        self.store.run_bytes_in_memory()
    }

    fn load_bytes(&self) -> usize {
        self.store.load_bytes()
    }

    fn load(&self, space: Space, entries: &[(&[u8], &[u8])]) -> Result<(), StoreFailed> {
        if !entries.iter().any(|(_, value)| self.is_large(value)) {
            return self.store.load(space, entries);
        }
        let mut heads = self.heads.lock();
        let mut cut = Vec::new();
        for (place, (key, value)) in entries.iter().enumerate().filter(|(_, (_, value))| self.is_large(value)) {
            let head = self.cut(space, key, value)?;
            heads.insert((space, key.to_vec()), head);
            cut.push((place, head.write()));
        }
        let mut entries = entries.to_vec();
        cut.iter().for_each(|(place, head)| entries[*place].1 = head);
        self.store.load(space, &entries)
    }

    fn sync(&self) -> Result<(), StoreFailed> {
        self.store.sync()
    }

    fn give_room_back(&self) -> Result<(), StoreFailed> {
        self.store.give_room_back()
    }

    fn bytes(&self) -> u64 {
        self.store.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tablet::conformance::{Rig, tablet_conformance};
    use crate::tablet::engine::{TabletOptions, start};
    use crate::tablet::memory::MemoryStore;

    const SIZES: Sizes = Sizes { large: 40, piece: 16 };

    fn rig() -> Rig {
        let store = MemoryStore::default();
        Rig::new(move || {
            let store = Pieces::open(store.clone(), SIZES).unwrap();
            let (mut engines, workers) = start(vec![("r1".to_owned(), store)], TabletOptions::default()).unwrap();
            let threads = workers.into_iter().map(|worker| std::thread::spawn(|| worker.run())).collect();
            (Arc::new(engines.pop().unwrap()), threads)
        })
    }

    tablet_conformance!(rig);

    fn set(key: &[u8], value: Option<&[u8]>) -> StoreBatch {
        StoreBatch { changes: vec![(Space::Versions, key.to_vec(), value.map(<[u8]>::to_vec))], bytes: 0 }
    }

    fn entries(store: &MemoryStore) -> usize {
        store.scan(Space::Versions, &[], &[u8::MAX]).count()
    }

    #[test]
    fn pieces_come_and_go_with_their_value() {
        let memory = MemoryStore::default();
        let store = Pieces::open(memory.clone(), SIZES).unwrap();
        let large: Vec<u8> = (0..100).collect();
        let held = |store: &Pieces<MemoryStore>| {
            store.get(Space::Versions, b"key").unwrap().map(|value| value.as_ref().to_vec())
        };
        store.write(set(b"key", Some(&large))).unwrap();
        let before = store.view();
        assert_eq!((held(&store), entries(&memory)), (Some(large.clone()), 1 + 1 + 7));
        store.load(Space::Versions, &[(b"a", b"small"), (b"large", &large)]).unwrap();
        store.write(set(b"key", Some(&large[1..]))).unwrap();
        store.write(set(b"large", None)).unwrap();
        assert_eq!((held(&store), entries(&memory)), (Some(large[1..].to_vec()), 1 + 1 + 1 + 7));
        assert_eq!(before.get(Space::Versions, b"key").unwrap().unwrap().as_ref(), large);
        let scanned: Vec<_> = store.scan(Space::Versions, b"a", b"z").map(|e| e.unwrap().1.as_ref().to_vec()).collect();
        assert_eq!(scanned, [b"small".to_vec(), large[1..].to_vec()]);
        // Also after a start.
        let store = Pieces::open(memory.clone(), SIZES).unwrap();
        assert_eq!(held(&store), Some(large[1..].to_vec()));
        store.write(set(b"key", Some(b"small"))).unwrap();
        assert_eq!((held(&store), entries(&memory)), (Some(b"small".to_vec()), 2));
    }

    #[test]
    fn pieces_that_a_crash_left_alone_go_at_the_next_start() {
        let memory = MemoryStore::default();
        let store = Pieces::open(memory.clone(), SIZES).unwrap();
        store.write(set(b"key", Some(&[1; 50]))).unwrap();
        // The process ends before the batch that the value belongs to is written.
        store.cut(Space::Versions, b"key", &[2; 50]).unwrap();
        store.cut(Space::Versions, b"other", &[3; 50]).unwrap();
        let store = Pieces::open(memory.clone(), SIZES).unwrap();
        assert_eq!(entries(&memory), 1 + 1 + 4);
        assert_eq!(store.get(Space::Versions, b"key").unwrap().unwrap().as_ref(), [1; 50]);
    }
}
