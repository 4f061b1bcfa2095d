//! The cache against the versions themselves, with a writer that takes its steps between any two of a reader's.

use super::{Found, PageCache, RowReader, Scan, Written};
use crate::coordinator::ReadPoint;
use crate::record::{HybridTime, Key, LogPosition, PackedRow, SourceTabletId, TableId};
use crate::tablet::Result;
use crate::tablet::keys::{self, VersionKey};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

const TABLE: TableId = TableId(1);
const KEYS: u8 = 60;

/// By the keys of versions; whether each has a row.
type Versions = BTreeMap<Vec<u8>, bool>;

struct View<'a> {
    versions: Versions,
    at: HybridTime,
    looked_at: &'a Cell<usize>,
}

impl RowReader for View<'_> {
    fn rows(&self, from: Vec<u8>, below: &[u8], found: &mut Found) -> Result {
        let mut settled = None;
        for (version, has_row) in self.versions.range(from..).take_while(|(version, _)| &version[..] < below) {
            let VersionKey { row: key, time, .. } = VersionKey::parse(version).unwrap();
            self.looked_at.set(self.looked_at.get() + 1);
            if time > self.at {
                found.changed.add(key);
            } else if settled.replace(key) != Some(key) && *has_row {
                found.rows.push(PackedRow { key, row: b"row", time });
                if found.is_full() {
                    break;
                }
            }
        }
        Ok(())
    }
}

struct Writer {
    chance: SmallRng,
    versions: Versions,
    heard: u64,
    /// The write on its way, and what the store does not have of it yet.
    writing: Option<(Written, Versions)>,
}

impl Writer {
    fn steps(&mut self, cache: &PageCache) {
        while self.chance.random_bool(0.3) {
            match self.writing.take() {
                None => {
                    let key = Key::from_columns([&[self.chance.random_range(0..KEYS)][..]]);
                    let version = keys::version(TABLE, &key.0, HybridTime::from_u64(self.heard + 1), SourceTabletId(0));
                    let written = cache.writing([&version[..]].into_iter());
                    self.writing = Some((written, [(version, self.chance.random_bool(0.7))].into()));
                }
                Some((written, left)) if left.is_empty() => {
                    cache.written(&written);
                    self.heard += 1;
                }
                Some((written, mut left)) => {
                    self.versions.append(&mut left);
                    self.writing = Some((written, left));
                }
            }
        }
    }
}

#[test]
fn a_scan_shows_what_the_store_does_and_spares_it_most_of_the_work() {
    let (cached, plain, mut single_rows) = (Cell::new(0), Cell::new(0), 0);
    for seed in 0..60 {
        let mut chance = SmallRng::seed_from_u64(seed);
        let (cache, mut truncations) = (PageCache::new(if seed % 4 == 0 { 3_000 } else { 1 << 20 }), Arc::default());
        let writer =
            RefCell::new(Writer { chance: chance.clone(), versions: Versions::new(), heard: 0, writing: None });
        for _ in 0..100 {
            if chance.random_bool(0.02) {
                truncations = Arc::default();
            }
            (0..if chance.random_bool(0.02) { 1_000 } else { 1 }).for_each(|_| cache.look());
            let behind = if chance.random_bool(0.1) { chance.random_range(0..5) } else { 0 };
            let time = HybridTime::from_u64(writer.borrow().heard.saturating_sub(behind));
            let scan = Scan {
                table: TABLE,
                at: ReadPoint { position: LogPosition(0), time },
                truncations: Arc::clone(&truncations),
            };
            let view = |looked_at| View { versions: writer.borrow().versions.clone(), at: time, looked_at };
            let open = || {
                writer.borrow_mut().steps(&cache);
                let view = view(&cached);
                writer.borrow_mut().steps(&cache);
                Ok(view)
            };
            let (mut seen, mut more) = (Found::up_to(usize::MAX).rows, true);
            while more {
                let after = seen.last().map_or(&[][..], |last| last.key);
                let page = cache.read(&scan, after, chance.random_range(1..200), open).unwrap();
                assert!(!page.more || !page.is_empty());
                page.iter().for_each(|row| seen.push(row));
                more = page.more;
            }
            let ((from, below), mut stored) = (keys::table_versions(TABLE), Found::up_to(usize::MAX));
            view(&plain).rows(from, &below, &mut stored).unwrap();
            assert_eq!(seen, stored.rows, "seed {seed}");
            writer.borrow_mut().steps(&cache);
            let later = Scan { at: ReadPoint { time: HybridTime::from_u64(writer.borrow().heard), ..scan.at }, ..scan };
            let key = Key::from_columns([&[chance.random_range(0..KEYS)][..]]);
            if let Some(row) = cache.row(&later, &key.0) {
                let ((from, below), mut stored) =
                    (keys::row_versions(TABLE, &key.0, later.at.time), Found::up_to(usize::MAX));
                View { at: later.at.time, ..view(&plain) }.rows(from, &below, &mut stored).unwrap();
                assert_eq!(row, stored.rows, "seed {seed}");
                single_rows += 1;
            }
            let pages = cache.pages.lock();
            let held = pages.tables.values().flat_map(BTreeMap::values).map(|page| page.held.as_ref().unwrap().bytes());
            assert!(pages.bytes == held.sum::<usize>() && pages.bytes <= cache.most_bytes, "seed {seed}");
        }
    }
    assert!(single_rows > 1_000, "{single_rows} single rows were cached");
    assert!(2 * cached.get() < plain.get(), "{cached:?} of {plain:?} versions were looked at");
}
