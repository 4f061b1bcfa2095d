//! A subscription to a table: its rows at one point in time, then its changes as complete
//! transactions in commit order, read from the WALs of all tablets.
//!
//! A transaction is delivered once every tablet's SafeTime has reached it. Only the tablets that
//! lag most are read, so little is buffered. Nothing is read unless the subscriber requests the
//! next event, and the tablets drop an inactive subscriber after a minute.

use super::context::LocalContext;
use super::table::{AnyTable, convert_cells};
use super::transaction::LocalTransaction;
use crate::ScanAt;
use crate::limits::{FEED_BYTES_MAX, READ_RETRY_TIMEOUT_MS};
use crate::reader::READ_RETRY_DELAY;
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_api::limits::SCAN_PAGE_BYTES;
use untorn_api::proto::cdc::cdc_record::Record;
use untorn_api::proto::cdc::write::Operation;
use untorn_api::proto::cdc::{self, GetRowsRequest, KeyedRow};
use untorn_api::tablet::change_log::{
    ChangeLog, ChangeLogError, ChangePage, ReadChanges, TRANSIENT_READER_PREFIX,
};
use untorn_core::local::{LocalError, Reason, Values};
use untorn_core::record::{HybridTime, Key, OpId, PackedCells, Row};

/// How long a read waits for an idle tablet, and thus how often an idle subscriber receives a
/// progress event.
const POLL: Duration = Duration::from_secs(1);
/// How often a tablet that is not being read is sent a keepalive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// What a subscriber receives. All `Rows` events precede the first `Transaction`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedEvent {
    /// A page of the table's initial rows.
    Rows { time: HybridTime, rows: Vec<Values> },
    /// All changes that one transaction made to the table.
    Transaction { time: HybridTime, changes: Vec<FeedChange> },
    /// Everything at or before this time has been delivered.
    Progress(HybridTime),
}

/// A change to one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedChange {
    Upsert(Values),
    /// A deleted row: either its key columns or all its columns.
    Delete(Values),
}

/// The subscriber's place in one tablet's WAL.
struct TabletFeed {
    name: String,
    log: Arc<dyn ChangeLog>,
    /// The position after which the next read begins.
    after: OpId,
    /// The tablet retains old rows for the subscriber, starting at the last SafeTime before this
    /// position.
    acknowledged: OpId,
    /// When the tablet was last read, for scheduling keepalives.
    polled_at: Instant,
    /// The tablet's last SafeTime: all its commits up to this time have been read.
    safe: HybridTime,
    /// Writes to the table by the transaction whose Commit record comes next.
    open: Vec<cdc::Write>,
}

/// The next page of the initial rows.
#[derive(Default)]
struct CopyCursor {
    /// The index of its tablet. It is past the last tablet once all rows have been read.
    tablet: usize,
    /// The tablet's token for the page; empty for the first one.
    page: Bytes,
}

/// Identifies a committed transaction, and sorts in the order of delivery.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CommitKey {
    time: HybridTime,
    transaction: Bytes,
}

/// A subscription to one table.
pub struct Feed {
    context: Arc<LocalContext>,
    table: AnyTable,
    /// Whether a delete carries the whole old row instead of only its key.
    full_deletes: bool,
    /// The name under which the tablets know this subscriber.
    reader: String,
    tablets: Vec<TabletFeed>,
    /// Everything up to this time is included in the initial rows or has been delivered.
    delivered: HybridTime,
    /// Set until the initial rows have been delivered.
    copying: Option<CopyCursor>,
    /// Committed writes whose time some tablet has yet to reach, each with its tablet's index.
    waiting: BTreeMap<CommitKey, Vec<(usize, cdc::Write)>>,
    /// The size of the writes in `waiting` and in the tablets' `open` lists.
    waiting_bytes: usize,
    /// Events that are ready for the subscriber.
    events: VecDeque<FeedEvent>,
}

impl Feed {
    /// Subscribes at every tablet; see `LocalTables::subscribe`.
    pub(super) async fn open(
        context: Arc<LocalContext>,
        table: AnyTable,
        with_rows: bool,
        full_deletes: bool,
    ) -> Result<Self, LocalError> {
        // A replicated table may be incomplete, for example while it is being copied.
        if let AnyTable::Replicated(_) = table {
            context
                .leader
                .readable_point(&context.reader, table.name(), context.reader.safe()?, true)
                .await?;
        }

        // The lock table's clock never repeats a time, which makes the name unique.
        let reader = format!(
            "{TRANSIENT_READER_PREFIX}{}",
            context.shared.lock_table().time(context.shared.now())
        );

        // The subscription starts at a time from which every tablet can supply all changes, and
        // which includes every commit so far.
        let mut tablets = Vec::new();
        let mut delivered = HybridTime::MIN;
        for (name, log) in context.change_logs() {
            let subscribed = with_retries(|| log.subscribe(&name, Some(reader.clone()))).await?;
            let after = subscribed.start.map(OpId::from).unwrap_or_default();
            delivered = delivered.max(HybridTime::from_u64(subscribed.since));
            tablets.push(TabletFeed {
                name,
                log,
                after,
                acknowledged: after,
                polled_at: Instant::now(),
                safe: HybridTime::MIN,
                open: Vec::new(),
            });
        }
        Ok(Self {
            delivered: delivered.max(context.newest_commit().await?),
            context,
            table,
            full_deletes,
            reader,
            tablets,
            copying: with_rows.then(CopyCursor::default),
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            events: VecDeque::new(),
        })
    }

    /// Returns the next event.
    ///
    /// # Errors
    /// The subscriber has fallen too far behind, the table was copied again or dropped, or a tablet
    /// stays unreachable.
    pub async fn next(&mut self) -> Result<FeedEvent, LocalError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.send_keepalives().await?;
            match self.copying.take() {
                Some(cursor) if cursor.tablet < self.tablets.len() => self.copy(cursor).await?,
                // All tablets have been read. This event marks the end of the initial rows.
                Some(_) => self.events.push_back(FeedEvent::Progress(self.delivered)),
                None => self.follow().await?,
            }
        }
    }

    /// Emits one page of the initial rows, and advances the cursor.
    async fn copy(&mut self, cursor: CopyCursor) -> Result<(), LocalError> {
        match self.rows(cursor.tablet, self.delivered, cursor.page.clone()).await {
            // The tablet's safe time has not reached that time yet, which can last as long as a
            // source is unreachable.
            Err(ChangeLogError::Unavailable(_)) => {
                // This query fails if the leader has exited, which ends the retries.
                self.context.newest_commit().await?;
                self.copying = Some(cursor);
                sleep(READ_RETRY_DELAY).await;
            }
            response => {
                let (rows, next) = response.map_err(subscription_error)?;
                let tablet = if next.is_empty() { cursor.tablet + 1 } else { cursor.tablet };
                self.copying = Some(CopyCursor { tablet, page: next });
                let rows: Vec<_> =
                    rows.into_iter().filter_map(|keyed| self.values(keyed.row?)).collect();
                if !rows.is_empty() {
                    self.events.push_back(FeedEvent::Rows { time: self.delivered, rows });
                }
            }
        }
        Ok(())
    }

    /// Returns a page of a tablet's rows and the token for the next one, which is empty at the end.
    async fn rows(
        &self,
        index: usize,
        at: HybridTime,
        page: Bytes,
    ) -> Result<(Vec<KeyedRow>, Bytes), ChangeLogError> {
        let tablet = &self.tablets[index];
        let request = GetRowsRequest {
            tablet: tablet.name.clone(),
            reader: self.reader.clone(),
            hybrid_time: at.to_u64(),
            table: self.table.name().to_owned(),
            page,
            max_bytes: SCAN_PAGE_BYTES as u64,
        };
        let response = tablet.log.rows(request).await?;
        Ok((response.rows, response.next_page))
    }

    /// Reads the next changes of the tablet at `index`, without advancing its position.
    async fn read(
        &self,
        index: usize,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<ChangePage, LocalError> {
        let tablet = &self.tablets[index];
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
        with_retries(|| tablet.log.read(request.clone())).await
    }

    /// Makes a minimal read at each tablet that would otherwise drop the subscriber as inactive.
    async fn send_keepalives(&mut self) -> Result<(), LocalError> {
        for index in 0..self.tablets.len() {
            if self.tablets[index].polled_at.elapsed() >= KEEPALIVE_INTERVAL {
                // The page is discarded. `follow` reads the same records again.
                self.read(index, 1, Duration::ZERO).await?;
                self.tablets[index].polled_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Returns the time up to which the commits of all tablets have been read.
    fn safe(&self) -> HybridTime {
        self.tablets.iter().map(|tablet| tablet.safe).min().unwrap_or_default()
    }

    /// Reads more changes, and emits the transactions that all tablets have passed.
    async fn follow(&mut self) -> Result<(), LocalError> {
        // Read only the tablets with the lowest SafeTime. Changes from the others could not be
        // delivered yet.
        let before = self.safe();
        let behind: Vec<_> =
            (0..self.tablets.len()).filter(|index| self.tablets[*index].safe == before).collect();
        let pages =
            try_join_all(behind.iter().map(|index| self.read(*index, SCAN_PAGE_BYTES, POLL)))
                .await?;
        let is_idle = pages.iter().all(|page| page.records.is_empty());
        if is_idle {
            // Check that the leader is still running. Tablet servers outlive it, so this would
            // otherwise wait forever.
            self.context.newest_commit().await?;
        }

        for (index, page) in behind.into_iter().zip(pages) {
            self.tablets[index].after = page.upto;
            self.tablets[index].polled_at = Instant::now();
            for record in page.records.into_iter().filter_map(|record| record.record) {
                self.handle_record(index, record)?;
            }
        }

        let safe = self.safe();
        self.emit_through(safe).await?;

        // A tablet that is ahead must keep the old rows that its waiting deletes may need.
        for tablet in &mut self.tablets {
            if tablet.safe == safe {
                tablet.acknowledged = tablet.after;
            }
        }
        if safe > self.delivered || is_idle {
            self.delivered = self.delivered.max(safe);
            self.events.push_back(FeedEvent::Progress(self.delivered));
        }
        Ok(())
    }

    /// Emits the waiting transactions that committed at or before `safe`.
    async fn emit_through(&mut self, safe: HybridTime) -> Result<(), LocalError> {
        while let Some(first) = self.waiting.first_entry() {
            let time = first.key().time;
            if time > safe {
                break;
            }

            let writes = first.remove();
            self.waiting_bytes -=
                writes.iter().map(|(_, write)| write.encoded_len()).sum::<usize>();

            // An earlier transaction precedes the subscription, and is part of any initial rows.
            if time > self.delivered {
                let changes = self.changes(time, writes).await?;
                self.events.push_back(FeedEvent::Transaction { time, changes });
            }
        }
        Ok(())
    }

    /// Buffers a record from the tablet at `index`. The tablet's WAL also has the writes to all
    /// other tables, which are ignored.
    fn handle_record(&mut self, index: usize, record: Record) -> Result<(), LocalError> {
        let tablet = &mut self.tablets[index];
        match record {
            Record::Write(write) if write.table == self.table.name() => {
                self.waiting_bytes += write.encoded_len();
                tablet.open.push(write);
            }
            Record::Commit(commit) if !tablet.open.is_empty() => {
                let key = CommitKey {
                    time: HybridTime::from_u64(commit.commit_hybrid_time),
                    transaction: commit.transaction.unwrap_or_default().id,
                };
                self.waiting
                    .entry(key)
                    .or_default()
                    .extend(tablet.open.drain(..).map(|write| (index, write)));
            }
            Record::SafeTime(safe) => {
                tablet.safe = tablet.safe.max(HybridTime::from_u64(safe.hybrid_time))
            }
            // Copied rows do not arrive as changes, so the subscriber's rows may now be outdated.
            Record::Recopy(_) if !self.table.id().is_local() => {
                return Err(Reason::Aborted.error(
                    "the subscription ended because tables were copied again; subscribe again",
                ));
            }
            _ => {}
        }

        if self.waiting_bytes > FEED_BYTES_MAX {
            return Err(Reason::Exhausted.error(format!(
                "the subscription ended: changes that must be sent together exceed the limit of \
                 {FEED_BYTES_MAX} bytes; subscribe again"
            )));
        }
        Ok(())
    }

    /// Converts the writes of a transaction that committed at `time` to the subscriber's changes.
    async fn changes(
        &self,
        time: HybridTime,
        writes: Vec<(usize, cdc::Write)>,
    ) -> Result<Vec<FeedChange>, LocalError> {
        let mut changes = Vec::with_capacity(writes.len());
        for (index, write) in writes {
            match write.operation {
                Some(Operation::Put(row)) => {
                    if let Some(values) = self.values(row) {
                        changes.push(FeedChange::Upsert(values));
                    }
                }
                Some(Operation::Delete(_)) => {
                    if let Some(values) = self.deleted(time, write.key).await? {
                        changes.push(FeedChange::Delete(values));
                    }
                }
                // The WAL represents the drop of a local table as a truncation.
                Some(Operation::Truncate(_)) if self.table.id().is_local() => {
                    return Err(Reason::UnknownTable
                        .error(format!("table {} was dropped", self.table.name())));
                }
                Some(Operation::Truncate(_)) => self.truncated(index, time, &mut changes).await?,
                None => {}
            }
        }
        Ok(changes)
    }

    /// Emits a truncation as a delete of every row that its tablet had.
    async fn truncated(
        &self,
        index: usize,
        time: HybridTime,
        changes: &mut Vec<FeedChange>,
    ) -> Result<(), LocalError> {
        let mut page = Bytes::new();
        let mut bytes = 0;
        loop {
            let (rows, next) =
                with_retries(|| self.rows(index, time.previous(), page.clone())).await?;
            bytes += rows.iter().map(Message::encoded_len).sum::<usize>();
            if bytes > FEED_BYTES_MAX {
                return Err(Reason::Exhausted.error(
                    "the subscription ended: the table was truncated, and had too many rows to \
                     send as deletes; subscribe again",
                ));
            }
            changes.extend(
                rows.into_iter()
                    .filter_map(|keyed| self.values(keyed.row?))
                    .map(FeedChange::Delete),
            );
            if next.is_empty() {
                return Ok(());
            }
            page = next;
        }
    }

    /// Returns the values of a row that was deleted at `time`. The WAL has only its key, so a full
    /// row is read from just before that time.
    async fn deleted(
        &self,
        time: HybridTime,
        key: Vec<Bytes>,
    ) -> Result<Option<Values>, LocalError> {
        if !self.full_deletes {
            let mut key = key.into_iter();
            return Ok(Some(
                self.table
                    .columns()
                    .iter()
                    .map(|column| if column.key { key.next() } else { None })
                    .collect(),
            ));
        }

        let before = LocalTransaction::begin(&self.context, ScanAt::Time(time.previous()))?;
        let plain = match &self.table {
            AnyTable::Local(layout) => layout.key(&key)?,
            AnyTable::Replicated(_) => Key::from_columns(key.iter().map(|text| &text[..])),
        };
        let row = match before.get(&self.table, &plain).await? {
            // A row of a table without a primary key is keyed by its content, under a prefix.
            None if !self.table.id().is_local() => {
                before.get(&self.table, &plain.with_content_prefix()).await?
            }
            row => row,
        };
        Ok(row.map(|row| self.to_subscribed_columns(&row)))
    }

    fn values(&self, row: cdc::Row) -> Option<Values> {
        Some(self.to_subscribed_columns(&Row::try_from(row).ok()?.packed()))
    }

    /// Converts a row to the columns that the table had when the subscription started.
    fn to_subscribed_columns(&self, row: &[u8]) -> Values {
        let AnyTable::Replicated(versions) = &self.table else { return self.table.values(row) };
        let schemas = self.context.reader.schemas();
        let cells =
            convert_cells(PackedCells::of(row), schemas.of(self.table.id()), versions.last());
        cells.into_iter().map(|cell| cell.map(Bytes::copy_from_slice)).collect()
    }
}

/// Repeats a call while its tablet is unavailable, up to `READ_RETRY_TIMEOUT_MS`.
async fn with_retries<T, F: Future<Output = Result<T, ChangeLogError>>>(
    call: impl Fn() -> F,
) -> Result<T, LocalError> {
    let deadline = Instant::now() + Duration::from_millis(READ_RETRY_TIMEOUT_MS);
    loop {
        match call().await {
            Err(ChangeLogError::Unavailable(_)) if Instant::now() < deadline => {
                sleep(READ_RETRY_DELAY).await
            }
            response => return response.map_err(subscription_error),
        }
    }
}

fn subscription_error(error: ChangeLogError) -> LocalError {
    match error {
        ChangeLogError::Trimmed { .. } | ChangeLogError::TooOld(_) => Reason::TimeNotKept.error(
            "the subscription has fallen too far behind, and the changes that it needs no longer \
             exist; subscribe again",
        ),
        error => Reason::Unavailable.error(format!("the subscription ended: {error}")),
    }
}
