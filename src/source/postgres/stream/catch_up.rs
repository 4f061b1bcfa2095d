//! Reading in blocks: how a stream that is far behind catches up.
//!
//! A streaming server sends every change separately, and checks for client messages after each.
//! These system calls cost more than decoding the WAL, and limit the stream's speed. Query results,
//! by contrast, are sent 8 KiB at a time. A large backlog is therefore read with
//! `pg_logical_slot_get_binary_changes`, several MiB of WAL at a time, and streaming starts where
//! the last block ended. The rows are converted to the frames that streaming would have delivered,
//! so code downstream of the connection task sees no difference.
//!
//! A short backlog needs one session, and a long one three:
//!
//! - The connection's own session has **a temporary copy of the slot**, and returns the blocks.
//!   Such a query consumes changes whether or not they are stored, so the slot itself must not be
//!   read this way. After the last block, the session advances the slot, and streams from it.
//! - A **control** session reads the server's progress meanwhile, and lets it remove WAL.
//! - A **streaming** session is opened briefly every two seconds, to confirm what is stored.
//!
//! **Duplicates** are dropped by the assembler: changes that were not confirmed when the slot was
//! copied, and any branch that was prepared before then and is resent in full with its COMMIT
//! PREPARED.
//!
//! **The cost of a block.** Its query starts at the slot's restart position, and rereads the WAL
//! from there. That position advances about once per 15 s of WAL, and a long transaction holds it
//! back. Blocks then grow, until streaming is cheaper. Streaming is also cheaper during a large
//! transaction, because blocks return none of it before its end. In both cases the connection
//! switches to streaming. If it is still far behind after a while, the stream is reopened and
//! starts with blocks again.

use super::connection::{Connection, StatusUpdate, send_status};
use crate::limits::{
    BLOCK_BYTES, BLOCK_BYTES_FIRST, BLOCK_BYTES_MAX, BLOCK_BYTES_MIN, BLOCK_REREAD_FACTOR,
    BLOCK_STALL_TIMEOUT, BLOCK_TIMEOUT, BLOCKS_CONFIRM_INTERVAL, BLOCKS_RELEASE_BYTES,
    BLOCKS_STORED_WAIT, BURST_PAUSE, SLOT_LOCK_TIMEOUT,
};
use crate::postgres::decoding::frame::keepalive;
use crate::postgres::error::{reconnect, transient};
use crate::postgres::server::failover::ServerIdentity;
use crate::postgres::server::session::SourceSessions;
use crate::postgres::server::wire::ReplicationSession;
use bytes::{Buf, Bytes, BytesMut};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use untorn_api::source::SourceError;
use untorn_core::limits::CONNECT_TIMEOUT;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_pg_client::limits::CONNECTION_DEAD_AFTER;
use untorn_pg_client::{Failure, Sql, literal};

/// The positions of the server's WAL and of the slot's copy.
#[derive(Debug, Clone, Copy)]
struct SlotProgress {
    flushed: u64,
    /// Transactions that end at or before this position are not returned again.
    confirmed: u64,
    /// Where the copy's next query begins to decode.
    restart: u64,
    /// The server's clock, in the format used in frames.
    clock: i64,
}

/// A requested block: the transactions that end after `after`, up to and including `upto`.
#[derive(Debug, Clone, Copy)]
struct Block {
    after: u64,
    upto: u64,
    clock: i64,
}

impl SlotProgress {
    fn query(slot: &str) -> String {
        format!(
            "SELECT pg_catalog.pg_current_wal_flush_lsn(), confirmed_flush_lsn, restart_lsn,
                    (EXTRACT(EPOCH FROM pg_catalog.clock_timestamp() - '2000-01-01 00:00:00+00')
                        * 1000000)::int8
             FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
            literal(slot)
        )
    }

    fn parse(row: &[Option<String>]) -> Option<Self> {
        let [Some(flushed), Some(confirmed), Some(restart), Some(clock)] = row else { return None };
        Some(Self {
            flushed: parse_lsn(flushed)?,
            confirmed: parse_lsn(confirmed)?,
            restart: parse_lsn(restart)?,
            clock: clock.parse().ok()?,
        })
    }

    /// Returns the next block after `after`, covering at least `bytes` of WAL, or `None` if
    /// streaming is cheaper.
    fn next_block(&self, after: u64, bytes: u64) -> Option<Block> {
        // Each query rereads the WAL from `restart`. The block grows so that this stays a small
        // part of its cost.
        let bytes = bytes.max(after.saturating_sub(self.restart) / BLOCK_REREAD_FACTOR);
        // Include a remainder that is too small for a block of its own.
        let upto = after.saturating_add(bytes);
        let upto = if upto + BLOCK_BYTES_FIRST > self.flushed { self.flushed } else { upto };
        let is_worth_it = bytes <= BLOCK_BYTES_MAX && self.flushed >= after + BLOCK_BYTES_MIN;
        is_worth_it.then_some(Block { after, upto, clock: self.clock })
    }
}

impl Connection {
    /// Copies the slot and returns the copy's name, or `None` if the server refuses, for example
    /// for lack of a free slot. From then on the slot counts as active.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn copy_slot(&mut self) -> Result<Option<String>, SourceError> {
        if let Some(attempts) = &self.attempts {
            // Count the attempt as futile in advance. The limit is reset once a block returns data.
            attempts.streaming_limit.grow();
        }
        match self.session.command(&self.read_options.copy_query()).await {
            Ok(row) => Ok(row.into_iter().flatten().next()),
            Err(failure) if !failure.code.is_empty() => {
                tracing::info!(
                    cause = failure.message,
                    "catching up in blocks failed; streaming instead"
                );
                Ok(None)
            }
            Err(failure) => Err(self.source_error(&failure)),
        }
    }

    /// Reads the backlog in blocks from the slot's copy, then continues as [`Connection::run`].
    pub async fn catch_up_and_run(mut self, copy: String) {
        let Err(error) = self.catch_up(copy).await else { return self.run().await };
        if let Some(attempts) = &self.attempts {
            attempts.failed.store(!self.groups.is_closed(), Ordering::Relaxed);
        }

        // Streaming may succeed where a block failed. If not, it reports the actual problem.
        let error = match error {
            SourceError::Stop(why) => SourceError::Retry(why),
            other => other,
        };

        // The abandoned query must end now, however long the consumer takes to receive the error.
        self.session.close();
        while timeout(BLOCK_STALL_TIMEOUT, self.groups.reserve()).await.is_err() {
            // A server may drop a slot that is inactive for too long.
            self.confirm_in_new_session().await;
        }
        let _ = self.groups.send(Err(error)).await;
    }

    /// Confirms the stored position in a session that acquires the slot briefly. Returns whether
    /// that succeeded.
    async fn confirm_in_new_session(&self) -> bool {
        let Ok(mut session) = self.open_streaming(self.received).await else { return false };
        let is_sent =
            send_status(&mut session, &self.positions, self.received, StatusUpdate::Feedback)
                .await
                .is_ok();
        // Otherwise this session might still hold the slot when it is needed next.
        session.end().await;
        is_sent
    }

    /// Reads blocks while that is cheaper than streaming, then starts streaming after them.
    async fn catch_up(&mut self, copy: String) -> Result<(), SourceError> {
        // The server buffers all rows of a block.
        let result = self.session.command("SET work_mem = '64MB'").await;
        result.map_err(|failure| self.source_error(&failure))?;
        let confirm_at = Instant::now() + BLOCKS_CONFIRM_INTERVAL;
        let mut blocks = BlockReader {
            connection: self,
            copy,
            control: None,
            outstanding: 0,
            confirm_at,
            failed_confirms: 0,
            released_upto: 0,
        };
        blocks.read().await?;
        if blocks.outstanding == 0 {
            return blocks.finish().await;
        }

        // Replacing the session cancels the abandoned block, and drops the slot's copy.
        let streaming = match self.open_streaming(self.received).await {
            Ok(session) => session,
            Err(_) => {
                // `max_wal_senders` may not allow two sessions.
                self.session.end().await;
                self.open_streaming(self.received).await?
            }
        };
        self.session = streaming;
        Ok(())
    }

    /// Opens another session on the same server, which streams from after `after`.
    async fn open_streaming(&self, after: u64) -> Result<ReplicationSession, SourceError> {
        let mut session = self.target.replication(SLOT_LOCK_TIMEOUT).await?;
        self.check_same_server(ServerIdentity::identify(&mut session).await)?;
        session
            .watch_after(after.max(self.resumed_at))
            .await
            .map_err(|failure| self.source_error(&failure))?;
        let started = session.start(&self.read_options.stream_command(after)).await;
        started.map_err(|failure| self.source_error(&failure))?;
        Ok(session)
    }

    /// Checks that the server is unchanged. After a failover, the received changes must first be
    /// compared with the new server's history.
    fn check_same_server(
        &self,
        identity: Result<ServerIdentity, Failure>,
    ) -> Result<(), SourceError> {
        let identity = identity.map_err(|failure| self.source_error(&failure))?;
        if identity.is_same_server(&self.identity) && identity.timeline == self.identity.timeline {
            return Ok(());
        }
        let label = self.target.label();
        Err(transient(
            &label,
            format!("connected to a different server while catching up: {identity}"),
        ))
    }
}

/// Reads a slot's copy in blocks.
struct BlockReader<'a> {
    /// The connection whose session owns the copy.
    connection: &'a mut Connection,
    /// The name of the slot's temporary copy.
    copy: String,
    /// A session for other queries while the connection's own session returns a block.
    control: Option<Sql>,
    /// The number of blocks that were requested and not delivered.
    outstanding: usize,
    /// When to confirm the stored position next.
    confirm_at: Instant,
    /// The number of consecutive failed confirmations.
    failed_confirms: u32,
    /// The position up to which the server may have removed its WAL.
    released_upto: u64,
}

impl BlockReader<'_> {
    /// Repeatedly requests a block, delivers the previous one and confirms the stored position,
    /// until the end of the WAL is near or streaming is cheaper.
    async fn read(&mut self) -> Result<(), SourceError> {
        let mut progress = self.progress().await?;
        let from = progress.map_or(0, |progress| progress.confirmed);
        self.released_upto = from;

        // Blocks start small and double, because no row arrives until its whole block is decoded.
        let mut bytes = BLOCK_BYTES_FIRST;
        let mut empty_blocks = 0;
        let mut next = self.request(progress, from, bytes).await?;
        while let Some(block) = next {
            // The server decodes the next block while this one is delivered.
            bytes = (bytes * 2).min(BLOCK_BYTES);
            next = self.request(progress, block.upto, bytes).await?;
            let delivered = self.deliver(block).await?;
            self.outstanding -= 1;
            self.connection.received = self.connection.received.max(block.upto);

            // A block counts as empty if its changes are negligible compared to the WAL that it
            // covers.
            let is_empty = delivered < (block.upto - block.after) / 256;
            if !is_empty && let Some(attempts) = &self.connection.attempts {
                attempts.streaming_limit.reset();
            }

            // The last block is under way, so there is nothing to plan or to abandon.
            if next.zip(progress).is_some_and(|(next, progress)| next.upto == progress.flushed) {
                continue;
            }

            // An empty block means that the WAL is unrelated to this stream, or that a large
            // transaction is in progress.
            empty_blocks = if is_empty { empty_blocks + 1 } else { 0 };
            if empty_blocks > 1 || self.failed_confirms > 2 {
                break;
            }
            self.release_wal().await?;
            progress = self.progress().await?;

            // The server may have written enough for another block in the meantime.
            let has_grown = progress.is_some_and(|it| it.flushed >= block.upto + BLOCK_BYTES_FIRST);
            if next.is_none() && has_grown {
                next = self.request(progress, block.upto, bytes).await?;
            }
        }
        Ok(())
    }

    /// Starts streaming after the last block.
    ///
    /// A stream rereads the WAL from its slot's restart position, with a system call for each
    /// record. Advancing the slot first is four times cheaper.
    async fn finish(mut self) -> Result<(), SourceError> {
        // Only the connection's own session can drop the copy, and it is free now.
        self.control = None;
        let Connection { positions, received, resumed_at, .. } = &*self.connection;
        // The puller still has the end of the last block to store, so this wait costs it nothing.
        let mut logged = *resumed_at;
        let mut advanced_at = Instant::now();
        while logged < *received && advanced_at.elapsed() < BLOCKS_STORED_WAIT {
            sleep(BURST_PAUSE).await;
            if positions.logged() > logged {
                logged = positions.logged();
                advanced_at = Instant::now();
            }
        }

        // The server moves the restart position freely only within WAL that is already confirmed.
        // Advancing the slot confirms it too, and costs less than a session if there is little WAL.
        let stored = positions.confirmable();
        if stored > self.released_upto {
            let is_long = stored - self.released_upto > BLOCK_BYTES_FIRST;
            if !(is_long && self.connection.confirm_in_new_session().await) {
                self.advance(stored).await?;
            }
            self.advance(self.connection.positions.confirmable()).await?;
        }

        let drop_copy =
            format!("SELECT pg_catalog.pg_drop_replication_slot({})", literal(&self.copy));
        self.query(&drop_copy, CONNECT_TIMEOUT).await?;
        let Connection { session, received, resumed_at, .. } = &mut *self.connection;
        let watched = session.watch_after((*received).max(*resumed_at)).await;
        watched.map_err(|failure| self.connection.source_error(&failure))?;
        self.connection.start().await
    }

    /// Returns a query's first row. It runs in the connection's own session, unless that is busy.
    async fn query(
        &mut self,
        query: &str,
        limit: Duration,
    ) -> Result<Vec<Option<String>>, SourceError> {
        if self.outstanding > 0 && self.control.is_none() {
            let mut control = self.connection.target.session().await?;
            self.connection.check_same_server(ServerIdentity::query(&mut control).await)?;
            self.control = Some(control);
        }
        let row = async {
            match &mut self.control {
                Some(control) => {
                    Ok(control.rows(query).await?.into_iter().next().unwrap_or_default())
                }
                None => self.connection.session.command(query).await,
            }
        };
        let row = timeout(limit, row)
            .await
            .unwrap_or_else(|_| Err(Failure::connection("the server does not respond")));
        row.map_err(|failure| self.connection.source_error(&failure))
    }

    /// Returns `None` if the slot's copy no longer exists.
    async fn progress(&mut self) -> Result<Option<SlotProgress>, SourceError> {
        let row = self.query(&SlotProgress::query(&self.copy), CONNECT_TIMEOUT).await?;
        Ok(SlotProgress::parse(&row))
    }

    async fn advance(&mut self, upto: u64) -> Result<(), SourceError> {
        self.query(&self.connection.read_options.advance_query(upto), CONNECTION_DEAD_AFTER)
            .await?;
        self.released_upto = upto;
        Ok(())
    }

    /// Queues the request for the block that follows `after`, behind the earlier requests. Returns
    /// `None` if streaming is cheaper, or the slot's copy no longer exists.
    async fn request(
        &mut self,
        progress: Option<SlotProgress>,
        after: u64,
        bytes: u64,
    ) -> Result<Option<Block>, SourceError> {
        let Some(block) = progress.and_then(|progress| progress.next_block(after, bytes)) else {
            return Ok(None);
        };
        let query = self.connection.read_options.block_query(&self.copy, block.upto);
        let statement = format!("COPY ({query}) TO STDOUT (FORMAT binary)");
        let sent = self.connection.session.copy(&statement).await;
        sent.map_err(|failure| self.connection.source_error(&failure))?;
        self.outstanding += 1;
        Ok(Some(block))
    }

    /// Delivers the oldest requested block, and returns its size in bytes.
    async fn deliver(&mut self, block: Block) -> Result<u64, SourceError> {
        let started_at = Instant::now();
        let mut brought = 0;
        let mut last_received_at = started_at;
        loop {
            self.confirm_stored().await;
            let Connection { session, groups, .. } = &mut *self.connection;

            // Decoding may take long, so the wait is interrupted whenever a confirmation is due.
            let rows = tokio::select! {
                () = groups.closed() => Err(Failure::connection("the stream was closed")),
                rows = session.rows() => rows,
                () = sleep_until(self.confirm_at) => continue,
                () = sleep_until(last_received_at + CONNECTION_DEAD_AFTER) => {
                    if session.received_at > last_received_at {
                        last_received_at = session.received_at;
                        continue;
                    }
                    Err(Failure::connection("the server does not respond"))
                }
            };
            let rows = rows.map_err(|failure| self.connection.source_error(&failure))?;
            let ended = rows.is_empty();
            let frames: Vec<Bytes> = if ended {
                // A keepalive tells the assembler that it has everything up to the block's end.
                vec![keepalive(block.upto, block.clock)]
            } else {
                rows.into_iter().filter_map(|row| row_to_frame(row, block.clock)).collect()
            };
            brought += frames.iter().map(|frame| frame.len() as u64).sum::<u64>();

            // The running query keeps the server from removing dead rows, so it must not wait long
            // for a stalled applier.
            let deadline = (Instant::now() + BLOCK_STALL_TIMEOUT).min(started_at + BLOCK_TIMEOUT);
            let Ok(sent) = timeout_at(deadline, self.connection.groups.send(Ok(frames))).await
            else {
                let reason = "a query for changes was abandoned because the applier stalled";
                return Err(reconnect(&self.connection.target.label(), reason));
            };
            sent.map_err(|_| reconnect(&self.connection.target.label(), "the stream was closed"))?;
            if ended {
                let wal = block.upto - block.after;
                let ms = started_at.elapsed().as_millis();
                tracing::debug!(wal, brought, ms, "read a block");
                return Ok(brought);
            }
            last_received_at = Instant::now();
        }
    }

    /// Periodically confirms the stored position, because the transaction leader retains state for
    /// everything that may be sent again.
    async fn confirm_stored(&mut self) {
        let started_at = Instant::now();
        if started_at < self.confirm_at {
            return;
        }
        self.failed_confirms = if self.connection.confirm_in_new_session().await {
            0
        } else {
            self.failed_confirms + 1
        };
        // Back off for a server with high latency.
        self.confirm_at = Instant::now() + BLOCKS_CONFIRM_INTERVAL.max(4 * started_at.elapsed());
    }

    /// Lets the server remove WAL that is no longer needed. A streaming slot does this as it
    /// decodes. Here it requires advancing the slot, which rereads the WAL.
    async fn release_wal(&mut self) -> Result<(), SourceError> {
        let confirmed = self.connection.positions.confirmed();
        if confirmed < self.released_upto.saturating_add(BLOCKS_RELEASE_BYTES) {
            return Ok(());
        }
        self.advance(confirmed).await
    }
}

/// The signature of a binary COPY. Eight more header bytes follow, and are ignored.
const SIGNATURE: &[u8] = b"PGCOPY\n\xff\r\n\0";

/// Converts a row of three columns (position, XID, message) to the frame that streaming would have
/// delivered. This works in place, because a frame's header fits in the bytes that precede the
/// row's message. Returns `None` for anything but a row.
fn row_to_frame(mut row: BytesMut, clock: i64) -> Option<Bytes> {
    // The column count, the position and the XID with their lengths, and the length of the message.
    const HEADER_BYTES: usize = 2 + 12 + 8 + 4;
    if row.starts_with(SIGNATURE) {
        row.advance((SIGNATURE.len() + 8).min(row.len()));
    }

    // The position follows the column count and its own length. The COPY's trailer is too short to
    // have one.
    let at: [u8; 8] = row.get(6..14)?.try_into().ok()?;

    // A frame's header is one byte shorter than a row's. It has a type, two positions and a clock.
    let head = row.get_mut(..HEADER_BYTES)?;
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
    use crate::postgres::decoding::frame::{Decoder, Frame, Header, header};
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
            let frame = row_to_frame(row, 5).unwrap();
            assert_eq!(header(&frame), Header { reply_requested: false, position: 77 });
            let Frame::Message { sent_at, wal_at, message, .. } =
                Decoder::new().decode(frame).unwrap()
            else {
                panic!()
            };
            assert_eq!((sent_at.micros(), wal_at), (946_684_800_000_005, 77));
            assert!(matches!(message, LogicalReplicationMessage::Insert { relation_id: 5, .. }));
        }
        assert_eq!(row_to_frame(BytesMut::from(&[0xff, 0xff][..]), 5), None, "the end of a COPY");
    }

    #[test]
    fn blocks_grow_with_the_wal_that_is_reread() {
        let mib = 1 << 20;
        let progress = SlotProgress {
            flushed: 1000 * mib + 5,
            confirmed: 100 * mib,
            restart: 100 * mib,
            clock: 0,
        };
        let upto = |progress: &SlotProgress, after, bytes| {
            progress.next_block(after, bytes).map(|block| block.upto)
        };
        assert_eq!(upto(&progress, 100 * mib, 8 * mib), Some(108 * mib));
        assert_eq!(
            upto(&progress, 995 * mib, 8 * mib),
            Some(1000 * mib + 5),
            "a block ends at the flush position"
        );
        assert_eq!(
            upto(&progress, 990 * mib, 8 * mib),
            Some(1000 * mib + 5),
            "a small remainder is included"
        );
        assert_eq!(
            upto(&progress, 1000 * mib - mib / 4, 8 * mib),
            None,
            "a small backlog is streamed"
        );
        assert_eq!(
            upto(&progress, 500 * mib, 8 * mib),
            Some(540 * mib),
            "rereading makes the block larger"
        );
        let progress = SlotProgress { flushed: 4000 * mib, ..progress };
        assert_eq!(upto(&progress, 2600 * mib, 8 * mib), Some(2850 * mib));
        assert_eq!(upto(&progress, 2700 * mib, 8 * mib), None, "streaming is eventually cheaper");
    }
}
