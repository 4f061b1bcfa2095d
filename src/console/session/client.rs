//! What a session tells its client, in whichever protocol.

use crate::console::database::Values;
use crate::console::engine::Field;
use crate::console::error::{Result, SqlError};
use crate::console::values::Formats;
use async_trait::async_trait;
use bytes::Bytes;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Postgres,
    /// One answer for a request: nothing can be streamed.
    Http,
    WebSocket,
}

pub enum Reply<'a> {
    /// A statement is about to run.
    Starting {
        has_rows: bool,
        is_streaming: bool,
    },
    Fields(&'a [Field], &'a Formats),
    Row(&'a Values),
    CopyBegins {
        columns: usize,
        is_binary: bool,
    },
    /// The client is to send rows.
    CopyWanted {
        columns: usize,
        is_binary: bool,
    },
    CopyData(Vec<u8>),
    CopyEnds,
    /// With the statement's tag.
    Complete(&'a str),
    /// As many rows as were asked for have been sent.
    Suspended,
    /// There was no statement.
    Empty,
    /// With its severity.
    Notice(&'static str, &'a SqlError),
    Error(&'a SqlError),
    Setting(&'a str, &'a str),
    /// `I`, `T` or `E`.
    Ready(u8),
}

#[async_trait]
pub trait Client: Send {
    fn protocol(&self) -> Protocol;

    /// Only gathers it.
    fn push(&mut self, reply: Reply<'_>);

    /// Whether it is time to [`Self::flush`].
    fn is_full(&self) -> bool;

    /// Fails when the client is gone, or takes no more.
    async fn flush(&mut self) -> Result;

    /// What it sends next after [`Reply::CopyWanted`]; `None` at the end.
    async fn copy_data(&mut self) -> Result<Option<Bytes>> {
        Ok(None)
    }
}
