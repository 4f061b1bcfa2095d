//! A table's rows at one time, then its changes: whole transactions in commit order, from the WALs of all tablets.
//!
//! A transaction is told once every tablet's SafeTime has reached it. Only the tablets that are furthest behind are read, so little
//! waits in memory. Who does not ask for the next event reads nothing, and the tablets let go of it after a minute.

use super::reach::Reach;
use super::table::{AnyTable, reshaped};
use super::transaction::LocalTransaction;
use crate::applier::ScanAt;
use crate::applier::reader::ASKED_AGAIN_AFTER;
use crate::limits::{FEED_BYTES_MAX, READ_PATIENCE_MS, SCAN_PAGE_BYTES};
use crate::local::{LocalError, Reason, Values};
use crate::proto::cdc::cdc_record::Record;
use crate::proto::cdc::write::Operation;
use crate::proto::cdc::{self, GetRowsRequest, KeyedRow};
use crate::record::{HybridTime, Key, OpId, PackedCells, Row};
use crate::tablet::change_log::{ChangeLog, ChangeLogError, ChangePage, PASSING_READER, ReadChanges};
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a tablet without news is waited for: an idle subscriber hears of its progress so often.
const POLL: Duration = Duration::from_secs(1);
/// How often a tablet that is not read hears that the subscriber is still there.
const GREET_EVERY: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedEvent {
    Rows {
        time: HybridTime,
        rows: Vec<Values>,
    },
    Transaction {
        time: HybridTime,
        changes: Vec<FeedChange>,
    },
    /// Everything at or below this time was told.
    Progress(HybridTime),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedChange {
    Upsert(Values),
    /// With its key's columns, or all.
    Delete(Values),
}

struct TabletFeed {
    name: String,
    log: Arc<dyn ChangeLog>,
    after: OpId,
    /// Old rows are kept for the subscriber from the SafeTime before this position on.
    acknowledged: OpId,
    asked: Instant,
    safe: HybridTime,
    /// Writes to the table of the transaction whose Commit record comes next.
    open: Vec<cdc::Write>,
}

pub struct Feed {
    reach: Arc<Reach>,
    table: AnyTable,
    whole_deletes: bool,
    reader: String,
    tablets: Vec<TabletFeed>,
    /// Everything up to here is among the rows, or was told.
    told: HybridTime,
    /// The tablet whose rows come next, and its next page.
    copying: Option<(usize, Bytes)>,
    /// Committed writes by time and transaction, each with its tablet.
    waiting: BTreeMap<(HybridTime, Bytes), Vec<(usize, cdc::Write)>>,
    waiting_bytes: usize,
    events: VecDeque<FeedEvent>,
}

impl Feed {
    pub(super) async fn open(
        reach: Arc<Reach>,
        table: AnyTable,
        with_rows: bool,
        whole_deletes: bool,
    ) -> Result<Self, LocalError> {
        if let AnyTable::Replicated(_) = table {
            reach.leader.readable_point(&reach.reader, table.name(), reach.reader.safe()?, true).await?;
        }
        let reader = format!("{PASSING_READER}{}", reach.book.ledger().time(reach.book.now()));
        let (mut tablets, mut told) = (Vec::new(), HybridTime::MIN);
        for (name, log) in reach.change_logs() {
            let subscribed = patiently(|| log.subscribe(&name, Some(reader.clone()))).await?;
            let after = subscribed.start.map(OpId::from).unwrap_or_default();
            told = told.max(HybridTime::from_u64(subscribed.since));
            tablets.push(TabletFeed {
                name,
                log,
                after,
                acknowledged: after,
                asked: Instant::now(),
                safe: HybridTime::MIN,
                open: Vec::new(),
            });
        }
        Ok(Self {
            told: told.max(reach.newest_commit().await?),
            reach,
            table,
            whole_deletes,
            reader,
            tablets,
            copying: with_rows.then(Default::default),
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            events: VecDeque::new(),
        })
    }

    /// # Errors
    /// The subscriber has fallen too far behind, the table was copied again or dropped, or a tablet stays away.
    pub async fn next(&mut self) -> Result<FeedEvent, LocalError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.greet().await?;
            match self.copying.take() {
                Some((place, page)) if place < self.tablets.len() => self.copy(place, page).await?,
                Some(_) => self.events.push_back(FeedEvent::Progress(self.told)),
                None => self.follow().await?,
            }
        }
    }

    async fn copy(&mut self, place: usize, page: Bytes) -> Result<(), LocalError> {
        match self.rows(place, self.told, page.clone()).await {
            // Its safe time has not come so far, which may take as long as a source is away.
            Err(ChangeLogError::Unavailable(_)) => {
                self.reach.newest_commit().await?;
                self.copying = Some((place, page));
                sleep(ASKED_AGAIN_AFTER).await;
            }
            answer => {
                let (rows, next) = answer.map_err(ended)?;
                self.copying = Some((place + usize::from(next.is_empty()), next));
                let rows: Vec<_> = rows.into_iter().filter_map(|keyed| self.values(keyed.row?)).collect();
                self.events.extend((!rows.is_empty()).then_some(FeedEvent::Rows { time: self.told, rows }));
            }
        }
        Ok(())
    }

    async fn rows(&self, place: usize, at: HybridTime, page: Bytes) -> Result<(Vec<KeyedRow>, Bytes), ChangeLogError> {
        let (tablet, reader, table) = (&self.tablets[place], self.reader.clone(), self.table.name().to_owned());
        let (hybrid_time, max_bytes) = (at.to_u64(), SCAN_PAGE_BYTES as u64);
        let answer = tablet
            .log
            .rows(GetRowsRequest { tablet: tablet.name.clone(), reader, hybrid_time, table, page, max_bytes })
            .await?;
        Ok((answer.rows, answer.next_page))
    }

    async fn read(&self, place: usize, max_bytes: usize, wait: Duration) -> Result<ChangePage, LocalError> {
        let tablet = &self.tablets[place];
        let request = ReadChanges {
            tablet: tablet.name.clone(),
            reader: self.reader.clone(),
            after: tablet.after,
            acknowledged: Some(tablet.acknowledged),
            max_bytes,
            wait,
            has_subscribed: true,
            ..ReadChanges::default()
        };
        patiently(|| tablet.log.read(request.clone())).await
    }

    async fn greet(&mut self) -> Result<(), LocalError> {
        for place in 0..self.tablets.len() {
            if self.tablets[place].asked.elapsed() >= GREET_EVERY {
                self.read(place, 1, Duration::ZERO).await?;
                self.tablets[place].asked = Instant::now();
            }
        }
        Ok(())
    }

    fn safe(&self) -> HybridTime {
        self.tablets.iter().map(|tablet| tablet.safe).min().unwrap_or_default()
    }

    /// Reads on, and tells what all tablets have passed.
    async fn follow(&mut self) -> Result<(), LocalError> {
        let before = self.safe();
        let behind: Vec<_> = (0..self.tablets.len()).filter(|place| self.tablets[*place].safe == before).collect();
        let pages = try_join_all(behind.iter().map(|place| self.read(*place, SCAN_PAGE_BYTES, POLL))).await?;
        let is_idle = pages.iter().all(|page| page.records.is_empty());
        if is_idle {
            // Tablet servers outlive this leader, and would be waited for for ever.
            self.reach.newest_commit().await?;
        }
        for (place, page) in behind.into_iter().zip(pages) {
            (self.tablets[place].after, self.tablets[place].asked) = (page.upto, Instant::now());
            page.records
                .into_iter()
                .filter_map(|record| record.record)
                .try_for_each(|record| self.take(place, record))?;
        }
        let safe = self.safe();
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= safe) {
            let ((time, _), writes) = first.remove_entry();
            self.waiting_bytes -= writes.iter().map(|(_, write)| write.encoded_len()).sum::<usize>();
            if time > self.told {
                let changes = self.changes(time, writes).await?;
                self.events.push_back(FeedEvent::Transaction { time, changes });
            }
        }
        self.tablets
            .iter_mut()
            .filter(|tablet| tablet.safe == safe)
            .for_each(|tablet| tablet.acknowledged = tablet.after);
        if safe > self.told || is_idle {
            self.told = self.told.max(safe);
            self.events.push_back(FeedEvent::Progress(self.told));
        }
        Ok(())
    }

    fn take(&mut self, place: usize, record: Record) -> Result<(), LocalError> {
        let tablet = &mut self.tablets[place];
        match record {
            Record::Write(write) if write.table == self.table.name() => {
                self.waiting_bytes += write.encoded_len();
                tablet.open.push(write);
            }
            Record::Commit(commit) if !tablet.open.is_empty() => {
                let key = (HybridTime::from_u64(commit.commit_hybrid_time), commit.transaction.unwrap_or_default().id);
                self.waiting.entry(key).or_default().extend(tablet.open.drain(..).map(|write| (place, write)));
            }
            Record::SafeTime(safe) => tablet.safe = tablet.safe.max(HybridTime::from_u64(safe.hybrid_time)),
            Record::Recopy(_) if !self.table.id().is_local() => {
                return Err(
                    Reason::Aborted.error("the subscription ends, because tables were copied again; subscribe anew")
                );
            }
            _ => {}
        }
        if self.waiting_bytes > FEED_BYTES_MAX {
            return Err(Reason::Exhausted.error(format!("the subscription ends: more than {FEED_BYTES_MAX} bytes of changes wait to be told together; subscribe anew")));
        }
        Ok(())
    }

    async fn changes(&self, time: HybridTime, writes: Vec<(usize, cdc::Write)>) -> Result<Vec<FeedChange>, LocalError> {
        let mut changes = Vec::with_capacity(writes.len());
        for (place, write) in writes {
            match write.operation {
                Some(Operation::Put(row)) => changes.extend(self.values(row).map(FeedChange::Upsert)),
                Some(Operation::Delete(_)) => {
                    changes.extend(self.deleted(time, write.key).await?.map(FeedChange::Delete))
                }
                Some(Operation::Truncate(_)) if self.table.id().is_local() => {
                    return Err(Reason::UnknownTable.error(format!("table {} was dropped", self.table.name())));
                }
                Some(Operation::Truncate(_)) => self.truncated(place, time, &mut changes).await?,
                None => {}
            }
        }
        Ok(changes)
    }

    /// A truncation is the delete of every row that its tablet had.
    async fn truncated(&self, place: usize, time: HybridTime, changes: &mut Vec<FeedChange>) -> Result<(), LocalError> {
        let (mut page, mut bytes) = (Bytes::new(), 0);
        loop {
            let (rows, next) = patiently(|| self.rows(place, time.previous(), page.clone())).await?;
            bytes += rows.iter().map(Message::encoded_len).sum::<usize>();
            if bytes > FEED_BYTES_MAX {
                return Err(Reason::Exhausted.error(
                    "the subscription ends: the table was truncated, and had too many rows to tell; subscribe anew",
                ));
            }
            changes.extend(rows.into_iter().filter_map(|keyed| self.values(keyed.row?)).map(FeedChange::Delete));
            if next.is_empty() {
                return Ok(());
            }
            page = next;
        }
    }

    async fn deleted(&self, time: HybridTime, key: Vec<Bytes>) -> Result<Option<Values>, LocalError> {
        if !self.whole_deletes {
            let mut key = key.into_iter();
            return Ok(Some(
                self.table.columns().iter().map(|column| if column.key { key.next() } else { None }).collect(),
            ));
        }
        let before = LocalTransaction::begin(&self.reach, ScanAt::Time(time.previous()))?;
        let plain = match &self.table {
            AnyTable::Local(shape) => shape.key(&key)?,
            AnyTable::Replicated(_) => Key::from_columns(key.iter().map(|text| &text[..])),
        };
        let row = match before.get(&self.table, &plain).await? {
            None if !self.table.id().is_local() => before.get(&self.table, &plain.marked()).await?,
            row => row,
        };
        Ok(row.map(|row| self.in_shape(&row)))
    }

    fn values(&self, row: cdc::Row) -> Option<Values> {
        Some(self.in_shape(&Row::try_from(row).ok()?.packed()))
    }

    /// In the columns that the table had when the subscription began.
    fn in_shape(&self, row: &[u8]) -> Values {
        let AnyTable::Replicated(begun) = &self.table else { return self.table.values(row) };
        let schemas = self.reach.reader.schemas();
        let cells = reshaped(PackedCells::of(row), schemas.of(self.table.id()), begun.last());
        cells.into_iter().map(|cell| cell.map(Bytes::copy_from_slice)).collect()
    }
}

async fn patiently<T, F: Future<Output = Result<T, ChangeLogError>>>(call: impl Fn() -> F) -> Result<T, LocalError> {
    let patience = Instant::now() + Duration::from_millis(READ_PATIENCE_MS);
    loop {
        match call().await {
            Err(ChangeLogError::Unavailable(_)) if Instant::now() < patience => sleep(ASKED_AGAIN_AFTER).await,
            answer => return answer.map_err(ended),
        }
    }
}

fn ended(error: ChangeLogError) -> LocalError {
    match error {
        ChangeLogError::Gone { .. } | ChangeLogError::TooOld(_) => Reason::TimeNotKept.error(
            "the subscription has fallen too far behind, and the changes that it needs next are gone; subscribe anew",
        ),
        error => Reason::Unavailable.error(format!("the subscription ends: {error}")),
    }
}
