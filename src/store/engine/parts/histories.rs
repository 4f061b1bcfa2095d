//! The histories of the tablet's WAL.
//!
//! A tablet cannot tell whether its directory was restored from a backup, so every startup begins a
//! new history. A reader may continue only if it has not read beyond the point at which the next
//! history after its own began.

use crate::format::{decode, encode};
use crate::keys::KeyKind;
use crate::limits::WAL_HISTORIES_MAX;
use crate::store::{Space, Store, StoreBatch};
use untorn_api::tablet::Result;

/// Each history's ID and the last index before it, oldest first.
#[derive(Default)]
pub(crate) struct Histories(Vec<(u64, u64)>);

fn name(history: u64) -> String {
    format!("{history:016x}")
}

impl Histories {
    /// Durably starts a new history after index `last`. Without an ID, the WAL has no history.
    pub(crate) fn begin<S: Store>(store: &S, history: Option<u64>, last: u64) -> Result<Self> {
        let Some(history) = history else { return Ok(Self::default()) };
        let stored = store.get(Space::Wal, &KeyKind::WalHistories.single_key())?;
        let mut all: Vec<(u64, u64)> = stored
            .map(|value| decode("the WAL's histories", value.as_ref()))
            .transpose()?
            .unwrap_or_default();
        all.push((history, last));
        all.drain(..all.len().saturating_sub(WAL_HISTORIES_MAX));
        let mut batch = StoreBatch::default();
        batch.put(Space::Wal, KeyKind::WalHistories.single_key(), encode(&all)?);
        store.write(batch)?;
        store.sync()?;
        Ok(Self(all))
    }

    pub(crate) fn current(&self) -> String {
        self.0.last().map_or_else(String::new, |(history, _)| name(*history))
    }

    /// Returns the last index that this WAL shares with an earlier history.
    pub(crate) fn end_of(&self, earlier: &str) -> Option<u64> {
        let earlier = u64::from_str_radix(earlier, 16).ok()?;
        self.0.windows(2).rev().find(|pair| pair[0].0 == earlier).map(|pair| pair[1].1)
    }
}
