//! After a sweep has removed all versions that no reader can see, readers see the same as before,
//! and nothing else is on disk. The check runs on a copy of a tablet's disk, with every reader at
//! the end of the log.

use crate::universe::storage::SimStore;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;
use untorn_api::tablet::{
    ApplyBatch, BranchWrites, ProvisionalBatch, ReadRequest, TabletError, TabletLeader,
};
use untorn_core::coordinator::{Decided, ReadPoint, Work};
use untorn_core::mvcc::VersionMeta;
use untorn_core::record::{
    BranchId, Cell, Column, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row,
    SourceTabletId, TableId, TableSchema, TransactionId, Write, WriteOp,
};
use untorn_store::engine::{Engine, TabletOptions, start};
use untorn_store::format::{StoredSwitch, StoredVersion, decode};
use untorn_store::keys::{self, KeyKind, KeyReader, VersionKey};
use untorn_store::memory::MemoryStore;
use untorn_store::store::{Read, Store, StoreBatch};

/// A table, a stream and a log that are new to the tablet. They receive filler writes, because
/// writes drive the sweep.
const FILLER: (TableId, SourceTabletId, &str) =
    (TableId(u32::MAX), SourceTabletId(u32::MAX), "swept");
/// Later than everything in a run.
const LATER: HybridTime = HybridTime::from_micros(1 << 51);

/// The visible rows, by table and key, each with its commit time and the stream that wrote it.
type VisibleRows = BTreeMap<(TableId, Key), (Option<Row>, HybridTime, SourceTabletId)>;

/// Returns the violation on this tablet's disk, if any.
///
/// # Errors
/// The tablet that serves the copy of the disk fails.
pub async fn violation(disk: &SimStore) -> Result<Option<String>, TabletError> {
    let copy = MemoryStore::default();
    for space in [KeyKind::Binding, KeyKind::Version, KeyKind::Wal].map(KeyKind::space) {
        let mut batch = StoreBatch::default();
        for entry in disk.scan(space, &[], &[u8::MAX]) {
            let (key, value) = entry?;
            // Skip the binding, because the copy is served for another log.
            if key[..] != KeyKind::Binding.single_key() {
                batch.put(space, key.to_vec(), value.to_vec());
            }
        }
        copy.write(batch)?;
    }
    let options = TabletOptions { keep_age: Some(Duration::ZERO), ..TabletOptions::default() };
    let (engines, workers) = start(vec![("swept".to_owned(), copy.clone())], options)?;
    let mut tasks = JoinSet::new();
    workers.into_iter().for_each(|worker| drop(tasks.spawn(worker.into_task())));
    let Some(tablet) = engines.first() else { return Ok(None) };
    let received = tablet.announce(FILLER.2, ReplicaTabletId(1), Epoch(1)).await?.received;
    let tables: BTreeSet<_> = versions(&copy)?.into_iter().map(|(table, ..)| table).collect();
    let before = read_visible(tablet, &tables, received).await?;
    let through = sweep(tablet, received, versions(&copy)?.len()).await?;
    if read_visible(tablet, &tables, through).await? != before {
        return Ok(Some("swept: readers see different data than before".into()));
    }
    let left = versions(&copy)?;
    for (table, stream, time) in truncations(&copy)? {
        // A truncation is retained for older rows. The check ignores that a copy with such rows may
        // have emptied the table earlier.
        let is_older = |(row_table, _, stamp): &Version| {
            (*row_table, stamp.stream) == (table, stream) && stamp.time < time
        };
        if !left.iter().any(is_older) {
            return Ok(Some(format!(
                "swept: a truncation of table {table} by {stream} at {time} remains, although \
                 nothing older does"
            )));
        }
    }
    for (table, row, stamp) in left {
        // If a row moved between two streams within one transaction, the delete is retained
        // alongside it.
        let is_visible = before
            .get(&(table, row.clone()))
            .is_some_and(|(_, visible_at, _)| *visible_at == stamp.time);
        if table != FILLER.0 && !is_visible && !is_hidden(&copy, (table, stamp.stream), stamp.time)?
        {
            return Ok(Some(format!(
                "swept: {row:?} of table {table} remains as {stamp:?}, although no reader can see \
                 it"
            )));
        }
    }
    Ok(None)
}

type Version = (TableId, Key, VersionMeta);

fn versions(store: &MemoryStore) -> Result<Vec<Version>, TabletError> {
    let (from, below) = KeyKind::Version.bounds();
    let version = |entry: Result<_, _>| {
        let (key, value): (Bytes, Bytes) = entry?;
        let VersionKey { table, row, time, stream } = VersionKey::parse(&key).unwrap();
        let version: StoredVersion<'_> = decode("a version", &value)?;
        Ok((table, Key(row.to_vec().into()), version.stamp(time, stream)))
    };
    store.scan(KeyKind::Version.space(), &from, &below).map(version).collect()
}

fn truncations(
    store: &MemoryStore,
) -> Result<Vec<(TableId, SourceTabletId, HybridTime)>, TabletError> {
    let (from, below) = KeyKind::Truncation.bounds();
    let truncation = |entry: Result<_, _>| {
        let (key, _): (Bytes, Bytes) = entry?;
        let mut parts = KeyReader(&key[1..]);
        let table = TableId(parts.u32().unwrap());
        let stream = SourceTabletId(parts.u32().unwrap());
        Ok((table, stream, HybridTime::from_u64(parts.u64().unwrap())))
    };
    store.scan(KeyKind::Truncation.space(), &from, &below).map(truncation).collect()
}

/// Whether a stream's write to a table at this time would become visible with a future copy. As far
/// as a tablet knows, one may always come.
fn is_hidden(
    store: &MemoryStore,
    (table, stream): (TableId, SourceTabletId),
    time: HybridTime,
) -> Result<bool, TabletError> {
    let [from, below] =
        [0, u64::MAX].map(|position| keys::switch(table, stream, LogPosition(position)));
    let Some(last) = store.scan(KeyKind::TableSwitch.space(), &from, &below).last() else {
        return Ok(false);
    };
    let last: StoredSwitch = decode("a turn", &last?.1)?;
    Ok(last.base.is_none() && last.time <= time)
}

async fn read_visible(
    tablet: &Engine<MemoryStore>,
    tables: &BTreeSet<TableId>,
    position: LogPosition,
) -> Result<VisibleRows, TabletError> {
    let at = ReadPoint { position, time: LATER };
    let mut visible = VisibleRows::new();
    for &table in tables {
        let mut request =
            ReadRequest { table, at, key: None, after: None, history: false, max_bytes: 1 << 20 };
        loop {
            let page = tablet.read(request.clone()).await?;
            visible.extend(
                page.rows
                    .into_iter()
                    .map(|row| ((table, row.key), (row.row, row.time, row.stream))),
            );
            request.after = page.more_after;
            if request.after.is_none() {
                break;
            }
        }
    }
    Ok(visible)
}

/// Writes enough rows for the sweep to complete a full pass. Returns the resulting log position.
async fn sweep(
    tablet: &Engine<MemoryStore>,
    received: LogPosition,
    versions: usize,
) -> Result<LogPosition, TabletError> {
    let (table, stream, _) = FILLER;
    let owner = Epoch(1);
    let through = LogPosition(received.0 + 1);
    let column = Column { name: "k".into(), type_name: "text".into(), key: true };
    let write = |index: u64| {
        let name = index.to_be_bytes();
        let row = Row { schema_version: 1, cells: vec![Cell::Text(name.to_vec().into())] };
        let op = WriteOp::Put { row: row.into(), fill_from: None, is_insert: false };
        Write { at: OpId::new(1, index), table, key: Key::from_columns([&name[..]]), op }
    };
    let branch = BranchId { stream, opened: OpId::new(1, 0) };
    let writes = (0..=versions as u64).map(write).collect();
    tablet
        .write_provisional(ProvisionalBatch {
            stream,
            owner,
            puller: Epoch(1),
            follows: OpId::ZERO,
            upto: OpId::end_of_term(1),
            schemas: vec![TableSchema {
                table,
                name: "public.swept".into(),
                version: 1,
                columns: vec![column],
            }],
            branches: vec![BranchWrites { branch, xid: 0, writes, adopt: None }],
            rolled_back: Vec::new(),
            report_conflicts: false,
        })
        .await?;
    let transaction = TransactionId(through.0);
    let tablets = vec![ReplicaTabletId(1)];
    let work = Work::Commit { transaction, time: LATER, branches: vec![branch], tablets };
    let work = vec![Decided { position: through, work }];
    let safe = Some(ReadPoint { position: through, time: LATER });
    tablet
        .apply(ApplyBatch {
            owner,
            follows: received,
            through,
            safe,
            one_writer: false,
            is_held: false,
            awaited: Vec::new(),
            work,
        })
        .await?;
    Ok(through)
}
