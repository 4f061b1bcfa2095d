//! Compares the cache with the stored versions, while a writer's steps are interleaved with the
//! reader's.

use super::{PageCache, RowReader, Scan, ScanOutput, WriteSet};
use crate::keys::{self, VersionKey};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::tablet::Result;
use untorn_core::coordinator::ReadPoint;
use untorn_core::record::{HybridTime, Key, LogPosition, PackedRow, SourceTabletId, TableId};

const TABLE: TableId = TableId(1);
const KEYS: u8 = 60;

/// Whether each version has a row, by version key.
type Versions = BTreeMap<Vec<u8>, bool>;

struct View<'a> {
    versions: Versions,
    at: HybridTime,
    scanned: &'a Cell<usize>,
}

impl RowReader for View<'_> {
    fn rows(&self, from: Vec<u8>, below: &[u8], found: &mut ScanOutput) -> Result {
        let mut resolved = None;
        for (version, has_row) in
            self.versions.range(from..).take_while(|(version, _)| &version[..] < below)
        {
            let VersionKey { row: key, time, .. } = VersionKey::parse(version).unwrap();
            self.scanned.set(self.scanned.get() + 1);
            if time > self.at {
                found.changed.add(key);
            } else if resolved.replace(key) != Some(key) && *has_row {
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
    rng: SmallRng,
    versions: Versions,
    received: u64,
    /// The write in progress, and the versions of it that are not stored yet.
    writing: Option<(WriteSet, Versions)>,
}

impl Writer {
    fn steps(&mut self, cache: &PageCache) {
        while self.rng.random_bool(0.3) {
            match self.writing.take() {
                None => {
                    let key = Key::from_columns([&[self.rng.random_range(0..KEYS)][..]]);
                    let version = keys::version(
                        TABLE,
                        &key.0,
                        HybridTime::from_u64(self.received + 1),
                        SourceTabletId(0),
                    );
                    let written = cache.writing([&version[..]].into_iter());
                    self.writing = Some((written, [(version, self.rng.random_bool(0.7))].into()));
                }
                Some((written, unstored)) if unstored.is_empty() => {
                    cache.written(&written);
                    self.received += 1;
                }
                Some((written, mut unstored)) => {
                    self.versions.append(&mut unstored);
                    self.writing = Some((written, unstored));
                }
            }
        }
    }
}

#[test]
fn cached_scans_match_the_store_and_read_far_less() {
    let cached = Cell::new(0);
    let plain = Cell::new(0);
    let mut single_rows = 0;
    for seed in 0..60 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let cache = PageCache::new(if seed % 4 == 0 { 3_000 } else { 1 << 20 });
        let mut truncations = Arc::default();
        let writer = RefCell::new(Writer {
            rng: rng.clone(),
            versions: Versions::new(),
            received: 0,
            writing: None,
        });
        for _ in 0..100 {
            if rng.random_bool(0.02) {
                truncations = Arc::default();
            }
            for _ in 0..if rng.random_bool(0.02) { 1_000 } else { 1 } {
                cache.tick();
            }
            let lag = if rng.random_bool(0.1) { rng.random_range(0..5) } else { 0 };
            let time = HybridTime::from_u64(writer.borrow().received.saturating_sub(lag));
            let scan = Scan {
                table: TABLE,
                at: ReadPoint { position: LogPosition(0), time },
                truncations: Arc::clone(&truncations),
            };
            let view =
                |scanned| View { versions: writer.borrow().versions.clone(), at: time, scanned };
            let open = || {
                writer.borrow_mut().steps(&cache);
                let view = view(&cached);
                writer.borrow_mut().steps(&cache);
                Ok(view)
            };
            let mut collected = ScanOutput::up_to(usize::MAX).rows;
            let mut more = true;
            while more {
                let after = collected.last().map_or(&[][..], |last| last.key);
                let page = cache.read(&scan, after, rng.random_range(1..200), open).unwrap();
                assert!(!page.more || !page.is_empty());
                for row in page.iter() {
                    collected.push(row);
                }
                more = page.more;
            }
            let (from, below) = keys::table_versions(TABLE);
            let mut stored = ScanOutput::up_to(usize::MAX);
            view(&plain).rows(from, &below, &mut stored).unwrap();
            assert_eq!(collected, stored.rows, "seed {seed}");
            writer.borrow_mut().steps(&cache);
            let later = Scan {
                at: ReadPoint { time: HybridTime::from_u64(writer.borrow().received), ..scan.at },
                ..scan
            };
            let key = Key::from_columns([&[rng.random_range(0..KEYS)][..]]);
            if let Some(row) = cache.row(&later, &key.0) {
                let (from, below) = keys::row_versions(TABLE, &key.0, later.at.time);
                let mut stored = ScanOutput::up_to(usize::MAX);
                View { at: later.at.time, ..view(&plain) }.rows(from, &below, &mut stored).unwrap();
                assert_eq!(row, stored.rows, "seed {seed}");
                single_rows += 1;
            }
            let pages = cache.pages.lock();
            let sizes = pages
                .tables
                .values()
                .flat_map(BTreeMap::values)
                .map(|page| page.cached.as_ref().unwrap().bytes());
            assert!(
                pages.bytes == sizes.sum::<usize>() && pages.bytes <= cache.capacity_bytes,
                "seed {seed}"
            );
        }
    }
    assert!(single_rows > 1_000, "{single_rows} single rows were cached");
    assert!(2 * cached.get() < plain.get(), "{cached:?} of {plain:?} versions were looked at");
}
