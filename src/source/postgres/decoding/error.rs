//! The ways in which a stream can violate the replication protocol.

/// A frame that is malformed, or a message that contradicts earlier ones. It stops the stream.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtocolError {
    #[error("received an empty frame")]
    EmptyFrame,
    #[error("unknown frame type {tag:?}")]
    UnknownFrame { tag: char },
    #[error("a data frame of {bytes} bytes is too short")]
    ShortFrame { bytes: usize },
    #[error("a change within a streamed block is too short")]
    ShortChange,
    /// The parser of `pg_walstream` has rejected the message.
    #[error("{cause}")]
    Unparsable { cause: String },
    #[error("transaction {xid} begins inside another one")]
    NestedTransaction { xid: u32 },
    #[error("received a change of {table} outside a transaction")]
    ChangeOutsideTransaction { table: String },
    #[error("received {message} without a transaction")]
    EndWithoutTransaction { message: &'static str },
    #[error("received {message} of transaction {xid}, which never began")]
    UnknownTransaction { message: &'static str, xid: u32 },
    #[error("received a change of relation {relation}, whose columns were never sent")]
    UnknownRelation { relation: u32 },
    #[error("a row of pg_dist_transaction has no gid")]
    MissingCitusGid,
}
