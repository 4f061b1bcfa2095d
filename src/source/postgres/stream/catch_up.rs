//! Blocks: how a stream that is far behind catches up.
//!
//! A server that streams sends every change by itself, and looks after each whether its reader has said anything. These system
//! calls take it longer than to decode its WAL, and a stream can be no faster. The rows of a query leave it in pieces of eight
//! KiB. So what lies far behind is asked for with `pg_logical_slot_get_binary_changes`, some MiB of WAL at a time, and the
//! stream begins where the last block ended. The rows are made the frames that the stream would have brought; nobody behind the
//! keeper knows the difference.
//!
//! Three sessions take part:
//!
//! - The connection's own has **a copy of the slot**, which ends with it, and answers the blocks. Such a query forgets what it
//!   answers, whether or not anybody has it, so the slot itself is not to be read like this.
//! - One **aside** says how far the server is, and lets it remove WAL.
//! - One that **streams** from the slot itself. Only such a reader can say what is stored, so every other second there is one for
//!   a moment; and one begins while the last blocks are taken, and goes on behind them.
//!
//! **What comes twice** is dropped by the assembler: what the slot had not forgotten when it was copied, and a branch that was
//! prepared before that and comes again, whole, with its COMMIT PREPARED.
//!
//! **What a block costs.** Its query begins at the oldest position that decoding may start from, and reads again what was
//! answered since. That position moves every 15 s or so of the server's log, and a long transaction holds it back: blocks become
//! larger then, and at last the stream cheaper. It also is while a large transaction goes on: a block brings nothing of it before
//! its end. So it streams from there on, and where it is still far behind after a while, the stream is opened again and begins in
//! blocks.

use super::connection::{Connection, StatusUpdate, send_status};
use crate::limits::{
    BLOCK_BYTES, BLOCK_BYTES_MAX, BLOCK_BYTES_MIN, BLOCK_LASTS, BLOCK_READS_AGAIN, BLOCK_STALLS, BLOCKS_RELEASE_BYTES,
    BLOCKS_TELL_EVERY, CONNECT_TIMEOUT, CONNECTION_DEAD_AFTER, SLOT_LOCK_TIMEOUT,
};
use crate::postgres::{Failure, Sql, literal};
use crate::problem::Kind;
use crate::source::SourceError;
use crate::source::postgres::decoding::frame::{keepalive, parse_lsn};
use crate::source::postgres::server::failover::ServerIdentity;
use crate::source::postgres::server::wire::ReplicationSession;
use bytes::{Buf, Bytes, BytesMut};
use std::sync::atomic::Ordering;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// Where a server's WAL is, and how far the slot's copy.
#[derive(Debug, Clone, Copy)]
struct SlotProgress {
    flushed: u64,
    /// What ends at or below it is not answered again.
    confirmed: u64,
    /// Where the copy's next query begins to decode.
    restart: u64,
    /// The server's clock, as its frames carry it.
    clock: i64,
}

/// A block that was asked for.
#[derive(Debug, Clone, Copy)]
struct Block {
    after: u64,
    upto: u64,
    clock: i64,
}

impl SlotProgress {
    /// Asks for both; `None` where the slot is gone.
    async fn ask(sql: &mut Sql, slot: &str) -> Result<Option<Self>, Failure> {
        let question = format!(
            "SELECT pg_catalog.pg_current_wal_flush_lsn(), confirmed_flush_lsn, restart_lsn,
                    (EXTRACT(EPOCH FROM pg_catalog.clock_timestamp() - '2000-01-01 00:00:00+00') * 1000000)::int8
             FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
            literal(slot)
        );
        let rows = timeout(CONNECT_TIMEOUT, sql.rows(&question)).await;
        let rows = rows.unwrap_or_else(|_| Err(Failure::lost("the server does not answer")))?;
        let text = |column: usize| rows.first()?.get(column)?.as_deref();
        let log = || {
            let [flushed, confirmed, restart] = [0, 1, 2].map(|column| text(column).and_then(parse_lsn));
            Some(Self { flushed: flushed?, confirmed: confirmed?, restart: restart?, clock: text(3)?.parse().ok()? })
        };
        Ok(log())
    }

    /// The next block behind a position, of so much WAL at least; `None` where the stream is cheaper.
    fn next(&self, after: u64, bytes: u64) -> Option<Block> {
        let bytes = bytes.max(after.saturating_sub(self.restart) / BLOCK_READS_AGAIN);
        // A rest too small for a block comes along.
        let upto = after.saturating_add(bytes);
        let upto = if upto + BLOCK_BYTES_MIN > self.flushed { self.flushed } else { upto };
        let is_worth_it = bytes <= BLOCK_BYTES_MAX && self.flushed >= after + BLOCK_BYTES_MIN;
        is_worth_it.then_some(Block { after, upto, clock: self.clock })
    }
}

impl Connection {
    /// Makes the slot's copy, and answers its name; `None` where there is no room for it. From then on the slot counts as being read.
    ///
    /// # Errors
    /// The connection is gone.
    pub async fn copy_slot(&mut self) -> Result<Option<String>, SourceError> {
        if let Some(attempts) = &self.attempts {
            // Until a block brings something.
            attempts.patience.grow();
        }
        match self.session.command(&self.reading.copy()).await {
            Ok(row) => Ok(row.into_iter().flatten().next()),
            Err(failure) if !failure.code.is_empty() => {
                tracing::info!(cause = failure.message, "catching up in blocks failed; streaming instead");
                Ok(None)
            }
            Err(failure) => Err(self.at(&failure)),
        }
    }

    /// Reads in blocks what lies far behind, from the slot's copy, then as [`Connection::run`].
    pub async fn catch_up_and_run(mut self, copy: String) {
        let Err(error) = self.catch_up(copy).await else { return self.run().await };
        if let Some(attempts) = &self.attempts {
            attempts.failed.store(!self.groups.is_closed(), Ordering::Relaxed);
        }
        // A stream may bring what a block cannot; otherwise it says what is the matter.
        let error = match error {
            SourceError::Stop(why) => SourceError::Retry(why),
            other => other,
        };
        // A query that is given up must end, whenever somebody takes the reason.
        self.session.close();
        while timeout(BLOCK_STALLS, self.groups.reserve()).await.is_err() {
            // A server may drop a slot that nobody reads for long.
            self.confirm_aside().await;
        }
        let _ = self.groups.send(Err(error)).await;
    }

    /// Tells the server what is stored, in a session that has the slot for a moment; answers whether it heard it.
    async fn confirm_aside(&self) -> bool {
        let Ok(mut session) = self.stream(self.received).await else { return false };
        let told = send_status(&mut session, &self.positions, self.received, StatusUpdate::Feedback).await.is_ok();
        // Else it may still have the slot when that is needed.
        session.end().await;
        told
    }

    /// Reads blocks for as long as that is cheaper than to stream, and begins to stream behind them.
    async fn catch_up(&mut self, copy: String) -> Result<(), SourceError> {
        // The server gathers a block's rows.
        let gathers = self.session.command("SET work_mem = '64MB'").await;
        gathers.map_err(|failure| self.at(&failure))?;
        let mut aside = self.target.session().await?;
        self.is_answered_by(ServerIdentity::of(&mut aside).await)?;
        let confirm_at = Instant::now() + BLOCKS_TELL_EVERY;
        let mut blocks =
            Blocks { connection: self, copy, aside, successor: None, confirm_at, failed_confirms: 0, released_upto: 0 };
        blocks.read().await?;
        if let Some(successor) = blocks.successor {
            self.session = successor;
            return Ok(());
        }
        let streams = match self.stream(self.received).await {
            Ok(session) => session,
            Err(_) => {
                // Where `max_wal_senders` leaves no room for two.
                self.session.end().await;
                self.stream(self.received).await?
            }
        };
        self.session = streams;
        Ok(())
    }

    /// Another session with the same server, which streams behind a position.
    async fn stream(&self, after: u64) -> Result<ReplicationSession, SourceError> {
        let mut session = self.target.replication(SLOT_LOCK_TIMEOUT).await?;
        self.is_answered_by(ServerIdentity::ask(&mut session).await)?;
        session.watch_behind(after.max(self.resumed_at)).await.map_err(|failure| self.at(&failure))?;
        let started = session.start(&self.reading.stream(after)).await;
        started.map_err(|failure| self.at(&failure))?;
        Ok(session)
    }

    /// After a failover another server may answer, and what was received is to be compared with its history.
    fn is_answered_by(&self, identity: Result<ServerIdentity, Failure>) -> Result<(), SourceError> {
        let identity = identity.map_err(|failure| self.at(&failure))?;
        if identity.is(&self.identity) && identity.timeline == self.identity.timeline {
            return Ok(());
        }
        let label = self.target.label();
        Err(SourceError::Retry(
            label.problem(Kind::SourceUnavailable, format!("another server answers than at the beginning: {identity}")),
        ))
    }
}

/// A slot's copy that is read in blocks.
struct Blocks<'a> {
    /// Its session has the copy.
    connection: &'a mut Connection,
    copy: String,
    /// For questions, while the connection's own session answers a block.
    aside: Sql,
    /// It streams behind the last block.
    successor: Option<ReplicationSession>,
    /// When the server is told again what is stored.
    confirm_at: Instant,
    /// How often in a row that failed.
    failed_confirms: u32,
    /// Up to where the server may have removed its WAL.
    released_upto: u64,
}

impl Blocks<'_> {
    /// Asks for a block, delivers the one before, says what is stored; until the log's end is near, or the stream is cheaper.
    async fn read(&mut self) -> Result<(), SourceError> {
        let mut progress = self.progress().await?;
        let from = progress.map_or(0, |progress| progress.confirmed);
        self.released_upto = from;
        let (mut bytes, mut empty) = (BLOCK_BYTES_MIN, 0);
        let mut next = self.request(progress.and_then(|progress| progress.next(from, bytes))).await?;
        while let Some(block) = next {
            // The server decodes the one behind while this one is delivered.
            bytes = (bytes * 2).min(BLOCK_BYTES);
            next = self.request(progress.and_then(|progress| progress.next(block.upto, bytes))).await?;
            let last = next.unwrap_or(block);
            let reaches_the_end = progress.is_some_and(|progress| progress.flushed == last.upto);
            if reaches_the_end && self.successor.is_none() {
                // A stream reads its WAL again, too, before it brings anything.
                self.successor = self.connection.stream(last.upto).await.ok();
                self.confirm_at = Instant::now();
            }
            let brought = self.deliver(block).await?;
            self.connection.received = self.connection.received.max(block.upto);
            let is_empty = brought < (block.upto - block.after) / 256;
            if let Some(attempts) = self.connection.attempts.as_ref().filter(|_| !is_empty) {
                attempts.patience.reset();
            }
            if self.successor.is_some() {
                continue;
            }
            // Others write, or a large transaction goes on.
            empty = if is_empty { empty + 1 } else { 0 };
            if empty > 1 || self.failed_confirms > 2 {
                break;
            }
            self.release_wal().await?;
            progress = self.progress().await?;
            if next.is_none() {
                next = self.request(progress.and_then(|progress| progress.next(block.upto, bytes))).await?;
            }
        }
        Ok(())
    }

    async fn progress(&mut self) -> Result<Option<SlotProgress>, SourceError> {
        let progress = SlotProgress::ask(&mut self.aside, &self.copy).await;
        progress.map_err(|failure| self.connection.at(&failure))
    }

    /// Asks for a block, behind those that were asked for.
    async fn request(&mut self, block: Option<Block>) -> Result<Option<Block>, SourceError> {
        if let Some(block) = &block {
            let query = self.connection.reading.block(&self.copy, block.upto);
            let asked = self.connection.session.copy(&format!("COPY ({query}) TO STDOUT (FORMAT binary)")).await;
            asked.map_err(|failure| self.connection.at(&failure))?;
        }
        Ok(block)
    }

    /// Delivers the block that was asked for first, and answers its bytes.
    async fn deliver(&mut self, block: Block) -> Result<u64, SourceError> {
        let (began, mut brought) = (Instant::now(), 0);
        let mut heard_at = began;
        loop {
            self.confirm_stored().await;
            let Connection { session, groups, .. } = &mut *self.connection;
            let rows = tokio::select! {
                () = groups.closed() => Err(Failure::lost("nobody listens any more")),
                rows = session.rows() => rows,
                () = sleep_until(self.confirm_at) => continue,
                () = sleep_until(heard_at + CONNECTION_DEAD_AFTER) => Err(Failure::lost("the server does not answer")),
            };
            let rows = rows.map_err(|failure| self.connection.at(&failure))?;
            let ended = rows.is_empty();
            let frames: Vec<Bytes> = match ended {
                true => vec![keepalive(block.upto, block.clock)],
                false => rows.into_iter().filter_map(|row| frame(row, block.clock)).collect(),
            };
            brought += frames.iter().map(|frame| frame.len() as u64).sum::<u64>();
            let patient_until = (Instant::now() + BLOCK_STALLS).min(began + BLOCK_LASTS);
            let Ok(taken) = timeout_at(patient_until, self.connection.groups.send(Ok(frames))).await else {
                let stalled = Failure::lost("a query for changes was given up while the applier stalls");
                return Err(self.connection.at(&stalled));
            };
            if ended || taken.is_err() {
                let (wal, ms) = (block.upto - block.after, began.elapsed().as_millis());
                tracing::debug!(wal, brought, ms, "a block was read");
                return Ok(brought);
            }
            heard_at = Instant::now();
        }
    }

    /// Tells the server now and then what is stored: the transaction leader keeps what may be sent again.
    async fn confirm_stored(&mut self) {
        let began = Instant::now();
        if began < self.confirm_at {
            return;
        }
        let Connection { positions, received, feedback, .. } = &*self.connection;
        if let Some(session) = &mut self.successor {
            self.confirm_at = began + *feedback;
            if send_status(session, positions, *received, StatusUpdate::Feedback).await.is_err() {
                self.successor = None;
            }
            return;
        }
        self.failed_confirms = if self.connection.confirm_aside().await { 0 } else { self.failed_confirms + 1 };
        // A distant server is not to be asked all the time.
        self.confirm_at = Instant::now() + BLOCKS_TELL_EVERY.max(4 * began.elapsed());
    }

    /// Lets the server remove the WAL that nobody needs. It does so by itself as it decodes for a stream, and reads it again for this.
    async fn release_wal(&mut self) -> Result<(), SourceError> {
        let told = self.connection.positions.confirmed();
        if told < self.released_upto.saturating_add(BLOCKS_RELEASE_BYTES) {
            return Ok(());
        }
        let releasing = timeout(CONNECTION_DEAD_AFTER, self.aside.text(&self.connection.reading.forget(told))).await;
        let released = releasing.unwrap_or_else(|_| Err(Failure::lost("the slot does not move")));
        released.map_err(|failure| self.connection.at(&failure))?;
        self.released_upto = told;
        Ok(())
    }
}

/// How a binary COPY begins, with eight more bytes that say nothing.
const SIGNATURE: &[u8] = b"PGCOPY\n\xff\r\n\0";

/// Makes a row of three columns (position, transaction, message) the frame that a stream would have brought: the message stands
/// where it is, and what a frame says before it fits into what a row does. `None` for what is no row.
fn frame(mut row: BytesMut, clock: i64) -> Option<Bytes> {
    // Three columns; 8 bytes and the position; 4 bytes and the transaction; the length of the message.
    const BEFORE: usize = 2 + 12 + 8 + 4;
    if row.starts_with(SIGNATURE) {
        row.advance((SIGNATURE.len() + 8).min(row.len()));
    }
    let at: [u8; 8] = row.get(6..14)?.try_into().ok()?;
    let head = row.get_mut(..BEFORE)?;
    head[1] = b'w';
    head[2..10].copy_from_slice(&at);
    head[10..18].copy_from_slice(&at);
    head[18..].copy_from_slice(&clock.to_be_bytes());
    row.advance(1);
    Some(row.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::postgres::decoding::frame::{Decoder, Frame, header};
    use pg_walstream::protocol::LogicalReplicationMessage;

    fn row(at: u64, message: &[u8]) -> BytesMut {
        let mut row = BytesMut::new();
        row.extend(3_i16.to_be_bytes());
        row.extend(8_i32.to_be_bytes());
        row.extend(at.to_be_bytes());
        row.extend(4_i32.to_be_bytes());
        row.extend(7_u32.to_be_bytes());
        row.extend(i32::try_from(message.len()).unwrap().to_be_bytes());
        row.extend(message);
        row
    }

    #[test]
    fn a_row_is_read_as_a_frame_of_the_stream() {
        let mut first = BytesMut::from(SIGNATURE);
        first.extend([0; 8]);
        first.extend(row(77, &[b'I', 0, 0, 0, 5, b'N', 0, 1, b'n']));
        for row in [first, row(77, &[b'I', 0, 0, 0, 5, b'N', 0, 1, b'n'])] {
            let frame = frame(row, 5).unwrap();
            assert_eq!(header(&frame), (false, 77));
            let Frame::Message { sent_at, wal_at, message, .. } = Decoder::new().decode(frame).unwrap() else {
                panic!()
            };
            assert_eq!((sent_at.micros(), wal_at), (946_684_800_000_005, 77));
            assert!(matches!(*message, LogicalReplicationMessage::Insert { relation_id: 5, .. }));
        }
        assert_eq!(frame(BytesMut::from(&[0xff, 0xff][..]), 5), None, "the end of a COPY");
    }

    #[test]
    fn a_block_is_worth_what_is_read_again_for_it() {
        let mib = 1 << 20;
        let log = SlotProgress { flushed: 1000 * mib + 5, confirmed: 100 * mib, restart: 100 * mib, clock: 0 };
        let upto = |log: &SlotProgress, after, bytes| log.next(after, bytes).map(|block| block.upto);
        assert_eq!(upto(&log, 100 * mib, 8 * mib), Some(108 * mib));
        assert_eq!(upto(&log, 995 * mib, 8 * mib), Some(1000 * mib + 5), "no farther than the log");
        assert_eq!(upto(&log, 990 * mib, 8 * mib), Some(1000 * mib + 5), "with a rest too small for a block");
        assert_eq!(upto(&log, 999 * mib, 8 * mib), None, "what is near is streamed");
        assert_eq!(upto(&log, 500 * mib, 8 * mib), Some(540 * mib), "what is read again makes it larger");
        let log = SlotProgress { flushed: 4000 * mib, ..log };
        assert_eq!(upto(&log, 2600 * mib, 8 * mib), Some(2850 * mib));
        assert_eq!(upto(&log, 2700 * mib, 8 * mib), None, "and at last the stream cheaper");
    }
}
