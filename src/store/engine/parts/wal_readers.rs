//! The readers of the tablet's WAL, and their positions.

use super::keyspace::scan;
use crate::format::{decode, encode};
use crate::keys::{self, KeyKind};
use crate::limits::{READER_IDLE_TICKS, READER_INACTIVE_TICKS};
use crate::store::{Space, Store, StoreBatch};
use std::collections::{BTreeMap, VecDeque};
use untorn_api::tablet::Result;
use untorn_api::tablet::change_log::TRANSIENT_READER_PREFIX;
use untorn_core::record::HybridTime;

/// The minimum interval, in microseconds, between remembered SafeTime records.
const SAFE_TIME_INTERVAL_MICROS: u64 = 1_000_000;

#[derive(Default, Debug)]
pub(crate) struct WalReaders {
    /// Each reader's last acknowledged index, and the ticks since its last request.
    readers: BTreeMap<String, (u64, u32)>,
    /// The indexes and times of a sample of SafeTime records, always including the newest.
    safe_times: VecDeque<(u64, HybridTime)>,
}

impl WalReaders {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut recovered = Self::default();
        for entry in scan(store, KeyKind::WalReader) {
            let (key, value) = entry?;
            let name = String::from_utf8_lossy(&key.as_ref()[1..]).into_owned();
            recovered.readers.insert(name, (decode("a WAL reader", value.as_ref())?, 0));
        }
        Ok(recovered)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    pub(crate) fn has(&self, reader: &str) -> bool {
        self.readers.contains_key(reader)
    }

    /// Returns the index that all readers have acknowledged.
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        self.readers.values().map(|(index, _)| *index).min()
    }

    /// Records that a reader has everything up to `index`, and registers the reader if it is new.
    pub(crate) fn acknowledge<S: Store>(&mut self, store: &S, reader: &str, index: u64) -> Result {
        match self.readers.get_mut(reader) {
            Some((acknowledged, idle_ticks)) if *acknowledged >= index => *idle_ticks = 0,
            _ => self.retain_after(store, reader, index)?,
        }
        Ok(())
    }

    /// Retains the records after `index` for a reader.
    pub(crate) fn retain_after<S: Store>(&mut self, store: &S, reader: &str, index: u64) -> Result {
        if !reader.starts_with(TRANSIENT_READER_PREFIX) {
            let mut batch = StoreBatch::default();
            batch.put(Space::Wal, keys::wal_reader(reader), encode(&index)?);
            store.write(batch)?;
        }
        self.readers.insert(reader.to_owned(), (index, 0));
        Ok(())
    }

    /// Ages the readers. Removes idle transient readers, and all readers that have not reached
    /// `min_index`.
    pub(crate) fn tick(&mut self, batch: &mut StoreBatch, min_index: u64) {
        self.readers.retain(|name, (index, idle_ticks)| {
            *idle_ticks = idle_ticks.saturating_add(1);
            if *index < min_index {
                batch.delete(Space::Wal, keys::wal_reader(name));
            }
            *index >= min_index
                && (*idle_ticks <= READER_IDLE_TICKS || !name.starts_with(TRANSIENT_READER_PREFIX))
        });
    }

    /// Records a SafeTime record at `index`. The WAL has been trimmed up to `trimmed`.
    pub(crate) fn record_safe_time(&mut self, index: u64, time: HybridTime, trimmed: u64) {
        let before = self.safe_times.iter().rev().nth(1);
        let last = self.safe_times.back().zip(before);
        if last.is_some_and(|(last, before)| {
            last.1.micros().saturating_sub(before.1.micros()) < SAFE_TIME_INTERVAL_MICROS
        }) {
            self.safe_times.pop_back();
        }
        self.safe_times.push_back((index, time));
        let passed = self.acknowledged().unwrap_or(index).max(trimmed);
        while self.safe_times.get(1).is_some_and(|(index, _)| *index <= passed) {
            self.safe_times.pop_front();
        }
    }

    /// Returns the slowest reader that can still continue, and the safe time that it has reached:
    /// it may request the rows as of that time. A long-inactive reader is ignored, because it needs
    /// only the WAL.
    pub(crate) fn slowest(&self, trimmed: u64) -> Option<(&str, HybridTime)> {
        let present =
            self.readers.iter().filter(|(_, (_, idle_ticks))| *idle_ticks <= READER_INACTIVE_TICKS);
        let readers = present.map(|(name, (index, _))| (*index, name.as_str()));
        let (acknowledged, name) = readers.filter(|(index, _)| *index >= trimmed).min()?;
        let passed = self.safe_times.iter().take_while(|(index, _)| *index <= acknowledged).last();
        Some((name, passed.map_or(HybridTime::MIN, |(_, time)| *time)))
    }
}
