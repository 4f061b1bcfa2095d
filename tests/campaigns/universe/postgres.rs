//! The stream of a simulated PostgreSQL server: pgoutput's messages go through the product's own assembler.

use super::faults::Kind;
use super::history::{ENTRIES, RowKey, Value};
use super::process::Life;
use super::server::{Body, Change, Described, Item, Moment, Op, Part, Relations, Server, relations};
use super::shapes::{self, SHAPES};
use super::stall::Stall;
use super::world::World;
use async_trait::async_trait;
use pg_walstream::protocol::{ColumnData, LogicalReplicationMessage as Message, TupleData};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::Instant;
use untorn::coordinator::{PublishedTable, Scope, Spoken};
use untorn::record::{Cell, HybridTime, Key, OpId, Row, Seen, SourceTransactionId, TableSchema};
use untorn::source::postgres::GidPattern;
use untorn::source::postgres::decoding::assemble::{Change as From, TransactionAssembler};
use untorn::source::postgres::decoding::confirm::Confirmable;
use untorn::source::postgres::decoding::tuple::{ReplicaIdentity, Shape};
use untorn::source::{
    Catalog, CopyReader, Keeper, NewSlot, Prepared, Probe, Resume, SnapshotTable, Source, SourceError, SourceSnapshot,
    Stream, StreamEvent,
};

/// Seconds from 1970 to PostgreSQL's epoch, in microseconds.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;

/// A server as a process reaches it.
pub struct SimPostgres {
    /// The world.
    pub world: World,
    /// The server.
    pub server: Arc<Server>,
    /// The process.
    pub life: Arc<Life>,
}

fn shape(table: u32, schema: TableSchema) -> Shape {
    Shape {
        schema,
        identity: if table as usize == ENTRIES { ReplicaIdentity::Full } else { ReplicaIdentity::Key },
        unreadable: None,
    }
}

/// What a gid is, beside the transaction's name: the branch's server.
pub fn gids() -> GidPattern {
    static PATTERN: LazyLock<GidPattern> = LazyLock::new(|| GidPattern::parse("^(?<txn>.+)@.*$").unwrap());
    PATTERN.clone()
}

fn published(server: &Server) -> Vec<PublishedTable> {
    let described = server.state().relations;
    let table = |((_, name), Described { relation, shape, switches }): ((u32, &str), Described)| {
        let since = switches.to_string();
        let scope = Scope { publication: "1", since: &since, columns: "", types: "", file: "", sent: "" }.to_string();
        PublishedTable { name: name.to_owned(), relation, columns: shapes::published(shape), scope }
    };
    relations().zip(described).filter(|(_, described)| described.is_published()).map(table).collect()
}

/// What a server held when a slot was made there.
struct Held {
    world: World,
    server: String,
    position: u64,
    seen: Seen,
    rows: BTreeMap<RowKey, Value>,
    described: Relations,
    tables: Vec<SnapshotTable>,
}

impl Held {
    fn of(world: &World, server: &Server, (position, rows, seen): Moment) -> Box<dyn SourceSnapshot> {
        let table = |published: PublishedTable| SnapshotTable { published, estimate: None };
        let tables = published(server).into_iter().map(table).collect();
        let described = server.state().relations;
        Box::new(Self { world: world.clone(), server: server.name.clone(), position, seen, rows, described, tables })
    }
}

#[async_trait]
impl SourceSnapshot for Held {
    fn position(&self) -> OpId {
        OpId::end_of_term(self.position)
    }

    fn seen(&self) -> &Seen {
        &self.seen
    }

    fn tables(&self) -> &[SnapshotTable] {
        &self.tables
    }

    async fn read(&self, table: &str, catalog: Arc<dyn Catalog>) -> Result<Box<dyn CopyReader>, SourceError> {
        self.world.sleep_ms(1, 50).await;
        let number = relations().find(|(_, name)| *name == table).map(|(number, _)| number).unwrap();
        let columns = shapes::columns(number, self.described[number as usize].shape);
        let schema = catalog.table(table, columns, None).await?;
        let shape = shape(number, schema.clone());
        let (none, keyless) = (Value::default(), number as usize == ENTRIES);
        let of_table = self.rows.iter().filter(|((of, _), _)| *of == number as usize);
        let lines = of_table.flat_map(|((_, id), value)| {
            let (value, times) = if keyless { (&none, value[0].parse().unwrap()) } else { (value, 1) };
            std::iter::repeat_n((id, value), times)
        });
        let rows = (1..).zip(lines).map(|(line, (id, value))| {
            let columns = shape.schema.columns.iter().map(|column| shapes::cell(&column.name, id, value));
            let cells = columns.map(|cell| cell.map_or(Cell::Null, |text| Cell::Text(text.to_owned().into())));
            shape.copied(cells.collect(), &self.server, line).unwrap()
        });
        let rows: Vec<_> = rows.collect();
        let pages: Vec<_> = rows.chunks(50).map(<[_]>::to_vec).collect();
        Ok(Box::new(Copy { schema, pages: pages.into_iter(), world: self.world.clone() }))
    }
}

struct Copy {
    schema: TableSchema,
    pages: std::vec::IntoIter<Vec<(Key, Row)>>,
    world: World,
}

#[async_trait]
impl CopyReader for Copy {
    fn schema(&self) -> &TableSchema {
        &self.schema
    }

    fn estimate(&self) -> Option<u64> {
        None
    }

    async fn next(&mut self) -> Result<Option<(Vec<(Key, Row)>, usize)>, SourceError> {
        self.world.sleep_ms(1, if self.world.is_active(Kind::LateBranch) { 3_000 } else { 50 }).await;
        if self.world.strikes(Kind::ConnectionLost, 0.1) {
            return Err(SourceError::Retry("the connection of the copy was lost".into()));
        }
        Ok(self.pages.next().map(|page| (page, 4096)))
    }
}

#[async_trait]
impl Source for SimPostgres {
    fn name(&self) -> &str {
        &self.server.name
    }

    async fn found_slot(&self) -> Result<Option<String>, SourceError> {
        self.life.output().await;
        let answers = tokio::time::timeout(Duration::from_secs(10), self.server.answers());
        answers.await.map_err(|_| SourceError::Retry("the server does not answer".into()))?;
        Ok(self.server.state().slot.then(|| "the slot".to_owned()))
    }

    async fn create_slot(&self) -> Result<NewSlot, SourceError> {
        self.server.answers().await;
        let Some((held, making)) = Arc::clone(&self.server).create_slot().await else {
            return Err(SourceError::Retry("another process is making the slot, or reads it".into()));
        };
        let (start, identity) = (OpId::end_of_term(held.0), self.server.name.clone());
        let snapshot = Some(Held::of(&self.world, &self.server, held));
        Ok(NewSlot { start, identity, snapshot, making: Some(Box::new(making)) })
    }

    async fn snapshot(&self) -> Result<Box<dyn SourceSnapshot>, SourceError> {
        self.life.output().await;
        self.server.answers().await;
        Ok(Held::of(&self.world, &self.server, self.server.snapshot().await))
    }

    async fn publication(&self) -> Result<Option<(Vec<PublishedTable>, OpId)>, SourceError> {
        let tables = published(&self.server);
        Ok(self.flushed().await?.map(|flushed| (tables, flushed)))
    }

    async fn open(&self, resume: Resume, catalog: Arc<dyn Catalog>) -> Result<(Box<dyn Stream>, Keeper), SourceError> {
        self.server.answers().await;
        self.world.sleep_ms(1, 100).await;
        let after = if resume.after.index == u64::MAX { resume.after.term } else { 0 };
        let connection = self.world.chance(|chance| chance.between(1, u64::MAX));
        let cursor = {
            let mut state = self.server.state();
            if state.collected || resume.after.term < state.forgotten {
                // A puller that was replaced while it opened the stream may ask for what is gone.
                if !state.collected && !self.life.holds(&self.server.name, OpId::new(state.forgotten, 0)) {
                    let forgotten = state.forgotten;
                    self.world.broken(format!(
                        "{} forgot what lies below {forgotten}, and is asked to go on after {}",
                        self.server.name, resume.after
                    ));
                }
                return Err(SourceError::Stop("the server has forgotten what comes next".into()));
            }
            if state.slot && state.confirmed > after {
                return Err(SourceError::Stop("the slot was confirmed beyond what the log knows".into()));
            }
            if !state.slot {
                return Err(SourceError::Retry("the slot is gone, or being made".into()));
            }
            state.connection = connection;
            after
        };
        self.server.changed.notify_one();
        let stream = SimStream {
            world: self.world.clone(),
            server: Arc::clone(&self.server),
            life: Arc::clone(&self.life),
            catalog,
            assembler: TransactionAssembler::new(&self.server.name, gids(), connection, &resume),
            connection,
            cursor,
            begun: 0,
            shapes: BTreeMap::new(),
            confirmable: Confirmable::default(),
            told: 0,
            stall: Stall::default(),
            fed: 0,
            burst: self.world.chance(|chance| chance.skewed(1, 40)),
            keepalive_at: Instant::now(),
        };
        Ok((Box::new(stream), Box::pin(async {})))
    }
}

#[async_trait]
impl Probe for SimPostgres {
    async fn flushed(&self) -> Result<Option<OpId>, SourceError> {
        self.life.output().await;
        self.server.answers().await;
        self.world.sleep_ms(1, 20).await;
        if self.world.strikes(Kind::Delay, 0.1) {
            // So the servers' positions of one round are of different moments.
            self.world.sleep_ms(50, 3_000).await;
        }
        let flushed = {
            let mut state = self.server.state();
            state.wanted = state.wanted.max(state.lsn);
            state.lsn
        };
        self.server.changed.notify_one();
        self.world.sleep_ms(1, 20).await;
        Ok(Some(OpId::end_of_term(flushed)))
    }

    async fn prepared(&self) -> Result<Vec<Prepared>, SourceError> {
        self.server.answers().await;
        self.world.sleep_ms(1, 20).await;
        let pattern = gids();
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
        self.server.answers().await;
        let state = &mut *self.server.state();
        state.lsn += 16;
        state.short = false;
        self.server.changed.notify_one();
        Ok(())
    }
}

struct SimStream {
    world: World,
    server: Arc<Server>,
    life: Arc<Life>,
    catalog: Arc<dyn Catalog>,
    assembler: TransactionAssembler,
    connection: u64,
    cursor: u64,
    /// The end of a transaction whose blocks were sent already.
    begun: u64,
    /// What the leader was told of each table last, by number, and how the server described it.
    shapes: BTreeMap<u32, (Described, TableSchema)>,
    confirmable: Confirmable,
    told: u64,
    stall: Stall,
    fed: u64,
    burst: u64,
    keepalive_at: Instant,
}

impl SimStream {
    /// Says of every table which one it is for what is sent next, one by one; goes on where it was when it is called again.
    async fn learn(&mut self) -> Result<(), SourceError> {
        for ((number, table), described) in relations().zip(self.next_relations()) {
            if described.is_published() && self.shapes.get(&number).is_none_or(|(known, _)| *known != described) {
                let Described { relation, shape: now, .. } = described;
                let content = if number as usize == ENTRIES { shapes::published(now) } else { Vec::new() };
                let spoken = Some(Spoken { relation, content });
                let schema = self.catalog.table(table, shapes::columns(number, now), spoken).await?;
                self.shapes.insert(number, (described, schema.clone()));
                self.assembler.relation(number, Arc::new(shape(number, schema)));
            }
        }
        Ok(())
    }

    /// How the tables are described for what is sent next.
    fn next_relations(&self) -> Relations {
        self.server.item_after(self.cursor).map_or_else(|| self.server.state().relations, |item| item.relations)
    }

    fn has_said(&self, relations: &Relations) -> bool {
        let is_known = |(number, described): (u32, &Described)| {
            !described.is_published() || self.shapes.get(&number).is_some_and(|(known, _)| known == described)
        };
        (0..).zip(relations).all(is_known)
    }

    fn say(&mut self, from: From, at: HybridTime, message: Message) -> Result<(), SourceError> {
        self.assembler.message(from, at, message).map_err(|cause| SourceError::Stop(cause.into()))
    }

    fn changes(&mut self, at: HybridTime, changes: &[Change], sub_xid: u32, wal_at: u64) -> Result<(), SourceError> {
        for (wal_at, Change { key: (table, id), op }) in (wal_at..).zip(changes) {
            let relation_id = *table as u32;
            let columns = SHAPES[self.shapes[&relation_id].0.shape];
            let (tuple, key_tuple) = (
                |id: &str, value: &Value, unchanged| tuple(columns, id, value, unchanged),
                |id: &str| key_tuple(columns, id),
            );
            let entry = |id: &str| tuple(id, &Value::default(), false);
            let message = match op {
                Op::Insert(value) => Message::Insert { relation_id, tuple: tuple(id, value, false) },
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
                Op::Delete => Message::Delete { relation_id, old_tuple: key_tuple(id), key_type: 'K' },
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
            self.say(From { wal_at, sub_xid }, at, message)?;
        }
        Ok(())
    }

    /// Sends a transaction's blocks: half of it, something that is rolled back again, and the rest.
    fn blocks(&mut self, at: HybridTime, part: &Part, end: u64) -> Result<(), SourceError> {
        let xid = part.xid;
        let (first, rest) = part.changes.split_at(part.changes.len() / 2);
        let wal_at = places(end);
        let from = From::default();
        self.say(from, at, Message::StreamStart { xid, first_segment: true })?;
        self.changes(at, first, xid, wal_at)?;
        let sub = xid + 1_000_000;
        let undone =
            Change { key: (super::history::MARKERS, format!("undone.{xid}")), op: Op::Insert(Value::default()) };
        self.changes(at, &[undone], sub, wal_at + first.len() as u64)?;
        self.say(from, at, Message::StreamStop)?;
        let aborted = Message::StreamAbort { xid, subtransaction_xid: sub, abort_lsn: None, abort_timestamp: None };
        self.say(from, at, aborted)?;
        self.say(from, at, Message::StreamStart { xid, first_segment: false })?;
        self.changes(at, rest, xid, wal_at + part.changes.len() as u64)?;
        self.say(from, at, Message::StreamStop)?;
        self.world.reached("a transaction sent before its end");
        Ok(())
    }

    fn prepare(&mut self, gid: &str, part: &Part, end: u64, time: HybridTime) -> Result<(), SourceError> {
        let (at, timestamp, gid) = (time, postgres_time(time), gid.to_owned());
        let (prepare_lsn, end_lsn, xid, flags) = (end - 4, end, part.xid, 0);
        if part.streamed {
            if self.begun != end {
                // A branch that comes late comes whole.
                self.blocks(at, part, end)?;
            }
            let message = Message::StreamPrepare { flags, prepare_lsn, end_lsn, timestamp, xid, gid };
            return self.say(From::default(), at, message);
        }
        let begin = Message::BeginPrepare { prepare_lsn, end_lsn, timestamp, xid, gid: gid.clone() };
        self.say(From::default(), at, begin)?;
        self.changes(at, &part.changes, 0, places(end))?;
        let message = Message::Prepare { flags, prepare_lsn, end_lsn, timestamp, xid, gid };
        self.say(From::default(), at, message)
    }

    fn feed(&mut self, item: &Item) -> Result<(), SourceError> {
        let (at, end, timestamp) = (item.time, item.end, postgres_time(item.time));
        let (from, flags) = (From::default(), 0);
        match &item.body {
            Body::Commit(part) if part.streamed => {
                let (xid, commit_lsn) = (part.xid, end - 4);
                self.say(from, at, Message::StreamCommit { xid, flags, commit_lsn, end_lsn: end, timestamp })
            }
            Body::Commit(part) => {
                self.say(from, at, Message::Begin { final_lsn: end - 4, timestamp, xid: part.xid })?;
                self.changes(at, &part.changes, 0, places(end))?;
                self.say(from, at, Message::Commit { flags, commit_lsn: end - 4, end_lsn: end, timestamp })
            }
            Body::Prepare(gid, part) => self.prepare(gid, part, end, at),
            Body::CommitPrepared(gid, late) => {
                if let Some(late) = late {
                    self.prepare(gid, &late.sent, late.end, late.time)?;
                }
                let (gid, xid) = (gid.clone(), 0);
                self.say(
                    from,
                    at,
                    Message::CommitPrepared { flags, commit_lsn: end - 4, end_lsn: end, timestamp, xid, gid },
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
                self.say(from, at, message)
            }
        }
    }

    /// Tells the server what it may forget.
    fn tell(&mut self) {
        if let Some(upto) = self.confirmable.confirm().filter(|upto| *upto > self.told)
            && !self.world.strikes(Kind::LateAcknowledgement, 0.8)
        {
            self.told = upto;
            self.world
                .event(("confirmed", self.server.number, upto), || format!("{} may forget {upto}", self.server.name));
            self.life.acknowledged(&self.world, &self.server, upto);
            self.server.confirm(upto);
        }
    }

    fn hand_over(&mut self, event: StreamEvent) -> StreamEvent {
        self.fed = 0;
        if let StreamEvent::Batch(batch) = &event {
            self.confirmable.handed_over(batch);
            self.tell();
        }
        event
    }
}

/// The server sees that the connection is gone.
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
            self.server.answers().await;
            if self.server.state().connection != self.connection {
                return Err(SourceError::Retry("another connection has the slot".into()));
            }
            self.stall.pass(&self.world).await?;
            self.learn().await?;
            if !self.has_said(&self.next_relations()) {
                // One was added or replaced meanwhile, and the next record may speak of it.
                continue;
            }
            let item = self.server.item_after(self.cursor);
            if let Some(item) = item {
                if let Body::Commit(part) | Body::Prepare(_, part) = &item.body
                    && part.streamed
                    && self.begun != item.end
                {
                    // Its end comes when the pulling side asks again: much may happen to its blocks until then.
                    self.blocks(item.time, part, item.end)?;
                    self.begun = item.end;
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
            let (sent, wanted) = {
                let state = self.server.state();
                (if state.short { state.lsn - 24 } else { state.lsn }, state.wanted)
            };
            if now >= self.keepalive_at || (wanted > self.cursor && sent > self.cursor) {
                let seconds = self.world.chance(|chance| chance.between(1, 15));
                self.keepalive_at = now + Duration::from_secs(seconds);
                // Everything up to here was sent; a header may carry an older position, or none.
                let odd = self.world.chance(|chance| chance.between(0, 9));
                let said = if odd == 0 {
                    0
                } else if odd == 1 {
                    sent / 2
                } else {
                    sent
                };
                self.cursor = self.cursor.max(said);
                self.assembler.keepalive(said, self.server.now());
                self.tell();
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
        self.tell();
    }

    fn acknowledged(&self) -> OpId {
        OpId::end_of_term(self.told).min(self.confirmable.acknowledged())
    }
}

/// Where the changes of a transaction that ends here stand, one after another: nobody else's stand there.
fn places(end: u64) -> u64 {
    end << 16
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
