//! Copies of tables: while one is on its way, what its stream writes to the table becomes versions here, too, above the copied
//! rows. So what the copy comes to is read here, by the rules of an embedded tablet, at the moment in which it is shown; then
//! it is carried to the server at once.
//!
//! Nothing here takes provisional records away: the server needs them. So a decision that is told again after a crash
//! finds them, and becomes the same versions again.

use crate::coordinator::{Decided, TableSwitch, Work};
use crate::limits::{APPLY_BYTES, DROPPED_AT_ONCE_BYTES};
use crate::mvcc::SwitchAt;
use crate::record::{BranchId, LogPosition, SourceTabletId, TableId};
use crate::tablet::engine::handle::Engine;
use crate::tablet::engine::parts::keyspace::version_key;
use crate::tablet::engine::parts::read;
use crate::tablet::engine::parts::step::{Applying, FillContext, Step};
use crate::tablet::engine::state::TabletState;
use crate::tablet::engine::worker::AnswerWhen;
use crate::tablet::keys::{self, VersionKey};
use crate::tablet::store::{Read, Space, Store};
use crate::tablet::{ReadPage, ReadRequest, Result};
use std::sync::Arc;

/// What a stream brings of a table, and when readers began to see another part of it.
pub type PartSwitchAt = (TableId, SourceTabletId, SwitchAt);

impl<S: Store> Engine<S> {
    /// Hears decisions for the copies that are on their way; answers whether any is, after them.
    pub async fn apply_to_copies(&self, mut work: Vec<Decided>) -> Result<bool> {
        // An entry becomes visible as a whole: what it shows or hides holds after everything that it decides.
        work.sort_by_key(|Decided { position, work }| {
            let place = match work {
                Work::TableSwitch { switch: TableSwitch::Begun { .. }, .. } => 0,
                Work::Commit { .. } | Work::Discard { .. } | Work::Left { .. } | Work::Local(_) => 1,
                Work::TableSwitch { switch: TableSwitch::Shown { .. } | TableSwitch::Hidden { .. }, .. } => 2,
            };
            (*position, place)
        });
        self.call(AnswerWhen::Now, move |state| state.apply_to_copies(&work)).await
    }

    /// Whether a copy is on its way.
    pub async fn is_copying(&self) -> Result<bool> {
        self.call(AnswerWhen::Now, |state| Ok(state.copies.running().next().is_some())).await
    }

    /// Every switch that was told, by table and stream, oldest first.
    #[must_use]
    pub fn switches(&self) -> Vec<PartSwitchAt> {
        self.shared.truncations().switches().collect()
    }

    /// Reads what a copy comes to, whatever has been heard since: what one stream brought, or all.
    pub async fn read_copied(&self, request: ReadRequest, only: Option<SourceTabletId>) -> Result<ReadPage> {
        let shared = Arc::clone(&self.shared);
        self.queue.read(move || read::page(&shared, &request, only)).await
    }

    /// Deletes some of what the server has durably of a table: the rows of copies whose switch stands at or below `through`,
    /// and what was written above them. Goes on from `from`, and answers where to go on next; `None` at the end.
    pub async fn drop_copied(&self, table: TableId, through: LogPosition, from: Vec<u8>) -> Result<Option<Vec<u8>>> {
        self.call(AnswerWhen::Now, move |state| state.drop_copied(table, through, from)).await
    }
}

impl<S: Store> TabletState<S> {
    fn apply_to_copies(&mut self, work: &[Decided]) -> Result<bool> {
        self.copies.now_staging();
        let mut step = Step::default();
        for Decided { position, work } in work {
            match work {
                Work::TableSwitch { stream, table, switch } => {
                    self.switch(&mut step, *position, (*table, *stream), *switch)?;
                    // What comes after it is looked at in its light.
                    self.finish(&mut step)?;
                }
                Work::Commit { transaction, time, branches, .. } => {
                    let copied = |branch: &BranchId| self.copies.running().any(|(_, stream)| stream == branch.stream);
                    if branches.iter().any(copied) {
                        // Who else writes a key is found out where the versions are.
                        let applying = Applying::new(&mut step, (*transaction, *time, *position), branches, false);
                        self.commit_to_copies(applying, branches)?;
                    }
                }
                Work::Discard { .. } | Work::Left { .. } | Work::Local(_) => {}
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.finish(&mut step)?;
            }
        }
        self.finish(&mut step)?;
        Ok(self.copies.running().next().is_some())
    }

    fn commit_to_copies(&mut self, mut applying: Applying<'_>, branches: &[BranchId]) -> Result {
        let here = self.branches.among(branches);
        // One that is told again may lie below the next copy, and is what it was.
        let time = applying.time;
        let is_beside = |state: &Self, part| state.copies.base(part).is_some_and(|base| time > base);
        let looks_back = here.iter().any(|(_, branch)| branch.looks_back);
        if looks_back {
            applying.filling = Some(FillContext::default());
            // It may have been told before, and those versions are no earlier writes.
            self.undo_writes(applying.step, applying.time, &here, &is_beside)?;
        }
        self.each_kept_write(&mut applying, &here, &is_beside)?;
        if looks_back {
            for (id, _) in &here {
                applying.step.batch.delete(Space::Undecided, keys::partly_applied(*id));
            }
        }
        Ok(())
    }

    fn drop_copied(&mut self, table: TableId, through: LogPosition, from: Vec<u8>) -> Result<Option<Vec<u8>>> {
        let (first, below) = keys::table_versions(table);
        let truncations = self.shared.truncations();
        let mut step = Step::default();
        let mut passed = 0;
        let mut next = None;
        for entry in self.store.scan(Space::Versions, &from.max(first), &below) {
            let (key, _) = entry?;
            let key = key.as_ref();
            if passed + step.batch.bytes >= DROPPED_AT_ONCE_BYTES {
                next = Some(key.to_vec());
                break;
            }
            let VersionKey { time, stream, .. } = version_key(key)?;
            if truncations.switched_since(table, stream, time, through) {
                step.batch.delete(Space::Versions, key.to_vec());
            } else {
                passed += key.len();
            }
        }
        self.finish(&mut step)?;
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Cell, Epoch, HybridTime, Key, ReplicaTabletId, Row, Seen};
    use crate::tablet::engine::crash_tests::{S1, TABLE, running, schema};
    use crate::tablet::memory::MemoryStore;
    use crate::tablet::store::Read;
    use crate::tablet::{CopyBatch, TabletLeader};

    /// What hides a part counts after all else of its entry, also after the beginning of the copy that is to take its place.
    #[tokio::test]
    async fn a_part_is_hidden_although_its_copy_begins_in_the_same_entry() {
        let tablet = running(MemoryStore::default());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let time = HybridTime::from_u64(1);
        let switches = [TableSwitch::Hidden { time }, TableSwitch::Begun { base: time.next() }];
        let work = switches.map(|switch| Work::TableSwitch { stream: S1, table: TABLE, switch });
        let work = work.map(|work| Decided { position: LogPosition(1), work });
        assert!(tablet.apply_to_copies(work.into()).await.unwrap(), "a copy is on its way");
        assert_eq!(tablet.switches(), [(TABLE, S1, SwitchAt { position: LogPosition(1), time, base: None })]);
    }

    #[tokio::test]
    async fn copied_rows_go_piece_by_piece_once_the_server_shows_them() {
        let store = MemoryStore::default();
        let tablet = running(store.clone());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let (base, time) = (HybridTime::from_u64(1), HybridTime::from_u64(2));
        let switched = |position, switch| {
            vec![Decided {
                position: LogPosition(position),
                work: Work::TableSwitch { stream: S1, table: TABLE, switch },
            }]
        };
        tablet.apply_to_copies(switched(1, TableSwitch::Begun { base })).await.unwrap();
        let row = |number: u32| {
            let cells = vec![Cell::Text(number.to_string().into_bytes().into()), Cell::Null];
            (Key::from_columns([&number.to_be_bytes()[..]]), Row { schema_version: 1, cells })
        };
        let rows = (0..10_000).map(row).collect();
        let (stream, owner, seen, schema) = (S1, Epoch(1), Seen::default(), schema());
        let copy =
            CopyBatch { stream, owner, base, at_source_time: false, last: true, follows: None, seen, schema, rows };
        tablet.copy_rows(copy).await.unwrap();
        tablet.apply_to_copies(switched(2, TableSwitch::Shown { base, time })).await.unwrap();
        let dropped_through = async |through| {
            let (mut pieces, mut from) = (1, Vec::new());
            while let Some(next) = tablet.drop_copied(TABLE, LogPosition(through), from).await.unwrap() {
                (pieces, from) = (pieces + 1, next);
            }
            let (first, below) = keys::KeyKind::Version.all();
            (pieces > 1, store.scan(Space::Versions, &first, &below).count())
        };
        assert_eq!(dropped_through(1).await, (true, 10_000), "the server does not show them yet");
        assert_eq!(dropped_through(2).await, (true, 0));
    }
}
