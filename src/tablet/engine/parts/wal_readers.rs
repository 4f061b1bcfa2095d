//! Who reads the tablet's own WAL, and how far each is.

use super::keyspace::scan;
use crate::limits::{READER_AWAY_LOOKS, READER_IDLE_LOOKS};
use crate::record::HybridTime;
use crate::tablet::Result;
use crate::tablet::change_log::PASSING_READER;
use crate::tablet::format::{decode, encode};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Space, Store, StoreBatch};
use std::collections::{BTreeMap, VecDeque};

/// Microseconds between the SafeTime records that are kept in mind.
const SAFE_TIMES_APART: u64 = 1_000_000;

#[derive(Default, Debug)]
pub(crate) struct WalReaders {
    /// The last index that each has acknowledged, and the looks since it asked last.
    readers: BTreeMap<String, (u64, u32)>,
    /// Indexes of some SafeTime records with their times, the newest always.
    safe_times: VecDeque<(u64, HybridTime)>,
}

impl WalReaders {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut found = Self::default();
        for entry in scan(store, KeyKind::WalReader) {
            let (key, value) = entry?;
            let name = String::from_utf8_lossy(&key.as_ref()[1..]).into_owned();
            found.readers.insert(name, (decode("a WAL reader", value.as_ref())?, 0));
        }
        Ok(found)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    pub(crate) fn has(&self, reader: &str) -> bool {
        self.readers.contains_key(reader)
    }

    /// Up to where all have acknowledged.
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        self.readers.values().map(|(index, _)| *index).min()
    }

    /// A reader has everything up to here; a new reader is noted from here on.
    pub(crate) fn acknowledge<S: Store>(&mut self, store: &S, reader: &str, index: u64) -> Result {
        match self.readers.get_mut(reader) {
            Some((held, looks)) if *held >= index => *looks = 0,
            _ => self.keep_after(store, reader, index)?,
        }
        Ok(())
    }

    /// Keeps what follows this index for a reader.
    pub(crate) fn keep_after<S: Store>(&mut self, store: &S, reader: &str, index: u64) -> Result {
        if !reader.starts_with(PASSING_READER) {
            let mut batch = StoreBatch::default();
            batch.put(Space::Wal, keys::wal_reader(reader), encode(&index)?);
            store.write(batch)?;
        }
        self.readers.insert(reader.to_owned(), (index, 0));
        Ok(())
    }

    /// Time has passed. Passing readers that do not ask any more are forgotten, and all that have not come up to `gone_below`.
    pub(crate) fn look(&mut self, batch: &mut StoreBatch, gone_below: u64) {
        self.readers.retain(|name, (index, looks)| {
            *looks = looks.saturating_add(1);
            if *index < gone_below {
                batch.delete(Space::Wal, keys::wal_reader(name));
            }
            *index >= gone_below && (*looks <= READER_IDLE_LOOKS || !name.starts_with(PASSING_READER))
        });
    }

    /// A SafeTime record stands at this index. The WAL is trimmed up to the other.
    pub(crate) fn note_safe_time(&mut self, index: u64, time: HybridTime, trimmed: u64) {
        let before = self.safe_times.iter().rev().nth(1);
        let last = self.safe_times.back().zip(before);
        if last.is_some_and(|(last, before)| last.1.micros().saturating_sub(before.1.micros()) < SAFE_TIMES_APART) {
            self.safe_times.pop_back();
        }
        self.safe_times.push_back((index, time));
        let passed = self.acknowledged().unwrap_or(index).max(trimmed);
        while self.safe_times.get(1).is_some_and(|(index, _)| *index <= passed) {
            self.safe_times.pop_front();
        }
    }

    /// The slowest reader that can still go on, and the safe time that it has come to: it may ask for the rows of that time.
    /// One that is away needs the WAL alone.
    pub(crate) fn slowest(&self, trimmed: u64) -> Option<(&str, HybridTime)> {
        let present = self.readers.iter().filter(|(_, (_, looks))| *looks <= READER_AWAY_LOOKS);
        let readers = present.map(|(name, (index, _))| (*index, name.as_str()));
        let (acknowledged, name) = readers.filter(|(index, _)| *index >= trimmed).min()?;
        let passed = self.safe_times.iter().take_while(|(index, _)| *index <= acknowledged).last();
        Some((name, passed.map_or(HybridTime::MIN, |(_, time)| *time)))
    }
}
