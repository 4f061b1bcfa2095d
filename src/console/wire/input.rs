//! A client's bytes as messages.

use crate::console::error::{Result, SqlError};
use crate::console::values::utf8;
use crate::limits::{CONSOLE_BUFFER_BYTES, CONSOLE_IDLE_BUFFER_BYTES, CONSOLE_STALL};
use bytes::{Buf, BytesMut};
use pgwire::messages::{DecodeContext, PgWireFrontendMessage};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

/// PostgreSQL's own limit: a length above it is no length.
const LENGTH_MAX: usize = 1 << 30;
/// A message's type and length.
const HEAD: usize = 5;

/// A message's type, and the message or what is wrong with it. The next can be read all the same.
pub type Frame = (u8, Result<PgWireFrontendMessage>);

pub struct Input<R> {
    io: R,
    buffer: BytesMut,
    has_ended: bool,
}

impl<R: AsyncRead + Unpin> Input<R> {
    pub fn new(io: R) -> Self {
        Self { io, buffer: BytesMut::new(), has_ended: false }
    }

    /// Waits for the first byte of a message, or for the client's end.
    async fn begun(&mut self) {
        if self.buffer.is_empty() {
            // What a large message has needed is given back.
            self.buffer = BytesMut::new();
            self.read().await;
        }
    }

    /// Waits until the client is gone, as far as that can be seen without taking in much.
    pub async fn ended(&mut self) {
        while !self.has_ended {
            if self.buffer.len() >= CONSOLE_BUFFER_BYTES {
                std::future::pending::<()>().await;
            }
            self.read().await;
        }
    }

    /// Reads past all that comes. A socket that is closed with unread bytes is reset, and its last message may be lost.
    pub async fn drain(&mut self) {
        while !self.has_ended {
            self.buffer.clear();
            self.read().await;
        }
    }

    /// `None` where the client has left. A message above `most` bytes is read past. An error ends the connection.
    pub async fn next(&mut self, most: usize) -> Result<Option<Frame>> {
        self.begun().await;
        if self.buffer.is_empty() {
            return Ok(None);
        }
        self.fill(HEAD).await?;
        let (kind, length) = (self.buffer[0], (&self.buffer[1..]).get_u32() as usize);
        if !b"BCDEFHPQSXcdfp".contains(&kind) {
            return Err(violation(format!("invalid frontend message type {kind}")));
        }
        if !(4..=LENGTH_MAX).contains(&length) {
            return Err(violation(format!("invalid message length {length}")));
        }
        if length > most {
            self.skip(length + 1).await?;
            let error = SqlError::new("54000", format!("a message of {length} bytes is longer than {most}"));
            return Ok(Some((kind, Err(error.with_hint("Send it in parts.")))));
        }
        self.fill(length + 1).await?;
        Ok(Some((kind, decode(self.buffer.split_to(length + 1)))))
    }

    async fn read(&mut self) {
        // Memory follows what has come, not what a length promises.
        self.buffer.reserve(self.buffer.len().clamp(CONSOLE_IDLE_BUFFER_BYTES, CONSOLE_BUFFER_BYTES));
        self.has_ended = self.has_ended || !matches!(self.io.read_buf(&mut self.buffer).await, Ok(1..));
    }

    async fn fill(&mut self, length: usize) -> Result {
        while self.buffer.len() < length {
            if self.has_ended {
                return Err(violation("unexpected end of the connection within a message"));
            }
            timeout(CONSOLE_STALL, self.read()).await.map_err(|_| violation("the rest of a message does not come"))?;
        }
        Ok(())
    }

    async fn skip(&mut self, mut length: usize) -> Result {
        while length > 0 {
            let part = length.min(CONSOLE_BUFFER_BYTES);
            self.fill(part).await?;
            self.buffer.advance(part);
            length -= part;
        }
        Ok(())
    }
}

fn decode(mut frame: BytesMut) -> Result<PgWireFrontendMessage> {
    // pgwire would mend a string that is not UTF-8, and take one without its end for an empty one.
    let (before, strings) = match frame[0] {
        b'Q' | b'E' => (0, 1),
        b'P' | b'B' => (0, 2),
        b'C' | b'D' => (1, 1),
        b'F' => return Err(SqlError::new("0A000", "function calls are not supported").with_hint("Use SELECT.")),
        _ => (0, 0),
    };
    let mut rest = frame.get(HEAD + before..).unwrap_or_default();
    for _ in 0..strings {
        let end = memchr::memchr(0, rest).ok_or_else(|| violation("invalid string in message"))?;
        utf8(&rest[..end])?;
        rest = &rest[end + 1..];
    }
    if frame[0] == b'Q' && !rest.is_empty() {
        return Err(violation("invalid message format"));
    }
    let mut context = DecodeContext::default();
    (context.awaiting_frontend_ssl, context.awaiting_frontend_startup) = (false, false);
    let message = PgWireFrontendMessage::decode(&mut frame, &context).map_err(|error| violation(error.to_string()))?;
    message.ok_or_else(|| violation("invalid message format"))
}

pub fn violation(what: impl Into<String>) -> SqlError {
    SqlError::new("08P01", what)
}
