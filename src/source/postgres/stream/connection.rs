//! A replication connection. It reads the socket and confirms positions to the server, even while
//! its consumer is stalled.
//!
//! The connection runs as a task of its own, because the server disconnects a client that is silent
//! for `wal_sender_timeout`. It sends undecoded frames to the stream (`decoded`) through a bounded
//! channel, in *groups* of one read each. Positions come back through `Positions`.
//!
//! A *ping* is a status update that asks for a reply. The reply shows how far the server has
//! decoded, even if that WAL had no changes for this stream.

use super::visibility::VisibilityWait;
use crate::limits::{
    BLOCK_BYTES, FRAME_GROUP_BYTES_LARGE, PING_INTERVAL, SHUTDOWN_CHECK_INTERVAL,
    STREAMS_BEFORE_BLOCKS,
};
use crate::postgres::decoding::frame;
use crate::postgres::error::{SourceFailure, reconnect};
use crate::postgres::server::failover::ServerIdentity;
use crate::postgres::server::slot::SlotReadOptions;
use crate::postgres::server::standbys::{self, ReleasedCommits, XidSample};
use crate::postgres::server::wire::ReplicationSession;
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use untorn_api::source::{Reception, SourceError};
use untorn_core::record::HybridTime;
use untorn_pg_client::growing_timeout::GrowingTimeout;
use untorn_pg_client::limits::CONNECTION_DEAD_AFTER;
use untorn_pg_client::read_gate::ReadGate;
use untorn_pg_client::{Failure, Target, health};

/// The state shared by a stream, its connection task and its source. All positions are end
/// positions and only increase.
#[derive(Default)]
pub struct Positions {
    /// The position that may be confirmed to the server.
    confirmable: AtomicU64,
    /// The highest position that is durable on the replica. It is present only if positions must
    /// also reach the replica's standby before they are confirmed.
    durable: Option<AtomicU64>,
    /// Whether `synchronous_standby_names` matches the connection.
    counts_as_standby: AtomicBool,
    /// Limits what the connection confirms.
    released_commits: parking_lot::Mutex<ReleasedCommits>,
    /// The position that has been confirmed to the server.
    confirmed: AtomicU64,
    /// Everything that the server sent up to this position is durable on the replica and in the
    /// transaction log.
    logged: AtomicU64,
    /// The highest position that a caller is waiting for the stream to reach.
    requested: AtomicU64,
    /// The stream has read everything up to here.
    reached: AtomicU64,
    /// The value of `reached` at the last call of [`Self::has_newly_stalled`].
    last_checked: AtomicU64,
    /// The value of `reached` when a stall was last reported.
    last_stalled: AtomicU64,
    /// The server's warning that it is waiting for a standby. Cleared when it sends more.
    standby_warning: parking_lot::Mutex<Option<String>>,
    /// Whether a large transaction is being streamed before its end. A new connection would receive
    /// it again from the start.
    in_large_transaction: AtomicBool,
    pub(crate) visibility: VisibilityWait,
    /// The gate of the socket, once it streams. Blocks are always read at once.
    gate: OnceLock<Arc<ReadGate>>,
    /// Wakes the connection task when there is a position to request or to confirm.
    changed: Notify,
}

impl Positions {
    /// Returns positions that are confirmed only after [`Self::release`].
    #[must_use]
    pub fn withholding() -> Self {
        Self { durable: Some(AtomicU64::new(0)), ..Self::default() }
    }

    /// See [`untorn_api::source::Stream::read`].
    pub fn set_reading(&self, reading: Reception) {
        let Some(gate) = self.gate.get() else { return };
        match reading {
            Reception::Continuously => gate.open(),
            Reception::Once => gate.drain(),
        }
    }

    /// Returns the highest position that waits for [`Self::release`].
    #[must_use]
    pub fn withheld(&self) -> Option<u64> {
        let durable = self.durable.as_ref()?.load(Ordering::Relaxed);
        (durable > self.confirmable.load(Ordering::Relaxed)).then_some(durable)
    }

    /// Pings the server for its position until the stream has reached `position`.
    pub fn request(&self, position: u64) {
        self.requested.fetch_max(position, Ordering::Relaxed);
        self.changed.notify_one();
    }

    #[must_use]
    pub fn reached(&self) -> u64 {
        self.reached.load(Ordering::Relaxed)
    }

    pub fn set_reached(&self, position: u64) {
        self.reached.fetch_max(position, Ordering::Relaxed);
    }

    /// Whether the stream has not advanced since the last call. Returns true only once per
    /// position.
    pub fn has_newly_stalled(&self) -> bool {
        let reached = self.reached();
        let previous = self.last_checked.swap(reached, Ordering::Relaxed);
        if previous != reached {
            return false;
        }
        self.last_stalled.swap(reached, Ordering::Relaxed) != reached
    }

    #[must_use]
    pub fn standby_warning(&self) -> Option<String> {
        self.standby_warning.lock().clone()
    }

    pub fn set_standby_warning(&self, warning: Option<String>) {
        *self.standby_warning.lock() = warning;
    }

    /// Sets whether a large transaction is being streamed before its end.
    pub fn set_in_large_transaction(&self, value: bool) {
        self.in_large_transaction.store(value, Ordering::Relaxed);
    }

    /// Whether there is a position that has not been confirmed to the server yet.
    fn has_unconfirmed(&self) -> bool {
        self.reportable() > self.confirmed()
    }

    /// Returns the confirmable position, limited to what releases no commit that waits for a
    /// synchronous standby.
    fn reportable(&self) -> u64 {
        self.confirmable().min(self.released_commits.lock().upto())
    }

    /// Records the server's flush position, and the `synchronous_standby_names` that it had then.
    pub(crate) fn observe_standbys(&self, flushed: u64, setting: &str) {
        self.counts_as_standby.store(standbys::includes_untorn(setting), Ordering::Relaxed);
        self.released_commits.lock().observe_setting(setting, flushed, self.confirmable());
        if self.has_unconfirmed() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn counts_as_standby(&self) -> bool {
        self.counts_as_standby.load(Ordering::Relaxed)
    }

    pub(crate) fn observe_xids(&self, sample: XidSample) {
        self.released_commits.lock().observe(sample);
    }

    /// Returns the position up to which the transaction log is complete.
    #[must_use]
    pub fn logged(&self) -> u64 {
        self.logged.load(Ordering::Relaxed)
    }

    /// Records that the transaction log is complete up to `upto`.
    pub fn set_logged(&self, upto: u64) {
        self.logged.fetch_max(upto, Ordering::Relaxed);
    }

    /// Returns the position that has been confirmed to the server.
    #[must_use]
    pub fn confirmed(&self) -> u64 {
        self.confirmed.load(Ordering::Relaxed)
    }

    /// Returns the position that may be confirmed to the server.
    #[must_use]
    pub fn confirmable(&self) -> u64 {
        self.confirmable.load(Ordering::Relaxed)
    }

    /// Records that the server need not send anything up to `position` again.
    pub fn confirm(&self, position: u64) {
        match &self.durable {
            Some(durable) => {
                durable.fetch_max(position, Ordering::Relaxed);
            }
            None => self.release(position),
        }
    }

    /// Allows `position` to be confirmed to the server.
    pub fn release(&self, position: u64) {
        if self.confirmable.fetch_max(position, Ordering::Relaxed) < position {
            self.changed.notify_one();
        }
    }
}

/// The frames from one read, or the error that ended the connection.
pub type FrameGroup = Result<Vec<Bytes>, SourceError>;

/// Why the server is sent a status update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StatusUpdate {
    /// The feedback interval has elapsed, there is a new position to confirm, or the server has
    /// requested a reply.
    Feedback,
    /// Requests the server's position.
    Ping,
}

/// The outcome of reading in blocks, carried from one connection of a stream to the next.
#[derive(Debug)]
pub struct BlockAttempts {
    /// Whether an attempt failed while the stream had a consumer. The next connection then streams,
    /// which shows whether the error persists.
    pub failed: AtomicBool,
    /// How long a connection streams before it switches to blocks. Grows after attempts that
    /// returned nothing.
    pub streaming_limit: GrowingTimeout,
}

impl Default for BlockAttempts {
    fn default() -> Self {
        Self {
            failed: AtomicBool::new(false),
            streaming_limit: GrowingTimeout::new(STREAMS_BEFORE_BLOCKS),
        }
    }
}

impl BlockAttempts {
    /// Whether the next connection may start with blocks. Clears `failed`.
    pub fn may_begin(&self) -> bool {
        !self.failed.swap(false, Ordering::Relaxed)
    }
}

/// A connection that reads a slot.
pub struct Connection {
    pub target: Target,
    pub identity: ServerIdentity,
    pub session: ReplicationSession,
    pub read_options: SlotReadOptions,
    /// The state shared with the stream.
    pub positions: Arc<Positions>,
    /// Sends the received frames to the stream.
    pub groups: mpsc::Sender<FrameGroup>,
    /// Everything that ends at or before this position has been received.
    pub received: u64,
    /// The position up to which everything had been received when the connection began. Unlike
    /// `received`, it is not zero if the stream resumes within a transaction.
    pub resumed_at: u64,
    /// The maximum interval between status updates. The server is pinged as often, so that the age
    /// of its last response indicates its health.
    pub feedback_interval: Duration,
    /// The outcome of reading in blocks, or `None` if blocks cannot be used with this server.
    pub attempts: Option<Arc<BlockAttempts>>,
}

impl Connection {
    /// Starts streaming.
    pub async fn start(&mut self) -> Result<(), SourceError> {
        let started = self.session.start(&self.read_options.stream_command(self.received)).await;
        started.map_err(|failure| failure.to_source_error(&self.target.label()))
    }

    /// Reads the socket until the stream is dropped or the connection ends.
    pub async fn run(self) {
        self.positions.gate.get_or_init(|| self.session.read_gate());
        let mut feed = Feed::new(self);
        let Err(error) = feed.run().await else { return };

        // The server must not have to wait until the stream has room for the error.
        feed.connection.session.close();

        // The frames that were already read are delivered before the error.
        let groups = &feed.connection.groups;
        if let Some(group) = feed.waiting.take() {
            let _ = groups.send(Ok(group)).await;
        }
        let _ = groups.send(Err(error)).await;
    }

    /// Converts the failure that ended the connection.
    pub(super) fn source_error(&self, failure: &Failure) -> SourceError {
        self.read_options.on_failure(failure, &self.target)
    }
}

/// A connection that feeds its stream.
struct Feed {
    connection: Connection,
    time: StreamingTime,
    /// The last frames read, until the stream has capacity for them.
    waiting: Option<Vec<Bytes>>,
    /// Whether the last group sent to the stream is large and may still be waiting to be decoded.
    is_large: bool,
    /// The requested position for which the last ping was sent.
    pinged_for: u64,
    /// Whether anything has arrived since the last ping.
    got_response: bool,
    last_received_at: Instant,
    last_status_at: Instant,
}

impl Feed {
    fn new(connection: Connection) -> Self {
        let limit = connection.attempts.as_ref().map(|attempts| attempts.streaming_limit.current());
        let time = StreamingTime {
            limit,
            resumed_at: connection.received,
            started_at: None,
            stalled: Duration::ZERO,
        };
        let now = Instant::now();
        Self {
            connection,
            time,
            waiting: None,
            is_large: false,
            pinged_for: 0,
            got_response: true,
            last_received_at: now,
            last_status_at: now,
        }
    }

    /// Runs until the stream is dropped or the connection fails.
    async fn run(&mut self) -> Result<(), SourceError> {
        let mut shutdown: Option<BoxFuture<'static, Failure>> = None;
        loop {
            // The socket is read only while the stream has room. Otherwise no pings are sent
            // either, because their replies would not be read.
            let reads = self.waiting.is_none() && !self.is_large;
            let is_behind = reads && self.ping_if_behind().await?;
            if reads {
                shutdown = None;
            } else if shutdown.is_none()
                && self.last_received_at.elapsed() > SHUTDOWN_CHECK_INTERVAL
            {
                shutdown = Some(Box::pin(until_shutdown(self.connection.target.clone())));
            }

            // Status updates are sent sooner while a caller or the server is waiting for one.
            let is_status_urgent =
                (is_behind && self.got_response) || self.connection.positions.has_unconfirmed();
            let interval =
                if is_status_urgent { PING_INTERVAL } else { self.connection.feedback_interval };
            let due = self.last_status_at + interval;

            let Connection { session, positions, groups, received, .. } = &mut self.connection;
            let must_drain = self.is_large && self.waiting.is_none();
            let read = tokio::select! {
                () = groups.closed() => {
                    // Confirm the last position before disconnecting.
                    let update = StatusUpdate::Feedback;
                    let _ = send_status(session, positions, *received, update).await;
                    return Ok(());
                }
                permit = groups.reserve(), if self.waiting.is_some() => {
                    let Ok(permit) = permit else { return Ok(()) };
                    self.time.add_stall(self.last_received_at.elapsed());
                    if let Some(group) = self.waiting.take() {
                        let bytes: usize = group.iter().map(Bytes::len).sum();
                        self.is_large = bytes > FRAME_GROUP_BYTES_LARGE;
                        permit.send(Ok(group));
                    }
                    self.last_received_at = Instant::now();
                    continue;
                }
                // The channel's entire capacity is free once the stream has taken the large group.
                all = groups.reserve_many(groups.max_capacity()), if must_drain => {
                    if all.is_err() {
                        return Ok(());
                    }
                    self.is_large = false;
                    self.last_received_at = Instant::now();
                    continue;
                }
                read = session.read(), if reads => Some(read),
                Some(failure) = OptionFuture::from(shutdown.as_mut()) => Some(Err(failure)),
                () = positions.changed.notified() => continue,
                () = tokio::time::sleep_until(due) => None,
            };

            // `None` means that the timer has expired. A periodic ping is sent only if the previous
            // one was answered.
            let update = match read {
                Some(read) => {
                    let group = read.map_err(|failure| self.connection.source_error(&failure))?;
                    let reply_requested = self.on_read(group);
                    if !reply_requested {
                        continue;
                    }
                    StatusUpdate::Feedback
                }
                None if self.got_response && reads => StatusUpdate::Ping,
                None => StatusUpdate::Feedback,
            };
            self.send_status(update).await?;
        }
    }

    /// Returns whether the stream has yet to reach a requested position, and pings the server if
    /// so.
    ///
    /// # Errors
    /// The server does not respond, or is so far ahead that blocks are faster.
    async fn ping_if_behind(&mut self) -> Result<bool, SourceError> {
        let Connection { target, positions, received, .. } = &self.connection;
        let silent_since = self.last_received_at.max(self.connection.session.received_at);
        if !self.got_response && silent_since.elapsed() > CONNECTION_DEAD_AFTER {
            // A proxy or firewall may keep a connection open after its other end has died.
            let seconds = CONNECTION_DEAD_AFTER.as_secs();
            let silent =
                Failure::connection(format!("the server has not responded for {seconds} s"));
            return Err(self.connection.source_error(&silent));
        }

        let requested = positions.requested.load(Ordering::Relaxed);
        if requested <= *received {
            return Ok(false);
        }

        // Blocks can be read only at the start of a connection, so this one ends with a transient
        // error. That would waste the received part of a large transaction.
        let far_behind = requested > received + BLOCK_BYTES
            && !positions.in_large_transaction.load(Ordering::Relaxed);
        if far_behind && self.time.is_too_long() {
            let mib = (requested - received) >> 20;
            return Err(reconnect(
                &target.label(),
                format!("{mib} MiB behind; reconnecting to read in blocks"),
            ));
        }

        // A new request is pinged at once. The timer in `run` repeats the ping.
        if requested > self.pinged_for {
            self.send_status(StatusUpdate::Ping).await?;
            self.pinged_for = requested;
        }
        Ok(true)
    }

    /// Handles received frames. Returns whether the server requests a reply.
    fn on_read(&mut self, group: Vec<Bytes>) -> bool {
        self.got_response = true;
        self.last_received_at = Instant::now();
        let mut reply_requested = false;
        let before = self.connection.received;
        for frame in &group {
            let header = frame::header(frame);
            reply_requested |= header.reply_requested;
            self.connection.received = self.connection.received.max(header.position);
        }

        // A warning stays until the server sends something new.
        let warning = self.connection.session.standby_warning.take();
        if warning.is_some() || self.connection.received > before {
            self.connection.positions.set_standby_warning(warning);
        }
        self.time.on_received(self.connection.received, self.last_received_at);
        self.waiting = Some(group);
        reply_requested
    }

    async fn send_status(&mut self, update: StatusUpdate) -> Result<(), SourceError> {
        let Connection { session, positions, received, .. } = &mut self.connection;
        let sent = send_status(session, positions, *received, update).await;
        sent.map_err(|failure| self.connection.source_error(&failure))?;
        self.last_status_at = Instant::now();
        if update == StatusUpdate::Ping {
            self.got_response = false;
        }
        Ok(())
    }
}

/// Completes when the server stops serving queries.
///
/// A server that shuts down first ends its ordinary sessions. It then waits until its streams have
/// read everything, and refuses logins meanwhile. A stalled stream cannot read that request, so it
/// watches through a session of its own. Disconnecting after a fixed time instead would make the
/// server send a large transaction again and again.
async fn until_shutdown(target: Target) -> Failure {
    let target = target.optional();
    loop {
        match target.sql().await {
            Ok(mut sql) => {
                while sql.text("SELECT").await.is_ok() {
                    tokio::time::sleep(SHUTDOWN_CHECK_INTERVAL).await;
                }
            }
            Err(failure) if health::is_down(&failure) => return failure,
            // A connection limit or a changed password does not affect the stream.
            Err(_) => {}
        }
        tokio::time::sleep(SHUTDOWN_CHECK_INTERVAL / 2).await;
    }
}

/// Measures how long a connection has been streaming, to decide when to switch to blocks.
struct StreamingTime {
    /// How long to stream before switching to blocks, if far behind. `None` if blocks cannot be
    /// used with this server.
    limit: Option<Duration>,
    resumed_at: u64,
    /// When the server reached new WAL. The time before that is spent rereading, which every
    /// connection would repeat.
    started_at: Option<Instant>,
    /// How long the applier has stalled the connection since then. If that is most of the time,
    /// blocks would not help.
    stalled: Duration,
}

impl StreamingTime {
    fn on_received(&mut self, position: u64, now: Instant) {
        if position > self.resumed_at {
            self.started_at.get_or_insert(now);
        }
    }

    fn add_stall(&mut self, time: Duration) {
        if self.started_at.is_some() {
            self.stalled += time;
        }
    }

    /// Whether the limit has passed, and the server rather than the applier is the bottleneck.
    fn is_too_long(&self) -> bool {
        let time = self.started_at.map_or(Duration::ZERO, |started_at| started_at.elapsed());
        self.limit.is_some_and(|limit| time > limit) && self.stalled < time / 2
    }
}

/// Sends the received and confirmed positions to the server.
///
/// # Errors
/// The connection is lost.
pub async fn send_status(
    session: &mut ReplicationSession,
    positions: &Positions,
    received: u64,
    update: StatusUpdate,
) -> Result<(), Failure> {
    let reportable = positions.reportable();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = HybridTime::from_micros(u64::try_from(now.as_micros()).unwrap_or(u64::MAX));

    // With `synchronous_commit = remote_write`, the received position would release commits too.
    if reportable > positions.confirmed() {
        session.write(&frame::status_update(reportable, reportable, now, false)).await?;
    }
    // The server chooses its synchronous standbys among the clients that report a flush position,
    // so that is withdrawn at once. A shutdown then waits only until everything is received, and
    // never for the applier.
    session.write(&frame::status_update(received, 0, now, update == StatusUpdate::Ping)).await?;
    positions.confirmed.fetch_max(reportable, Ordering::Relaxed);
    Ok(())
}
