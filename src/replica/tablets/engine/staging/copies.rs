//! Table copies for a PostgreSQL replica. While a copy is in progress, the stream's writes to the
//! table also become versions here, on top of the copied rows. When the copy becomes visible, its
//! resulting rows are read by the rules of an embedded tablet and transferred to the server all at
//! once.
//!
//! Nothing here deletes provisional records, because the server needs them. A decision that is
//! resent after a crash therefore still finds them, and produces the same versions again.

use crate::engine::handle::Engine;
use crate::engine::parts::keyspace::version_key;
use crate::engine::parts::read;
use crate::engine::parts::step::{ApplyContext, FillContext, Step};
use crate::engine::state::TabletState;
use crate::engine::worker::ReplyWhen;
use crate::format::decode;
use crate::keys::{self, VersionKey};
use crate::limits::{APPLY_BYTES, DROPPED_AT_ONCE_BYTES};
use crate::staging::{CopyId, PartSwitchAt, StagedCopies};
use crate::store::{Read, Space, Store};
use async_trait::async_trait;
use std::sync::Arc;
use untorn_api::tablet::{ReadPage, ReadRequest, Result};
use untorn_core::coordinator::{Decided, TableSwitch, Work};
use untorn_core::record::{BranchId, LogPosition, SourceTabletId, TableId};

#[async_trait]
impl<S: Store> StagedCopies for Engine<S> {
    async fn apply_to_copies(&self, mut work: Vec<Decided>, one_writer: bool) -> Result<bool> {
        // The sort is stable, so the commits of one log entry keep their order.
        work.sort_by_key(|decided| (decided.position, rank_in_entry(&decided.work)));
        self.call(ReplyWhen::Now, move |state| state.apply_to_copies(&work, one_writer)).await
    }

    async fn is_copying(&self) -> Result<bool> {
        self.call(ReplyWhen::Now, |state| Ok(state.copies.running().next().is_some())).await
    }

    async fn mark_staging(&self) -> Result {
        self.call(ReplyWhen::Now, |state| {
            state.copies.mark_staging();
            Ok(())
        })
        .await
    }

    async fn is_replacing_visible(&self) -> Result<bool> {
        let check = |state: &mut TabletState<S>| {
            let known = state.shared.truncations();
            Ok(state.copies.running().any(|(table, stream)| known.is_visible(table, stream)))
        };
        self.call(ReplyWhen::Now, check).await
    }

    async fn schema_of_copy(&self, copy: CopyId) -> Result<Option<u32>> {
        let CopyId { table, stream, base } = copy;
        let shared = Arc::clone(&self.shared);
        let read = move || {
            let value =
                shared.store.get(Space::Undecided, &keys::copy_schema(table, stream, base))?;
            value.map(|value| decode("a copy's schema version", value.as_ref())).transpose()
        };
        self.queue.read(read).await
    }

    fn streams_of(&self, table: TableId) -> Vec<SourceTabletId> {
        self.shared.truncations().streams_of(table).collect()
    }

    fn switches(&self) -> Vec<PartSwitchAt> {
        self.shared.truncations().switches().collect()
    }

    async fn read_copied(
        &self,
        request: ReadRequest,
        only: Option<SourceTabletId>,
    ) -> Result<ReadPage> {
        let shared = Arc::clone(&self.shared);
        self.queue
            .read(move || match only {
                Some(_) => read::page(&shared, &request, only),
                None => read::page_of_each_stream(&shared, &request),
            })
            .await
    }

    async fn read_merged(&self, request: ReadRequest) -> Result<ReadPage> {
        let shared = Arc::clone(&self.shared);
        self.queue.read(move || read::page(&shared, &request, None)).await
    }

    async fn drop_copied(
        &self,
        table: TableId,
        through: LogPosition,
        from: Vec<u8>,
    ) -> Result<Option<Vec<u8>>> {
        self.call(ReplyWhen::Now, move |state| state.drop_copied(table, through, from)).await
    }
}

/// Orders the decisions of one log entry. An entry becomes visible atomically, so the switches that
/// make parts visible or hidden take effect after all its other decisions.
fn rank_in_entry(work: &Work) -> u8 {
    match work {
        Work::TableSwitch { switch, .. } => match switch {
            TableSwitch::Started { .. } | TableSwitch::Sent { .. } => 0,
            TableSwitch::Visible { .. } | TableSwitch::Hidden { .. } => 2,
        },
        Work::Commit { .. }
        | Work::Discard { .. }
        | Work::Left { .. }
        | Work::Local(_)
        | Work::Hold(_)
        | Work::Alter(_) => 1,
    }
}

impl<S: Store> TabletState<S> {
    /// Applies decisions to the copies in progress, and returns whether any is still running.
    fn apply_to_copies(&mut self, work: &[Decided], one_writer: bool) -> Result<bool> {
        self.copies.mark_staging();
        let mut step = Step::default();
        for Decided { position, work } in work {
            match work {
                Work::TableSwitch { stream, table, switch } => {
                    // The switch reads pending entries that earlier decisions may have added to
                    // this step.
                    self.write_step(&mut step)?;
                    self.switch(&mut step, *position, (*table, *stream), *switch)?;
                    // Later decisions must see the switch.
                    self.write_step(&mut step)?;
                }
                Work::Commit { transaction, time, branches, .. } => {
                    let copied = |branch: &BranchId| {
                        self.copies.running().any(|(_, stream)| stream == branch.stream)
                    };
                    if branches.iter().any(copied) {
                        let applying = ApplyContext::new(
                            &mut step,
                            *transaction,
                            *time,
                            *position,
                            branches,
                            one_writer,
                        );
                        self.commit_to_copies(applying, branches)?;
                    }
                }
                Work::Discard { .. }
                | Work::Left { .. }
                | Work::Local(_)
                | Work::Hold(_)
                | Work::Alter(_) => {}
            }
            if step.batch.bytes >= APPLY_BYTES {
                self.write_step(&mut step)?;
            }
        }
        self.write_step(&mut step)?;
        Ok(self.copies.running().next().is_some())
    }

    /// Turns a transaction's writes into versions, in the table parts that are being copied.
    fn commit_to_copies(
        &mut self,
        mut applying: ApplyContext<'_>,
        branches: &[BranchId],
    ) -> Result {
        let present = self.branches.get_many(branches);
        // A resent transaction may precede the base of the next copy, and must then leave its
        // versions unchanged.
        let time = applying.time;
        let is_during_copy =
            |state: &Self, part| state.copies.base(part).is_some_and(|base| time > base);
        let is_order_dependent = present.iter().any(|(_, branch)| branch.is_order_dependent);
        if is_order_dependent {
            applying.filling = Some(FillContext::default());
            // The transaction may have been applied before, and those versions must not be mistaken
            // for its earlier writes.
            self.undo_writes(applying.step, applying.time, &present, &is_during_copy)?;
        }

        self.apply_writes(&mut applying, &present, &is_during_copy)?;
        if is_order_dependent {
            for (id, _) in &present {
                applying.step.batch.delete(Space::Undecided, keys::partly_applied(*id));
            }
        }
        Ok(())
    }

    /// Deletes one batch of the versions that the switches up to `through` have made unnecessary.
    /// Returns the key to continue from, or `None` at the end of the table.
    fn drop_copied(
        &mut self,
        table: TableId,
        through: LogPosition,
        from: Vec<u8>,
    ) -> Result<Option<Vec<u8>>> {
        let (first, below) = keys::table_versions(table);
        let truncations = self.shared.truncations();
        let mut step = Step::default();
        let mut skipped_bytes = 0;
        let mut next = None;

        // An empty `from` sorts first, and so starts at the beginning of the table.
        for entry in self.store.scan(Space::Versions, &from.max(first), &below) {
            let (key, _) = entry?;
            let key = key.as_ref();

            // Skipped keys count too, because other calls wait for the whole scan.
            if skipped_bytes + step.batch.bytes >= DROPPED_AT_ONCE_BYTES {
                next = Some(key.to_vec());
                break;
            }
            let VersionKey { time, stream, .. } = version_key(key)?;

            // If the server has applied a switch after this version, the version has been either
            // transferred or replaced.
            if truncations.switched_since(table, stream, time, through) {
                step.batch.delete(Space::Versions, key.to_vec());
            } else {
                skipped_bytes += key.len();
            }
        }
        self.write_step(&mut step)?;
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::crash_tests::{S1, TABLE, running, schema};
    use crate::memory::MemoryStore;
    use crate::store::Read;
    use untorn_api::tablet::{CopyBatch, TabletLeader};
    use untorn_core::mvcc::SwitchAt;
    use untorn_core::record::{Cell, Epoch, HybridTime, Key, ReplicaTabletId, Row, XidSnapshot};

    /// A switch that hides a part takes effect after the rest of its entry, including the start of
    /// the copy that will replace the part.
    #[tokio::test]
    async fn a_part_is_hidden_although_its_copy_begins_in_the_same_entry() {
        let tablet = running(MemoryStore::default());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let time = HybridTime::from_u64(1);
        let switches = [TableSwitch::Hidden { time }, TableSwitch::Started { base: time.next() }];
        let work = switches.map(|switch| Work::TableSwitch { stream: S1, table: TABLE, switch });
        let work = work.map(|work| Decided { position: LogPosition(1), work });
        assert!(tablet.apply_to_copies(work.into(), true).await.unwrap(), "a copy is in progress");
        assert_eq!(
            tablet.switches(),
            [(TABLE, S1, SwitchAt { position: LogPosition(1), time, base: None })]
        );
    }

    #[tokio::test]
    async fn copied_rows_are_deleted_in_batches_once_the_server_has_them() {
        let store = MemoryStore::default();
        let tablet = running(store.clone());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let base = HybridTime::from_u64(1);
        let time = HybridTime::from_u64(2);
        let switched = |position, switch| {
            vec![Decided {
                position: LogPosition(position),
                work: Work::TableSwitch { stream: S1, table: TABLE, switch },
            }]
        };
        tablet.apply_to_copies(switched(1, TableSwitch::Started { base }), true).await.unwrap();
        let row = |number: u32| {
            let cells = vec![Cell::Text(number.to_string().into_bytes().into()), Cell::Null];
            (Key::from_columns([&number.to_be_bytes()[..]]), Row { schema_version: 1, cells })
        };
        let rows = (0..10_000).map(row).collect();
        let stream = S1;
        let owner = Epoch(1);
        let seen = XidSnapshot::default();
        let schema = schema();
        let copy = CopyBatch {
            stream,
            owner,
            base,
            at_source_time: false,
            last: true,
            follows: None,
            seen,
            schema,
            rows,
        };
        tablet.copy_rows(copy).await.unwrap();
        tablet
            .apply_to_copies(switched(2, TableSwitch::Visible { base, time }), true)
            .await
            .unwrap();
        let dropped_through = async |through| {
            let mut batches = 1;
            let mut from = Vec::new();
            while let Some(next) =
                tablet.drop_copied(TABLE, LogPosition(through), from).await.unwrap()
            {
                batches += 1;
                from = next;
            }
            let (first, below) = keys::KeyKind::Version.bounds();
            (batches > 1, store.scan(Space::Versions, &first, &below).count())
        };
        assert_eq!(
            dropped_through(1).await,
            (true, 10_000),
            "they are not visible on the server yet"
        );
        assert_eq!(dropped_through(2).await, (true, 0));
    }
}
