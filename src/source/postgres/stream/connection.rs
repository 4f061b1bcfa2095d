//! A replication connection: reads its socket and tells the server what it may forget, whoever stalls.

use crate::limits;
use crate::postgres::{Failure, Target};
use crate::problem::Kind;
use crate::record::HybridTime;
use crate::source::SourceError;
use crate::source::postgres::decoding::frame;
use crate::source::postgres::server::failover::ServerIdentity;
use crate::source::postgres::server::slot::{GrowingTimeout, SlotReading};
use crate::source::postgres::server::wire::ReplicationSession;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

/// What the stream, its keeper and its source tell one another. All positions are end positions and only grow.
#[derive(Default)]
pub struct Positions {
    /// The server may forget everything up to here.
    confirm: AtomicU64,
    /// The server was told so up to here.
    confirmed: AtomicU64,
    /// Whatever the server sent of what lies at or below is durable at the replica and in the log.
    logged: AtomicU64,
    /// Somebody waits for the stream to come this far.
    wanted: AtomicU64,
    /// The stream has read everything up to here.
    reached: AtomicU64,
    /// `reached` at the last call of [`Self::is_resting`], and at the last one that returned true.
    seen_at: AtomicU64,
    rested_at: AtomicU64,
    /// The server's warning that it waits for a standby, until it sends more.
    standby_warning: parking_lot::Mutex<Option<String>>,
    /// A large transaction is being sent before its end, and would be sent anew on another connection.
    amid_large: AtomicBool,
    changed: Notify,
}

impl Positions {
    /// Asks the server where it is until the stream has come this far.
    pub fn request(&self, position: u64) {
        self.wanted.fetch_max(position, Ordering::Relaxed);
        self.changed.notify_one();
    }

    #[must_use]
    pub fn reached(&self) -> u64 {
        self.reached.load(Ordering::Relaxed)
    }

    pub fn set_reached(&self, position: u64) {
        self.reached.fetch_max(position, Ordering::Relaxed);
    }

    /// Whether the stream has stayed at one position since the last call. True once for a position.
    pub fn is_resting(&self) -> bool {
        let reached = self.reached();
        self.seen_at.swap(reached, Ordering::Relaxed) == reached
            && self.rested_at.swap(reached, Ordering::Relaxed) != reached
    }

    #[must_use]
    pub fn standby_warning(&self) -> Option<String> {
        self.standby_warning.lock().clone()
    }

    pub fn set_standby_warning(&self, warning: Option<String>) {
        *self.standby_warning.lock() = warning;
    }

    /// Says whether a large transaction is being sent before its end.
    pub fn set_amid_large(&self, amid: bool) {
        self.amid_large.store(amid, Ordering::Relaxed);
    }

    /// Whether there is something to forget that the server was not told.
    fn has_news(&self) -> bool {
        self.confirm.load(Ordering::Relaxed) > self.confirmed.load(Ordering::Relaxed)
    }

    /// The log has everything up to here.
    #[must_use]
    pub fn logged(&self) -> u64 {
        self.logged.load(Ordering::Relaxed)
    }

    /// The log has everything up to a position.
    pub fn set_logged(&self, upto: u64) {
        self.logged.fetch_max(upto, Ordering::Relaxed);
    }

    /// The server was told to forget up to here.
    #[must_use]
    pub fn confirmed(&self) -> u64 {
        self.confirmed.load(Ordering::Relaxed)
    }

    /// The server may forget everything up to a position.
    pub fn confirm(&self, position: u64) {
        if self.confirm.fetch_max(position, Ordering::Relaxed) < position {
            self.changed.notify_one();
        }
    }
}

/// What a connection brought at once, or what ended it.
pub type FrameGroup = Result<Vec<Bytes>, SourceError>;

/// Why the server is sent a status update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StatusUpdate {
    /// It is time, or there is something to forget.
    Feedback,
    /// It asked. A server that shuts down asks until its client has *flushed* everything; where that is not said, what
    /// was received counts. So an answer without news leaves it out, and no server waits for an applier to shut down.
    Reply,
    /// It is asked where it is.
    Ping,
}

/// What came of blocks, from one connection of a stream to the next.
#[derive(Debug)]
pub struct BlockAttempts {
    /// One failed while somebody listened: whoever connects next had better stream, and hears whether it lasts.
    pub failed: AtomicBool,
    /// For how long a connection streams before it is left for blocks; longer after those that brought nothing.
    pub patience: GrowingTimeout,
}

impl Default for BlockAttempts {
    fn default() -> Self {
        Self { failed: AtomicBool::new(false), patience: GrowingTimeout::new(limits::STREAMS_BEFORE_BLOCKS) }
    }
}

impl BlockAttempts {
    /// Whether the next connection may begin in blocks.
    pub fn may_begin(&self) -> bool {
        !self.failed.swap(false, Ordering::Relaxed)
    }
}

/// A connection that reads a slot.
pub struct Connection {
    pub target: Target,
    pub identity: ServerIdentity,
    pub session: ReplicationSession,
    pub reading: SlotReading,
    /// What it shares with the stream that it feeds.
    pub positions: Arc<Positions>,
    /// Where that stream takes what comes.
    pub groups: mpsc::Sender<FrameGroup>,
    /// Everything that ends at or below was received.
    pub received: u64,
    /// The same at its beginning, where that lies amid a transaction: `received` is 0 then.
    pub resumed_at: u64,
    /// How often the server must hear of us at least. It is asked where it is as often, so that the age of its last answer
    /// tells how well it is.
    pub feedback: Duration,
    /// What came of blocks; `None` where the server does not answer well in these.
    pub attempts: Option<Arc<BlockAttempts>>,
}

impl Connection {
    /// Begins to stream.
    ///
    /// # Errors
    /// What the server or the way to it said.
    pub async fn start(&mut self) -> Result<(), SourceError> {
        let started = self.session.start(&self.reading.stream(self.received)).await;
        started.map_err(|failure| failure.at(&self.target.label()))
    }

    /// Reads the socket until the stream is dropped or the connection ends.
    pub async fn run(self) {
        let mut feed = Feed::new(self);
        let Err(error) = feed.run().await else { return };
        let groups = &feed.connection.groups;
        if let Some(group) = feed.waiting.take() {
            let _ = groups.send(Ok(group)).await;
        }
        let _ = groups.send(Err(error)).await;
    }

    /// Why the connection has ended.
    pub(super) fn at(&self, failure: &Failure) -> SourceError {
        self.reading.ended(failure, &self.target)
    }
}

/// A connection that feeds its stream.
struct Feed {
    connection: Connection,
    time: StreamingTime,
    /// What was read last, until the stream takes it.
    waiting: Option<Vec<Bytes>>,
    /// What the stream took last is large, and may wait to be decoded.
    is_large: bool,
    /// What the newest ping asked for, and whether anything has come since.
    pinged_for: u64,
    answered: bool,
    heard_at: Instant,
    last_told: Instant,
}

impl Feed {
    fn new(connection: Connection) -> Self {
        let limit = connection.attempts.as_ref().map(|attempts| attempts.patience.now());
        let time = StreamingTime { limit, resumed_at: connection.received, began: None, stalled: Duration::ZERO };
        let now = Instant::now();
        Self {
            connection,
            time,
            waiting: None,
            is_large: false,
            pinged_for: 0,
            answered: true,
            heard_at: now,
            last_told: now,
        }
    }

    /// Runs until the stream is dropped, or the connection has ended and why.
    async fn run(&mut self) -> Result<(), SourceError> {
        loop {
            // While the stream stalls, an answer would only queue up behind what it has not taken.
            let reads = self.waiting.is_none() && !self.is_large;
            let is_short = reads && self.ask_if_short().await?;
            let soon = (is_short && self.answered) || self.connection.positions.has_news();
            let due = self.last_told + if soon { limits::PING_INTERVAL } else { self.connection.feedback };
            let Connection { session, positions, groups, received, .. } = &mut self.connection;
            let read = tokio::select! {
                () = groups.closed() => {
                    // The server learns what it may forget before it hears that nobody listens.
                    let _ = send_status(session, positions, *received, StatusUpdate::Feedback).await;
                    return Ok(());
                }
                permit = groups.reserve(), if self.waiting.is_some() => {
                    let Ok(permit) = permit else { return Ok(()) };
                    self.time.add_stall(self.heard_at.elapsed());
                    if let Some(group) = self.waiting.take() {
                        self.is_large = group.iter().map(Bytes::len).sum::<usize>() > limits::FRAME_GROUP_BYTES_LARGE;
                        permit.send(Ok(group));
                    }
                    self.heard_at = Instant::now();
                    continue;
                }
                all = groups.reserve_many(groups.max_capacity()), if self.is_large && self.waiting.is_none() => {
                    if all.is_err() {
                        return Ok(());
                    }
                    (self.is_large, self.heard_at) = (false, Instant::now());
                    continue;
                }
                read = session.read(), if reads => Some(read),
                () = positions.changed.notified() => continue,
                () = tokio::time::sleep_until(due) => None,
            };
            let update = match read {
                Some(read) => {
                    let group = read.map_err(|failure| self.connection.at(&failure))?;
                    if !self.on_read(group) {
                        continue;
                    }
                    StatusUpdate::Reply
                }
                None if self.answered && reads => StatusUpdate::Ping,
                None => StatusUpdate::Feedback,
            };
            self.send_status(update).await?;
        }
    }

    /// Whether the stream has not come as far as somebody waits for; the server is then asked where it is.
    ///
    /// # Errors
    /// The server is silent, or so far ahead that blocks are faster.
    async fn ask_if_short(&mut self) -> Result<bool, SourceError> {
        let Connection { target, positions, received, .. } = &self.connection;
        if !self.answered && self.heard_at.elapsed() > limits::CONNECTION_DEAD_AFTER {
            // What stands between may hold a connection open whose other end is gone.
            let seconds = limits::CONNECTION_DEAD_AFTER.as_secs();
            let silent = Failure::lost(format!("the server has not answered for {seconds} s"));
            return Err(self.connection.at(&silent));
        }
        let wanted = positions.wanted.load(Ordering::Relaxed);
        if wanted <= *received {
            return Ok(false);
        }
        let far_behind = wanted > received + limits::BLOCK_BYTES && !positions.amid_large.load(Ordering::Relaxed);
        if far_behind && self.time.is_too_long() {
            let mib = (wanted - received) >> 20;
            return Err(SourceError::Retry(
                target.label().problem(Kind::SourceUnavailable, format!("{mib} MiB behind: to be read in blocks")),
            ));
        }
        if wanted > self.pinged_for {
            self.send_status(StatusUpdate::Ping).await?;
            self.pinged_for = wanted;
        }
        Ok(true)
    }

    /// Takes what came; whether the server wants a reply.
    fn on_read(&mut self, group: Vec<Bytes>) -> bool {
        (self.answered, self.heard_at) = (true, Instant::now());
        let (mut reply_wanted, before) = (false, self.connection.received);
        for frame in &group {
            let (wanted, position) = frame::header(frame);
            reply_wanted |= wanted;
            self.connection.received = self.connection.received.max(position);
        }
        let warning = self.connection.session.standby_warning.take();
        if warning.is_some() || self.connection.received > before {
            self.connection.positions.set_standby_warning(warning);
        }
        self.time.on_received(self.connection.received, self.heard_at);
        self.waiting = Some(group);
        reply_wanted
    }

    async fn send_status(&mut self, update: StatusUpdate) -> Result<(), SourceError> {
        let Connection { session, positions, received, .. } = &mut self.connection;
        let sent = send_status(session, positions, *received, update).await;
        sent.map_err(|failure| self.connection.at(&failure))?;
        self.last_told = Instant::now();
        self.answered &= update != StatusUpdate::Ping;
        Ok(())
    }
}

/// For how long a connection streams, and how much of that its server could not help.
struct StreamingTime {
    /// After so long it is left for blocks, if it is far behind; `None` where the server does not answer well in these.
    limit: Option<Duration>,
    resumed_at: u64,
    /// When the server came to what is new. What it reads again before, it would read again on every connection.
    began: Option<Instant>,
    /// How long the applier has let it wait since: where that is most of the time, blocks would not help.
    stalled: Duration,
}

impl StreamingTime {
    fn on_received(&mut self, position: u64, now: Instant) {
        if position > self.resumed_at {
            self.began.get_or_insert(now);
        }
    }

    fn add_stall(&mut self, time: Duration) {
        if self.began.is_some() {
            self.stalled += time;
        }
    }

    fn is_too_long(&self) -> bool {
        let time = self.began.map_or(Duration::ZERO, |began| began.elapsed());
        self.limit.is_some_and(|limit| time > limit) && self.stalled < time / 2
    }
}

/// Tells the server how far its reader is, and what it may forget.
///
/// # Errors
/// A connection that is gone.
pub async fn send_status(
    session: &mut ReplicationSession,
    positions: &Positions,
    received: u64,
    update: StatusUpdate,
) -> Result<(), Failure> {
    let confirm = positions.confirm.load(Ordering::Relaxed);
    let flushed = if update == StatusUpdate::Reply && !positions.has_news() { 0 } else { confirm };
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = HybridTime::from_micros(u64::try_from(now.as_micros()).unwrap_or(u64::MAX));
    session.write(&frame::status_update(received, flushed, now, update == StatusUpdate::Ping)).await?;
    positions.confirmed.fetch_max(confirm, Ordering::Relaxed);
    Ok(())
}
