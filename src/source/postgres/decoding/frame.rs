//! Decodes and builds the frames of the replication protocol. A frame's first byte is its type:
//!
//! | type | frame | fields |
//! |---|---|---|
//! | `w` | data | start position, end position, clock, and a message of pgoutput |
//! | `k` | keepalive | end position, clock, and whether a reply is requested |
//! | `r` | status update | received, flushed and applied positions, clock, and the same flag |
//!
//! Positions and clocks take eight bytes each.
//!
//! A *streamed block* is a part of a large transaction that the server sends before the transaction
//! ends, between the messages STREAM START and STREAM STOP.

use super::charset::Charset;
use super::error::ProtocolError;
use bytes::{Buf, Bytes};
use pg_walstream::protocol::{
    LogicalReplicationMessage, LogicalReplicationParser, parse_keepalive_message,
};
use untorn_core::record::HybridTime;

/// Microseconds from the Unix epoch to PostgreSQL's, 2000-01-01.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;

/// The version of pgoutput's protocol that carries prepared transactions (PostgreSQL 15).
pub const PROTOCOL_VERSION: u32 = 3;

// The offsets of the fields in the frames that a server sends.
const DATA_START: usize = 1;
const DATA_END: usize = 9;
const DATA_CLOCK: usize = 17;
const DATA_MESSAGE: usize = 25;
const KEEPALIVE_END: usize = 1;
const KEEPALIVE_REPLY: usize = 17;

/// One frame of the stream.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each row")]
pub enum Frame {
    /// Everything that ends at or before `end` has been sent.
    Keepalive {
        /// A WAL position. It may be zero, or less than an earlier one.
        end: u64,
        sent_at: HybridTime,
    },
    /// A message of pgoutput.
    Message {
        sent_at: HybridTime,
        /// The change's position in the WAL. It is not a stream position, but is the same every
        /// time the change is sent.
        wal_at: u64,
        /// The (sub)transaction that a change within a streamed block belongs to. Zero outside a
        /// block.
        sub_xid: u32,
        message: LogicalReplicationMessage,
    },
}

/// Decodes the frames of one connection. It is stateful, because earlier messages determine whether
/// a message carries an XID.
pub struct Decoder {
    parser: LogicalReplicationParser,
    /// Whether the next message is within a streamed block.
    in_block: bool,
    /// Set if text arrives in the database's encoding.
    charset: Option<Charset>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Decoder {
    /// Creates the decoder for a connection that has just started streaming.
    #[must_use]
    pub fn new() -> Self {
        Self::with_charset(None)
    }

    /// Like `new`, but converts text from `charset` if one is given.
    #[must_use]
    pub fn with_charset(charset: Option<Charset>) -> Self {
        Self {
            parser: LogicalReplicationParser::with_protocol_version(PROTOCOL_VERSION),
            in_block: false,
            charset,
        }
    }

    /// Decodes one frame: the payload of a CopyData message.
    ///
    /// # Errors
    /// The frame is malformed.
    pub fn decode(&mut self, frame: Bytes) -> Result<Frame, ProtocolError> {
        match frame.first() {
            Some(b'k') => {
                let keepalive = parse_keepalive_message(&frame)
                    .map_err(|error| ProtocolError::Unparsable { cause: error.to_string() })?;
                Ok(Frame::Keepalive { end: keepalive.wal_end, sent_at: time(keepalive.timestamp) })
            }
            Some(b'w') if frame.len() > DATA_MESSAGE => self.decode_data(frame),
            Some(b'w') => Err(ProtocolError::ShortFrame { bytes: frame.len() }),
            Some(tag) => Err(ProtocolError::UnknownFrame { tag: char::from(*tag) }),
            None => Err(ProtocolError::EmptyFrame),
        }
    }

    /// Decodes a data frame that is longer than its header.
    fn decode_data(&mut self, mut payload: Bytes) -> Result<Frame, ProtocolError> {
        let wal_at = read_u64(&payload, DATA_START);
        let sent_at = time(read_u64(&payload, DATA_CLOCK).cast_signed());
        payload.advance(DATA_MESSAGE);
        let sub_xid = self.sub_xid(&payload)?;
        if let Some(charset) = &self.charset {
            payload = charset.convert_message(payload, self.in_block);
        }

        let is_logical_message = payload.first() == Some(&b'M');
        let message = match self.parser.parse_wal_message_bytes(payload) {
            Ok(parsed) => parsed.message,
            // Another program may write a message whose prefix is not UTF-8. It only shows that
            // the server is alive.
            Err(_) if is_logical_message => return Ok(Frame::Keepalive { end: 0, sent_at }),
            Err(error) => return Err(ProtocolError::Unparsable { cause: error.to_string() }),
        };

        match message {
            LogicalReplicationMessage::StreamStart { .. } => self.in_block = true,
            LogicalReplicationMessage::StreamStop => self.in_block = false,
            _ => {}
        }
        Ok(Frame::Message { sent_at, wal_at, sub_xid, message })
    }

    /// Returns the XID that follows the type of a change within a streamed block, or zero for any
    /// other message.
    fn sub_xid(&self, message: &[u8]) -> Result<u32, ProtocolError> {
        match message {
            // These are Insert, Update, Delete, Truncate, Relation, Type and Message.
            [b'I' | b'U' | b'D' | b'T' | b'R' | b'Y' | b'M', rest @ ..] if self.in_block => {
                let xid = rest.first_chunk().ok_or(ProtocolError::ShortChange)?;
                Ok(u32::from_be_bytes(*xid))
            }
            _ => Ok(0),
        }
    }
}

/// The fields of a frame that its connection needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Header {
    /// Whether the server requests an immediate reply.
    pub reply_requested: bool,
    /// The frame's end position in the WAL, or zero if it has none.
    pub position: u64,
}

/// Reads a frame's header without decoding the rest.
#[must_use]
pub fn header(frame: &[u8]) -> Header {
    match frame.first() {
        Some(b'k') => Header {
            reply_requested: frame.get(KEEPALIVE_REPLY).is_some_and(|&requested| requested != 0),
            position: read_u64(frame, KEEPALIVE_END),
        },
        Some(b'w') => Header { reply_requested: false, position: read_u64(frame, DATA_END) },
        _ => Header::default(),
    }
}

/// Returns the first byte of a frame's pgoutput message, which says what kind it is.
#[must_use]
pub fn message_kind(frame: &[u8]) -> Option<u8> {
    match frame.first() {
        Some(b'w') => frame.get(DATA_MESSAGE).copied(),
        _ => None,
    }
}

/// Reads the eight bytes at `offset`. Returns zero if the frame is too short.
fn read_u64(frame: &[u8], offset: usize) -> u64 {
    frame
        .get(offset..offset + 8)
        .and_then(|bytes| bytes.try_into().ok())
        .map_or(0, u64::from_be_bytes)
}

/// Builds a standby status update. The server may discard everything up to `flushed`.
#[must_use]
pub fn status_update(
    received: u64,
    flushed: u64,
    now: HybridTime,
    reply_requested: bool,
) -> [u8; 34] {
    let mut out = [0; 34];
    out[0] = b'r';
    out[1..9].copy_from_slice(&received.to_be_bytes());
    out[9..17].copy_from_slice(&flushed.to_be_bytes());

    // The flushed position is also reported as the applied position.
    out[17..25].copy_from_slice(&flushed.to_be_bytes());
    let micros = i64::try_from(now.micros()).unwrap_or(i64::MAX) - POSTGRES_EPOCH_MICROS;
    out[25..33].copy_from_slice(&micros.to_be_bytes());
    out[33] = u8::from(reply_requested);
    out
}

/// Builds a keepalive frame like the server's, for changes that are read by a query. `clock` is in
/// microseconds since 2000.
#[must_use]
pub fn keepalive(end: u64, clock: i64) -> Bytes {
    let mut out = Vec::with_capacity(18);
    out.push(b'k');
    out.extend(end.to_be_bytes());
    out.extend(clock.to_be_bytes());
    out.push(0);
    out.into()
}

/// Converts a PostgreSQL timestamp to a hybrid time. Times before 1970 become the minimum.
#[must_use]
pub fn time(timestamp: i64) -> HybridTime {
    HybridTime::from_micros(
        u64::try_from(timestamp.saturating_add(POSTGRES_EPOCH_MICROS)).unwrap_or(0),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn data(payload: &[u8]) -> Bytes {
        let mut frame = vec![b'w'];
        frame.extend([0; 24]);
        frame.extend(payload);
        frame.into()
    }

    #[test]
    fn a_change_within_a_block_carries_its_subtransaction() {
        let mut decoder = Decoder::new();
        decoder.decode(data(&[b'S', 0, 0, 0, 9, 1])).unwrap();
        let insert = [b'I', 0, 0, 0, 11, 0, 0, 0, 5, b'N', 0, 1, b't', 0, 0, 0, 1, b'x'];
        let Frame::Message { sub_xid, message, .. } = decoder.decode(data(&insert)).unwrap() else {
            panic!()
        };
        assert_eq!(sub_xid, 11);
        assert!(matches!(message, LogicalReplicationMessage::Insert { relation_id: 5, .. }));
        decoder.decode(data(b"E")).unwrap();
        let insert = [b'I', 0, 0, 0, 5, b'N', 0, 1, b'n'];
        let Frame::Message { sub_xid, .. } = decoder.decode(data(&insert)).unwrap() else {
            panic!()
        };
        assert_eq!(sub_xid, 0);
    }

    #[test]
    fn a_keepalive_has_a_position_and_a_reply_flag() {
        let mut frame = vec![b'k'];
        frame.extend(77u64.to_be_bytes());
        frame.extend(0i64.to_be_bytes());
        frame.push(1);
        assert_eq!(header(&frame), Header { reply_requested: true, position: 77 });
        let Frame::Keepalive { end, sent_at } = Decoder::new().decode(frame.into()).unwrap() else {
            panic!()
        };
        assert_eq!((end, sent_at.micros()), (77, 946_684_800_000_000));
    }

    #[test]
    fn a_status_update_has_the_protocols_layout() {
        let out = status_update(3, 2, HybridTime::from_micros(946_684_800_000_005), true);
        assert_eq!((out[0], out[8], out[16], out[24], out[32], out[33]), (b'r', 3, 2, 2, 5, 1));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(frames: Vec<Vec<u8>>) {
            let mut decoder = Decoder::new();
            for frame in frames {
                let _ = header(&frame);
                let _ = decoder.decode(data(&frame));
                let _ = decoder.decode(frame.into());
            }
        }
    }
}
