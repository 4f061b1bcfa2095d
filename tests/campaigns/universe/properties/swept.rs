//! Once everything that nobody can see any more has been swept up, readers see the same as before, and nothing else is on the
//! disk. It is tried on a copy of a tablet's disk, where every reader is at the end of the log.

use crate::universe::storage::SimStore;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;
use untorn::coordinator::{Decided, ReadPoint, Work};
use untorn::mvcc::Stamp;
use untorn::record::{
    BranchId, Cell, Column, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row, SourceTabletId, TableId,
    TableSchema, TransactionId, Write, WriteOp,
};
use untorn::tablet::engine::{Engine, TabletOptions, start};
use untorn::tablet::format::{StoredSwitch, StoredVersion, decode};
use untorn::tablet::keys::{self, KeyKind, KeyReader, VersionKey};
use untorn::tablet::memory::MemoryStore;
use untorn::tablet::store::{Read, Store, StoreBatch};
use untorn::tablet::{ApplyBatch, BranchWrites, ProvisionalBatch, ReadRequest, TabletError, TabletLeader};

/// A table, a stream and a log of which the tablet knows nothing: a sweep goes on with what is written.
const WRITTEN: (TableId, SourceTabletId, &str) = (TableId(u32::MAX), SourceTabletId(u32::MAX), "swept");
/// Later than everything in a run.
const LATER: HybridTime = HybridTime::from_micros(1 << 51);

/// What readers see, by table and key: the row, its commit's time, and who wrote it.
type Seen = BTreeMap<(TableId, Key), (Option<Row>, HybridTime, SourceTabletId)>;

/// What does not hold on this tablet's disk, if anything.
///
/// # Errors
/// What a tablet answers that serves a copy of it.
pub async fn broken(disk: &SimStore) -> Result<Option<String>, TabletError> {
    let copy = MemoryStore::default();
    for space in [KeyKind::Binding, KeyKind::Version, KeyKind::Wal].map(KeyKind::space) {
        let mut batch = StoreBatch::default();
        for entry in disk.scan(space, &[], &[u8::MAX]) {
            let (key, value) = entry?;
            // It is served for another log.
            if key[..] != KeyKind::Binding.only() {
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
    let heard = tablet.announce(WRITTEN.2, ReplicaTabletId(1), Epoch(1)).await?.heard;
    let tables: BTreeSet<_> = versions(&copy)?.into_iter().map(|(table, ..)| table).collect();
    let before = seen(tablet, &tables, heard).await?;
    let through = sweep(tablet, heard, versions(&copy)?.len()).await?;
    if seen(tablet, &tables, through).await? != before {
        return Ok(Some("swept: readers do not see the same as before".into()));
    }
    let left = versions(&copy)?;
    for (table, stream, time) in truncations(&copy)? {
        // It is kept for older rows; that a copy which has them has emptied the table before is not looked at.
        let is_older = |(of, _, stamp): &Version| (*of, stamp.stream) == (table, stream) && stamp.time < time;
        if !left.iter().any(is_older) {
            return Ok(Some(format!(
                "swept: a truncation of table {table} by {stream} at {time} stays, and nothing older"
            )));
        }
    }
    for (table, row, stamp) in left {
        // Where a row moved between two streams within one transaction, the delete stays beside it.
        let is_shown = before.get(&(table, row.clone())).is_some_and(|(_, shown, _)| *shown == stamp.time);
        if table != WRITTEN.0 && !is_shown && !is_hidden(&copy, (table, stamp.stream), stamp.time)? {
            return Ok(Some(format!("swept: {row:?} of table {table} stays as {stamp:?}, and nobody sees it")));
        }
    }
    Ok(None)
}

type Version = (TableId, Key, Stamp);

fn versions(store: &MemoryStore) -> Result<Vec<Version>, TabletError> {
    let (from, below) = KeyKind::Version.all();
    let version = |entry: Result<_, _>| {
        let (key, value): (Bytes, Bytes) = entry?;
        let VersionKey { table, row, time, stream } = VersionKey::parse(&key).unwrap();
        let version: StoredVersion<'_> = decode("a version", &value)?;
        Ok((table, Key(row.to_vec().into()), version.stamp(time, stream)))
    };
    store.scan(KeyKind::Version.space(), &from, &below).map(version).collect()
}

fn truncations(store: &MemoryStore) -> Result<Vec<(TableId, SourceTabletId, HybridTime)>, TabletError> {
    let (from, below) = KeyKind::Truncation.all();
    let truncation = |entry: Result<_, _>| {
        let (key, _): (Bytes, Bytes) = entry?;
        let mut parts = KeyReader(&key[1..]);
        let (table, stream) = (TableId(parts.u32().unwrap()), SourceTabletId(parts.u32().unwrap()));
        Ok((table, stream, HybridTime::from_u64(parts.u64().unwrap())))
    };
    store.scan(KeyKind::Truncation.space(), &from, &below).map(truncation).collect()
}

/// Whether what a stream wrote to a table at this time is to be seen once a copy is shown: as far as a tablet knows, one may
/// always come.
fn is_hidden(
    store: &MemoryStore,
    (table, stream): (TableId, SourceTabletId),
    time: HybridTime,
) -> Result<bool, TabletError> {
    let [from, below] = [0, u64::MAX].map(|position| keys::switch(table, stream, LogPosition(position)));
    let Some(last) = store.scan(KeyKind::TableSwitch.space(), &from, &below).last() else { return Ok(false) };
    let last: StoredSwitch = decode("a turn", &last?.1)?;
    Ok(last.base.is_none() && last.time <= time)
}

async fn seen(
    tablet: &Engine<MemoryStore>,
    tables: &BTreeSet<TableId>,
    position: LogPosition,
) -> Result<Seen, TabletError> {
    let at = ReadPoint { position, time: LATER };
    let mut seen = Seen::new();
    for &table in tables {
        let mut request = ReadRequest { table, at, key: None, after: None, history: false, max_bytes: 1 << 20 };
        loop {
            let page = tablet.read(request.clone()).await?;
            seen.extend(page.rows.into_iter().map(|row| ((table, row.key), (row.row, row.time, row.stream))));
            request.after = page.more_after;
            if request.after.is_none() {
                break;
            }
        }
    }
    Ok(seen)
}

/// Writes so much that the sweep comes round; answers how far the log is then.
async fn sweep(tablet: &Engine<MemoryStore>, heard: LogPosition, versions: usize) -> Result<LogPosition, TabletError> {
    let (table, stream, _) = WRITTEN;
    let (owner, through) = (Epoch(1), LogPosition(heard.0 + 1));
    let column = Column { name: "k".into(), type_name: "text".into(), key: true };
    let write = |index: u64| {
        let name = index.to_be_bytes();
        let row = Row { schema_version: 1, cells: vec![Cell::Text(name.to_vec().into())] };
        let op = WriteOp::Put { row, fill_from: None, is_insert: false };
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
            schemas: vec![TableSchema { table, name: "public.swept".into(), version: 1, columns: vec![column] }],
            branches: vec![BranchWrites { branch, number: 0, writes, adopt: None }],
            rolled_back: Vec::new(),
            report_conflicts: false,
        })
        .await?;
    let (transaction, tablets) = (TransactionId(through.0), vec![ReplicaTabletId(1)]);
    let work = Work::Commit { transaction, time: LATER, branches: vec![branch], tablets };
    let work = vec![Decided { position: through, work }];
    let safe = Some(ReadPoint { position: through, time: LATER });
    tablet
        .apply(ApplyBatch { owner, follows: heard, through, safe, one_writer: false, awaited: Vec::new(), work })
        .await?;
    Ok(through)
}
