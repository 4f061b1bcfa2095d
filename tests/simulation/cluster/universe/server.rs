//! A simulated PostgreSQL server, as seen through its replication stream: two-phase commits, a
//! slot, and WAL positions.

use super::LATER_TABLES;
use super::faults::FaultKind;
use super::history::{RowKey, TABLES, Value, add_count};
use super::shapes::{DEFAULT_LAYOUT, LAYOUTS};
use super::stall::Silence;
use super::world::World;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;
use untorn_core::record::{HybridTime, XidSnapshot};

/// What a statement did to a row.
#[derive(Clone, Debug)]
pub enum Op {
    /// A new row.
    Insert(Value),
    /// An update of an existing row. The second column may be omitted from the stream.
    Update {
        /// The new value.
        value: Value,
        /// Whether the large value is marked as unchanged.
        unchanged: bool,
    },
    /// An update of the row's key. The large value is unchanged, and is omitted from the stream.
    Rekey {
        /// The old key.
        from: String,
        /// The new value.
        value: Value,
    },
    /// The row is deleted.
    Delete,
    /// All of the table's rows on this server are deleted.
    Truncate,
    /// Adds a row with this content to the keyless table.
    Add,
    /// Removes one such row.
    Remove,
    /// Updates a keyless row from the given content to this one.
    Become(String),
}

/// One statement's effect.
#[derive(Clone, Debug)]
pub struct Change {
    /// The affected row.
    pub key: RowKey,
    /// The operation.
    pub op: Op,
}

/// A transaction's part on one server.
#[derive(Clone, Debug, Default)]
pub struct Part {
    /// The server's transaction ID.
    pub xid: u32,
    /// Its statements in order.
    pub changes: Vec<Change>,
    /// Whether the server streams it in blocks before it ends.
    pub streamed: bool,
    /// The marker that it writes.
    pub marker: Option<PartMarker>,
}

/// Says that an ordinary transaction is one of several parts.
#[derive(Clone, Copy, Debug)]
pub struct PartMarker {
    /// The ID of the marked transaction.
    pub id: u32,
    /// The part's number, from 1.
    pub part: usize,
    /// The number of parts.
    pub of: usize,
}

/// A server's description of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableDescription {
    /// The table's OID, which distinguishes it from earlier and later tables with the same name.
    pub relation: u32,
    /// Its column layout: an index into [`super::shapes::LAYOUTS`].
    pub layout: usize,
    /// How often it was added to or removed from the publication. It is published while this is
    /// odd.
    pub switches: u32,
}

impl TableDescription {
    /// Whether the table is in the publication.
    pub fn is_published(&self) -> bool {
        self.switches % 2 == 1
    }
}

/// A server's descriptions of all tables.
pub type Relations = [TableDescription; TABLES.len()];

/// A WAL record that commits, prepares or rolls back a transaction's part.
#[derive(Clone, Debug)]
pub struct WalRecord {
    /// The record's end position.
    pub end: u64,
    /// The descriptions of all tables when the record was written.
    pub relations: Relations,
    /// The server's clock when the record was written.
    pub time: HybridTime,
    /// The record's content.
    pub body: Body,
}

/// The content of a [`WalRecord`].
#[derive(Clone, Debug)]
pub enum Body {
    /// An ordinary commit.
    Commit(Arc<Part>),
    /// PREPARE TRANSACTION.
    Prepare(String, Arc<Part>),
    /// COMMIT PREPARED. Includes the prepared branch if the slot has not sent it yet.
    CommitPrepared(String, Option<Prepared>),
    /// ROLLBACK PREPARED.
    RollbackPrepared(String),
}

/// A WAL position, the rows committed at that position, and the snapshot of transaction IDs.
pub type ServerSnapshot = (u64, BTreeMap<RowKey, Value>, XidSnapshot);

/// A prepared branch.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// Where its PREPARE ends.
    pub end: u64,
    /// When it was prepared, by the server's clock.
    pub time: HybridTime,
    /// What it wrote.
    pub part: Arc<Part>,
    /// The subset of its writes that was published.
    pub sent: Arc<Part>,
    /// Whether it was prepared before the slot existed. It is then sent only with its COMMIT
    /// PREPARED.
    pub late: bool,
}

/// A server's mutable state.
pub struct State {
    /// The end of its WAL.
    pub lsn: u64,
    /// A counter of commits and prepares, which gives their order on this server.
    pub order: u64,
    /// The records that a stream can still send.
    pub wal: VecDeque<WalRecord>,
    /// The slot's confirmed position.
    pub confirmed: u64,
    /// The end of the last discarded record.
    pub trimmed: u64,
    /// The descriptions of the tables.
    pub relations: Relations,
    /// Committed rows.
    pub rows: BTreeMap<RowKey, Value>,
    /// Prepared branches by gid.
    pub prepared: BTreeMap<String, Prepared>,
    /// Whether there is a slot.
    pub slot: bool,
    /// Whether the slot lost WAL that was not confirmed.
    pub wal_lost: bool,
    /// Whether the flush position is inside a record that is not sent.
    pub short_flush: bool,
    /// The position that a caller is waiting for the stream to reach.
    pub requested: u64,
    /// The connection that is using the slot, or 0.
    pub connection: u64,
    /// Whether the slot is being created, which reserves its name.
    creating: bool,
    next_xid: u32,
}

impl State {
    /// Returns the published subset of a transaction's part.
    fn published(&self, part: &Part) -> Part {
        let changes =
            part.changes.iter().filter(|change| self.relations[change.key.0].is_published());
        Part { changes: changes.cloned().collect(), ..*part }
    }

    /// Whether no prepared transaction has written to a table.
    fn is_unlocked(&self, table: usize) -> bool {
        let mut changes = self.prepared.values().flat_map(|prepared| &prepared.part.changes);
        !changes.any(|change| change.key.0 == table)
    }

    fn snapshot(&self) -> ServerSnapshot {
        let mut running: Vec<u32> =
            self.prepared.values().map(|prepared| prepared.part.xid).collect();
        running.sort_unstable();
        let xmax = self.next_xid + 1;
        let xmin = running.first().copied().unwrap_or(xmax);
        (self.lsn, self.rows.clone(), XidSnapshot { xmin, xmax, running })
    }
}

/// A simulated source server.
pub struct Server {
    /// The server's index.
    pub number: usize,
    /// The source tablet's name.
    pub name: String,
    /// See [`super::plan::Plan::uniform_wal`].
    uniform_wal: bool,
    /// The server's clock skew at the start, in microseconds. It grows by that much every minute.
    pub clock_skew_micros: i64,
    world: World,
    state: Mutex<State>,
    silence: Silence,
    /// Notified when there is something to send.
    pub changed: Notify,
}

impl Server {
    /// Creates a server with these rows.
    pub fn new(
        world: &World,
        (number, uniform_wal): (usize, bool),
        clock_skew_micros: i64,
        rows: BTreeMap<RowKey, Value>,
    ) -> Arc<Self> {
        let state = State {
            lsn: 1000,
            order: 0,
            wal: VecDeque::new(),
            confirmed: 0,
            trimmed: 0,
            relations: std::array::from_fn(|number| TableDescription {
                relation: number as u32 + 1,
                layout: DEFAULT_LAYOUT,
                switches: 1,
            }),
            rows,
            prepared: BTreeMap::new(),
            slot: false,
            wal_lost: false,
            short_flush: false,
            requested: 0,
            connection: 0,
            creating: false,
            next_xid: 700,
        };
        Arc::new(Self {
            number,
            name: format!("shard-{number}"),
            uniform_wal,
            clock_skew_micros,
            world: world.clone(),
            state: Mutex::new(state),
            silence: Silence::default(),
            changed: Notify::new(),
        })
    }

    /// Locks the server's state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Reads the server's clock.
    pub fn now(&self) -> HybridTime {
        let seconds = self.world.elapsed_micros() as i64 / 1_000_000;
        let skew = self.clock_skew_micros + self.clock_skew_micros * seconds / 60;
        HybridTime::from_micros(self.world.now().micros().saturating_add_signed(skew))
    }

    /// Waits while the server is silent.
    pub async fn wait_responsive(&self) {
        self.silence.wait().await;
    }

    /// Stops sending and responding for `millis` milliseconds.
    pub fn go_silent(&self, millis: u64) {
        self.silence.start(millis);
    }

    fn write(&self, state: &mut State, body: Body) -> u64 {
        state.lsn +=
            if self.uniform_wal { 32 } else { self.world.with_rng(|rng| rng.between(8, 400)) };
        state.order += 1;
        let item = WalRecord { end: state.lsn, relations: state.relations, time: self.now(), body };
        self.world
            .event(("wal", self.number, item.end), || format!("{} writes {:?}", self.name, item));
        if state.slot {
            state.wal.push_back(item);
        }
        state.short_flush = self.world.should_inject(FaultKind::ShortFlush, 0.3);
        if state.short_flush {
            state.lsn += 24;
        }
        self.changed.notify_one();
        state.order
    }

    fn take_xid(state: &mut State) -> u32 {
        state.next_xid += 1;
        state.next_xid
    }

    /// Commits an ordinary transaction, and returns its index in the server's order.
    pub fn commit(&self, mut part: Part) -> u64 {
        let state = &mut *self.state();
        part.xid = Self::take_xid(state);
        apply(&mut state.rows, &part);
        let sent = state.published(&part);
        self.write(state, Body::Commit(Arc::new(sent)))
    }

    /// Prepares a branch, and returns its index in the server's order.
    pub fn prepare(&self, gid: &str, mut part: Part) -> u64 {
        let state = &mut *self.state();
        part.xid = Self::take_xid(state);
        let sent = Arc::new(state.published(&part));
        let part = Arc::new(part);
        let order = self.write(state, Body::Prepare(gid.to_owned(), Arc::clone(&sent)));
        let end = state.wal.back().map_or(state.lsn, |item| item.end);
        let prepared = Prepared { end, time: self.now(), part, sent, late: false };
        assert!(
            state.prepared.insert(gid.to_owned(), prepared).is_none(),
            "gid {gid} is in use on {}",
            self.name
        );
        order
    }

    /// Commits a prepared branch, and returns the commit's index in the server's order.
    pub fn commit_prepared(&self, gid: &str) -> u64 {
        let state = &mut *self.state();
        let prepared = state.prepared.remove(gid).unwrap();
        apply(&mut state.rows, &prepared.part);
        self.write(
            state,
            Body::CommitPrepared(gid.to_owned(), Some(prepared).filter(|prepared| prepared.late)),
        )
    }

    /// Rolls a prepared branch back.
    pub fn rollback_prepared(&self, gid: &str) {
        let state = &mut *self.state();
        state.prepared.remove(gid).unwrap();
        self.write(state, Body::RollbackPrepared(gid.to_owned()));
    }

    /// Waits until all currently prepared transactions have ended, then takes a snapshot.
    pub async fn snapshot(&self) -> ServerSnapshot {
        self.wait_for_prepared().await;
        self.state().snapshot()
    }

    /// Drops any existing slot, waits until all currently prepared transactions have ended, and
    /// creates a slot. Returns the snapshot at its start. Returns `None` if the slot is being read,
    /// or is being created (while an earlier call's guard is alive).
    pub async fn create_slot(self: Arc<Self>) -> Option<(ServerSnapshot, CreationGuard)> {
        let creation = {
            let state = &mut *self.state();
            let is_read = state.slot && state.connection != 0;
            if is_read || std::mem::replace(&mut state.creating, true) {
                return None;
            }
            let existed = state.slot;
            self.world.event(("drops", self.number, existed), || {
                format!("{} drops the slot, which existed: {existed}", self.name)
            });
            (state.slot, state.connection, state.wal_lost) = (false, 0, false);
            state.wal.clear();
            CreationGuard(Arc::clone(&self))
        };
        self.wait_for_prepared().await;
        let state = &mut *self.state();
        for prepared in state.prepared.values_mut() {
            prepared.late = true;
            self.world.count_fault(FaultKind::LateBranch);
        }
        (state.slot, state.confirmed) = (true, state.lsn);
        self.world.event(("slot", self.number, state.lsn), || {
            format!("{} has a slot at {}", self.name, state.lsn)
        });
        Some((state.snapshot(), creation))
    }

    /// Starts with these tables not yet in the publication.
    pub fn start_unpublished(&self, tables: impl Iterator<Item = usize>) {
        let state = &mut *self.state();
        tables.for_each(|table| state.relations[table].switches = 0);
    }

    /// Adds all tables to the publication. Returns whether any was missing.
    pub fn publish_all(&self) -> bool {
        let mut state = self.state();
        let unpublished = state.relations.iter_mut().filter(|table| !table.is_published());
        let added = unpublished.map(|table| table.switches += 1).count() > 0;
        drop(state);
        self.changed.notify_one();
        added
    }

    /// Removes a table from the publication, so that its writes are not sent until it is added
    /// again. Returns false if it is not published, or a prepared transaction has locked it.
    pub fn unpublish(&self, table: usize) -> bool {
        let state = &mut *self.state();
        let removed = state.is_unlocked(table) && state.relations[table].is_published();
        state.relations[table].switches += u32::from(removed);
        removed
    }

    /// Replaces a table with another that has the same rows. Returns false if a prepared
    /// transaction has locked it.
    pub fn replace_table(&self, table: usize) -> bool {
        let state = &mut *self.state();
        let free = state.is_unlocked(table);
        if free {
            state.relations[table].relation += TABLES.len() as u32;
            self.world.event(("replaced", self.number, table), || {
                format!("{} replaces {}", self.name, TABLES[table])
            });
        }
        free
    }

    /// Starts the tables that may be altered with the first layout.
    pub fn start_with_first_layout(&self) {
        let state = &mut *self.state();
        LATER_TABLES.iter().for_each(|table| state.relations[*table].layout = 0);
    }

    /// Gives a table its next layout. Returns false if there is none, or a prepared transaction has
    /// locked the table.
    pub fn alter_table(&self, table: usize) -> bool {
        let state = &mut *self.state();
        let can_alter =
            state.is_unlocked(table) && state.relations[table].layout + 1 < LAYOUTS.len();
        if can_alter {
            state.relations[table].layout += 1;
            self.world.event(("altered", self.number, table), || {
                format!("{} alters {}", self.name, TABLES[table])
            });
        }
        can_alter
    }

    async fn wait_for_prepared(&self) {
        let running: Vec<(String, u64)> = self
            .state()
            .prepared
            .iter()
            .map(|(gid, prepared)| (gid.clone(), prepared.end))
            .collect();
        let any_running = |state: &State| {
            running.iter().any(|(gid, end)| {
                state.prepared.get(gid).is_some_and(|current| current.end == *end)
            })
        };
        while any_running(&self.state()) {
            self.world.sleep_ms(10, 100).await;
        }
    }

    /// Returns the first record that ends after this position.
    pub fn item_after(&self, position: u64) -> Option<WalRecord> {
        let state = self.state();
        state.wal.get(state.wal.partition_point(|item| item.end <= position)).cloned()
    }

    /// Advances the slot, and discards the WAL up to `upto`.
    pub fn confirm(&self, upto: u64) {
        let state = &mut *self.state();
        state.confirmed = state.confirmed.max(upto);
        while state.wal.front().is_some_and(|item| item.end <= state.confirmed) {
            state.trimmed = state.wal.pop_front().map_or(0, |item| item.end);
        }
    }
}

/// A guard for a slot that is being created. Dropping it frees the name, even if the creation was
/// interrupted.
pub struct CreationGuard(Arc<Server>);

impl Drop for CreationGuard {
    fn drop(&mut self) {
        self.0.state().creating = false;
    }
}

fn count(rows: &mut BTreeMap<RowKey, Value>, key: RowKey, delta: i64) {
    match add_count(rows.get(&key), delta) {
        Some(value) => drop(rows.insert(key, value)),
        None => drop(rows.remove(&key)),
    }
}

fn apply(rows: &mut BTreeMap<RowKey, Value>, part: &Part) {
    for Change { key, op } in &part.changes {
        match op {
            Op::Insert(value) | Op::Update { value, .. } => {
                drop(rows.insert(key.clone(), value.clone()))
            }
            Op::Rekey { from, value } => {
                rows.remove(&(key.0, from.clone()));
                rows.insert(key.clone(), value.clone());
            }
            Op::Delete => drop(rows.remove(key)),
            Op::Add => count(rows, key.clone(), 1),
            Op::Remove => count(rows, key.clone(), -1),
            Op::Become(from) => {
                count(rows, (key.0, from.clone()), -1);
                count(rows, key.clone(), 1);
            }
            Op::Truncate => rows.retain(|(table, _), _| *table != key.0),
        }
    }
}

/// Returns each table's relation ID in the stream, and its name.
pub fn relations() -> impl Iterator<Item = (u32, &'static str)> {
    (0..).zip(TABLES)
}
