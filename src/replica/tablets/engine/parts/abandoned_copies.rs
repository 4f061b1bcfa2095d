//! Deleting the rows of abandoned copies. Each copy attempt has its own base, so no reader ever
//! sees these rows, and a copy that restarts repeatedly would fill the disk with them. They are
//! swept incrementally, with each batch of the next attempt.
//!
//! A copy's *base* is the time at which its rows are stored. The sweep's progress is kept only in
//! memory, and `operations/copy.rs` drives it.

use super::copies::{Copies, TablePart};
use super::keyspace::version_key;
use super::shared::Shared;
use crate::format::{StoredVersion, decode};
use crate::keys::{self, VersionKey};
use crate::limits::APPLY_BYTES;
use crate::store::{Read, Space, Store, StoreBatch};
use std::collections::BTreeMap;
use untorn_api::tablet::Result;
use untorn_core::mvcc::Truncations;
use untorn_core::record::{HybridTime, LogPosition};

/// Versions scanned per row of the next attempt. By the end of that attempt, the sweep has covered
/// the visible, the abandoned and the new rows.
const SCANNED_PER_ROW: usize = 4;

#[derive(Default)]
pub(crate) struct AbandonedCopies {
    /// The key at which the sweep resumes, for each table part with an abandoned copy.
    resume_at: BTreeMap<TablePart, Vec<u8>>,
}

impl AbandonedCopies {
    /// Starts a sweep. Called when a copy starts while another copy of the same part is in
    /// progress.
    pub(crate) fn start_sweep(&mut self, part: TablePart) {
        let (table, _) = part;
        let (from, _) = keys::table_versions(table);
        self.resume_at.insert(part, from);
    }

    /// Continues the sweep, in proportion to the `rows` that the copy in progress has just
    /// delivered.
    pub(crate) fn sweep<S: Store>(
        &mut self,
        shared: &Shared<S>,
        copies: &Copies,
        part: TablePart,
        rows: usize,
    ) -> Result {
        let Some(base) = copies.base(part) else { return Ok(()) };
        // The entry is put back only if the scan stops before the end of the table.
        let Some(from) = self.resume_at.remove(&part) else { return Ok(()) };
        let visible = visible_bases(&shared.truncations(), part);
        let mut batch = StoreBatch::default();
        let (table, part_stream) = part;
        let (_, below) = keys::table_versions(table);

        for (scanned, entry) in shared.store.scan(Space::Versions, &from, &below).enumerate() {
            let (key, value) = entry?;
            if scanned >= rows * SCANNED_PER_ROW || batch.bytes >= APPLY_BYTES {
                self.resume_at.insert(part, key.as_ref().to_vec());
                break;
            }
            let VersionKey { time, stream, .. } = version_key(key.as_ref())?;

            // Keep other streams' rows, everything from the current attempt on, and the copies that
            // readers may see.
            if stream != part_stream || time >= base || visible.contains(&time) {
                continue;
            }
            let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
            // Only copied rows have position 0. The versions that transactions wrote must stay.
            if version.position == LogPosition(0) {
                batch.delete(Space::Versions, key.as_ref().to_vec());
            }
        }
        shared.store.write(batch)?;
        Ok(())
    }
}

/// Returns the bases of all copies of a table part that a reader may see.
fn visible_bases(truncations: &Truncations, part: TablePart) -> Vec<HybridTime> {
    let switches = truncations.switches().filter(|(table, stream, _)| (*table, *stream) == part);
    switches.filter_map(|(_, _, switch)| switch.base).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::TabletOptions;
    use crate::engine::crash_tests::{S1, TABLE, running, running_with, schema};
    use crate::engine::worker::ReplyWhen;
    use crate::memory::MemoryStore;
    use crate::store::Read;
    use std::time::Duration;
    use untorn_api::tablet::{ApplyBatch, CopyBatch, ReadPoint, ReadRequest, TabletLeader};
    use untorn_core::coordinator::{Decided, TableSwitch, Work};
    use untorn_core::record::{Cell, Epoch, Key, ReplicaTabletId, Row, XidSnapshot};

    const ROWS: u64 = 50;

    async fn switch(tablet: &dyn TabletLeader, position: u64, switch: TableSwitch) {
        let work = Work::TableSwitch { stream: S1, table: TABLE, switch };
        apply(tablet, position, None, vec![Decided { position: LogPosition(position), work }])
            .await;
    }

    async fn apply(
        tablet: &dyn TabletLeader,
        position: u64,
        safe: Option<u64>,
        work: Vec<Decided>,
    ) {
        let owner = Epoch(1);
        let follows = LogPosition(position - 1);
        let through = LogPosition(position);
        let safe =
            safe.map(|time| ReadPoint { position: through, time: HybridTime::from_micros(time) });
        tablet
            .apply(ApplyBatch {
                owner,
                follows,
                through,
                safe,
                one_writer: true,
                is_held: false,
                awaited: Vec::new(),
                work,
            })
            .await
            .unwrap();
    }

    fn versions(store: &MemoryStore) -> u64 {
        let (from, below) = keys::table_versions(TABLE);
        store.scan(Space::Versions, &from, &below).count() as u64
    }

    /// Sends the final, empty batch of an attempt.
    async fn complete(tablet: &dyn TabletLeader, base: HybridTime) {
        let owner = Epoch(1);
        let seen = XidSnapshot::default();
        let schema = schema();
        let all = CopyBatch {
            stream: S1,
            owner,
            base,
            at_source_time: false,
            last: true,
            follows: None,
            seen,
            schema,
            rows: vec![],
        };
        tablet.copy_rows(all).await.unwrap();
    }

    #[tokio::test]
    async fn replaced_copies_are_collected_without_writes() {
        let store = MemoryStore::default();
        let options =
            TabletOptions { keep_age: Some(Duration::from_micros(1)), ..TabletOptions::default() };
        let tablet = running_with(store.clone(), options);
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        for number in 0..5 {
            let base = HybridTime::from_micros(number * 10 + 10);
            attempt(&tablet, number * 2 + 1, base).await;
            complete(&tablet, base).await;
            switch(&tablet, number * 2 + 2, TableSwitch::Visible { base, time: base.next() }).await;
        }
        assert_eq!(versions(&store), 5 * ROWS);
        apply(&tablet, 11, Some(1_100), Vec::new()).await;
        while tablet
            .call(ReplyWhen::Now, |state| state.collector().collect_more(Duration::from_secs(1)))
            .await
            .unwrap()
        {}
        assert_eq!(versions(&store), ROWS);
    }

    /// Starts a copy and sends all its rows, batch by batch, but not the final batch.
    async fn attempt(tablet: &dyn TabletLeader, position: u64, base: HybridTime) {
        switch(tablet, position, TableSwitch::Started { base }).await;
        for number in 0..ROWS {
            let cells = vec![Cell::Text(number.to_string().into()), Cell::Null];
            let rows = vec![(
                Key::from_columns([number.to_string().as_bytes()]),
                Row { schema_version: 1, cells },
            )];
            let copy = CopyBatch {
                stream: S1,
                owner: Epoch(1),
                base,
                at_source_time: false,
                last: false,
                follows: None,
                seen: XidSnapshot::default(),
                schema: schema(),
                rows,
            };
            tablet.copy_rows(copy).await.unwrap();
        }
    }

    #[tokio::test]
    async fn repeated_attempts_use_no_more_space() {
        let store = MemoryStore::default();
        let tablet = running(store.clone());
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        let time = HybridTime::from_u64;
        attempt(&tablet, 1, time(10)).await;
        complete(&tablet, time(10)).await;
        switch(&tablet, 2, TableSwitch::Visible { base: time(10), time: time(11) }).await;
        for number in 2..10 {
            attempt(&tablet, number + 1, time(number * 10)).await;
            assert_eq!(versions(&store), 2 * ROWS, "the visible copy, and attempt {number}");
        }
        let at = ReadPoint { position: LogPosition(10), time: HybridTime::MAX };
        let request = ReadRequest {
            table: TABLE,
            at,
            key: None,
            after: None,
            history: false,
            max_bytes: usize::MAX,
        };
        assert_eq!(tablet.read(request).await.unwrap().rows.len() as u64, ROWS);
    }
}
