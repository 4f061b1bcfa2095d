//! The stream of a simulated PostgreSQL server: pgoutput's messages go through the product's own
//! assembler.

use super::faults::FaultKind;
use super::history::{ENTRIES, RowKey, Value};
use super::process::Node;
use super::server::{
    Body, Change, Op, Part, PartMarker, Relations, Server, ServerSnapshot, TableDescription,
    WalRecord, relations,
};
use super::shapes::{self, LAYOUTS};
use super::stall::Stall;
use super::world::World;
use async_trait::async_trait;
use pg_walstream::protocol::{ColumnData, LogicalReplicationMessage as Message, TupleData};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::source::{
    ConnectionTask, CopyReader, LoggedCatalog, NewSlot, Prepared, Probe, Resume, SnapshotTable,
    Source, SourceError, SourceSnapshot, Stream, StreamEvent,
};
use untorn_core::coordinator::{PublishedTable, RelationInfo, Scope};
use untorn_core::record::{
    Cell, HybridTime, Key, OpId, Row, SourceTransactionId, TableSchema, XidSnapshot,
};
use untorn_source::postgres::GidPattern;
use untorn_source::postgres::decoding::assemble::{Change as From, TransactionAssembler};
use untorn_source::postgres::decoding::confirm::ConfirmTracker;
use untorn_source::postgres::decoding::tuple::{ReplicaIdentity, TableLayout};

/// The time from 1970 to PostgreSQL's epoch, in microseconds.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;

/// A node's connection to a source server.
pub struct SimPostgres {
    /// The shared simulation state.
    pub world: World,
    /// The source server.
    pub server: Arc<Server>,
    /// The calling node.
    pub node: Arc<Node>,
}

fn shape(table: u32, schema: TableSchema) -> TableLayout {
    TableLayout {
        schema,
        identity: if table as usize == ENTRIES {
            ReplicaIdentity::Full
        } else {
            ReplicaIdentity::Key
        },
        unreadable: None,
        refusal: None,
        versions_deletes: false,
    }
}

/// Returns the pattern of gids: the transaction's name, `@` or `_`, and the branch's server.
pub fn gid_pattern() -> GidPattern {
    static PATTERN: LazyLock<GidPattern> =
        LazyLock::new(|| GidPattern::parse("^(?<txn>.+)[@_][0-9]+$").unwrap());
    PATTERN.clone()
}

fn published_tables(server: &Server) -> Vec<PublishedTable> {
    let descriptions = server.state().relations;
    let table = |((_, name), TableDescription { relation, layout, switches }): (
        (u32, &str),
        TableDescription,
    )| {
        let membership = vec![switches.into()];
        let scope = Arc::new(Scope { publication: Some(1), membership, ..Scope::default() });
        PublishedTable {
            details: None,
            is_new: false,
            rows: 0,
            name: name.to_owned(),
            relation,
            columns: shapes::published(layout),
            scope,
        }
    };
    relations()
        .zip(descriptions)
        .filter(|(_, described)| described.is_published())
        .map(table)
        .collect()
}

/// A snapshot of a server, taken for a copy.
struct SimSnapshot {
    world: World,
    server: String,
    position: u64,
    seen: XidSnapshot,
    rows: BTreeMap<RowKey, Value>,
    descriptions: Relations,
    tables: Vec<SnapshotTable>,
    may_miss_writes: bool,
}

impl SimSnapshot {
    fn capture(
        world: &World,
        server: &Server,
        (position, rows, seen): ServerSnapshot,
    ) -> Box<Self> {
        let table = |published: PublishedTable| SnapshotTable { published, estimate: None };
        let tables = published_tables(server).into_iter().map(table).collect();
        let descriptions = server.state().relations;
        Box::new(Self {
            world: world.clone(),
            server: server.name.clone(),
            position,
            seen,
            rows,
            descriptions,
            tables,
            may_miss_writes: false,
        })
    }
}

#[async_trait]
impl SourceSnapshot for SimSnapshot {
    fn position(&self) -> OpId {
        OpId::end_of_term(self.position)
    }

    fn visible_xids(&self) -> &XidSnapshot {
        &self.seen
    }

    fn may_miss_writes(&self) -> bool {
        self.may_miss_writes
    }

    fn tables(&self) -> &[SnapshotTable] {
        &self.tables
    }

    async fn read(
        &self,
        table: &str,
        catalog: Arc<dyn LoggedCatalog>,
    ) -> Result<Box<dyn CopyReader>, SourceError> {
        self.world.sleep_ms(1, 50).await;
        let number =
            relations().find(|(_, name)| *name == table).map(|(number, _)| number).unwrap();
        let columns = shapes::columns(number, self.descriptions[number as usize].layout);
        let schema = catalog.table(table, columns, None).await?;
        let shape = shape(number, schema.clone());
        let none = Value::default();
        let keyless = number as usize == ENTRIES;
        let of_table =
            self.rows.iter().filter(|((table_index, _), _)| *table_index == number as usize);
        let lines = of_table.flat_map(|((_, id), value)| {
            let (value, times) =
                if keyless { (&none, value[0].parse().unwrap()) } else { (value, 1) };
            std::iter::repeat_n((id, value), times)
        });
        let rows = (1..).zip(lines).map(|(line, (id, value))| {
            let columns =
                shape.schema.columns.iter().map(|column| shapes::cell(&column.name, id, value));
            let cells = columns
                .map(|cell| cell.map_or(Cell::Null, |text| Cell::Text(text.to_owned().into())));
            shape.copied_row(cells.collect(), &self.server, line).unwrap()
        });
        let rows: Vec<_> = rows.collect();
        let pages: Vec<_> = rows.chunks(50).map(<[_]>::to_vec).collect();
        Ok(Box::new(SimCopyReader { schema, pages: pages.into_iter(), world: self.world.clone() }))
    }
}

struct SimCopyReader {
    schema: TableSchema,
    pages: std::vec::IntoIter<Vec<(Key, Row)>>,
    world: World,
}

#[async_trait]
impl CopyReader for SimCopyReader {
    fn schema(&self) -> &TableSchema {
        &self.schema
    }

    fn estimate(&self) -> Option<u64> {
        None
    }

    async fn next(&mut self) -> Result<Option<(Vec<(Key, Row)>, usize)>, SourceError> {
        self.world
            .sleep_ms(1, if self.world.is_active(FaultKind::LateBranch) { 3_000 } else { 50 })
            .await;
        if self.world.should_inject(FaultKind::ConnectionLost, 0.1) {
            return Err(SourceError::Retry("the copy's connection was lost".into()));
        }
        Ok(self.pages.next().map(|page| (page, 4096)))
    }
}

#[async_trait]
impl Source for SimPostgres {
    fn name(&self) -> &str {
        &self.server.name
    }

    async fn describe_slot(&self) -> Result<Option<String>, SourceError> {
        self.node.io_point().await;
        let responsive =
            tokio::time::timeout(Duration::from_secs(10), self.server.wait_responsive());
        responsive.await.map_err(|_| SourceError::Retry("the server does not respond".into()))?;
        Ok(self.server.state().slot.then(|| "the slot".to_owned()))
    }

    async fn create_slot(&self) -> Result<NewSlot, SourceError> {
        self.server.wait_responsive().await;
        let publication = || self.server.state().relations.map(|table| table.switches);
        let before = publication();
        let Some((state, making)) = Arc::clone(&self.server).create_slot().await else {
            return Err(SourceError::Retry(
                "another process is creating or reading the slot".into(),
            ));
        };
        let start = OpId::end_of_term(state.0);
        let identity = self.server.name.clone();
        let mut snapshot = SimSnapshot::capture(&self.world, &self.server, state);
        snapshot.may_miss_writes = publication() != before;
        Ok(NewSlot {
            start,
            identity,
            snapshot: Some(snapshot),
            creation_guard: Some(Box::new(making)),
        })
    }

    async fn snapshot(&self, _tables: &[String]) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        self.node.io_point().await;
        self.server.wait_responsive().await;
        Ok(SimSnapshot::capture(&self.world, &self.server, self.server.snapshot().await))
    }

    async fn publication(&self) -> Result<Option<(Vec<PublishedTable>, OpId)>, SourceError> {
        let tables = published_tables(&self.server);
        Ok(self.flushed().await?.map(|flushed| (tables, flushed)))
    }

    async fn open(
        &self,
        resume: Resume,
        catalog: Arc<dyn LoggedCatalog>,
    ) -> Result<(Box<dyn Stream>, ConnectionTask), SourceError> {
        self.server.wait_responsive().await;
        self.world.sleep_ms(1, 100).await;
        let after = if resume.after.index == u64::MAX { resume.after.term } else { 0 };
        let connection = self.world.with_rng(|rng| rng.between(1, u64::MAX));
        let cursor = {
            let mut state = self.server.state();
            if state.wal_lost || resume.after.term < state.trimmed {
                // A puller that was replaced while it opened the stream may request WAL that was
                // discarded.
                if !state.wal_lost
                    && !self.node.is_checkpointed(&self.server.name, OpId::new(state.trimmed, 0))
                {
                    let trimmed = state.trimmed;
                    self.world.report_violation(format!(
                        "{} has discarded its records below {trimmed}, but is asked to resume \
                         after {}",
                        self.server.name, resume.after
                    ));
                }
                return Err(SourceError::Stop("the server has discarded the next records".into()));
            }
            if state.slot && state.confirmed > after {
                return Err(SourceError::Stop(
                    "the slot was confirmed beyond the checkpoint in the transaction log".into(),
                ));
            }
            if !state.slot {
                return Err(SourceError::Retry(
                    "the slot no longer exists, or is being created".into(),
                ));
            }
            state.connection = connection;
            after
        };
        self.server.changed.notify_one();
        let stream = SimStream {
            world: self.world.clone(),
            server: Arc::clone(&self.server),
            node: Arc::clone(&self.node),
            catalog,
            assembler: TransactionAssembler::new(
                &self.server.name,
                gid_pattern(),
                connection,
                &resume,
            ),
            connection,
            cursor,
            streamed_end: 0,
            schemas: BTreeMap::new(),
            confirmable: ConfirmTracker::default(),
            confirmed: 0,
            stall: Stall::default(),
            fed: 0,
            burst: self.world.with_rng(|rng| rng.skewed(1, 40)),
            keepalive_at: Instant::now(),
        };
        Ok((Box::new(stream), Box::pin(async {})))
    }
}

#[async_trait]
impl Probe for SimPostgres {
    async fn flushed(&self) -> Result<Option<OpId>, SourceError> {
        self.node.io_point().await;
        self.server.wait_responsive().await;
        self.world.sleep_ms(1, 20).await;
        if self.world.should_inject(FaultKind::Delay, 0.1) {
            // As a result, the servers' positions in one round are read at different times.
            self.world.sleep_ms(50, 3_000).await;
        }
        let flushed = {
            let mut state = self.server.state();
            state.requested = state.requested.max(state.lsn);
            state.lsn
        };
        self.server.changed.notify_one();
        self.world.sleep_ms(1, 20).await;
        Ok(Some(OpId::end_of_term(flushed)))
    }

    async fn prepared(&self) -> Result<Vec<Prepared>, SourceError> {
        self.server.wait_responsive().await;
        self.world.sleep_ms(1, 20).await;
        let pattern = gid_pattern();
        let state = self.server.state();
        let prepared = state.prepared.iter().map(|(gid, prepared)| Prepared {
            gid: gid.clone(),
            transaction: SourceTransactionId::first(pattern.transaction(gid).as_bytes()),
            since: prepared.time,
        });
        Ok(prepared.collect())
    }

    async fn not_running(
        &self,
        _transactions: Vec<SourceTransactionId>,
    ) -> Result<(Vec<SourceTransactionId>, OpId), SourceError> {
        Ok((Vec::new(), OpId::ZERO))
    }

    async fn nudge(&self) -> Result<(), SourceError> {
        self.server.wait_responsive().await;
        let state = &mut *self.server.state();
        state.lsn += 16;
        state.short_flush = false;
        self.server.changed.notify_one();
        Ok(())
    }
}

struct SimStream {
    world: World,
    server: Arc<Server>,
    node: Arc<Node>,
    catalog: Arc<dyn LoggedCatalog>,
    assembler: TransactionAssembler,
    connection: u64,
    cursor: u64,
    /// The end position of the transaction whose blocks were already sent.
    streamed_end: u64,
    /// For each table index, the server's description and the schema that were last registered with
    /// the leader.
    schemas: BTreeMap<u32, (TableDescription, TableSchema)>,
    confirmable: ConfirmTracker,
    confirmed: u64,
    stall: Stall,
    fed: u64,
    burst: u64,
    keepalive_at: Instant,
}

impl SimStream {
    /// Registers each table's definition for the next record with the leader, one at a time. If
    /// canceled, the next call resumes where it stopped.
    async fn register_relations(&mut self) -> Result<(), SourceError> {
        for ((number, table), description) in relations().zip(self.next_relations()) {
            if description.is_published()
                && self.schemas.get(&number).is_none_or(|(known, _)| *known != description)
            {
                let TableDescription { relation, layout: now, .. } = description;
                let content =
                    if number as usize == ENTRIES { shapes::published(now) } else { Vec::new() };
                let info = Some(RelationInfo::new(relation, content));
                let schema = self.catalog.table(table, shapes::columns(number, now), info).await?;
                self.schemas.insert(number, (description, schema.clone()));
                self.assembler.relation(number, Arc::new(shape(number, schema)));
            }
        }
        Ok(())
    }

    /// Returns the table descriptions that apply to the next record.
    fn next_relations(&self) -> Relations {
        self.server
            .item_after(self.cursor)
            .map_or_else(|| self.server.state().relations, |item| item.relations)
    }

    fn is_registered(&self, relations: &Relations) -> bool {
        let is_known = |(number, description): (u32, &TableDescription)| {
            !description.is_published()
                || self.schemas.get(&number).is_some_and(|(known, _)| known == description)
        };
        (0..).zip(relations).all(is_known)
    }

    fn send(&mut self, from: From, at: HybridTime, message: Message) -> Result<(), SourceError> {
        self.assembler
            .message(from, at, &message)
            .map_err(|cause| SourceError::Stop(cause.to_string().into()))
    }

    fn send_changes(
        &mut self,
        at: HybridTime,
        changes: &[Change],
        sub_xid: u32,
        wal_at: u64,
    ) -> Result<(), SourceError> {
        for (wal_at, Change { key: (table, id), op }) in (wal_at..).zip(changes) {
            let relation_id = *table as u32;
            let columns = LAYOUTS[self.schemas[&relation_id].0.layout];
            let tuple = |id: &str, value: &Value, unchanged| tuple(columns, id, value, unchanged);
            let key_tuple = |id: &str| key_tuple(columns, id);
            let entry = |id: &str| tuple(id, &Value::default(), false);
            let message = match op {
                Op::Insert(value) => {
                    Message::Insert { relation_id, tuple: tuple(id, value, false) }
                }
                Op::Update { value, unchanged } => Message::Update {
                    relation_id,
                    old_tuple: None,
                    new_tuple: tuple(id, value, *unchanged),
                    key_type: None,
                },
                Op::Rekey { from, value } => Message::Update {
                    relation_id,
                    old_tuple: Some(key_tuple(from)),
                    new_tuple: tuple(id, value, true),
                    key_type: Some('K'),
                },
                Op::Delete => {
                    Message::Delete { relation_id, old_tuple: key_tuple(id), key_type: 'K' }
                }
                Op::Add => Message::Insert { relation_id, tuple: entry(id) },
                Op::Remove => Message::Delete { relation_id, old_tuple: entry(id), key_type: 'O' },
                Op::Become(from) => Message::Update {
                    relation_id,
                    old_tuple: Some(entry(from)),
                    new_tuple: entry(id),
                    key_type: Some('O'),
                },
                Op::Truncate => Message::Truncate { relation_ids: vec![relation_id], flags: 0 },
            };
            self.send(From { wal_at, sub_xid }, at, message)?;
        }
        Ok(())
    }

    /// Streams a transaction in blocks: the first half, a subtransaction that is rolled back, and
    /// the rest.
    fn send_blocks(&mut self, at: HybridTime, part: &Part, end: u64) -> Result<(), SourceError> {
        let xid = part.xid;
        let (first, rest) = part.changes.split_at(part.changes.len() / 2);
        let wal_at = first_change_position(end);
        let from = From::default();
        self.send(from, at, Message::StreamStart { xid, first_segment: true })?;
        self.send_changes(at, first, xid, wal_at)?;
        let sub = xid + 1_000_000;
        let undone = Change {
            key: (super::history::MARKERS, format!("undone.{xid}")),
            op: Op::Insert(Value::default()),
        };
        self.send_changes(at, &[undone], sub, wal_at + first.len() as u64)?;
        self.send(from, at, Message::StreamStop)?;
        let aborted = Message::StreamAbort {
            xid,
            subtransaction_xid: sub,
            abort_lsn: None,
            abort_timestamp: None,
        };
        self.send(from, at, aborted)?;
        self.send(from, at, Message::StreamStart { xid, first_segment: false })?;
        self.send_changes(at, rest, xid, wal_at + part.changes.len() as u64)?;
        self.send(from, at, Message::StreamStop)?;
        self.world.reached("a transaction is streamed before it ends");
        Ok(())
    }

    fn prepare(
        &mut self,
        gid: &str,
        part: &Part,
        end: u64,
        time: HybridTime,
    ) -> Result<(), SourceError> {
        let at = time;
        let timestamp = postgres_time(time);
        let gid = gid.to_owned();
        let prepare_lsn = end - 4;
        let end_lsn = end;
        let xid = part.xid;
        let flags = 0;
        if part.streamed {
            if self.streamed_end != end {
                // A late branch is sent all at once.
                self.send_blocks(at, part, end)?;
            }
            let message =
                Message::StreamPrepare { flags, prepare_lsn, end_lsn, timestamp, xid, gid };
            return self.send(From::default(), at, message);
        }
        let begin =
            Message::BeginPrepare { prepare_lsn, end_lsn, timestamp, xid, gid: gid.clone() };
        self.send(From::default(), at, begin)?;
        self.send_changes(at, &part.changes, 0, first_change_position(end))?;
        let message = Message::Prepare { flags, prepare_lsn, end_lsn, timestamp, xid, gid };
        self.send(From::default(), at, message)
    }

    fn feed(&mut self, item: &WalRecord) -> Result<(), SourceError> {
        let at = item.time;
        let end = item.end;
        let timestamp = postgres_time(item.time);
        let from = From::default();
        let flags = 0;
        match &item.body {
            Body::Commit(part) if part.streamed => {
                let xid = part.xid;
                let commit_lsn = end - 4;
                self.send(
                    from,
                    at,
                    Message::StreamCommit { xid, flags, commit_lsn, end_lsn: end, timestamp },
                )
            }
            Body::Commit(part) => {
                self.send(
                    from,
                    at,
                    Message::Begin { final_lsn: end - 4, timestamp, xid: part.xid },
                )?;
                self.send_changes(at, &part.changes, 0, first_change_position(end))?;
                if let Some(marker) = part.marker {
                    self.send(from, at, marker_message(marker, end))?;
                }
                self.send(
                    from,
                    at,
                    Message::Commit { flags, commit_lsn: end - 4, end_lsn: end, timestamp },
                )
            }
            Body::Prepare(gid, part) => self.prepare(gid, part, end, at),
            Body::CommitPrepared(gid, late) => {
                if let Some(late) = late {
                    self.prepare(gid, &late.sent, late.end, late.time)?;
                }
                let gid = gid.clone();
                let xid = 0;
                self.send(
                    from,
                    at,
                    Message::CommitPrepared {
                        flags,
                        commit_lsn: end - 4,
                        end_lsn: end,
                        timestamp,
                        xid,
                        gid,
                    },
                )
            }
            Body::RollbackPrepared(gid) => {
                let message = Message::RollbackPrepared {
                    flags,
                    prepare_end_lsn: 0,
                    rollback_end_lsn: end,
                    prepare_timestamp: 0,
                    rollback_timestamp: timestamp,
                    xid: 0,
                    gid: gid.clone(),
                };
                self.send(from, at, message)
            }
        }
    }

    /// Confirms to the server the position up to which it may discard WAL.
    fn confirm(&mut self) {
        if let Some(upto) = self.confirmable.confirmable().filter(|upto| *upto > self.confirmed)
            && !self.world.should_inject(FaultKind::LateAcknowledgement, 0.8)
        {
            self.confirmed = upto;
            self.world.event(("confirmed", self.server.number, upto), || {
                format!("{} may discard records up to {upto}", self.server.name)
            });
            self.node.check_ack(&self.world, &self.server, upto);
            self.server.confirm(upto);
        }
    }

    fn hand_over(&mut self, event: StreamEvent) -> StreamEvent {
        self.fed = 0;
        if let StreamEvent::Batch(batch) = &event {
            self.confirmable.on_delivered(batch);
            self.confirm();
        }
        event
    }
}

/// The server notices that the connection is closed.
impl Drop for SimStream {
    fn drop(&mut self) {
        let mut state = self.server.state();
        if state.connection == self.connection {
            state.connection = 0;
        }
    }
}

#[async_trait]
impl Stream for SimStream {
    async fn next(&mut self) -> Result<StreamEvent, SourceError> {
        loop {
            if let Some(event) = self.assembler.poll(self.fed >= self.burst) {
                return Ok(self.hand_over(event));
            }
            self.server.wait_responsive().await;
            if self.server.state().connection != self.connection {
                return Err(SourceError::Retry("another connection is using the slot".into()));
            }
            self.stall.inject(&self.world).await?;
            self.register_relations().await?;
            if !self.is_registered(&self.next_relations()) {
                // A table was added or replaced in the meantime, and the next record may refer to
                // it.
                continue;
            }
            let item = self.server.item_after(self.cursor);
            if let Some(item) = item {
                if let Body::Commit(part) | Body::Prepare(_, part) = &item.body
                    && part.streamed
                    && self.streamed_end != item.end
                {
                    // The end is sent when the puller polls again. Much can happen to the blocks
                    // until then.
                    self.send_blocks(item.time, part, item.end)?;
                    self.streamed_end = item.end;
                    continue;
                }
                self.feed(&item)?;
                self.cursor = item.end;
                self.fed += 1;
                continue;
            }
            if let Some(event) = self.assembler.poll(true) {
                return Ok(self.hand_over(event));
            }
            let now = Instant::now();
            let (sent, requested) = {
                let state = self.server.state();
                (if state.short_flush { state.lsn - 24 } else { state.lsn }, state.requested)
            };
            if now >= self.keepalive_at || (requested > self.cursor && sent > self.cursor) {
                let seconds = self.world.with_rng(|rng| rng.between(1, 15));
                self.keepalive_at = now + Duration::from_secs(seconds);
                // Everything up to here was sent, but a header may carry an older position, or
                // none.
                let odd = self.world.with_rng(|rng| rng.between(0, 9));
                let reported = if odd == 0 {
                    0
                } else if odd == 1 {
                    sent / 2
                } else {
                    sent
                };
                self.cursor = self.cursor.max(reported);
                self.assembler.keepalive(reported, self.server.now());
                self.confirm();
                continue;
            }
            tokio::select! {
                biased;
                () = self.server.changed.notified() => {}
                () = tokio::time::sleep_until(self.keepalive_at) => {}
            }
        }
    }

    fn acknowledge(&mut self, upto: OpId) {
        self.confirmable.acknowledge(upto);
        self.confirm();
    }

    fn acknowledged(&self) -> OpId {
        OpId::end_of_term(self.confirmed).min(self.confirmable.acknowledged())
    }
}

/// Returns the WAL position of the first change of the transaction that ends at `end`. Its range
/// overlaps no other transaction's.
fn first_change_position(end: u64) -> u64 {
    end << 16
}

fn marker_message(PartMarker { id, part, of }: PartMarker, end: u64) -> Message {
    Message::Message {
        flags: 1,
        lsn: end - 8,
        prefix: "untorn.part".into(),
        content: format!(r#"{{"id": {id}, "part": {part}, "of": {of}}}"#).into_bytes().into(),
    }
}

fn text(text: &str) -> ColumnData {
    ColumnData::text(text.as_bytes().to_vec())
}

fn tuple(columns: &[&str], id: &str, value: &Value, unchanged: bool) -> TupleData {
    let column = |column: &&str| match shapes::cell(column, id, value) {
        Some(_) if unchanged && *column == "b" => ColumnData::unchanged(),
        cell => cell.map_or_else(ColumnData::null, text),
    };
    TupleData::new(columns.iter().map(column).collect())
}

fn key_tuple(columns: &[&str], id: &str) -> TupleData {
    let column = |column: &&str| if *column == "id" { text(id) } else { ColumnData::null() };
    TupleData::new(columns.iter().map(column).collect())
}

fn postgres_time(time: HybridTime) -> i64 {
    i64::try_from(time.micros()).unwrap() - POSTGRES_EPOCH_MICROS
}
